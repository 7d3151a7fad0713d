//! Finds out which nodes multicast reaches, and keeps the way open for replies
//! (docs/internals/protocol/networks.md#networks-without-multicast,
//! docs/internals/protocol/networks.md#clients-behind-nat).
//!
//! A *probe* is an admin request that belongs to no operation, so no operation waits for it. A node
//! that answers a probe to the group receives multicast. Every other node gets a copy of each
//! request. A probe to a single node opens NATs and firewalls for the replies of that node.
//!
//! Probes only travel with requests, so an idle client sends none.

use std::time::Duration;

use crate::client::config::{ClientConfig, Delivery};
use crate::client::context::Context;
use crate::client::outcome::Target;
use crate::message::{MessageHead, write_packets};
use crate::wire::{Extensions, Header, MessageType, Policy};
use crate::{Address, Instant};

/// Minimum time between two multicast probes, which test which nodes multicast reaches. It is also
/// the time that a node has to answer one.
const INTERVAL: Duration = Duration::from_millis(400);
/// Minimum number of requests between two multicast probes while multicast works. It bounds the
/// probes' share of the traffic.
const REQUESTS_MIN: u32 = 16;
/// Time between two unicast probes to each node, which keep NATs and firewalls open for replies.
/// Linux forgets an idle UDP flow after 30 s.
const OPEN_EVERY: Duration = Duration::from_secs(10);

/// Tracks which nodes a client's multicast reaches, and when the next probes of these paths are
/// due.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    /// The nodes that get a unicast copy of each request, because they have not answered a
    /// multicast probe.
    unreached: Vec<Address>,
    /// Request id and nonce of the last multicast probe, by which the client recognises the replies
    /// to it.
    probe: Option<(u16, Option<u64>)>,
    /// The nodes that have not answered the last probe to the group.
    awaited: Vec<Address>,
    /// Number of requests sent since the client last probed which nodes its multicast reaches.
    /// Requests are counted only if the nodes are on other machines.
    requests: u32,
    /// Earliest time at which the client may send its next multicast probe, to find out which nodes
    /// multicast reaches.
    probe_at: Instant,
    /// Time at which the client last sent a unicast probe to each node, to keep NATs and firewalls
    /// open.
    opened: Instant,
    /// Earliest time at which the client again sends a unicast probe to each node, to keep NATs and
    /// firewalls open.
    open_at: Instant,
    /// Whether a multicast probe has confirmed `unreached`, the list of nodes that multicast does
    /// not reach. Until then, the list is only an assumption.
    is_confirmed: bool,
    /// Whether the client has logged a warning that multicast does not reach a node, and has not
    /// logged the recovery yet.
    is_reported: bool,
}

/// The path probes to send along with a request: by unicast to each node, by multicast to the
/// group, or both.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct DueProbes {
    to_each_node: bool,
    to_group: bool,
}

impl Paths {
    /// Creates the state of a new client. If the nodes are on other machines, it assumes that
    /// multicast reaches none of them until they answer a probe.
    pub(crate) fn new(config: &ClientConfig) -> Self {
        let mut paths = Self::default();
        paths.nodes_changed(config);
        paths
    }

    /// Returns the nodes that get a unicast copy of each request, because they have not answered a
    /// multicast probe.
    pub(crate) fn unreached(&self) -> &[Address] {
        &self.unreached
    }

    /// Returns the number of extra datagrams, beyond the first, that are needed to deliver one
    /// packet to all nodes.
    pub(crate) fn copies(&self, config: &ClientConfig) -> usize {
        let is_list = config
            .probing
            .as_ref()
            .is_some_and(|probing| probing.delivery == Delivery::List);
        if is_list {
            config.nodes.len().saturating_sub(1)
        } else {
            self.unreached.len()
        }
    }

    /// Returns whether the client sends probes along with its requests, to find out which nodes
    /// multicast reaches. A client on the same machine as the nodes probes only after multicast has
    /// failed.
    pub(crate) fn is_probing(&self, config: &ClientConfig) -> bool {
        config.remote || !self.unreached.is_empty()
    }

    /// Handles a change of the list of nodes in `config`. The client no longer knows whether
    /// multicast reaches all nodes, so it checks that again if probing is in use.
    pub(crate) fn nodes_changed(&mut self, config: &ClientConfig) {
        if self.is_probing(config) {
            self.doubt(config);
        }
    }

    /// Sends the path probes that are due. They accompany a request to the group, test which nodes
    /// multicast reaches, and keep NATs open. `spare_rid` supplies their request ids.
    pub(crate) fn send_due_probes(
        &mut self,
        now: Instant,
        mut spare_rid: impl FnMut() -> Option<u16>,
        cx: &mut Context,
    ) {
        let due = self.take_due_probes(now, &cx.config);
        if due.to_each_node {
            for at in 0..cx.config.nodes.len() {
                send_probe(Target::Address(cx.config.nodes[at]), &mut spare_rid, cx);
            }
        }
        if due.to_group {
            let probe = send_probe(Target::Group, spare_rid, cx);
            self.group_probed(probe);
        }
    }

    /// Records that the client is sending a request to all nodes, and returns which probe packets
    /// it must send along with it. Probes test which nodes are reachable by multicast, and keep NAT
    /// mappings open for replies.
    fn take_due_probes(&mut self, now: Instant, config: &ClientConfig) -> DueProbes {
        let to_each_node = config.remote && now >= self.open_at;
        if to_each_node {
            (self.opened, self.open_at) = (now, now + OPEN_EVERY);
        }
        self.requests = self.requests.saturating_add(config.remote.into());
        if now < self.probe_at || !config.has_multicast() {
            return DueProbes {
                to_each_node,
                to_group: false,
            };
        }
        if !self.awaited.is_empty() {
            (self.unreached, self.is_confirmed) = (std::mem::take(&mut self.awaited), true);
        }
        let to_group = !self.unreached.is_empty() || self.requests >= REQUESTS_MIN;
        if to_group {
            self.awaited.clone_from(&config.nodes);
            (self.requests, self.probe_at) = (0, now + INTERVAL);
        }
        DueProbes {
            to_each_node,
            to_group,
        }
    }

    /// Stops waiting for replies to the latest multicast probe, because a full queue may have
    /// dropped them. The probe tests which nodes multicast reaches. Without this call, the client
    /// would consider the silent nodes unreached and send them unicast copies of all requests. That
    /// would fill the queue further.
    pub(crate) fn exempt_probe(&mut self) {
        self.awaited.clear();
    }

    /// Remembers the header of the multicast probe just sent, to recognise its replies. `probe` is
    /// `None` if it could not be sent.
    fn group_probed(&mut self, probe: Option<MessageHead>) {
        self.probe = probe.map(|head| (head.rid, head.extensions.entry_index));
    }

    /// Forgets which nodes multicast reaches. Each node gets a unicast copy of every request until
    /// it answers a multicast probe.
    pub(crate) fn doubt(&mut self, config: &ClientConfig) {
        self.is_confirmed = false;
        self.reopen();
        if config.has_multicast() {
            self.awaited.clear();
            self.unreached.clone_from(&config.nodes);
        }
    }

    /// Schedules the next unicast probe to each node soon, because a NAT may have dropped its
    /// mapping for this client.
    pub(crate) fn reopen(&mut self) {
        self.open_at = self.open_at.min(self.opened + INTERVAL);
    }

    /// Checks whether a reply that matches no pending client operation answers the last probe that
    /// the client sent by multicast. If so, records that multicast reaches the node `from`, and
    /// returns `true`.
    pub(crate) fn probe_answered(&mut self, reply: &Header, from: Address) -> bool {
        if self.probe != Some((reply.rid, reply.extensions.entry_index)) {
            return false;
        }
        self.awaited.retain(|node| *node != from);
        self.unreached.retain(|node| *node != from);
        if self.unreached.is_empty() && std::mem::take(&mut self.is_reported) {
            tracing::info!("multicast of this client reaches all nodes again");
        }
        true
    }

    /// Records that `node` has answered an operation, and so is up. If probes have shown that
    /// multicast does not reach it, logs a warning, unless one was already logged.
    pub(crate) fn heard(&mut self, node: Address) {
        if self.is_confirmed && !self.is_reported && self.unreached.contains(&node) {
            self.is_reported = true;
            tracing::warn!(%node, "multicast of this client does not reach a node, which gets copies instead");
        }
    }

    /// Checks that every node that gets unicast copies of requests is one of the nodes in `config`.
    pub(crate) fn check(&self, config: &ClientConfig) -> Result<(), String> {
        let stranger = self
            .unreached
            .iter()
            .find(|node| !config.nodes.contains(node));
        invariant!(
            stranger.is_none(),
            "{stranger:?} gets copies but is no node"
        );
        Ok(())
    }
}

/// Sends a probe (an admin request that tests a path) to `target`, and returns its header fields.
/// `None` if it could not be sent.
fn send_probe(
    target: Target,
    spare_rid: impl FnOnce() -> Option<u16>,
    cx: &mut Context,
) -> Option<MessageHead> {
    let request = &cx.config.probing.as_ref()?.request;
    // Nodes of other clusters may receive the same multicast address.
    let cluster = cx.known_cluster();
    let entry_index = cx.config.nonce_seed.map(|_| cx.nonces.take());
    let extensions = Extensions {
        admin: true,
        cluster,
        entry_index,
        ..Extensions::default()
    };
    let head = MessageHead {
        kind: MessageType::Request,
        policy: Policy::Fixed,
        rid: spare_rid()?,
        extensions,
    };

    write_packets(&head, request, cx.config.packet_max, &mut |packet| {
        cx.output.send(target, packet)
    })
    .ok()?;
    cx.counters.probes_sent += 1;
    Some(head)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::client::config::Probing;
    use crate::wire::Packet;

    const NODES: [Address; 2] = [
        Address::v4(Ipv4Addr::LOCALHOST, 1),
        Address::v4(Ipv4Addr::LOCALHOST, 2),
    ];

    fn config(remote: bool) -> ClientConfig {
        let probing = Some(Probing {
            request: "status".into(),
            delivery: Delivery::Multicast,
        });
        ClientConfig {
            nodes: NODES.to_vec(),
            remote,
            probing,
            ..ClientConfig::default()
        }
    }

    #[test]
    fn a_node_gets_copies_until_it_answers_a_probe_to_the_group() {
        let config = config(true);
        let mut paths = Paths::new(&config);
        assert_eq!(paths.unreached(), NODES);
        assert_eq!(
            paths.take_due_probes(Instant::ZERO, &config),
            DueProbes {
                to_each_node: true,
                to_group: true
            }
        );
        assert_eq!(
            paths.take_due_probes(Instant::ZERO, &config),
            DueProbes {
                to_each_node: false,
                to_group: false
            }
        );

        let head = MessageHead {
            kind: MessageType::Response,
            policy: Policy::Fixed,
            rid: 3,
            extensions: Extensions::default(),
        };
        let packets = head.packets(b"", config.packet_max).unwrap();
        let reply = Header::parse(&Packet::new_checked(&packets[0][..]).unwrap()).unwrap();
        assert!(
            !paths.probe_answered(&reply, NODES[0]),
            "no probe has this rid"
        );
        paths.group_probed(Some(head));
        assert!(paths.probe_answered(&reply, NODES[0]));
        assert_eq!(
            (paths.unreached(), paths.check(&config)),
            (&NODES[1..], Ok(()))
        );
        assert!(paths.check(&ClientConfig::default()).is_err());
    }

    #[test]
    fn a_local_client_probes_only_after_a_doubt() {
        let config = config(false);
        let mut paths = Paths::new(&config);
        assert!(!paths.is_probing(&config));
        paths.doubt(&config);
        assert!(paths.is_probing(&config));
        assert_eq!(
            paths.take_due_probes(Instant::ZERO, &config),
            DueProbes {
                to_each_node: false,
                to_group: true
            }
        );
    }
}
