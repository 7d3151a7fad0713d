//! Tracks the growth of the write-ahead log (WAL), and decides how many old entries to delete.
//!
//! Once a checkpoint has saved the service's tables, the node itself no longer needs the entries
//! before it. A lagging follower might, though, and without them it would have to fetch all tables.
//! Because checkpoints are frequent, the WAL keeps entries for a while after a checkpoint has
//! covered them. See docs/internals/protocol/snapshots.md#tables.

use std::collections::VecDeque;

use crate::config::SnapshotLimits;
use crate::id::{LogIndex, Term};
use crate::log::LogRecord;
use crate::log::entry::ENTRY_LEN;
use crate::snapshot::SnapshotInfo;
use crate::storage::{Terms, Wal};

/// How much WAL is retained for followers, as a multiple of the growth that triggers a checkpoint.
const RETENTION_FACTOR: u64 = 8;
const POINTS_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Growth {
    pub(crate) bytes: u64,
    pub(crate) entries: u64,
}

impl Growth {
    pub(crate) fn has_reached(self, limits: &SnapshotLimits, factor: u64) -> bool {
        self.bytes >= (limits.after_bytes as u64).saturating_mul(factor)
            || self.entries >= limits.after_entries.saturating_mul(factor)
    }

    fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.entries += other.entries;
    }
}

/// An entry covered by a saved state, up to which the WAL can be compacted.
#[derive(Clone, Copy, Debug)]
struct CompactionPoint {
    index: LogIndex,
    term: Term,
    /// Growth between this entry and the latest saved state.
    growth_since: Growth,
}

#[derive(Debug, Default)]
pub(crate) struct WalTracker {
    /// Growth since the last successful save started.
    unsaved: Growth,
    /// Sorted by index.
    points: VecDeque<CompactionPoint>,
    released_up_to: LogIndex,
    /// Storage has been told to drop entries up to this index.
    compacted: LogIndex,
    /// End of a damaged range, which a saved state must replace.
    damaged_up_to: LogIndex,
    has_new_checkpoint: bool,
}

impl WalTracker {
    pub(crate) fn new(terms: &Terms, saved: Option<SnapshotInfo>) -> Self {
        let mut wal = Self {
            compacted: terms.base().0,
            ..Self::default()
        };
        if let Some(info) = saved {
            wal.add_point(info);
            if terms.is_replaced_by((info.index, info.term)) {
                wal.release_all();
            }
        }
        wal
    }

    /// Spreads compaction points evenly over the entries retained before a restart, so that they
    /// are released gradually. Otherwise the WAL would grow with every restart.
    pub(crate) fn measure_retained(&mut self, terms: &Terms, wal: &dyn Wal) {
        let saved_index = match self.points.front() {
            Some(point) if point.index > self.released_up_to => point.index,
            _ => return,
        };

        let unsaved_bytes = wal.size_after(saved_index);
        for step in 1..RETENTION_FACTOR {
            let entries = (saved_index - self.compacted) * step / RETENTION_FACTOR;
            let index = saved_index - entries;
            let bytes = wal.size_after(index).saturating_sub(unsaved_bytes);
            if let Some(term) = terms.term_at(index) {
                self.points.push_front(CompactionPoint {
                    index,
                    term,
                    growth_since: Growth { bytes, entries },
                });
            }
        }
    }

    #[inline]
    pub(crate) fn append(&mut self, record: &LogRecord) {
        self.unsaved.add(Growth {
            bytes: (ENTRY_LEN + record.body.len()) as u64,
            entries: 1,
        });
    }

    pub(crate) fn unsaved(&self) -> Growth {
        self.unsaved
    }

    /// Whether so much WAL is unsaved that execution must wait for the running save. Overwriting
    /// the same rows uses no extra memory, so no other limit would keep the disk from filling.
    pub(crate) fn is_at_limit(&self, limits: &SnapshotLimits) -> bool {
        self.unsaved.bytes >= limits.unsaved_wal_max
    }

    pub(crate) fn compacted(&self) -> LogIndex {
        self.compacted
    }

    /// Also releases the entries that have been retained long enough.
    pub(crate) fn mark_saved(&mut self, covered: Growth, limits: &SnapshotLimits) {
        self.unsaved.bytes = self.unsaved.bytes.saturating_sub(covered.bytes);
        self.unsaved.entries = self.unsaved.entries.saturating_sub(covered.entries);

        for point in &mut self.points {
            point.growth_since.add(covered);
            let has_expired = point.growth_since.has_reached(limits, RETENTION_FACTOR)
                && point.growth_since.bytes >= limits.wal_retained_min as u64;
            if has_expired {
                self.released_up_to = self.released_up_to.max(point.index);
            }
        }
    }

    /// Permits compaction up to a saved state: immediately for a snapshot, later for a checkpoint.
    pub(crate) fn add_point(&mut self, info: SnapshotInfo) {
        if info.index <= self.compacted {
            return;
        }

        if self.points.len() >= POINTS_MAX {
            // Keep every second point.
            self.points = self.points.iter().copied().skip(1).step_by(2).collect();
        }

        let point = CompactionPoint {
            index: info.index,
            term: info.term,
            growth_since: Growth::default(),
        };
        let position = self
            .points
            .partition_point(|point| point.index < info.index);
        self.points.insert(position, point);

        if !info.is_checkpoint() || self.is_damaged() {
            self.released_up_to = self.released_up_to.max(info.index);
        }
    }

    pub(crate) fn record_checkpoint(&mut self) {
        self.has_new_checkpoint = true;
    }

    pub(super) fn take_new_checkpoint(&mut self) -> bool {
        std::mem::take(&mut self.has_new_checkpoint)
    }

    pub(crate) fn release_all(&mut self) {
        let last_covered = self.points.back().map_or(0, |point| point.index);
        self.released_up_to = self.released_up_to.max(last_covered);
    }

    #[inline]
    pub(crate) fn has_compactable_entries(&self) -> bool {
        self.released_up_to > self.compacted
    }

    /// Returns the last entry to drop.
    pub(crate) fn compact(&mut self, limit: LogIndex) -> Option<(LogIndex, Term)> {
        let limit = limit.min(self.released_up_to);
        let count = self.points.partition_point(|point| point.index <= limit);
        let point = self.points.drain(..count).next_back()?;
        self.compacted = point.index;
        Some((point.index, point.term))
    }

    pub(crate) fn mark_damaged(&mut self, last: LogIndex) {
        self.damaged_up_to = last;
        self.release_all();
    }

    pub(crate) fn is_damaged(&self) -> bool {
        self.damaged_up_to > self.compacted
    }

    pub(crate) fn damaged_up_to(&self) -> LogIndex {
        self.damaged_up_to
    }

    /// A new leader may have truncated the log to `last`.
    pub(crate) fn clamp_damage_to(&mut self, last: LogIndex) {
        self.damaged_up_to = self.damaged_up_to.min(last);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use r2p2::Instant;

    use super::*;
    use crate::log::entry::Entry;
    use crate::storage::MemoryWal;

    fn checkpoint(index: LogIndex) -> SnapshotInfo {
        SnapshotInfo {
            id: 0,
            index,
            term: 1,
            len: 0,
        }
    }

    /// Saves a checkpoint of 10 more empty entries, and returns the compacted index.
    fn save(wal: &mut WalTracker, index: LogIndex, wal_retained_min: usize) -> Option<LogIndex> {
        let limits = SnapshotLimits {
            after_entries: 10,
            wal_retained_min,
            ..SnapshotLimits::default()
        };
        wal.mark_saved(
            Growth {
                bytes: 0,
                entries: 10,
            },
            &limits,
        );
        wal.add_point(checkpoint(index));
        wal.compact(LogIndex::MAX).map(|(index, _)| index)
    }

    #[test]
    fn entries_outlast_eight_checkpoints_and_a_minimum_of_bytes() {
        let mut wal = WalTracker::default();
        assert!((1..=RETENTION_FACTOR).all(|number| save(&mut wal, 10 * number, 0).is_none()));
        assert_eq!(save(&mut wal, 90, 0), Some(10));

        assert!((10..3000).all(|number| save(&mut wal, 10 * number, 1).is_none()));
        assert!(wal.points.len() <= POINTS_MAX);
        assert_eq!(save(&mut wal, 30_000, 0), Some(29_920));
    }

    #[test]
    fn a_restart_drops_nothing_and_retained_entries_age_by_their_real_sizes() {
        // Nearly all bytes are in the first 200 of 800 entries.
        let mut wal = MemoryWal::default();
        for index in 1..=800 {
            let body = Bytes::from(vec![0; if index <= 200 { 10_000 } else { 0 }]);
            let record = LogRecord {
                term: 1,
                entry: Entry::term_start(),
                body,
                arrived_at: Instant::ZERO,
            };
            wal.put_record(index, (&record).into());
        }

        let mut tracker = WalTracker::new(wal.terms(), Some(checkpoint(800)));
        tracker.measure_retained(wal.terms(), &wal);
        assert_eq!(tracker.compact(LogIndex::MAX), None);
        assert_eq!(save(&mut tracker, 810, 500_000), Some(100));
    }

    #[test]
    fn a_received_snapshot_releases_the_entries_of_earlier_checkpoints() {
        let mut wal = WalTracker::default();
        wal.add_point(SnapshotInfo {
            id: 7,
            ..checkpoint(50)
        });
        assert_eq!(save(&mut wal, 10, 0), Some(50));
        assert_eq!(save(&mut wal, 50, 0), None);
    }
}
