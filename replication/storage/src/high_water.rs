//! A segment's *high-water mark*: an offset beyond which no record was ever written.
//!
//! To detect corruption, startup searches beyond the last readable batch for any later batches.
//! Segment files are preallocated, so most of that space may never have been used. The mark, which
//! is stored in the file's last page, tells the search where it can stop.

use std::io;

use hovercraft_core::file_system::{File, PAGE};

use super::config::derive;

#[derive(Debug)]
pub(super) struct HighWater {
    salt: u64,
    mark_offset: u64,
    /// How far past the records the mark is raised.
    headroom: u64,
    written_mark: u64,
    synced_mark: u64,
}

fn mark_offset(len: u64) -> Option<u64> {
    (len / PAGE).checked_sub(1).map(|page| page * PAGE)
}

pub(super) fn read(file: &dyn File, salt: u64) -> Option<u64> {
    let mut words = [[0; 8]; 2];
    let offset = mark_offset(file.size().ok()?)?;
    file.read_exact_at(words.as_flattened_mut(), offset).ok()?;

    let [mark, checksum] = words.map(u64::from_be_bytes);
    // The checksum depends on the salt, so a recycled file's old mark is ignored too.
    if derive(salt, mark) != checksum {
        return None;
    }
    Some(mark)
}

impl HighWater {
    /// Returns `None` if the records, which extend to `end`, already reach the last page.
    pub(super) fn new(salt: u64, len: u64, end: u64, ahead: u64) -> Option<Self> {
        let at = mark_offset(len).filter(|at| *at >= end)?;
        Some(Self {
            salt,
            mark_offset: at,
            headroom: ahead,
            written_mark: 0,
            synced_mark: 0,
        })
    }

    /// Ensures that the durable mark is at least `end`. Call before writing up to there.
    pub(super) fn raise_for(&mut self, file: &dyn File, end: u64) -> io::Result<()> {
        // Raise the mark early, so that an ordinary sync usually persists it in time.
        if end.saturating_add(self.headroom / 2) > self.written_mark {
            // Near the end, lift the limit, because records may overwrite the mark itself.
            let mark = end.saturating_add(self.headroom);
            self.written_mark = if mark <= self.mark_offset {
                mark
            } else {
                u64::MAX
            };
            let words =
                [self.written_mark, derive(self.salt, self.written_mark)].map(u64::to_be_bytes);
            file.write_all_at(words.as_flattened(), self.mark_offset)?;
        }

        // No ordinary sync has covered the new mark yet, for example at the first write after
        // opening a segment. A power loss must not keep the records and lose the mark.
        if guard!("wal-write-beyond-high-water", end > self.synced_mark) {
            file.sync_data()?;
            self.on_synced();
        }
        Ok(())
    }

    pub(super) fn on_synced(&mut self) {
        self.synced_mark = self.written_mark;
    }
}
