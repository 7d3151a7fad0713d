//! Tracks which nodes multicast reaches, and keeps NATs open for replies. See
//! docs/internals/protocol/networks.md#networks-without-multicast.
//!
//! The client does both by sending *probes*, which are admin requests that no operation waits for.
//! Probes are only sent alongside ordinary requests, so an idle client sends none.

use std::time::Duration;

use crate::client::config::{ClientConfig, Delivery};
use crate::client::context::Context;
use crate::client::outcome::Target;
use crate::message::{MessageHead, write_packets};
use crate::wire::{Extensions, Header, MessageType, Policy};
use crate::{Address, Instant};

/// Minimum interval between multicast probes, and the time allowed for an answer.
const MULTICAST_PROBE_INTERVAL: Duration = Duration::from_millis(400);
/// Minimum requests between probes while multicast works, which bounds their overhead.
const REQUESTS_PER_PROBE_MIN: u32 = 16;
/// Interval between unicast probes. Linux forgets an idle UDP flow after 30 s.
const NAT_PROBE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Paths {
    unreached: Vec<Address>,
    last_group_probe: Option<ProbeId>,
    unanswered_nodes: Vec<Address>,
    /// Counted only if the nodes are remote.
    requests_since_probe: u32,
    next_group_probe_at: Instant,
    last_nat_probe_at: Instant,
    next_nat_probe_at: Instant,
    is_confirmed: bool,
    has_warned: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ProbeId {
    rid: u16,
    nonce: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct DueProbes {
    to_each_node: bool,
    to_group: bool,
}

impl Paths {
    /// Remote nodes are assumed to be unreached until they answer a probe.
    pub(crate) fn new(config: &ClientConfig) -> Self {
        let mut paths = Self::default();
        paths.on_nodes_changed(config);
        paths
    }

    pub(crate) fn unreached(&self) -> &[Address] {
        &self.unreached
    }

    /// Returns the number of extra datagrams needed to deliver a packet to all nodes.
    pub(crate) fn extra_copies(&self, config: &ClientConfig) -> usize {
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

    /// A local client probes only after multicast has failed.
    pub(crate) fn is_probing(&self, config: &ClientConfig) -> bool {
        config.remote || !self.unreached.is_empty()
    }

    pub(crate) fn on_nodes_changed(&mut self, config: &ClientConfig) {
        if self.is_probing(config) {
            self.assume_unreached(config);
        }
    }

    pub(crate) fn send_due_probes(
        &mut self,
        now: Instant,
        mut spare_rid: impl FnMut() -> Option<u16>,
        cx: &mut Context,
    ) {
        let due = self.next_probes(now, &cx.config);
        if due.to_each_node {
            for index in 0..cx.config.nodes.len() {
                send_probe(Target::Address(cx.config.nodes[index]), &mut spare_rid, cx);
            }
        }
        if due.to_group {
            let probe = send_probe(Target::Group, spare_rid, cx);
            self.record_group_probe(probe);
        }
    }

    /// Counts a request to the group, and returns the probes to send with it.
    fn next_probes(&mut self, now: Instant, config: &ClientConfig) -> DueProbes {
        let to_each_node = config.remote && now >= self.next_nat_probe_at;
        if to_each_node {
            self.last_nat_probe_at = now;
            self.next_nat_probe_at = now + NAT_PROBE_INTERVAL;
        }
        if config.remote {
            self.requests_since_probe = self.requests_since_probe.saturating_add(1);
        }
        if now < self.next_group_probe_at || !config.can_probe_multicast() {
            return DueProbes {
                to_each_node,
                to_group: false,
            };
        }

        // Nodes that haven't answered the previous probe by now are unreached.
        if !self.unanswered_nodes.is_empty() {
            self.unreached = std::mem::take(&mut self.unanswered_nodes);
            self.is_confirmed = true;
        }
        let to_group =
            !self.unreached.is_empty() || self.requests_since_probe >= REQUESTS_PER_PROBE_MIN;
        if to_group {
            self.unanswered_nodes.clone_from(&config.nodes);
            self.requests_since_probe = 0;
            self.next_group_probe_at = now + MULTICAST_PROBE_INTERVAL;
        }
        DueProbes {
            to_each_node,
            to_group,
        }
    }

    /// A full queue may have dropped the last probe's replies, and unicast copies would only make
    /// that worse.
    pub(crate) fn disregard_probe(&mut self) {
        self.unanswered_nodes.clear();
    }

    fn record_group_probe(&mut self, probe: Option<MessageHead>) {
        self.last_group_probe = probe.map(|head| ProbeId {
            rid: head.rid,
            nonce: head.extensions.entry_index,
        });
    }

    pub(crate) fn assume_unreached(&mut self, config: &ClientConfig) {
        self.is_confirmed = false;
        self.expedite_nat_probes();
        if config.can_probe_multicast() {
            if self.unreached != config.nodes {
                tracing::debug!("sending unicast copies until the nodes answer a multicast probe");
            }
            self.unanswered_nodes.clear();
            self.unreached.clone_from(&config.nodes);
        }
    }

    /// A NAT may have dropped our mapping.
    pub(crate) fn expedite_nat_probes(&mut self) {
        // Every timeout calls this, so keep a minimum interval.
        self.next_nat_probe_at = self
            .next_nat_probe_at
            .min(self.last_nat_probe_at + MULTICAST_PROBE_INTERVAL);
    }

    /// Returns whether `reply` answers the last multicast probe, and if so marks `from` as reached.
    pub(crate) fn handle_probe_reply(&mut self, reply: &Header, from: Address) -> bool {
        let id = ProbeId {
            rid: reply.rid,
            nonce: reply.extensions.entry_index,
        };
        if self.last_group_probe != Some(id) {
            return false;
        }

        self.unanswered_nodes.retain(|node| *node != from);
        self.unreached.retain(|node| *node != from);
        if self.unreached.is_empty() && std::mem::take(&mut self.has_warned) {
            tracing::info!("multicast reaches all nodes again");
        }
        true
    }

    pub(crate) fn warn_if_unreached(&mut self, node: Address) {
        // The node has just replied, so it is up. Without that, we would blame multicast for every
        // node that is down.
        if self.is_confirmed && !self.has_warned && self.unreached.contains(&node) {
            self.has_warned = true;
            tracing::warn!(%node, "multicast does not reach this node; sending it unicast copies");
        }
    }

    pub(crate) fn check(&self, config: &ClientConfig) -> Result<(), String> {
        let unknown = self
            .unreached
            .iter()
            .find(|node| !config.nodes.contains(node));
        invariant!(
            unknown.is_none(),
            "{unknown:?} gets copies but is not a node"
        );
        Ok(())
    }
}

/// Sends a probe to `target` and returns its header, or `None` if it couldn't be sent.
fn send_probe(
    target: Target,
    spare_rid: impl FnOnce() -> Option<u16>,
    cx: &mut Context,
) -> Option<MessageHead> {
    let request = &cx.config.probing.as_ref()?.request;
    // Other clusters may share the multicast address.
    let cluster = cx.known_cluster();
    let entry_index = cx.config.nonce_seed.map(|_| cx.nonces.next_nonce());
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
            paths.next_probes(Instant::ZERO, &config),
            DueProbes {
                to_each_node: true,
                to_group: true
            }
        );
        assert_eq!(
            paths.next_probes(Instant::ZERO, &config),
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
            !paths.handle_probe_reply(&reply, NODES[0]),
            "no probe has this rid"
        );
        paths.record_group_probe(Some(head));
        assert!(paths.handle_probe_reply(&reply, NODES[0]));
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
        paths.assume_unreached(&config);
        assert!(paths.is_probing(&config));
        assert_eq!(
            paths.next_probes(Instant::ZERO, &config),
            DueProbes {
                to_each_node: false,
                to_group: true
            }
        );
    }
}
