//! Detection of process exits. When a process ends, its operating system closes its connections,
//! and the other nodes notice (docs/internals/protocol/elections.md#leader-dies).
//!
//! A node usually learns of it soon, but sometimes late or never. A connection may also break while
//! both processes live.

use std::time::Duration;

use rand::Rng;
use rand::rngs::SmallRng;

/// Reliability of exit detection.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct ExitDetectionConfig {
    /// Share of nodes that learn late of an exit.
    pub late: f64,
    /// Share of nodes that never learn of an exit.
    pub never: f64,
}

/// Usual delay until a node learns of an exit, in microseconds.
const SOON: std::ops::Range<u64> = 50..400;
/// Delay of a node that learns late of an exit, in microseconds.
const LATE: std::ops::Range<u64> = 400..300_000;

impl ExitDetectionConfig {
    /// Draws the time after which one node learns of an exit, or `None` if it never does.
    pub(super) fn draw_delay(self, rng: &mut SmallRng) -> Option<Duration> {
        let never = rng.random_bool(self.never);
        let late = rng.random_bool(self.late);
        let delay = Duration::from_micros(rng.random_range(if late { LATE } else { SOON }));
        (!never).then_some(delay)
    }
}
