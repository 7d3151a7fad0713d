//! Extrapolates from an operation's cost on the testbed to full-size machines.

use hovercraft_bench::scale::cost::Cost;
use hovercraft_bench::scale::limit::Bottleneck;
use serde::Serialize;

/// The estimated rate of nodes with a core per thread.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub(super) struct Estimate {
    pub(super) link_gbit: u32,
    /// Replies per second.
    pub(super) rate: f64,
    pub(super) limit: Bottleneck,
}

impl Estimate {
    /// Finds the rate that saturates either the busiest thread or the busiest link.
    pub(super) fn new(cost: Cost, link_gbit: u32) -> Self {
        let by_thread = 1e6 / cost.thread_us;
        let by_link = f64::from(link_gbit) * 1e9 / 8.0 / cost.link_bytes;
        let (rate, limit) = if by_thread <= by_link {
            (by_thread, Bottleneck::Cpu)
        } else {
            (by_link, Bottleneck::Link)
        };
        Self {
            link_gbit,
            rate,
            limit,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_faster_link_helps_until_a_thread_is_the_limit() {
        let cost = Cost {
            thread_us: 2.0,
            link_bytes: 6250.0,
        };
        assert_eq!(
            Estimate::new(cost, 10),
            Estimate {
                link_gbit: 10,
                rate: 200_000.0,
                limit: Bottleneck::Link
            }
        );
        assert_eq!(
            Estimate::new(cost, 100),
            Estimate {
                link_gbit: 100,
                rate: 500_000.0,
                limit: Bottleneck::Cpu
            }
        );
    }
}
