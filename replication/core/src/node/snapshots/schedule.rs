//! Decides when a checkpoint is due. See docs/internals/protocol/snapshots.md#tables.
//!
//! A checkpoint drops its rows from memory, so each of them costs a write now and a search of the
//! files at its next use. It therefore waits for as long as three things allow: the memory for the
//! changes, the time to replay the WAL, and the disk space for that WAL. All are measured in
//! *intervals*, the thresholds in [`SnapshotLimits::for_checkpoints`].

use std::time::Duration;

use crate::config::SnapshotLimits;
use crate::node::replica::wal::Growth;

/// Checkpoint at least this often, because deleted rows occupy disk space until then.
const AGE_MAX: Duration = Duration::from_secs(60);

/// Intervals of WAL that may build up within `checkpoint_patience`. Entries that arrive so quickly
/// are cheap, so they also replay quickly: about a million small writes in two seconds.
const QUICK_WAL_INTERVALS: u64 = 8;

/// Tables of up to this many intervals are *small*: their changes soon hit the same rows again.
const SMALL_TABLE_INTERVALS: u64 = 2;

/// Intervals of changes that wait if that is likely to pay. It leaves only one for the changes
/// during the checkpoint, which would slow down a steady stream of new rows.
const PATIENT_CHANGE_INTERVALS: u64 = 3;

/// The work that a checkpoint would save.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unsaved {
    pub(super) wal: Growth,
    /// Bytes of distinct table changes.
    pub(super) changes: u64,
    /// The time since the last checkpoint started.
    pub(super) age: Duration,
}

#[derive(Debug)]
pub(super) struct Schedule {
    limits: SnapshotLimits,
    table_bytes: u64,
    /// The size of the state outside tables at the last checkpoint, in intervals. Each checkpoint
    /// serializes all of it, so at least as much WAL should lie between two.
    state_intervals: u64,
}

impl Schedule {
    /// `limits` are those for checkpoints.
    pub(super) fn new(limits: SnapshotLimits) -> Self {
        Self {
            limits,
            table_bytes: 0,
            state_intervals: 1,
        }
    }

    pub(super) fn limits(&self) -> &SnapshotLimits {
        &self.limits
    }

    pub(super) fn set_table_bytes(&mut self, bytes: u64) {
        self.table_bytes = bytes;
    }

    pub(super) fn set_state_bytes(&mut self, bytes: u64) {
        // Never wait longer than a service without tables would.
        let intervals_max = SnapshotLimits::CHECKPOINT_BYTES_RATIO as u64;
        self.state_intervals = bytes.div_ceil(self.interval()).clamp(1, intervals_max);
    }

    #[inline]
    pub(super) fn is_due(&self, unsaved: Unsaved, is_disk_short: impl Fn() -> bool) -> bool {
        let has_reached_interval = unsaved.changes >= self.interval()
            || unsaved.wal.has_reached(&self.limits, 1)
            || unsaved.age >= AGE_MAX;
        let is_patient = || !self.limits.checkpoint_patience.is_zero() && !is_disk_short();
        has_reached_interval && (!is_patient() || self.cannot_wait(unsaved))
    }

    fn cannot_wait(&self, Unsaved { wal, changes, age }: Unsaved) -> bool {
        let state_intervals = self.state_intervals;
        let are_tables_small = self.table_bytes <= SMALL_TABLE_INTERVALS * self.interval();
        let change_intervals = if are_tables_small || state_intervals > 1 {
            PATIENT_CHANGE_INTERVALS
        } else {
            1
        };

        // Execution stops at `unsaved_wal_max`. An eighth of it is one interval on a small disk.
        let disk_intervals = self.limits.unsaved_wal_max / self.interval();
        let mut wal_intervals = state_intervals.min(disk_intervals / 2).max(1);
        if age < self.limits.checkpoint_patience {
            wal_intervals = wal_intervals.max(QUICK_WAL_INTERVALS.min(disk_intervals / 8));
        }

        changes >= change_intervals * self.interval()
            || wal.has_reached(&self.limits, wal_intervals)
            || age >= AGE_MAX * state_intervals as u32
    }

    fn interval(&self) -> u64 {
        self.limits.after_bytes as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::DiskSpace;

    const MIB: u64 = 1 << 20;

    fn schedule(disk_mib: u64, table_mib: u64, state_mib: u64) -> Schedule {
        let size = disk_mib * MIB;
        let disk = DiskSpace {
            available: size,
            size,
        };
        let limits = SnapshotLimits::default().within_disk(disk);
        let mut schedule = Schedule::new(limits.for_checkpoints());
        schedule.set_table_bytes(table_mib * MIB);
        schedule.set_state_bytes(state_mib * MIB);
        schedule
    }

    /// Returns the MiB of WAL after `age_s`, the MiB of changes, and the seconds at which a
    /// checkpoint becomes due.
    fn thresholds(schedule: &Schedule, age_s: u64) -> [u64; 3] {
        let is_due = |wal_mib, changes_mib, age_s| {
            schedule.is_due(
                Unsaved {
                    wal: Growth {
                        bytes: wal_mib * MIB,
                        entries: 1,
                    },
                    changes: changes_mib * MIB,
                    age: Duration::from_secs(age_s),
                },
                || false,
            )
        };
        [
            (0..).find(|mib| is_due(*mib, 0, age_s)),
            (0..).find(|mib| is_due(0, *mib, 0)),
            (0..).find(|age_s| is_due(0, 0, *age_s)),
        ]
        .map(Option::unwrap)
    }

    #[test]
    fn a_quickly_growing_wal_waits_as_far_as_the_disk_allows() {
        assert_eq!(thresholds(&schedule(100_000, 1000, 0), 3), [128, 16, 60]);
        assert_eq!(thresholds(&schedule(100_000, 1000, 0), 4), [16, 16, 60]);
        assert_eq!(thresholds(&schedule(10_240, 1000, 0), 3), [32, 16, 60]);
        assert_eq!(thresholds(&schedule(256, 60, 0), 3), [1, 1, 60]);
    }

    #[test]
    fn the_changes_to_small_tables_may_take_most_of_their_memory() {
        assert_eq!(thresholds(&schedule(100_000, 32, 0), 0)[1], 48);
        assert_eq!(thresholds(&schedule(100_000, 33, 0), 0)[1], 16);
    }

    #[test]
    fn large_fields_are_serialized_at_most_once_for_their_size_in_wal() {
        assert_eq!(thresholds(&schedule(100_000, 1000, 100), 9), [112, 48, 420]);
        assert_eq!(thresholds(&schedule(100_000, 1000, 9000), 9)[0], 512);
        assert_eq!(thresholds(&schedule(256, 60, 100), 9)[0], 4);
    }
}
