//! The *high-water mark* of a segment: an offset behind which no record was ever written.
//!
//! A start searches behind the last batch for later ones, which show damage. The mark spares it most of a
//! prepared file. It lies in the last page of that file, as offset and checksum, and rises ahead of the
//! records. So the usual syncs make it safe before a record needs it.

use std::io;

use super::config::derive;
use super::file_system::{File, PAGE};

/// The mark of a segment that is written with syncs.
#[derive(Debug)]
pub(super) struct HighWater {
    salt: u64,
    /// Offset of the mark in the file, and its usual distance from the records.
    at: u64,
    ahead: u64,
    /// The value that was written last, and the one that is safe.
    written: u64,
    safe: u64,
}

/// Offset of the mark in a file of this length.
fn place(len: u64) -> Option<u64> {
    (len / PAGE).checked_sub(1).map(|page| page * PAGE)
}

/// Returns the mark of the segment with this salt, if it has an intact one.
pub(super) fn read(file: &dyn File, salt: u64) -> Option<u64> {
    let mut words = [[0; 8]; 2];
    file.read_exact_at(words.as_flattened_mut(), place(file.size().ok()?)?).ok()?;
    let [mark, sum] = words.map(u64::from_be_bytes);
    (derive(salt, mark) == sum).then_some(mark)
}

impl HighWater {
    /// Returns the mark for a file of `len` bytes whose records end at `end`; `None` if they have its page.
    pub(super) fn new(salt: u64, len: u64, end: u64, ahead: u64) -> Option<Self> {
        let at = place(len).filter(|at| *at >= end)?;
        Some(Self { salt, at, ahead, written: 0, safe: 0 })
    }

    /// Prepares a write up to the offset `end`.
    pub(super) fn raise_for(&mut self, file: &dyn File, end: u64) -> io::Result<()> {
        if end.saturating_add(self.ahead / 2) > self.written {
            // Records may overwrite the last value.
            self.written = Some(end.saturating_add(self.ahead)).filter(|mark| *mark <= self.at).unwrap_or(u64::MAX);
            let words = [self.written, derive(self.salt, self.written)].map(u64::to_be_bytes);
            file.write_all_at(words.as_flattened(), self.at)?;
        }
        if end > self.safe {
            file.sync_data()?;
            self.synced();
        }
        Ok(())
    }

    /// Notes that the file was synced.
    pub(super) fn synced(&mut self) {
        self.safe = self.written;
    }
}
