//! The tables in a snapshot. Equal tables give equal bytes, wherever their pairs are.
//!
//! Numbers are in network byte order. The number of tables is a u32. Each table has the number of
//! its pairs as u64, and then the pairs in the order of their keys. A key and a value each have
//! their length as u32 in front.

use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::Bytes;

use super::file::{Base, TableFile};
use super::layers::{Layers, Totals};
use super::{ByteTable, Store};
use crate::applier::RestoreError;
use crate::applier::frozen::{array, read_exactly};
use crate::session::SnapshotError;

/// Length in bytes of the pairs that one commit adds to a new file, and that wait in memory for it.
const BATCH_BYTES: usize = 8 << 20;

/// The place for the tables of a snapshot.
#[derive(Clone, Debug, Default)]
pub(crate) enum Destination {
    #[default]
    Memory,
    /// A new file of this store.
    Disk(Arc<Store>),
    /// The tables stay empty. A trial of a program needs no pairs.
    Nowhere,
}

/// The contents of a table at one moment, which another thread can write.
pub(crate) struct Image {
    /// The table, which goes on changing.
    pub(super) origin: ByteTable,
    pub(super) copy: ByteTable,
}

impl Image {
    pub(crate) fn of(origin: ByteTable) -> Self {
        let copy = ByteTable::of(origin.read().share());
        Self { origin, copy }
    }
}

/// Writes tables. Unwinds if their file cannot be read.
pub(crate) fn write(tables: &[Image], to: &mut dyn Write) -> io::Result<()> {
    to.write_all(&(tables.len() as u32).to_be_bytes())?;
    for Image { copy, .. } in tables {
        to.write_all(&copy.len().to_be_bytes())?;
        for part in copy.iter().flat_map(<[Bytes; 2]>::from) {
            to.write_all(&(part.len() as u32).to_be_bytes())?;
            to.write_all(&part)?;
        }
    }
    Ok(())
}

/// Reads the tables that [`write()`] has written. Any bytes are safe.
pub(crate) fn read(from: &mut dyn Read, destination: &Destination) -> Result<Vec<ByteTable>, RestoreError> {
    let file = if let Destination::Disk(store) = destination { Some(store.begin_file()?) } else { None };
    let mut tables = Vec::new();
    for _ in 0..u32::from_be_bytes(array(from)?) {
        let (len, mut table) = (u64::from_be_bytes(array(from)?), ByteTable::new());
        match (&file, destination) {
            (Some(file), _) => table = read_into(file, len, from)?,
            (None, Destination::Nowhere) => read_pairs(len, from, |_, _| Ok(()))?,
            (None, _) => read_pairs(len, from, |key, value| {
                table.set(&key, &value);
                Ok(())
            })?,
        }
        tables.push(table);
    }
    if let Destination::Disk(store) = destination {
        store.adopt(&tables);
    }
    Ok(tables)
}

/// Adds a table to a file that has no checkpoint yet. A start ignores such a file.
fn read_into(file: &Arc<TableFile>, len: u64, from: &mut dyn Read) -> Result<ByteTable, RestoreError> {
    let (id, mut totals) = (file.new_id(), Totals::default());
    let (mut pairs, mut bytes) = (Vec::new(), 0);
    read_pairs(len, from, |key, value| {
        totals.add(&key, &value);
        bytes += key.len() + value.len() + size_of::<(Vec<u8>, Bytes)>();
        pairs.push((key, Some(value)));
        if bytes >= BATCH_BYTES || totals.len == len {
            file.engine().commit(&mut |batch| batch.write(id, &mut pairs.drain(..)))?;
            bytes = 0;
        }
        Ok(())
    })?;
    Ok(ByteTable::of(Layers::stored(Base::new(file, id), totals)))
}

fn read_pairs(
    len: u64,
    from: &mut dyn Read,
    mut each: impl FnMut(Vec<u8>, Bytes) -> Result<(), RestoreError>,
) -> Result<(), RestoreError> {
    let mut part = || {
        let len = u32::from_be_bytes(array(from)?);
        read_exactly(from, len.into())
    };
    let mut last = None;
    for _ in 0..len {
        let (key, value) = (part()?, part()?);
        if last.replace(key.clone()).is_some_and(|last| last >= key) {
            return Err(SnapshotError::Damaged("the keys of a table are not in order").into());
        }
        each(key, value.into())?;
    }
    Ok(())
}
