//! Models how nodes notice that the OS has closed a dead peer's connections.
//!
//! Detection is usually quick, but can be late or never happen, and a connection can also break
//! between live processes. See docs/internals/protocol/elections.md#leader-dies.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;

/// How reliably nodes detect a peer's exit.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct ExitDetectionConfig {
    /// Fraction of nodes that detect it late.
    pub late: f64,
    /// Fraction of nodes that never detect it.
    pub never: f64,
}

const USUAL_DELAY_MICROS: std::ops::Range<u64> = 50..400;
const LATE_DELAY_MICROS: std::ops::Range<u64> = 400..300_000;

impl ExitDetectionConfig {
    pub(super) fn sample_delay(self, rng: &mut SmallRng) -> Option<Duration> {
        let is_undetected = rng.random_bool(self.never);
        let is_late = rng.random_bool(self.late);
        let delay = Duration::from_micros(rng.random_range(if is_late {
            LATE_DELAY_MICROS
        } else {
            USUAL_DELAY_MICROS
        }));
        if is_undetected { None } else { Some(delay) }
    }
}
