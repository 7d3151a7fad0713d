use std::time::Duration;

use crate::{Address, Instant};

pub(super) const AVOID_PERIOD: Duration = Duration::from_secs(1);

/// How long to avoid a node on which a read has timed out in progress. Its disk may hang, while it
/// still answers everything that it has cached.
const SHUN_PERIOD: Duration = Duration::from_secs(60);

/// Caps the ratio between two nodes' shares, so that we notice when the slowest speeds up.
const RATIO_MAX: u64 = 64;

/// Stride of the fastest node. Slower nodes scale it up, rounding to an integer.
const STRIDE: u64 = 16;

/// Gives each responsive node a share of reads inversely proportional to its response time, using
/// stride scheduling (Waldspurger and Weihl, 1995).
#[derive(Debug)]
pub(super) struct Readers {
    nodes: Vec<Reader>,
    /// Where the search starts, modulo the node count. Breaks ties differently for each client.
    first: usize,
}

#[derive(Clone, Copy, Debug)]
struct Reader {
    node: Address,
    last_reply_at: Instant,
    avoid_until: Instant,
    /// Unlike `avoid_until`, this outlasts ordinary replies.
    shun_until: Instant,
    /// Whether it has been silent since we asked it about a read.
    is_down: bool,
    /// Smoothed response time of direct reads, in nanoseconds.
    delay: Option<u64>,
    /// Advances by the stride with each read. The node with the lowest pass is next.
    pass: u64,
}

impl Reader {
    fn is_available(&self, now: Instant) -> bool {
        self.avoid_until.max(self.shun_until) <= now
    }

    /// Updates the smoothed response time.
    ///
    /// The average falls faster than it rises, because a slow node gets few chances to correct it.
    fn record_response_time(&mut self, sample: Duration) {
        let sample = sample.min(AVOID_PERIOD).as_nanos() as u64;
        self.delay = Some(match self.delay {
            None => sample,
            Some(old) if sample < old => (old + sample) / 2,
            Some(old) => (3 * old + sample) / 4,
        });
    }
}

impl Readers {
    pub(super) fn new(nodes: &[Address], first: usize) -> Self {
        let mut readers = Self {
            nodes: Vec::new(),
            first,
        };
        readers.set_nodes(nodes);
        readers
    }

    pub(super) fn set_nodes(&mut self, nodes: &[Address]) {
        let previous = std::mem::take(&mut self.nodes);
        let reader_for = |&node: &Address| {
            let existing = previous.iter().find(|reader| reader.node == node);
            existing.copied().unwrap_or(Reader {
                node,
                last_reply_at: Instant::ZERO,
                avoid_until: Instant::ZERO,
                shun_until: Instant::ZERO,
                is_down: false,
                delay: None,
                pass: 0,
            })
        };

        self.nodes = nodes.iter().map(reader_for).collect();
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = Address> {
        self.nodes.iter().map(|reader| reader.node)
    }

    /// Picks an available node, and charges it for that many `reads`.
    pub(super) fn choose(&mut self, now: Instant, reads: usize) -> Option<Address> {
        let len = self.nodes.len();
        let first = self.first.checked_rem(len)?;
        let available = (first..len)
            .chain(0..first)
            .filter(|index| self.nodes[*index].is_available(now));
        let delays = available
            .clone()
            .filter_map(|index| self.nodes[index].delay);
        let fastest = delays.min().unwrap_or(0).max(1);
        let chosen = available.min_by_key(|index| self.nodes[*index].pass)?;
        let Reader {
            node, delay, pass, ..
        } = self.nodes[chosen];

        // Make the passes relative to the chosen node's. Saturating keeps a silent node from
        // building up credit for the reads that it missed.
        for reader in &mut self.nodes {
            reader.pass = reader.pass.saturating_sub(pass);
        }

        // A node that we haven't measured counts as the fastest, so that it gets reads to measure.
        let delay = delay.unwrap_or(fastest).clamp(fastest, RATIO_MAX * fastest);
        self.nodes[chosen].pass = reads as u64 * STRIDE * delay / fastest;
        Some(node)
    }

    /// Records a reply, with its response time if it was a direct read.
    pub(super) fn on_reply(
        &mut self,
        now: Instant,
        node: Address,
        response_time: Option<Duration>,
    ) {
        let Some(reader) = self.nodes.iter_mut().find(|reader| reader.node == node) else {
            return;
        };
        reader.last_reply_at = now;
        reader.avoid_until = now;
        reader.is_down = false;
        if let Some(response_time) = response_time {
            reader.record_response_time(response_time);
        }
    }

    pub(super) fn on_notice(&mut self, node: Address) {
        if let Some(reader) = self.nodes.iter_mut().find(|reader| reader.node == node) {
            reader.is_down = false;
        }
    }

    pub(super) fn on_unanswered_question(&mut self, node: Address, sent: Instant) {
        if let Some(reader) = self.nodes.iter_mut().find(|reader| reader.node == node) {
            reader.is_down = reader.last_reply_at <= sent;
        }
    }

    pub(super) fn is_up(&self, node: Address) -> bool {
        self.nodes
            .iter()
            .any(|reader| reader.node == node && !reader.is_down)
    }

    /// Returns the next node that is up and not shunned, which may be `node` itself.
    pub(super) fn next_after(&self, now: Instant, node: Address) -> Option<Address> {
        let later = self.nodes().skip_while(|other| *other != node).skip(1);
        let is_usable = |next: &Address| self.is_up(*next) && !self.is_shunned(now, *next);
        later.chain(self.nodes()).find(is_usable)
    }

    /// Records that a read has timed out while it was in progress on `node`.
    pub(super) fn shun(&mut self, now: Instant, node: Address) {
        self.set_shun_until(node, now + SHUN_PERIOD);
        // If that happens everywhere, the cause is the read.
        let mut live = self.nodes.iter().filter(|reader| !reader.is_down);
        if live.all(|reader| reader.shun_until > now) {
            for reader in &mut self.nodes {
                reader.shun_until = Instant::ZERO;
            }
        }
    }

    /// Records that `node` has finished a slow read, so its disk works.
    pub(super) fn pardon(&mut self, node: Address) {
        self.set_shun_until(node, Instant::ZERO);
    }

    fn set_shun_until(&mut self, node: Address, until: Instant) {
        if let Some(reader) = self.nodes.iter_mut().find(|reader| reader.node == node) {
            reader.shun_until = until;
        }
    }

    pub(super) fn is_shunned(&self, now: Instant, node: Address) -> bool {
        let is_it = |reader: &Reader| reader.node == node && reader.shun_until > now;
        self.nodes.iter().any(is_it)
    }

    #[inline]
    pub(super) fn shuns_any(&self, now: Instant) -> bool {
        self.nodes.iter().any(|reader| reader.shun_until > now)
    }

    /// Avoids `node` for a while, unless it has replied since `sent`. In that case it's merely
    /// slow, and the other nodes may be no faster.
    pub(super) fn on_timeout(&mut self, now: Instant, node: Address, sent: Instant) {
        let Some(reader) = self.nodes.iter_mut().find(|reader| reader.node == node) else {
            return;
        };
        reader.record_response_time(now.since(sent));
        if reader.last_reply_at <= sent {
            reader.avoid_until = now + AVOID_PERIOD;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// Returns how 1,300 reads are split across nodes with these delays, in microseconds.
    fn shares(readers: &mut Readers, delays: [u64; 3]) -> [usize; 3] {
        let mut counts = [0; 3];
        for _ in 0..1300 {
            let node = readers.choose(Instant::ZERO, 1).unwrap();
            let at = usize::from(node.port());
            counts[at] += 1;
            readers.on_reply(Instant::ZERO, node, Some(Duration::from_micros(delays[at])));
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
