//! The options of the runs whose clients send bundles (docs/internals/protocol/bundles.md).

use std::fmt;
use std::time::Duration;

use super::random::Draw;

/// Share of the runs with bundles.
const SHARE: f64 = 0.7;

/// How the clients of a run form bundles (several operations in one request). No other option
/// depends on these, so leaving them out changes nothing else in the run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bundles {
    /// Maximum number of operations in a bundle.
    pub operations_max: usize,
    /// Maximum number of operations that a client submits at once. It may have that many in flight.
    pub burst: usize,
    /// Whether the operations that a client submits at once are all reads or all writes, which
    /// makes bundles large.
    pub is_uniform: bool,
    /// If set, an upper bound on the service time of each request. A slow service replies to each
    /// operation separately, so that clients would hardly send bundles.
    pub service_time_max: Option<Duration>,
}

impl Bundles {
    /// Draws the options, if the run has bundles.
    pub(super) fn draw(draw: Draw) -> Option<Self> {
        draw.chance("bundles", SHARE).then(|| Self {
            operations_max: *draw.pick("bundle", &[2, 3, 8, 32, 32, 32]),
            burst: *draw.pick("burst", &[2, 3, 4, 8, 16, 40]),
            is_uniform: draw.chance("uniform bursts", 0.3),
            service_time_max: draw
                .chance("fast service", 0.7)
                .then(|| draw.micros("time in a bundle", 2..=40)),
        })
    }

    /// Returns the factor by which each client's number of operations is multiplied. Bundles need
    /// enough operations to grow.
    pub(crate) fn load(self) -> usize {
        1 + self.burst / 16
    }
}

impl fmt::Display for Bundles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            operations_max,
            burst,
            is_uniform,
            service_time_max,
        } = self;
        write!(
            f,
            "up to {operations_max} operations, from turns of up to {burst}; {} times the \
             operations, uniform {is_uniform}, service time at most {service_time_max:?}",
            self.load()
        )
    }
}
