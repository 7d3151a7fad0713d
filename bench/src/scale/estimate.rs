//! Estimates the rate of full-size machines from the cost of an operation on the testbed.

use crate::measure::statistics::median;
use serde::Serialize;

use super::limit::Limit;

/// Cost of an operation at the resources that a full-size machine runs out of first.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(super) struct Cost {
    /// Processor time of the busiest thread of any node, in µs.
    pub(super) thread_us: f64,
    /// Bytes on the busiest link in its busier direction.
    pub(super) link_bytes: f64,
}

/// An estimated rate of nodes that have a core for each thread.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(super) struct Estimate {
    pub(super) link_gbit: u32,
    /// Replies per second.
    pub(super) rate: f64,
    pub(super) limit: Limit,
}

impl Cost {
    /// Median of each cost over several rounds. `None` if there are none.
    pub(super) fn median(rounds: &[Self]) -> Option<Self> {
        let of = |value: fn(&Self) -> f64| median(&rounds.iter().map(value).collect::<Vec<_>>());
        (!rounds.is_empty())
            .then(|| Self { thread_us: of(|cost| cost.thread_us), link_bytes: of(|cost| cost.link_bytes) })
    }

    /// The rate at which the busiest thread fills a core, or the busiest link is full.
    pub(super) fn estimate(self, link_gbit: u32) -> Estimate {
        let (by_thread, by_link) = (1e6 / self.thread_us, f64::from(link_gbit) * 1e9 / 8.0 / self.link_bytes);
        let (rate, limit) = if by_thread <= by_link { (by_thread, Limit::Processor) } else { (by_link, Limit::Link) };
        Estimate { link_gbit, rate, limit }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_faster_link_helps_until_a_thread_is_the_limit() {
        let cost = Cost { thread_us: 2.0, link_bytes: 6250.0 };
        assert_eq!(cost.estimate(10), Estimate { link_gbit: 10, rate: 200_000.0, limit: Limit::Link });
        assert_eq!(cost.estimate(100), Estimate { link_gbit: 100, rate: 500_000.0, limit: Limit::Processor });
    }
}
