//! Checks that no two processes reply to each other for ever.
//!
//! A datagram that a process sends in reaction to another datagram continues the same *exchange*. A
//! timer, an application or a disk begins a new exchange, and so does a process that makes
//! progress. So an endless exchange costs traffic at the speed of the network, and achieves
//! nothing.
//!
//! A request that has waited in a router continues its own exchange, and not that of the FEEDBACK
//! which has made room for it. Otherwise the independent requests that a busy worker refuses one
//! after the other would count as one exchange.

use std::collections::VecDeque;

use hovercraft_core::Node;

use super::violation::{Result, Violation};
use crate::flight::Party;

/// Number of datagrams that an exchange may have in addition to one long request and its reply. It
/// covers proofs of identity, a search for the leader or for a body among nine nodes, and
/// replication.
const DETOURS: usize = 64;

/// Tracks the length of the current exchange: a chain of datagrams, each sent in reaction to the
/// previous one.
#[derive(Debug)]
pub struct Exchanges {
    len_max: u32,
    /// Length of the chain of datagrams that has led to the current step of the simulation.
    len: u32,
    /// The [`progress`] of each node at its last step, by id.
    progress: Vec<u64>,
    /// The length of the exchange of each request that waits in the router, the oldest first.
    waiting: VecDeque<u32>,
}

impl Exchanges {
    /// Creates a checker for a world in which a request and its reply have up to `packets_max`
    /// packets. In the worst case the receiver asks for each packet separately.
    pub fn new(packets_max: usize) -> Self {
        let len_max = u32::try_from(2 * packets_max + DETOURS).unwrap_or(u32::MAX);
        Self {
            len_max,
            len: 0,
            progress: Vec::new(),
            waiting: VecDeque::new(),
        }
    }

    /// Ends the present exchange: the next datagram begins a new one.
    pub fn end(&mut self) {
        self.len = 0;
    }

    /// Records that a process reads the datagram with this position in its exchange.
    pub fn received(&mut self, position: u32) {
        self.len = self.len.max(position);
    }

    /// Ends the present exchange if the node has made progress since its last step.
    pub fn acted(&mut self, node: &Node) {
        let id = usize::from(node.me().node().0);
        let now = progress(node);
        if self.progress.len() <= id {
            self.progress.resize(id + 1, 0);
        }
        if std::mem::replace(&mut self.progress[id], now) != now {
            self.end();
        }
    }

    /// Records how many requests wait in the router after its step, before its packets are sent.
    pub fn routed(&mut self, waiting: usize) {
        let released = self.waiting.len().saturating_sub(waiting);
        self.len = self.waiting.drain(..released).max().unwrap_or(self.len);
        self.waiting.resize(waiting, self.len);
    }

    /// Returns the position in its exchange of a datagram that is sent now, from 1.
    pub fn position(&self) -> u32 {
        self.len + 1
    }

    /// Checks that a datagram of the kind `what`, which is sent now, does not continue an endless
    /// chain of replies.
    ///
    /// # Errors
    /// Its exchange is longer than any useful one.
    pub fn sent(&self, from: Party, what: &'static str) -> Result {
        if self.len < self.len_max {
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

/// Returns a number that changes when a node fetches, stores, commits or executes anything new,
/// accepts a direct read, or gives up fetching a body.
///
/// Giving up counts because a leader may do so for one forwarded request id after another.
fn progress(node: &Node) -> u64 {
    let consensus = node.consensus();
    let counters = node.counters();
    consensus.log().last()
        + consensus.commit()
        + node.applied()
        + counters.snapshot_chunks_received
        + counters.direct_reads_received
        + counters.bodies_fetched
        + counters.bodies_of_forward_ids_given_up
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exchange_is_found_one_past_the_limit() {
        let mut exchanges = Exchanges::new(3);
        for _ in 0..2 * 3 + DETOURS {
            assert_eq!(exchanges.sent(Party::Gateway, "ack"), Ok(()));
            let position = exchanges.position();
            exchanges.end();
            exchanges.received(position);
        }
        assert!(exchanges.sent(Party::Gateway, "ack").is_err());
        exchanges.end();
        assert_eq!(exchanges.sent(Party::Gateway, "ack"), Ok(()));
    }

    #[test]
    fn a_request_that_has_waited_in_a_router_continues_its_own_exchange() {
        let mut exchanges = Exchanges::new(3);
        let mut step = |position, waiting| {
            exchanges.end();
            exchanges.received(position);
            exchanges.routed(waiting);
            exchanges.position()
        };
        step(1, 1);
        step(50, 2);
        assert_eq!([step(9, 2), step(9, 1), step(9, 0)], [10, 2, 51]);
    }
}
