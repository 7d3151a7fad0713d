//! Detects processes that reply to each other forever without making progress.
//!
//! An *exchange* is a chain of datagrams, each sent in response to the previous one. The checker
//! bounds its length, and takes one that is far longer than the bound to be endless. A new exchange
//! starts with each timer, application or disk event, and whenever a process makes progress.
//!
//! Routers need a special rule, because they queue a request until a worker's FEEDBACK message
//! reports free capacity. The request then continues its own exchange, rather than the exchange of
//! the FEEDBACK. Otherwise, unrelated requests that a busy worker rejects one after another would
//! look like one long chain.

use std::collections::VecDeque;

use hovercraft_core::Node;

use super::violation::{Result, Violation};
use crate::flight::Party;

/// Datagrams allowed beyond one large request and its reply. Covers proofs of identity,
/// replication, and a search for the leader or a body among nine nodes.
const EXTRA_DATAGRAMS: usize = 64;

/// An exchange counts as endless at this multiple of its bound.
const ENDLESS_FACTOR: u32 = 10;

/// Tracks the length of the current exchange.
#[derive(Debug)]
pub struct Exchanges {
    len_max: u32,
    /// Length of the chain of datagrams that led to the current step.
    len: u32,
    nodes: Vec<Watched>,
    /// Steps in which any node has received a direct read.
    read_arrivals: u64,
    /// Exchange lengths of the requests queued in the router, oldest first.
    waiting: VecDeque<u32>,
}

/// A node's running totals after a step.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    progress: u64,
    reads: u64,
    queries: u64,
    rounds: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Watched {
    totals: Totals,
    read_arrivals_at_last_query: u64,
    read_arrivals_at_last_round: u64,
}

impl Exchanges {
    /// Creates a checker for requests and replies of up to `packets_max` packets, which in the
    /// worst case are requested one by one.
    pub fn new(packets_max: usize) -> Self {
        let len_max = u32::try_from(2 * packets_max + EXTRA_DATAGRAMS).unwrap_or(u32::MAX);
        Self {
            len_max,
            len: 0,
            nodes: Vec::new(),
            read_arrivals: 0,
            waiting: VecDeque::new(),
        }
    }

    /// Ends the current exchange.
    pub fn end(&mut self) {
        self.len = 0;
    }

    /// Records the receipt of a datagram at `position` in its exchange.
    pub fn on_receive(&mut self, position: u32) {
        self.len = self.len.max(position);
    }

    /// Ends the current exchange if the node has made progress since its last step.
    pub fn on_step(&mut self, node: &Node) {
        let counters = node.counters();
        let totals = Totals {
            progress: progress(node),
            reads: counters.direct_reads_received,
            queries: counters.read_indexes_requested,
            rounds: counters.read_rounds_started,
        };
        self.record_totals(usize::from(node.me().node().0), totals);
    }

    fn record_totals(&mut self, id: usize, totals: Totals) {
        if self.nodes.len() <= id {
            self.nodes.resize(id + 1, Watched::default());
        }
        let node = &mut self.nodes[id];
        let previous = std::mem::replace(&mut node.totals, totals);
        self.read_arrivals += u64::from(totals.reads != previous.reads);

        // Under a steady stream of direct reads, the reply to each query or round starts the next.
        // That's progress only if reads have arrived meanwhile. They may have arrived at any node,
        // because the leader's rounds also serve its followers.
        let mut serves_new_reads = false;
        if totals.queries != previous.queries {
            serves_new_reads = node.read_arrivals_at_last_query < self.read_arrivals;
            node.read_arrivals_at_last_query = self.read_arrivals;
        }
        // A read on the leader needs both a query and a round, so it counts for each.
        if totals.rounds != previous.rounds {
            serves_new_reads |= node.read_arrivals_at_last_round < self.read_arrivals;
            node.read_arrivals_at_last_round = self.read_arrivals;
        }

        if serves_new_reads || totals.progress != previous.progress {
            self.end();
        }
    }

    /// Records the router's queue length after a step, before its packets are sent.
    pub fn on_router_step(&mut self, waiting: usize) {
        let released = self.waiting.len().saturating_sub(waiting);
        self.len = self.waiting.drain(..released).max().unwrap_or(self.len);
        self.waiting.resize(waiting, self.len);
    }

    /// Returns the 1-based position of the next datagram in its exchange.
    pub fn position(&self) -> u32 {
        self.len + 1
    }

    /// Describes the missed bound if a datagram of kind `what` is the first one beyond it.
    pub fn missed_bound(&self, from: Party, what: &'static str) -> Option<String> {
        let len = self.len;
        (len == self.len_max).then(|| {
            format!("a chain of {len} datagrams made no progress ({from} continued with {what})")
        })
    }

    /// Checks that a datagram of kind `what` doesn't continue an endless exchange.
    pub fn check_sent(&self, from: Party, what: &'static str) -> Result {
        if self.len < self.len_max.saturating_mul(ENDLESS_FACTOR) {
            Ok(())
        } else {
            Err(Violation::EndlessExchange {
                from,
                what,
                len: self.len,
            })
        }
    }
}

/// Returns a number that changes whenever a node makes progress.
///
/// Abandoned fetches count because a leader may abandon a long series of forwarded requests.
fn progress(node: &Node) -> u64 {
    let consensus = node.consensus();
    let counters = node.counters();
    consensus.log().last()
        + consensus.commit()
        + node.applied()
        + counters.snapshot_chunks_received
        + counters.direct_reads_received
        + counters.bodies_fetched
        + counters.forwarded_bodies_abandoned
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exchange_first_misses_its_bound_and_then_counts_as_endless() {
        let mut exchanges = Exchanges::new(3);
        let bound = 2 * 3 + EXTRA_DATAGRAMS;
        for len in 0..bound * ENDLESS_FACTOR as usize {
            let missed = exchanges.missed_bound(Party::Gateway, "ack");
            assert_eq!(missed.is_some(), len == bound);
            assert_eq!(exchanges.check_sent(Party::Gateway, "ack"), Ok(()));
            let position = exchanges.position();
            exchanges.end();
            exchanges.on_receive(position);
        }
        assert!(exchanges.check_sent(Party::Gateway, "ack").is_err());
        exchanges.end();
        assert_eq!(exchanges.check_sent(Party::Gateway, "ack"), Ok(()));
    }

    #[test]
    fn a_read_round_is_progress_only_if_a_read_has_arrived_since_the_last_one() {
        let mut exchanges = Exchanges::new(3);
        let round = |(reads, rounds)| {
            exchanges.record_totals(
                2,
                Totals {
                    reads,
                    ..Totals::default()
                },
            );
            exchanges.on_receive(9);
            exchanges.record_totals(
                1,
                Totals {
                    rounds,
                    ..Totals::default()
                },
            );
            exchanges.position()
        };
        assert_eq!([(1, 1), (1, 2), (2, 2), (2, 3)].map(round), [1, 10, 10, 1]);
    }

    #[test]
    fn a_read_on_the_leader_counts_for_one_query_and_one_round() {
        let mut exchanges = Exchanges::new(3);
        let step = |(queries, rounds)| {
            let totals = Totals {
                progress: 0,
                reads: 1,
                queries,
                rounds,
            };
            exchanges.on_receive(9);
            exchanges.record_totals(1, totals);
            exchanges.position()
        };
        assert_eq!([(1, 0), (1, 1), (2, 1), (2, 2)].map(step), [1, 1, 10, 10]);
    }

    #[test]
    fn a_request_that_has_waited_in_a_router_continues_its_own_exchange() {
        let mut exchanges = Exchanges::new(3);
        let mut step = |position, waiting| {
            exchanges.end();
            exchanges.on_receive(position);
            exchanges.on_router_step(waiting);
            exchanges.position()
        };
        step(1, 1);
        step(50, 2);
        assert_eq!([step(9, 2), step(9, 1), step(9, 0)], [10, 2, 51]);
    }
}
