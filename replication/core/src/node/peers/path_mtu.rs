//! Path MTU discovery. See docs/internals/protocol/networks.md#length-of-datagrams.
//!
//! Tunnels may drop large datagrams without sending ICMP, so, as in RFC 8899, we send padded probes
//! and trust only the replies. All members share one size because one Append goes to all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::Instant;
use r2p2::wire::{BASE_PACKET_MAX, HEADER_LEN};

use super::roster::Roster;
use crate::id::NodeId;
use crate::message::{ENVELOPE_LEN, Message};
use crate::node::output::{Destination, Outbox};

/// UDP payload sizes to probe: Ethernet, VXLAN, WireGuard, the IPv6 minimum, and two fallbacks.
const LENGTHS: [usize; 6] = [1472, 1422, 1372, BASE_PACKET_MAX, 932, 512];

const INTERVAL: Duration = Duration::from_millis(250);

/// Rounds a size must fail before it is lowered, to tolerate ordinary packet loss.
const ROUNDS: usize = 3;

const PROBE_LEN: usize = HEADER_LEN + ENVELOPE_LEN + 2;

/// Path MTU discovery state. Sizes exclude the seal overhead.
#[derive(Debug, Default)]
pub(super) struct PathMtu {
    /// Sizes to probe, largest first. Empty until the driver enables probing.
    lengths: Vec<usize>,
    /// Each member's largest answered probe per round (0 if none), newest round first.
    answered: BTreeMap<NodeId, [usize; ROUNDS]>,
    next: Instant,
}

impl PathMtu {
    /// Sets the largest UDP payload this machine can send, including `seal_len` bytes of overhead.
    pub(super) fn set_limit(&mut self, limit: usize, seal_len: usize, out: &mut Outbox) {
        let limit = limit.max(LENGTHS[LENGTHS.len() - 1]);
        let verified_len = if self.lengths.is_empty() {
            BASE_PACKET_MAX - seal_len
        } else {
            out.packet_max()
        };

        let smaller_sizes = LENGTHS.into_iter().filter(|len| *len < limit);
        self.lengths = std::iter::once(limit)
            .chain(smaller_sizes)
            .map(|len| len - seal_len)
            .collect();
        self.adopt(verified_len, out);
    }

    /// Sends a round of probes and updates the packet size from earlier replies. Returns `false` if
    /// no round is due.
    pub(super) fn probe(&mut self, now: Instant, roster: &Roster, out: &mut Outbox) -> bool {
        if self.lengths.is_empty() || now < self.next {
            return false;
        }

        self.next = now + INTERVAL;
        self.answered
            .retain(|node, _| roster.peers().iter().any(|peer| peer.node() == *node));

        // A member that answers nothing is down, which tells us nothing about its path.
        let largest_per_member = self
            .answered
            .values()
            .filter_map(|rounds| rounds.iter().copied().max());
        let common_len = largest_per_member.filter(|len| *len > 0).min();

        for node in roster.peers().iter().map(|peer| peer.node()) {
            let Some(at) = roster.address(node) else {
                continue;
            };
            let rounds = self.answered.entry(node).or_default();

            // Skip the sizes below one that already works.
            let floor = rounds[0].min(self.lengths[0]);
            for len in self.lengths.iter().rev().filter(|len| **len >= floor) {
                let probe = Message::Probe((len - PROBE_LEN) as u16);
                out.send_whole(Destination::Peer { node, at }, &probe);
            }

            rounds.rotate_right(1);
            rounds[0] = 0;
        }

        if let Some(len) = common_len {
            self.adopt(len, out);
        }
        true
    }

    pub(super) fn handle_probed(&mut self, from: NodeId, padding: u16) {
        let len = PROBE_LEN + usize::from(padding);
        if let Some([latest, ..]) = self.answered.get_mut(&from)
            && self.lengths.contains(&len)
        {
            *latest = len.max(*latest);
        }
    }

    fn adopt(&self, len: usize, out: &mut Outbox) {
        let len = len.min(self.lengths[0]);
        if out.packet_max() != len {
            tracing::debug!(bytes = len, "path MTU changed");
            out.set_packet_max(len);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    /// Has members 2 and 3 answer probes of the given sizes (0 for no reply), and returns the
    /// packet size after each round.
    fn lengths<const N: usize>(replies: [[usize; 2]; N]) -> [usize; N] {
        let Parts { peers, mut out, .. } = Parts::new(|_| {});
        let mut paths = PathMtu::default();
        let mut now = START;
        paths.set_limit(1472, 0, &mut out);
        paths.probe(now, &peers.roster, &mut out);
        replies.map(|round| {
            for (node, len) in (2..).zip(round).filter(|(_, len)| *len > 0) {
                paths.handle_probed(NodeId(node), (len - PROBE_LEN) as u16);
            }
            now += INTERVAL;
            assert!(paths.probe(now, &peers.roster, &mut out));
            out.packet_max()
        })
    }

    #[test]
    fn the_narrowest_path_decides_but_not_a_member_that_is_down() {
        assert_eq!(lengths([[1472, 1372]]), [1372]);
        assert_eq!(lengths([[1472, 0]]), [1472]);
    }

    #[test]
    fn a_length_is_believed_only_if_it_was_probed_and_answered() {
        assert_eq!(lengths([[0, 0], [1400, 1400]]), [BASE_PACKET_MAX; 2]);
    }

    #[test]
    fn a_length_is_lowered_after_three_failed_rounds_and_raised_at_once() {
        let wide = [1472, 1472];
        let narrow = [1472, 932];
        assert_eq!(
            lengths([wide, narrow, narrow, narrow, wide]),
            [1472, 1472, 1472, 932, 1472]
        );
    }
}
