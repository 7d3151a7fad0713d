//! The cost of an operation on the testbed.

use hovercraft_measure::statistics::median;
use serde::Serialize;

/// An operation's cost in the resources that a full-size machine exhausts first.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Cost {
    /// CPU time of the busiest thread on any node.
    pub thread_us: f64,
    /// Bytes on the busiest link, in its busier direction.
    pub link_bytes: f64,
}

impl Cost {
    pub(super) fn median(rounds: &[Self]) -> Option<Self> {
        if rounds.is_empty() {
            return None;
        }

        let median_of =
            |value: fn(&Self) -> f64| median(&rounds.iter().map(value).collect::<Vec<_>>());
        Some(Self {
            thread_us: median_of(|cost| cost.thread_us),
            link_bytes: median_of(|cost| cost.link_bytes),
        })
    }
}
