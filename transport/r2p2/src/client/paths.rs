//! Finds out which nodes multicast reaches, and keeps the way open for answers (protocol.md §7.15,
//! §7.16).
//!
//! A *probe* is an admin request that belongs to no operation, so no operation waits for it. A node
//! that answers a probe to the group receives multicast. Every other node gets a copy of each
//! request. A probe to a single node opens NATs and firewalls for the answers of that node.
//!
//! Probes only travel with requests, so an idle client sends none.

use std::time::Duration;

use super::Client;
use super::config::ClientConfig;
use super::outcome::Target;
use crate::message::{MessageHead, write_packets};
use crate::wire::{Extensions, Header, MessageType, Policy};
use crate::{Address, Instant};

/// Least time between two probes to the group, and the time that a node has to answer one.
const INTERVAL: Duration = Duration::from_millis(400);
/// Least number of requests between two probes while multicast works. It bounds their share.
const REQUESTS_MIN: u32 = 16;
/// Time between two probes to each node. Linux forgets an idle UDP flow after 30 s.
const OPEN_EVERY: Duration = Duration::from_secs(10);

/// A client's knowledge of the paths to the nodes.
#[derive(Debug, Default)]
pub(super) struct Paths {
    /// The nodes that get copies.
    unreached: Vec<Address>,
    /// Rid and nonce of the last probe to the group.
    probe: Option<(u16, Option<u64>)>,
    /// The nodes that have not answered it.
    awaited: Vec<Address>,
    /// Requests since that probe.
    requests: u32,
    probe_at: Instant,
    /// Times of the last and of the next probes to each node.
    opened: Instant,
    open_at: Instant,
    /// Whether a probe has confirmed `unreached`.
    is_confirmed: bool,
    is_reported: bool,
}

impl Paths {
    pub(super) fn unreached(&self) -> &[Address] {
        &self.unreached
    }

    /// Forgets which paths work. Each node gets copies until it answers a probe.
    pub(super) fn doubt(&mut self, config: &ClientConfig) {
        self.is_confirmed = false;
        self.reopen();
        if config.probing.as_ref().is_some_and(|probing| probing.multicast) {
            self.awaited.clear();
            self.unreached.clone_from(&config.nodes);
        }
    }

    /// Makes the probes to each node due soon, because a NAT may have forgotten this client.
    pub(super) fn reopen(&mut self) {
        self.open_at = self.open_at.min(self.opened + INTERVAL);
    }

    /// Handles an answer that belongs to no operation. Returns whether it is that of a probe.
    pub(super) fn probe_answered(&mut self, answer: &Header, from: Address) -> bool {
        if self.probe != Some((answer.rid, answer.extensions.entry_index)) {
            return false;
        }
        self.awaited.retain(|node| *node != from);
        self.unreached.retain(|node| *node != from);
        if self.unreached.is_empty() && std::mem::take(&mut self.is_reported) {
            tracing::info!("multicast of this client reaches all nodes again");
        }
        true
    }

    /// Notes that a node has answered an operation, so it is not simply down.
    pub(super) fn heard(&mut self, node: Address) {
        if self.is_confirmed && !self.is_reported && self.unreached.contains(&node) {
            self.is_reported = true;
            tracing::warn!(%node, "multicast of this client does not reach a node, which gets copies instead");
        }
    }
}

impl Client {
    /// Returns the nodes that get a copy of each request, because they have answered no multicast.
    pub fn unreached(&self) -> &[Address] {
        self.paths.unreached()
    }

    pub(super) fn has_multicast(&self) -> bool {
        self.config.probing.as_ref().is_some_and(|probing| probing.multicast)
    }

    /// Sends the probes that are due, after a request has gone to the group.
    pub(super) fn probe_paths(&mut self, now: Instant) {
        if self.config.remote && now >= self.paths.open_at {
            (self.paths.opened, self.paths.open_at) = (now, now + OPEN_EVERY);
            for at in 0..self.config.nodes.len() {
                self.send_probe(Target::Address(self.config.nodes[at]));
            }
        }
        self.paths.requests = self.paths.requests.saturating_add(self.config.remote.into());
        if now < self.paths.probe_at || !self.has_multicast() {
            return;
        }
        let paths = &mut self.paths;
        if !paths.awaited.is_empty() {
            (paths.unreached, paths.is_confirmed) = (std::mem::take(&mut paths.awaited), true);
        }
        if !paths.unreached.is_empty() || paths.requests >= REQUESTS_MIN {
            paths.awaited.clone_from(&self.config.nodes);
            (paths.requests, paths.probe_at) = (0, now + INTERVAL);
            self.paths.probe = self.send_probe(Target::Group);
        }
    }

    fn send_probe(&mut self, target: Target) -> Option<(u16, Option<u64>)> {
        let request = &self.config.probing.as_ref()?.request;
        // Nodes of other clusters may receive the same multicast address.
        let cluster = Some(self.cluster).filter(|cluster| *cluster != 0);
        let entry_index = self.config.nonce_seed.map(|_| self.nonces.take());
        let extensions = Extensions { admin: true, cluster, entry_index, ..Extensions::default() };
        let head =
            MessageHead { kind: MessageType::Request, policy: Policy::Fixed, rid: self.rids.skip()?, extensions };
        write_packets(&head, request, self.config.packet_max, &mut |packet| self.transmits.push_back((target, packet)))
            .ok()?;
        self.counters.probes_sent += 1;
        Some((head.rid, entry_index))
    }
}
