//! Choice of the node for each direct read, which one node answers without a log entry.

use std::time::Duration;

use crate::{Address, Instant};

/// Time for which a node that has stopped answering gets no direct reads (reads sent to it alone).
pub(super) const SPARED_FOR: Duration = Duration::from_secs(1);

/// Limit on the ratio between the shares of reads that two nodes get. The slowest node still gets
/// some reads, which show when it has become faster.
const RATIO_MAX: u64 = 64;

/// Stride of the fastest node in the stride scheduling of reads. The strides of slower nodes are
/// larger, and rounded to whole numbers.
const STRIDE: u64 = 16;

/// Chooses the node for each direct read (a read sent to one node). Each node gets a share in
/// inverse proportion to its response time, by stride scheduling (Waldspurger and Weihl, 1995).
/// Nodes that do not answer get none.
#[derive(Debug)]
pub(super) struct Readers {
    nodes: Vec<Reader>,
    /// Index in `nodes` (modulo their number) at which the search for the node to serve a read
    /// begins. It breaks ties between equally good nodes.
    first: usize,
}

#[derive(Clone, Copy, Debug)]
struct Reader {
    node: Address,
    /// Time of the node's latest reply to any operation.
    heard: Instant,
    spared_until: Instant,
    /// Smoothed response time of the node for reads sent to it alone, in nanoseconds. `None` before
    /// the first sample.
    delay: Option<u64>,
    /// The node's pass value in stride scheduling. Each read adds the node's stride, and the node
    /// with the lowest value gets the next read.
    pass: u64,
}

impl Reader {
    /// Adds the sample `took` to the node's smoothed response time. The estimate falls faster than
    /// it rises, because a slow node gets few chances to correct it.
    fn observe(&mut self, took: Duration) {
        let took = took.min(SPARED_FOR).as_nanos() as u64;
        self.delay = Some(self.delay.map_or(took, |old| {
            if took < old {
                (old + took) / 2
            } else {
                (3 * old + took) / 4
            }
        }));
    }
}

impl Readers {
    /// Creates the state with which a client spreads its reads over `nodes`. `first` selects the
    /// node that gets the first read, so that clients can start at different nodes.
    pub(super) fn new(nodes: &[Address], first: usize) -> Self {
        let mut readers = Self {
            nodes: Vec::new(),
            first,
        };
        readers.set_nodes(nodes);
        readers
    }

    /// Replaces the nodes, and keeps the state of those that stay.
    pub(super) fn set_nodes(&mut self, nodes: &[Address]) {
        let known = std::mem::take(&mut self.nodes);
        let reader = |node: &Address| known.iter().find(|reader| reader.node == *node).copied();
        let fresh = |node| Reader {
            node,
            heard: Instant::ZERO,
            spared_until: Instant::ZERO,
            delay: None,
            pass: 0,
        };
        self.nodes = nodes
            .iter()
            .map(|node| reader(node).unwrap_or_else(|| fresh(*node)))
            .collect();
    }

    /// Returns the addresses of all nodes to which reads can be sent, including those that have
    /// stopped answering.
    pub(super) fn nodes(&self) -> impl Iterator<Item = Address> {
        self.nodes.iter().map(|reader| reader.node)
    }

    /// Chooses the node for a request that contains `reads` reads. `None` if all nodes have stopped
    /// answering.
    pub(super) fn next(&mut self, now: Instant, reads: usize) -> Option<Address> {
        let len = self.nodes.len();
        let first = self.first.checked_rem(self.nodes.len())?;
        let able = (first..len)
            .chain(0..first)
            .filter(|at| self.nodes[*at].spared_until <= now);
        let least = able
            .clone()
            .filter_map(|at| self.nodes[at].delay)
            .min()
            .unwrap_or(0)
            .max(1);
        let at = able.min_by_key(|at| self.nodes[*at].pass)?;
        let Reader {
            node, delay, pass, ..
        } = self.nodes[at];
        // A node that was silent collects no claim to the reads that it has missed.
        self.nodes
            .iter_mut()
            .for_each(|reader| reader.pass = reader.pass.saturating_sub(pass));
        self.nodes[at].pass =
            reads as u64 * STRIDE * delay.unwrap_or(least).clamp(least, RATIO_MAX * least) / least;
        Some(node)
    }

    /// Records that `node` has answered an operation. `took` is its response time if the operation
    /// was a direct read (one sent to that node alone).
    pub(super) fn answered(&mut self, now: Instant, node: Address, took: Option<Duration>) {
        if let Some(reader) = self.nodes.iter_mut().find(|reader| reader.node == node) {
            (reader.heard, reader.spared_until) = (now, now);
            took.into_iter().for_each(|took| reader.observe(took));
        }
    }

    /// Records that an operation sent to `node` at the time `sent` has timed out. The client then
    /// avoids that node for a while, unless it has answered another operation since. Such a node is
    /// merely slow, and avoiding it would put more reads on other nodes that may be just as slow.
    pub(super) fn timed_out(&mut self, now: Instant, node: Address, sent: Instant) {
        let Some(reader) = self.nodes.iter_mut().find(|reader| reader.node == node) else {
            return;
        };
        reader.observe(now.since(sent));
        if reader.heard <= sent {
            reader.spared_until = now + SPARED_FOR;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// Returns how many of 1300 reads go to each node, if they answer after these microseconds.
    fn shares(readers: &mut Readers, delays: [u64; 3]) -> [usize; 3] {
        let mut counts = [0; 3];
        for _ in 0..1300 {
            let node = readers.next(Instant::ZERO, 1).unwrap();
            let at = usize::from(node.port());
            counts[at] += 1;
            readers.answered(Instant::ZERO, node, Some(Duration::from_micros(delays[at])));
        }
        counts
    }

    #[test]
    fn a_slow_node_gets_fewer_reads_until_it_is_fast_again() {
        let mut readers = Readers::new(
            &[0, 1, 2].map(|port| Address::v4(Ipv4Addr::LOCALHOST, port)),
            0,
        );
        let [fast, half, distant] = shares(&mut readers, [100, 200, 50_000]);
        assert!(
            fast.abs_diff(2 * half) <= 4 && distant.abs_diff(fast / 64) <= 2,
            "{fast} {half} {distant}"
        );
        shares(&mut readers, [100; 3]);
        assert!(
            shares(&mut readers, [100; 3])
                .iter()
                .all(|count| count.abs_diff(433) <= 1)
        );
    }
}
