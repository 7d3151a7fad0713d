//! Finds the longest datagram that reaches all other nodes
//! (docs/internals/protocol/networks.md#length-of-datagrams).
//!
//! A tunnel may drop long datagrams without any ICMP message. So, as in RFC 8899, a node sends
//! padded probes and believes only the replies. It uses one length for all members, because one
//! Append goes to all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::Instant;
use r2p2::wire::{BASE_PACKET_MAX, HEADER_LEN};

use super::roster::Roster;
use crate::id::NodeId;
use crate::message::{ENVELOPE_LEN, Message};
use crate::node::output::{Destination, Outbox};

/// UDP payload sizes in bytes that path MTU discovery tries, if they are below the interface's
/// limit. They correspond to Ethernet, VXLAN, WireGuard, the minimum IPv6 MTU, and paths with still
/// smaller MTUs.
const LENGTHS: [usize; 6] = [1472, 1422, 1372, BASE_PACKET_MAX, 932, 512];

/// Time between two rounds of probes.
const INTERVAL: Duration = Duration::from_millis(250);

/// Number of rounds of path MTU probes in which a datagram length must fail before the limit is
/// lowered. So ordinary packet loss does not lower it.
const ROUNDS: usize = 3;

/// Length of a probe without its padding.
const PROBE_LEN: usize = HEADER_LEN + ENVELOPE_LEN + 2;

/// State of the path MTU discovery. All lengths exclude the bytes that packet encryption adds.
#[derive(Debug, Default)]
pub(super) struct PathMtu {
    /// The datagram lengths that path MTU discovery tries, the longest first. Empty if the driver
    /// (the code that does the node's I/O) wants no probes.
    lengths: Vec<usize>,
    /// For each member, the length of the longest probe that it has answered in each of the latest
    /// rounds, newest first; 0 if it answered none.
    answered: BTreeMap<NodeId, [usize; ROUNDS]>,
    /// When the next round of probes begins.
    next: Instant,
}

impl PathMtu {
    /// Sets the longest UDP payload that this machine can send, including `seal_len` bytes that the
    /// driver adds.
    pub(super) fn set_limit(&mut self, limit: usize, seal_len: usize, out: &mut Outbox) {
        let limit = limit.max(LENGTHS[LENGTHS.len() - 1]);
        let proved = if self.lengths.is_empty() {
            BASE_PACKET_MAX - seal_len
        } else {
            out.packet_max()
        };
        let shorter = LENGTHS.into_iter().filter(|len| *len < limit);
        self.lengths = std::iter::once(limit)
            .chain(shorter)
            .map(|len| len - seal_len)
            .collect();
        self.adopt(proved, out);
    }

    /// Updates the path MTU from the answers to the last rounds of probe datagrams, and sends the
    /// next round if it is due. Returns whether it was due.
    pub(super) fn probe(&mut self, now: Instant, roster: &Roster, out: &mut Outbox) -> bool {
        if self.lengths.is_empty() || now < self.next {
            return false;
        }
        self.next = now + INTERVAL;
        self.answered
            .retain(|node, _| roster.peers().iter().any(|peer| peer.node() == *node));
        // A member that answers nothing is down, which says nothing about its path.
        let longest = self
            .answered
            .values()
            .filter_map(|rounds| rounds.iter().copied().max());
        let common = longest.filter(|len| *len > 0).min();
        for node in roster.peers().iter().map(|peer| peer.node()) {
            let Some(at) = roster.address(node) else {
                continue;
            };
            let rounds = self.answered.entry(node).or_default();
            // Shorter probes tell nothing while a longer one passes.
            for len in self
                .lengths
                .iter()
                .rev()
                .filter(|len| **len >= rounds[0].min(self.lengths[0]))
            {
                out.send_whole(
                    Destination::Peer { node, at },
                    &Message::Probe((len - PROBE_LEN) as u16),
                );
            }
            rounds.rotate_right(1);
            rounds[0] = 0;
        }
        if let Some(len) = common {
            self.adopt(len, out);
        }
        true
    }

    /// Handles a member's reply to a probe that had `padding` bytes of padding.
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
            tracing::debug!(
                bytes = len,
                "the longest datagram to other nodes has changed"
            );
            out.set_packet_max(len);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    /// Lets members 2 and 3 answer probes of these lengths, one pair per round; 0 is no reply.
    /// Returns the packet length after each round.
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
