//! The tables in a snapshot. Equal tables give equal bytes, wherever their pairs are.
//!
//! Numbers are in network byte order. The format version [`VERSION`] is a u16, and the number of
//! tables a u32. Each table has the number of
//! its pairs as u64, and then the pairs in the order of their keys. A key and a value each have
//! their length as u32 in front.

use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::{ByteTable, Store};
use crate::restore::{RestoreError, array, read_exactly};
use crate::service::table::layers::Totals;
use crate::service::table::layout::ROWS_CHECKED;
use crate::session::SnapshotError;
use crate::snapshot::Opened;
use crate::storage::StorageError;

/// Format version at the start of a snapshot's serialized state if the snapshot contains key-value
/// tables. The tables come first. The rest of the state follows, encoded as in a snapshot without
/// tables.
pub(crate) const VERSION: u16 = 8;

/// Whether a snapshot contains key-value tables. `state` is the first bytes of the snapshot's
/// serialized state.
pub(super) fn has_tables(state: &[u8]) -> bool {
    state.starts_with(&VERSION.to_be_bytes())
}

/// Returns whether the state of `backup` has tables. The state can still be read from its start.
///
/// # Errors
/// [`StorageError::Damaged`] if it cannot be read.
pub fn peek_tables(backup: &mut Opened) -> Result<bool, StorageError> {
    let mut start = Vec::new();
    let read = backup
        .state
        .by_ref()
        .take(size_of_val(&VERSION) as u64)
        .read_to_end(&mut start);
    read.map_err(|error| StorageError::Damaged(format!("the backup cannot be read: {error}")))?;

    let found = has_tables(&start);
    let rest = std::mem::replace(&mut backup.state, Box::new(io::empty()));
    backup.state = Box::new(Read::chain(io::Cursor::new(start), rest));
    Ok(found)
}

/// Encodes the header that precedes the tables in a snapshot: the format version and the number of
/// `tables`. It is empty if there are no tables.
pub(super) fn head(tables: usize) -> Vec<u8> {
    let head = [&VERSION.to_be_bytes()[..], &(tables as u32).to_be_bytes()].concat();
    if tables == 0 { Vec::new() } else { head }
}

/// The length prefix of a key or a value in a snapshot.
pub(super) fn len_prefix(part: &[u8]) -> [u8; 4] {
    (part.len() as u32).to_be_bytes()
}

/// Encoded length in a snapshot, in bytes, of a table with these `totals`.
pub(super) fn len_of(totals: Totals) -> u64 {
    8 + 8 * totals.len + totals.bytes
}

/// Takes a length-prefixed key and value from the start of `from`; `None` if they are incomplete.
pub(super) fn take_pair<'a>(from: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let mut part = || {
        from.try_get_u32()
            .ok()
            .and_then(|len| from.split_off(..len as usize))
    };
    part().zip(part())
}

/// Where the tables of a restored snapshot are stored.
#[derive(Clone, Debug, Default)]
pub(crate) enum Destination {
    #[default]
    Memory,
    /// The restored tables stay in memory until the node next saves its state to this store. Tables
    /// received from another node go straight to a file instead.
    Disk(Arc<Store>),
    /// The tables are not stored. Only the first key-value pairs of each table are kept, and the
    /// others only count towards the state hash. That is enough to test whether a program can load
    /// the snapshot.
    Nowhere,
}

/// A frozen copy of a table's contents, which another thread can save to a snapshot or a
/// checkpoint.
pub(crate) struct Image {
    /// The service's live table, which continues to change.
    pub(super) origin: ByteTable,
    pub(super) copy: ByteTable,
}

impl Image {
    pub(crate) fn of(origin: ByteTable) -> Self {
        let copy = ByteTable::of(origin.read().share());
        Self { origin, copy }
    }
}

/// Writes the key-value pairs of `tables` to `to`, in the snapshot format. Unwinds like a panic if
/// the file that stores the tables cannot be read.
pub(crate) fn write(tables: &[Image], to: &mut dyn Write) -> io::Result<()> {
    to.write_all(&head(tables.len()))?;
    for Image { copy, .. } in tables {
        to.write_all(&copy.len().to_be_bytes())?;
        for part in copy.iter().flat_map(<[Bytes; 2]>::from) {
            to.write_all(&len_prefix(&part))?;
            to.write_all(&part)?;
        }
    }
    Ok(())
}

/// Reads the tables that [`write()`] has written. The format version must already be consumed. The
/// input need not be trusted.
pub(crate) fn read(
    from: &mut dyn Read,
    destination: &Destination,
) -> Result<Vec<ByteTable>, RestoreError> {
    let mut tables = Vec::new();
    for _ in 0..u32::from_be_bytes(array(from)?) {
        let mut table = ByteTable::new();
        let mut totals = Totals::default();
        let mut last = None;
        for _ in 0..u64::from_be_bytes(array(from)?) {
            let mut part =
                || array(from).and_then(|len| read_exactly(from, u32::from_be_bytes(len).into()));
            let key = part()?;
            let value = part()?;
            match destination {
                Destination::Nowhere => {
                    totals.add(&key, &value);
                    if totals.len <= ROWS_CHECKED as u64 {
                        table.set(&key, &value);
                    }
                }
                Destination::Memory | Destination::Disk(_) => table.set(&key, &value),
            }
            if last.replace(key) >= last {
                return Err(SnapshotError::Damaged("the keys of a table are not in order").into());
            }
        }
        if matches!(destination, Destination::Nowhere) {
            table.write().set_totals(totals);
        }
        tables.push(table);
    }
    Ok(tables)
}

/// Returns a function that recomputes the count, size and hash of `tables` from the key-value pairs
/// that they really hold. The function does nothing unless `destination` is `Destination::Nowhere`,
/// a trial load that discards most pairs.
pub(crate) fn recounter(tables: &[ByteTable], destination: &Destination) -> impl FnOnce() + use<> {
    let counted = tables
        .iter()
        .filter(|_| matches!(destination, Destination::Nowhere));
    let counted = Vec::from_iter(counted.map(ByteTable::downgrade));
    move || {
        for table in counted.iter().filter_map(|table| table.upgrade()) {
            let mut totals = Totals::default();
            table
                .iter()
                .for_each(|(key, value)| _ = totals.add(&key, &value));
            table.write().set_totals(totals);
        }
    }
}
