//! The options of the runs whose clients send bundles (protocol.md §3.8).

use std::fmt;
use std::time::Duration;

use super::random::Draw;

/// Share of the runs with bundles.
const SHARE: f64 = 0.7;

/// How the clients of a run form bundles. No other option depends on these, so a run without them is
/// that of a swarm without bundles.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bundles {
    /// Maximum number of operations in a bundle.
    pub operations_max: usize,
    /// Maximum number of operations that a client submits in one turn. It may have as many in flight.
    pub burst: usize,
    /// Whether the operations of a turn are all reads or all writes, which makes bundles large.
    pub is_uniform: bool,
    /// If set, it replaces a longer time of the service for each request. A slow service answers each
    /// operation alone, so that clients hardly send bundles.
    pub service_time_max: Option<Duration>,
}

impl Bundles {
    /// Draws the options, if the run has bundles.
    pub(super) fn draw(draw: Draw) -> Option<Self> {
        draw.chance("bundles", SHARE).then(|| Self {
            operations_max: *draw.pick("bundle", &[2, 3, 8, 32, 32, 32]),
            burst: *draw.pick("burst", &[2, 3, 4, 8, 16, 40]),
            is_uniform: draw.chance("uniform bursts", 0.3),
            service_time_max: draw.chance("fast service", 0.7).then(|| draw.micros("time in a bundle", 2..=40)),
        })
    }

    /// Returns by how many times a client has more operations. Its bundles need some to grow.
    pub(super) fn load(self) -> usize {
        1 + self.burst / 16
    }
}

impl fmt::Display for Bundles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operations_max, burst, is_uniform, service_time_max } = self;
        write!(
            f,
            "up to {operations_max} operations, from turns of up to {burst}; {} times the operations, uniform \
             {is_uniform}, service time at most {service_time_max:?}",
            self.load()
        )
    }
}
