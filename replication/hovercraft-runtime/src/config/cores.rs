//! Configurations of nodes, clients and network roles, derived from that of the cluster.

use std::time::Duration;

use fan_out::Group;
use hovercraft_core::applier::ApplierConfig;
use hovercraft_core::config::{Mode, NodeConfig};
use hovercraft_core::id::{GroupId, MemberId, NodeId};
use hovercraft_core::membership::Membership;
use hovercraft_core::service::History;
use hovercraft_core::session::SessionLimits;
use hovercraft_core::settings::Settings;
use network_roles::aggregator;
use network_roles::gateway::GatewayConfig;
use network_roles::router::RouterConfig;
use r2p2::client::ClientConfig;

use super::cluster::{ClusterConfig, Durability, FanOut};
use super::node_entry::NodeEntry;
use crate::client::{ClientOptions, Frontend};

impl ClusterConfig {
    /// Initial members of the group: all nodes without `join = true`.
    pub fn first_membership(&self) -> Membership {
        let first = self.nodes.iter().filter(|entry| !entry.join);
        Membership::of_voters(first.map(|entry| (entry.member(), entry.addresses())))
    }

    /// Configuration of a member's node core.
    ///
    /// `boot_id` is drawn at random for each store, or for each process without a store.
    /// `membership` is the one with which the member's log begins.
    pub fn node_config(&self, me: MemberId, boot_id: u64, membership: Membership) -> NodeConfig {
        // Behind a router, each node is a group of its own.
        let alone = self.mode == Mode::Unreplicated && self.router.is_some();
        let addresses = alone.then(|| membership.get(me).map(|member| member.addresses)).flatten();
        let membership = addresses.map_or(membership, |addresses| Membership::of_voters([(me, addresses)]));
        NodeConfig {
            group: GroupId(self.group),
            boot_id,
            addresses: self.entry(me.node()).map(NodeEntry::addresses),
            forwarders: self.forwarders(),
            registers: self.router.is_some(),
            mode: self.mode,
            durable: self.durability != Durability::Memory,
            settings: self.settings(),
            // Clients of a router have no sessions.
            sessionless_clients: self.sessionless_clients || self.router.is_some(),
            seed: boot_id,
            aggregator: self.aggregator(),
            unicast: self.fan_out == FanOut::Unicast,
            timing: self.timing.timing(),
            limits: self.limits.limits(self.packet_max() - self.seal_len()),
            replier_choice: self.replier_choice,
            ..NodeConfig::new(me, membership)
        }
    }

    /// Configuration of a node's applier.
    pub fn applier_config(&self, node: NodeId) -> ApplierConfig {
        ApplierConfig {
            packet_max: self.client_packet_max(),
            forwarders: self.forwarders(),
            settings: self.settings(),
            ..ApplierConfig::new(node)
        }
    }

    /// Bytes that sealing adds to each datagram.
    pub(crate) fn seal_len(&self) -> usize {
        if self.insecure { 0 } else { r2p2::wire::SEAL_LEN }
    }

    /// Settings with which a new cluster begins.
    fn settings(&self) -> Settings {
        Settings {
            sessions: SessionLimits {
                sessions_max: self.limits.sessions_max,
                session_expiry: Duration::from_secs(self.timing.session_expiry_s),
                cache_bytes_max: self.limits.reply_cache_bytes_max,
                ..SessionLimits::default()
            },
            reply_max: self.limits.reply_max,
            request_max: self.limits.request_max,
            seed: u64::from(self.group).rotate_left(32),
            history: History::default().with_lease_wait_s(self.timing.lease_wait_s),
            ..Settings::default()
        }
    }

    /// Options with which a client connects to this group.
    pub fn client_options(&self) -> ClientOptions {
        ClientOptions {
            nodes: self.nodes.iter().map(|entry| (entry.node(), entry.requests)).collect(),
            group: match self.frontend() {
                Some(frontend) => Group::Unicast { members: vec![frontend] },
                None => self.request_fan_out(),
            },
            frontend: match (&self.gateway, &self.router) {
                (Some(_), _) => Frontend::Gateway,
                (None, Some(_)) => Frontend::Router,
                (None, None) => Frontend::Nodes,
            },
            ttl: self.ttl,
            names: self.names.clone(),
            packet_max: self.client_packet_max(),
            mode: self.mode,
            direct_reads: self.client.direct_reads,
            trace_one_in: self.telemetry.trace_one_in,
            give_up: Duration::from_millis(self.client.operation_timeout_ms),
            session_expiry: None,
            acts_for: crate::client::ActsFor::Itself,
            outstanding_max: ClientConfig::default().outstanding_max,
            request_max: self.limits.request_max,
            reply_max: self.limits.reply_max,
            spin: self.spin(),
            digest_key: r2p2::DigestKey::default(),
            keys: self.key_source(),
            keeps_session: true,
            seed: None,
        }
    }

    /// Description of this group for an aggregator.
    ///
    /// The aggregator must also receive the messages that nodes send to all nodes
    /// ([`ClusterConfig::peer_fan_out`]). Without multicast, the nodes send it a copy of them.
    pub fn aggregated_group(&self) -> aggregator::GroupConfig {
        aggregator::GroupConfig {
            group: GroupId(self.group),
            nodes: self.nodes.iter().map(|entry| entry.peers).collect(),
            multicast: (self.fan_out == FanOut::Auto).then_some(self.peer_group),
        }
    }

    /// Configuration of the gateway core, or `None` without a gateway.
    pub fn gateway_config(&self) -> Option<GatewayConfig> {
        let section = self.gateway?;
        Some(GatewayConfig {
            receivers: self.request_fan_out().receivers().into(),
            nodes: self.nodes.iter().map(|entry| entry.requests).collect(),
            in_flight_max: section.in_flight_max,
            delay_target: section.delay_target_us.map(Duration::from_micros),
            ..GatewayConfig::default()
        })
    }

    /// Configuration of the router core, or `None` without a router.
    pub fn router_config(&self) -> Option<RouterConfig> {
        let (section, default) = (self.router.as_ref()?, RouterConfig::default());
        Some(RouterConfig {
            choice: section.choice.into(),
            servers: section.servers.clone(),
            bound: section.bound,
            permitted: Some(self.nodes.iter().map(|entry| entry.requests).collect()),
            silence: self.timing.stretch(default.silence),
            waiting_age_max: self.timing.stretch(default.waiting_age_max),
            ..default
        })
    }

    /// Time for which idle threads poll for work before they block.
    pub fn spin(&self) -> Duration {
        Duration::from_micros(self.spin_us)
    }
}
