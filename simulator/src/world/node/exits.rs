//! Models how nodes notice that the OS has closed a dead peer's connections.
//!
//! Detection is usually quick, but can be late or never happen, and a connection can also break
//! between live processes. See docs/internals/protocol/elections.md#leader-dies.

use std::time::Duration;

use rand::Rng;
use rand::rngs::SmallRng;

/// How reliably nodes detect a peer's exit.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct ExitDetectionConfig {
    /// Fraction of nodes that detect it late.
    pub late: f64,
    /// Fraction of nodes that never detect it.
    pub never: f64,
}

/// Usual detection delay, in microseconds.
const SOON: std::ops::Range<u64> = 50..400;
/// Late detection delay, in microseconds.
const LATE: std::ops::Range<u64> = 400..300_000;

impl ExitDetectionConfig {
    /// Returns `None` if the exit goes undetected.
    pub(super) fn sample_delay(self, rng: &mut SmallRng) -> Option<Duration> {
        let never = rng.random_bool(self.never);
        let late = rng.random_bool(self.late);
        let delay = Duration::from_micros(rng.random_range(if late { LATE } else { SOON }));
        if never { None } else { Some(delay) }
    }
}
