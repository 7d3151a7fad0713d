//! The canonical encoding of tables in a snapshot.
//!
//! [`VERSION`] (`u16`) and the number of tables (`u32`) come first. Each table is a row count
//! (`u64`) followed by its rows in key order, with a `u32` length before every key and value. All
//! numbers are big-endian.

use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::Store;
use crate::restore::{RestoreError, read_array, read_error, read_exactly};
use crate::service::table::ByteTable;
use crate::service::table::layers::Totals;
use crate::service::table::layout::ROWS_CHECKED;
use crate::session::SnapshotError;
use crate::snapshot::Opened;
use crate::storage::StorageError;

/// Marks a state that starts with tables. The rest follows in the usual encoding.
pub(crate) const VERSION: u16 = 8;

pub(super) fn has_tables(state: &[u8]) -> bool {
    state.starts_with(&VERSION.to_be_bytes())
}

/// Returns whether `backup`'s state has tables, without consuming it.
pub fn peek_tables(backup: &mut Opened) -> Result<bool, StorageError> {
    let mut prefix = Vec::new();
    backup
        .state
        .by_ref()
        .take(size_of_val(&VERSION) as u64)
        .read_to_end(&mut prefix)
        .map_err(|error| StorageError::Damaged(format!("the backup cannot be read: {error}")))?;
    let found = has_tables(&prefix);

    let rest = std::mem::replace(&mut backup.state, Box::new(io::empty()));
    backup.state = Box::new(Read::chain(io::Cursor::new(prefix), rest));
    Ok(found)
}

/// The header that precedes the tables, or nothing if there are none.
pub(super) fn encode_header(tables: usize) -> Vec<u8> {
    if tables == 0 {
        return Vec::new();
    }
    [&VERSION.to_be_bytes()[..], &(tables as u32).to_be_bytes()].concat()
}

pub(super) fn len_prefix(part: &[u8]) -> [u8; 4] {
    (part.len() as u32).to_be_bytes()
}

pub(super) fn encoded_len(totals: Totals) -> u64 {
    // The row count takes 8 bytes, and so do each row's two length prefixes.
    8 + 8 * totals.len + totals.bytes
}

/// Consumes one key and value, or returns `None` if they are incomplete.
pub(super) fn parse_row<'a>(from: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let mut next_field = || {
        let len = from.try_get_u32().ok()?;
        from.split_off(..len as usize)
    };
    next_field().zip(next_field())
}

#[derive(Clone, Debug, Default)]
pub(crate) enum Destination {
    #[default]
    Memory,
    /// Memory, until the next checkpoint to this store. Snapshots from peers bypass this and go
    /// straight to a file.
    Disk(Arc<Store>),
    /// A trial load, to test whether a build can read the snapshot. Only each table's first rows
    /// are kept; the rest are just hashed.
    TrialLoad,
}

pub(crate) struct Image {
    pub(super) live: ByteTable,
    pub(super) copy: ByteTable,
}

impl Image {
    pub(crate) fn freeze(origin: ByteTable) -> Self {
        let copy = origin.share();
        Self { live: origin, copy }
    }
}

/// Encodes `tables`.
///
/// Unwinds if the tables' file can't be read.
pub(crate) fn write(tables: &[Image], to: &mut dyn Write) -> io::Result<()> {
    to.write_all(&encode_header(tables.len()))?;
    for Image { copy, .. } in tables {
        to.write_all(&copy.len().to_be_bytes())?;
        for part in copy.iter().flat_map(<[Bytes; 2]>::from) {
            to.write_all(&len_prefix(&part))?;
            to.write_all(&part)?;
        }
    }
    Ok(())
}

/// Decodes untrusted output of [`write()`], after the format version.
pub(crate) fn read(
    from: &mut dyn Read,
    destination: &Destination,
) -> Result<Vec<ByteTable>, RestoreError> {
    let mut tables = Vec::new();
    for _ in 0..u32::from_be_bytes(read_array(from)?) {
        tables.push(read_table(from, destination)?);
    }
    Ok(tables)
}

/// Like [`read`], but discards the rows.
pub(crate) fn skip(from: &mut dyn Read) -> Result<(), RestoreError> {
    for _ in 0..u32::from_be_bytes(read_array(from)?) {
        for _ in 0..u64::from_be_bytes(read_array(from)?) {
            skip_field(from)?;
            skip_field(from)?;
        }
    }
    Ok(())
}

fn skip_field(from: &mut dyn Read) -> Result<(), RestoreError> {
    let len = u32::from_be_bytes(read_array(from)?).into();
    let skipped =
        io::copy(&mut from.take(len), &mut io::sink()).map_err(|error| read_error(&error))?;
    if skipped < len {
        return Err(SnapshotError::Truncated.into());
    }
    Ok(())
}

fn read_table(from: &mut dyn Read, destination: &Destination) -> Result<ByteTable, RestoreError> {
    let mut table = ByteTable::new();
    let mut totals = Totals::default();
    let mut last_key = None;

    for _ in 0..u64::from_be_bytes(read_array(from)?) {
        let mut read_field =
            || read_array(from).and_then(|len| read_exactly(from, u32::from_be_bytes(len).into()));
        let key = read_field()?;
        let value = read_field()?;

        match destination {
            Destination::TrialLoad => {
                totals.add(&key, &value);
                if totals.len <= ROWS_CHECKED as u64 {
                    table.set(&key, &value);
                }
            }
            Destination::Memory | Destination::Disk(_) => table.set(&key, &value),
        }

        let previous_key = last_key.replace(key);
        if previous_key >= last_key {
            return Err(SnapshotError::Damaged("the keys of a table are not in order").into());
        }
    }

    if matches!(destination, Destination::TrialLoad) {
        table.write().set_totals(totals);
    }
    Ok(table)
}

/// Returns a closure that, after a trial load, recomputes the tables' totals from the rows actually
/// kept.
pub(crate) fn recounter(tables: &[ByteTable], destination: &Destination) -> impl FnOnce() + use<> {
    let trial_tables = match destination {
        Destination::TrialLoad => tables.iter().map(ByteTable::downgrade).collect(),
        Destination::Memory | Destination::Disk(_) => Vec::new(),
    };
    move || {
        for table in trial_tables.iter().filter_map(|table| table.upgrade()) {
            let mut totals = Totals::default();
            for (key, value) in table.iter() {
                totals.add(&key, &value);
            }
            table.write().set_totals(totals);
        }
    }
}
