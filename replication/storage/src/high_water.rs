//! The *high-water mark* of a segment: an offset beyond which no record was ever written.
//!
//! At a start, the store searches beyond the last readable batch for later ones, which would show
//! damage. The mark lets it skip most of a preallocated file. The mark is stored in the last page
//! of that file, as offset and checksum, and is raised ahead of the records. So the usual syncs
//! persist it before a record needs it.

use std::io;

use hovercraft_core::file_system::{File, PAGE};

use super::config::derive;

/// Maintains the high-water mark of a segment that is written with syncs: an offset beyond which no
/// record was ever written.
#[derive(Debug)]
pub(super) struct HighWater {
    salt: u64,
    /// Position in the segment file where the high-water mark is stored. The mark is an offset
    /// beyond which no record was ever written. Whenever it is raised, it is set `ahead` bytes past
    /// the end of the records.
    at: u64,
    ahead: u64,
    /// The high-water mark that was last written to the file: an offset beyond which no record was
    /// ever written. The next field, `safe`, is the mark that was last synced.
    written: u64,
    safe: u64,
}

/// Returns the offset at which a file of `len` bytes stores its high-water mark: the start of its
/// last whole page.
fn place(len: u64) -> Option<u64> {
    (len / PAGE).checked_sub(1).map(|page| page * PAGE)
}

/// Reads the high-water mark of a journal segment: the offset beyond which no record was ever
/// written. Returns `None` unless its checksum matches `salt`, the segment's unique value.
pub(super) fn read(file: &dyn File, salt: u64) -> Option<u64> {
    let mut words = [[0; 8]; 2];
    file.read_exact_at(words.as_flattened_mut(), place(file.size().ok()?)?)
        .ok()?;
    let [mark, sum] = words.map(u64::from_be_bytes);
    (derive(salt, mark) == sum).then_some(mark)
}

impl HighWater {
    /// Creates the high-water mark for a file of `len` bytes whose records end at `end`. `None` if
    /// the records already reach into the last page, where the mark would be stored.
    pub(super) fn new(salt: u64, len: u64, end: u64, ahead: u64) -> Option<Self> {
        let at = place(len).filter(|at| *at >= end)?;
        Some(Self {
            salt,
            at,
            ahead,
            written: 0,
            safe: 0,
        })
    }

    /// Makes sure that the segment's high-water mark, the offset beyond which no record was ever
    /// written, is at least `end` and is synced to disk. Call it before writing records up to
    /// `end`.
    pub(super) fn raise_for(&mut self, file: &dyn File, end: u64) -> io::Result<()> {
        if end.saturating_add(self.ahead / 2) > self.written {
            // Records may overwrite the last value.
            self.written = Some(end.saturating_add(self.ahead))
                .filter(|mark| *mark <= self.at)
                .unwrap_or(u64::MAX);
            let words = [self.written, derive(self.salt, self.written)].map(u64::to_be_bytes);
            file.write_all_at(words.as_flattened(), self.at)?;
        }
        if guard!("wal-write-beyond-high-water", end > self.safe) {
            file.sync_data()?;
            self.synced();
        }
        Ok(())
    }

    /// Notes that the journal segment's file was synced, so the high-water mark last written to it
    /// is now durable. No record is ever written beyond that offset.
    pub(super) fn synced(&mut self) {
        self.safe = self.written;
    }
}
