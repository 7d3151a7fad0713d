//! Options for services with a table. See docs/internals/protocol/snapshots.md#tables.
//!
//! Each durable replica is compared with an in-memory copy
//! ([`Restored`](crate::checkers::restored::Restored)).

use std::fmt;

use hovercraft_core::config::SnapshotLimits;

use super::random::Sampler;

const RUN_SHARE: f64 = 0.25;

/// When durable nodes checkpoint their tables. No other option depends on these.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tables {
    /// Entries between checkpoints.
    pub after_entries: u64,
    /// Bytes of WAL or table changes between checkpoints. Small values make execution wait.
    pub after_bytes: usize,
}

impl Tables {
    pub(super) fn generate(sampler: Sampler) -> Option<Self> {
        if !sampler.chance("tables", RUN_SHARE) {
            return None;
        }

        Some(Self {
            after_entries: *sampler.pick("checkpoint entries", &[1, 3, 10, 25, 50]),
            after_bytes: *sampler.pick("checkpoint bytes", &[500, 8_000, 1 << 24, 1 << 24]),
        })
    }

    pub(super) fn configure(self, limits: &mut SnapshotLimits) {
        *limits = limits.with_checkpoints_after(self.after_bytes, self.after_entries);
        // Half of the runs postpone checkpoints, briefly enough that they still see many.
        if self.after_entries.is_multiple_of(2) {
            limits.checkpoint_patience = std::time::Duration::from_millis(200);
        }
    }
}

impl fmt::Display for Tables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "a checkpoint after {} entries or {} bytes",
            self.after_entries, self.after_bytes
        )
    }
}
