//! Finds the longest datagram that reaches all other nodes (protocol.md §7.17).
//!
//! A tunnel may drop long datagrams without any ICMP message. So, as in RFC 8899, a node sends
//! padded probes and believes only the answers. It uses one length for all members, because one
//! Append goes to all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::Instant;
use r2p2::wire::{BASE_PACKET_MAX, HEADER_LEN};

use super::Node;
use super::output::Destination;
use crate::id::NodeId;
use crate::message::{ENVELOPE_LEN, Message};

/// UDP payloads that are probed below the limit of the interface: for Ethernet, VXLAN, WireGuard,
/// the least MTU of IPv6, and narrower paths.
const LENGTHS: [usize; 6] = [1472, 1422, 1372, BASE_PACKET_MAX, 932, 512];
/// Time between two rounds of probes.
const INTERVAL: Duration = Duration::from_millis(250);
/// Number of rounds in which a length must fail, so that ordinary loss does not lower it.
const ROUNDS: usize = 3;
/// Length of a probe without its padding.
const PROBE_LEN: usize = HEADER_LEN + ENVELOPE_LEN + 2;

/// State of the probes. Lengths are without seals.
#[derive(Debug, Default)]
pub(super) struct PathMtu {
    /// The lengths to probe, the longest first. Empty if the driver wants no probes.
    lengths: Vec<usize>,
    /// The longest probe that each member has answered in the latest rounds, or 0.
    answered: BTreeMap<NodeId, [usize; ROUNDS]>,
    next: Instant,
}

impl Node {
    /// Sets the longest UDP payload that this machine can send to all members without IP fragments,
    /// and the bytes that the driver adds to each packet. From the first call on, the node probes
    /// the paths.
    pub fn set_packet_limit(&mut self, limit: usize, seal_len: usize) {
        let limit = limit.max(LENGTHS[LENGTHS.len() - 1]);
        let proved =
            if self.path_mtu.lengths.is_empty() { BASE_PACKET_MAX - seal_len } else { self.config.limits.packet_max };
        let shorter = LENGTHS.into_iter().filter(|len| *len < limit);
        self.path_mtu.lengths = std::iter::once(limit).chain(shorter).map(|len| len - seal_len).collect();
        self.use_packet_max(proved);
    }

    /// Adopts the result of the last rounds, and begins the next one, if that is due. Returns
    /// whether it was.
    ///
    /// The driver calls this after timeouts, when it has sent all other outputs. The kernel joins a
    /// datagram with a following one that is no longer, and virtual devices pass those whatever
    /// their MTU.
    pub fn probe_paths(&mut self, now: Instant) -> bool {
        let paths = &mut self.path_mtu;
        if paths.lengths.is_empty() || now < paths.next || self.is_stopped {
            return false;
        }
        paths.next = now + INTERVAL;
        paths.answered.retain(|node, _| self.roster.peers().iter().any(|peer| peer.node() == *node));
        // A member that answers nothing is down, which says nothing about its path.
        let longest = paths.answered.values().filter_map(|rounds| rounds.iter().copied().max());
        let common = longest.filter(|len| *len > 0).min();
        for node in self.roster.peers().iter().map(|peer| peer.node()) {
            let Some(at) = self.roster.address(node) else { continue };
            let rounds = paths.answered.entry(node).or_default();
            // Shorter probes tell nothing while a longer one passes.
            for len in paths.lengths.iter().rev().filter(|len| **len >= rounds[0].min(paths.lengths[0])) {
                self.outbox.send_whole(Destination::Peer { node, at }, &Message::Probe((len - PROBE_LEN) as u16));
            }
            rounds.rotate_right(1);
            rounds[0] = 0;
        }
        if let Some(len) = common.filter(|_| !mutated!(ProbesIgnored)) {
            self.use_packet_max(len);
        }
        true
    }

    /// Handles a member's answer to a probe with so many bytes of padding.
    pub(super) fn handle_probed(&mut self, from: NodeId, padding: u16) {
        let len = PROBE_LEN + usize::from(padding);
        if let Some([latest, ..]) = self.path_mtu.answered.get_mut(&from)
            && self.path_mtu.lengths.contains(&len)
        {
            *latest = len.max(*latest);
        }
    }

    fn use_packet_max(&mut self, len: usize) {
        let len = len.min(self.path_mtu.lengths[0]);
        if std::mem::replace(&mut self.config.limits.packet_max, len) != len {
            tracing::debug!(node = %self.config.me.node(), bytes = len, "the longest datagram to other nodes has changed");
            self.outbox.set_packet_max(len);
        }
    }
}
