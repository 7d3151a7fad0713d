//! Choice of the node for each direct read.

use std::time::Duration;

use crate::{Address, Instant};

/// Number of consecutive reads that go to the same node. Packets sent together to one address pass
/// through the kernel as one buffer.
pub(super) const IN_A_ROW: usize = 8;

/// How long a silent node gets no direct reads.
const SPARED_FOR: Duration = Duration::from_secs(1);

/// The nodes for direct reads. They take turns, except those that do not answer.
#[derive(Debug)]
pub(super) struct Readers {
    nodes: Vec<Reader>,
    turn: usize,
}

#[derive(Clone, Copy, Debug)]
struct Reader {
    node: Address,
    /// Time of the node's latest answer to any operation.
    heard: Instant,
    spared_until: Instant,
}

impl Readers {
    /// Creates the table. `first` selects the node that gets the first reads, so that clients can
    /// start at different nodes.
    pub(super) fn new(nodes: &[Address], first: usize) -> Self {
        let mut readers = Self { nodes: Vec::new(), turn: first.wrapping_mul(IN_A_ROW) };
        readers.set_nodes(nodes);
        readers
    }

    /// Replaces the nodes, and keeps the state of those that stay.
    pub(super) fn set_nodes(&mut self, nodes: &[Address]) {
        let known = std::mem::take(&mut self.nodes);
        let reader = |node: &Address| known.iter().find(|reader| reader.node == *node).copied();
        let fresh = |node| Reader { node, heard: Instant::ZERO, spared_until: Instant::ZERO };
        self.nodes = nodes.iter().map(|node| reader(node).unwrap_or_else(|| fresh(*node))).collect();
    }

    /// Returns all nodes, silent or not.
    pub(super) fn nodes(&self) -> impl Iterator<Item = Address> {
        self.nodes.iter().map(|reader| reader.node)
    }

    /// Returns the node for the next read, or `None` if all nodes are silent.
    pub(super) fn next(&mut self, now: Instant) -> Option<Address> {
        let node = self.in_turn(now)?;
        self.turn = self.turn.wrapping_add(1);
        Some(node)
    }

    /// Records that `node` has marked a direct read, which ends its turn.
    ///
    /// Each mark lengthens the client's pause. A client that stayed for all its reads would spend
    /// seconds at the one busy node, while other clients use the idle nodes.
    pub(super) fn marked(&mut self, now: Instant, node: Address) {
        if self.in_turn(now) == Some(node) {
            self.turn = self.turn.wrapping_add(IN_A_ROW - self.turn % IN_A_ROW);
        }
    }

    fn in_turn(&self, now: Instant) -> Option<Address> {
        let mut able = self.nodes.iter().filter(|reader| reader.spared_until <= now);
        let turn = (self.turn / IN_A_ROW).checked_rem(able.clone().count())?;
        able.nth(turn).map(|reader| reader.node)
    }

    /// Records that `node` has answered an operation.
    pub(super) fn answered(&mut self, now: Instant, node: Address) {
        if let Some(reader) = self.nodes.iter_mut().find(|reader| reader.node == node) {
            (reader.heard, reader.spared_until) = (now, now);
        }
    }

    /// Records that `node` did not answer an operation sent at `sent` in time. If it has answered
    /// another operation since, it is only slow and still gets reads: otherwise the other nodes,
    /// which may be as slow, would get more.
    pub(super) fn timed_out(&mut self, now: Instant, node: Address, sent: Instant) {
        if let Some(reader) = self.nodes.iter_mut().find(|reader| reader.node == node && reader.heard <= sent) {
            reader.spared_until = now + SPARED_FOR;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_mark_ends_only_the_turn_of_its_node() {
        let (nodes, now) = ([1, 2, 3].map(|port| Address::v4(Ipv4Addr::LOCALHOST, port)), Instant::ZERO);
        let mut readers = Readers::new(&nodes, 0);
        assert_eq!(readers.next(now), Some(nodes[0]));
        for _ in 0..IN_A_ROW {
            readers.marked(now, nodes[0]);
            assert_eq!(readers.next(now), Some(nodes[1]));
        }
        assert_eq!(readers.next(now), Some(nodes[2]));
    }
}
