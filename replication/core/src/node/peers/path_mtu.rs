//! Discovers how large a datagram can be and still reach the other members (the path MTU). See
//! docs/internals/protocol/networks.md#length-of-datagrams.
//!
//! A tunnel may drop large datagrams without sending an ICMP error. As in RFC 8899, the node
//! therefore sends padded probes, and trusts a size only if a probe of that size is answered. It
//! uses the same size for all members, because the leader sends the same Append to all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::Instant;
use r2p2::wire::{BASE_PACKET_MAX, HEADER_LEN};

use super::roster::Roster;
use crate::id::NodeId;
use crate::message::{ENVELOPE_LEN, Message};
use crate::node::output::{Destination, Outbox};

/// UDP payload sizes to probe: Ethernet, VXLAN, WireGuard, the IPv6 minimum, and two fallbacks.
const PROBE_SIZES: [usize; 6] = [1472, 1422, 1372, BASE_PACKET_MAX, 932, 512];

const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Rounds a size must fail before it is lowered, to tolerate ordinary packet loss.
const ROUNDS_BEFORE_LOWERING: usize = 3;

const UNPADDED_PROBE_LEN: usize = HEADER_LEN + ENVELOPE_LEN + 2;

/// Path MTU discovery state. Sizes exclude the seal overhead.
#[derive(Debug, Default)]
pub(super) struct PathMtu {
    /// Sizes to probe, largest first. Empty until the driver enables probing.
    probe_sizes: Vec<usize>,
    /// Each member's largest answered probe per round (0 if none), newest round first.
    largest_answered: BTreeMap<NodeId, [usize; ROUNDS_BEFORE_LOWERING]>,
    next_round_at: Instant,
}

impl PathMtu {
    /// `limit` is the largest UDP payload this machine can send, including `seal_len`.
    pub(super) fn set_limit(&mut self, limit: usize, seal_len: usize, out: &mut Outbox) {
        let limit = limit.max(PROBE_SIZES[PROBE_SIZES.len() - 1]);
        let verified_len = if self.probe_sizes.is_empty() {
            BASE_PACKET_MAX - seal_len
        } else {
            out.packet_max()
        };

        let smaller_sizes = PROBE_SIZES.into_iter().filter(|len| *len < limit);
        self.probe_sizes = std::iter::once(limit)
            .chain(smaller_sizes)
            .map(|len| len - seal_len)
            .collect();
        self.set_packet_size(verified_len, out);
    }

    /// Also updates the packet size from earlier replies. Returns `false` if no round is due.
    pub(super) fn probe(&mut self, now: Instant, roster: &Roster, out: &mut Outbox) -> bool {
        if self.probe_sizes.is_empty() || now < self.next_round_at {
            return false;
        }

        self.next_round_at = now + PROBE_INTERVAL;
        self.largest_answered
            .retain(|node, _| roster.peers().iter().any(|peer| peer.node() == *node));

        // A member that answers nothing is down, which tells us nothing about its path.
        let largest_per_member = self
            .largest_answered
            .values()
            .filter_map(|rounds| rounds.iter().copied().max());
        let common_len = largest_per_member.filter(|len| *len > 0).min();

        for node in roster.peers().iter().map(|peer| peer.node()) {
            let Some(at) = roster.address(node) else {
                continue;
            };
            let rounds = self.largest_answered.entry(node).or_default();

            // Skip the sizes below one that already works.
            let floor = rounds[0].min(self.probe_sizes[0]);
            for len in self.probe_sizes.iter().rev().filter(|len| **len >= floor) {
                let probe = Message::Probe((len - UNPADDED_PROBE_LEN) as u16);
                out.send_unfragmented(Destination::Peer { node, at }, &probe);
            }

            rounds.rotate_right(1);
            rounds[0] = 0;
        }

        if let Some(len) = common_len {
            self.set_packet_size(len, out);
        }
        true
    }

    pub(super) fn handle_probed(&mut self, from: NodeId, padding: u16) {
        let len = UNPADDED_PROBE_LEN + usize::from(padding);
        if let Some([latest, ..]) = self.largest_answered.get_mut(&from)
            && self.probe_sizes.contains(&len)
        {
            *latest = len.max(*latest);
        }
    }

    fn set_packet_size(&self, len: usize, out: &mut Outbox) {
        let len = len.min(self.probe_sizes[0]);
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
                paths.handle_probed(NodeId(node), (len - UNPADDED_PROBE_LEN) as u16);
            }
            now += PROBE_INTERVAL;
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
    fn a_length_is_lowered_after_three_failed_rounds_and_raised_immediately() {
        let wide = [1472, 1472];
        let narrow = [1472, 932];
        assert_eq!(
            lengths([wide, narrow, narrow, narrow, wide]),
            [1472, 1472, 1472, 932, 1472]
        );
    }
}
