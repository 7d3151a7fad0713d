//! The cost of an operation on the testbed.

use hovercraft_measure::statistics::median;
use serde::Serialize;

/// Cost of an operation at the resources that a full-size machine runs out of first.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Cost {
    /// Processor time of the busiest thread of any node, in µs.
    pub thread_us: f64,
    /// Bytes on the busiest link in its busier direction.
    pub link_bytes: f64,
}

impl Cost {
    /// Median of each cost over several rounds. `None` if there are none.
    pub(super) fn median(rounds: &[Self]) -> Option<Self> {
        let of = |value: fn(&Self) -> f64| median(&rounds.iter().map(value).collect::<Vec<_>>());
        (!rounds.is_empty()).then(|| Self {
            thread_us: of(|cost| cost.thread_us),
            link_bytes: of(|cost| cost.link_bytes),
        })
    }
}
