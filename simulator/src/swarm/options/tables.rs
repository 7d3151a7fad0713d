//! The options of the runs whose service has a table (docs/internals/protocol/snapshots.md#tables).
//!
//! The reference for each durable replica is a copy with its table in memory
//! ([`Restored`](crate::checkers::restored::Restored)).

use std::fmt;

use hovercraft_core::config::SnapshotLimits;

use super::random::Draw;

/// Share of the runs with a table.
const SHARE: f64 = 0.25;

/// When the durable nodes of a run take checkpoints of their tables. No other option of the run
/// depends on these values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tables {
    /// Number of entries after which a checkpoint is due.
    pub after_entries: u64,
    /// Bytes of journal or of table changes after which a checkpoint is due. With a small value,
    /// execution has to wait for checkpoints.
    pub after_bytes: usize,
}

impl Tables {
    /// Draws the options, if the run has a table.
    pub(super) fn draw(draw: Draw) -> Option<Self> {
        draw.chance("tables", SHARE).then(|| Self {
            after_entries: *draw.pick("checkpoint entries", &[1, 3, 10, 25, 50]),
            after_bytes: *draw.pick("checkpoint bytes", &[500, 8_000, 1 << 24, 1 << 24]),
        })
    }

    pub(super) fn configure(self, limits: &mut SnapshotLimits) {
        *limits = limits.with_checkpoints_after(self.after_bytes, self.after_entries);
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
