//! The settings of nodes, clients and network roles that follow from a configuration.

use std::path::PathBuf;
use std::time::Duration;

use hovercraft_core::applier::ApplierConfig;
use hovercraft_core::config::{Mode, NodeConfig};
use hovercraft_core::id::{GroupId, MemberId, NodeId};
use hovercraft_core::log::key_budget::KeyBudget;
use hovercraft_core::log::settings::Settings;
use hovercraft_core::membership::Membership;
use hovercraft_core::service::Timeline;
use hovercraft_core::session::SessionLimits;
use hovercraft_multicast::aggregator;
use hovercraft_multicast::fan_out::{Group, Interface, InterfaceError, Route};
use hovercraft_multicast::gateway::GatewayConfig;
use hovercraft_multicast::router::RouterConfig;
use r2p2::Address;
use r2p2::client::{ActsFor, ClientConfig};
use r2p2::wire::{BASE_PACKET_MAX, HEADER_LEN, PAYLOAD_MAX};
use r2p2_udp::{Provider, SetupError};

use super::{ClusterConfig, Durability, FanOut};
use crate::client_options::{ClientOptions, Frontend, PACKET_MAX_FLOOR};
use crate::datapath::{self, without_bypass};
use crate::error::{ConfigError, Problem};
use crate::keys::KeySource;
use crate::names::{host, this_machine};
use crate::node_entry::NodeEntry;
use crate::trusted::own_uid;

/// The default key file, created by the first process of a local cluster.
const KEY_NAME: &str = "key";

impl ClusterConfig {
    /// Default maximum UDP payload between machines, in bytes. It fills an Ethernet frame.
    pub const PACKET_MAX_NETWORK: usize = 1472;
    /// Default maximum UDP payload on loopback, in bytes.
    pub const PACKET_MAX_LOOPBACK: usize = 16 << 10;

    /// Returns the entry for `node`, if it's configured.
    pub fn entry(&self, node: NodeId) -> Option<&NodeEntry> {
        self.nodes.iter().find(|entry| entry.node() == node)
    }

    #[doc(hidden)]
    pub fn no_such_node(&self, node: NodeId) -> ConfigError {
        Problem::NoSuchNode {
            node: node.0,
            known: self.nodes.iter().map(|entry| entry.id).collect(),
        }
        .into()
    }

    /// Returns the effective durability. Unless set explicitly, it's `sync` with a `data_dir` and
    /// `memory` without one.
    pub fn durability(&self) -> Durability {
        match (self.durability, &self.data_dir) {
            (Some(durability), _) => durability,
            (None, Some(_)) => Durability::Sync,
            (None, None) => Durability::Memory,
        }
    }

    /// Returns the directory for an in-memory cluster's default key file, by default a per-user,
    /// per-group temporary directory.
    pub fn runtime_dir(&self) -> PathBuf {
        self.runtime_dir.clone().unwrap_or_else(|| {
            std::env::temp_dir()
                .join(format!("hovercraft-{}", own_uid()))
                .join(format!("group-{}", self.group))
        })
    }

    #[doc(hidden)]
    pub fn key_source(&self) -> KeySource {
        if self.insecure {
            return KeySource::Insecure;
        }
        if let Some(path) = &self.key_file {
            return KeySource::File(path.clone());
        }

        match &self.data_dir {
            // The log depends on the key, so the key must be just as durable.
            Some(data_dir) if self.is_durable() => KeySource::AutoCreated(data_dir.join(KEY_NAME)),
            _ => KeySource::AutoCreated(self.runtime_dir().join(KEY_NAME)),
        }
    }

    pub(super) fn is_durable(&self) -> bool {
        self.durability() != Durability::Memory
    }

    /// Returns `node`'s data directory, which is `node-<id>` in `data_dir`. Fails if `data_dir`
    /// isn't set.
    pub fn node_dir(&self, node: NodeId) -> Result<PathBuf, ConfigError> {
        let data_dir = self
            .data_dir
            .as_ref()
            .ok_or(Problem::NoDataDir(self.durability().name()))?;
        Ok(data_dir.join(format!("node-{}", node.0)))
    }

    #[doc(hidden)]
    pub fn request_fan_out(&self) -> Group {
        self.fan_out_group(self.request_group, |entry| {
            entry.group_requests.or(Some(entry.requests))
        })
    }

    #[doc(hidden)]
    pub fn peer_fan_out(&self) -> Group {
        self.fan_out_group(self.peer_group, |entry| Some(entry.peers))
    }

    #[doc(hidden)]
    pub fn aggregator(&self) -> Option<Address> {
        match self.mode {
            Mode::HovercraftPlusPlus => Some(self.aggregator.address),
            _ => None,
        }
    }

    #[doc(hidden)]
    pub fn frontend(&self) -> Option<Address> {
        self.gateway
            .map(|gateway| gateway.address)
            .or(self.router.as_ref().map(|router| router.address))
    }

    /// The gateway and router addresses. Nodes trust the client address in requests from these, and
    /// send them feedback.
    #[doc(hidden)]
    pub fn forwarders(&self) -> Vec<Address> {
        let gateway = self.gateway.map(|gateway| gateway.address);
        let router = self.router.as_ref().map(|router| router.address);
        gateway.into_iter().chain(router).collect()
    }

    #[doc(hidden)]
    pub fn probe_multicast(&self) -> Result<(), hovercraft_multicast::fan_out::ProbeError> {
        match self.fan_out {
            FanOut::Auto => hovercraft_multicast::fan_out::probe(
                &self.request_fan_out(),
                hovercraft_multicast::fan_out::PROBE_TIMEOUT,
            ),
            FanOut::Unicast => Ok(()),
        }
    }

    /// Returns the maximum UDP payload of an internal datagram, in bytes.
    pub fn packet_max(&self) -> usize {
        let default = if self.uses_external_network() {
            Self::PACKET_MAX_NETWORK
        } else {
            Self::PACKET_MAX_LOOPBACK
        };
        self.limits.packet_max.unwrap_or(default)
    }

    /// Whether internal messages travel over a network that other machines can reach.
    #[doc(hidden)]
    pub fn uses_external_network(&self) -> bool {
        let has_remote_node = self.nodes.iter().any(|entry| {
            !entry.peers.ip().is_loopback()
                || entry
                    .listen
                    .is_some_and(|listen| !listen.ip().is_loopback())
        });
        let has_remote_multicast = self.fan_out == FanOut::Auto
            && match self.interface() {
                Interface::Loopback => false,
                Interface::Toward(_) => true,
                Interface::Address(address) => !address.is_loopback(),
                // A nonexistent interface exposes nothing, because no node can start with it.
                named @ Interface::Named(_) => {
                    named.resolve().is_ok_and(|interface| !interface.loopback)
                }
            };
        let has_remote_aggregator = self
            .aggregator()
            .is_some_and(|address| !address.ip().is_loopback());
        has_remote_node || has_remote_multicast || has_remote_aggregator
    }

    /// Returns the maximum UDP payload between clients and nodes. A first request can't wait for
    /// path MTU discovery, so across machines this is small enough for any tunnel.
    fn client_packet_max(&self) -> usize {
        let ceiling = if self.uses_external_network() {
            BASE_PACKET_MAX
        } else {
            HEADER_LEN + PAYLOAD_MAX
        };
        let mut packet_max = ceiling.min(self.packet_max());

        for address in self.remote_nodes() {
            if let Ok(route) = Route::to(address) {
                let route_max = route.packet_max.max(PACKET_MAX_FLOOR);
                packet_max = packet_max.min(route_max);
            }
        }
        packet_max
    }

    pub(super) fn remote_nodes(&self) -> impl Iterator<Item = Address> {
        self.nodes
            .iter()
            .map(|entry| entry.peers)
            .filter(|address| !address.ip().is_loopback() && !host::is_placeholder(*address))
    }

    fn interface(&self) -> Interface {
        if self.interface == "auto" {
            let is_unresolved = |entry: &NodeEntry| host::is_placeholder(entry.peers);
            let guess = || {
                self.nodes
                    .iter()
                    .all(is_unresolved)
                    .then(this_machine::likely_peer)
            };
            let remote = self.remote_nodes().next().or_else(guess);
            return remote.map_or(Interface::Loopback, Interface::Toward);
        }
        let Ok(interface) = self.interface.parse();
        interface
    }

    fn fan_out_group(
        &self,
        multicast: Address,
        unicast_address: impl Fn(&NodeEntry) -> Option<Address>,
    ) -> Group {
        match self.fan_out {
            FanOut::Auto => Group::Multicast {
                address: multicast,
                interface: self.interface(),
            },
            FanOut::Unicast => Group::Unicast {
                members: self.nodes.iter().filter_map(unicast_address).collect(),
            },
        }
    }
}

impl ClusterConfig {
    /// Returns the configured datapath's provider, [attached](Provider::attach) to its interface if
    /// it bypasses the kernel.
    ///
    /// `advertised` lists the addresses that others send to, such as [`NodeEntry::advertised`].
    /// With `interface = "auto"`, the first one selects the interface.
    ///
    /// Nodes and network roles call this when they start. Call it earlier yourself to drop your
    /// capabilities before spawning any threads.
    ///
    /// # Errors
    /// Fails if the binary doesn't include this datapath, a privilege is missing, the interface is
    /// unsuitable or in use, or the advertised addresses are on another interface.
    pub fn attach_datapath(&self, advertised: &[Address]) -> Result<Provider, SetupError> {
        datapath::attach(
            Provider::named(&self.datapath)?,
            || self.bypass_interface(advertised.first().copied()),
            advertised,
        )
    }

    /// Returns the interface for kernel bypass. `auto` selects the one that has the `advertised`
    /// address, if any, because only datagrams for an interface's own addresses bypass the kernel.
    fn bypass_interface(&self, advertised: Option<Address>) -> Interface {
        if self.interface == "auto"
            && let Some(advertised) = advertised
        {
            let interface = Interface::Address(advertised.ip());
            match interface.resolve() {
                Ok(found) if !found.loopback => return interface,
                Err(InterfaceError::Down { .. }) => return interface,
                _ => {}
            }
        }
        self.interface()
    }
}

impl ClusterConfig {
    #[doc(hidden)]
    pub fn initial_membership(&self) -> Membership {
        let initial = self.nodes.iter().filter(|entry| !entry.join);
        Membership::from_voters(initial.map(|entry| (entry.member(), entry.addresses())))
    }

    /// Returns the protocol configuration for the member `me`. `boot_id` identifies its copy of the
    /// data, and `membership` is the one at the start of its log.
    #[doc(hidden)]
    pub fn node_config(
        &self,
        me: MemberId,
        boot_id: u64,
        mut membership: Membership,
    ) -> NodeConfig {
        // Behind a router, each node forms its own group.
        if self.mode == Mode::Unreplicated
            && self.router.is_some()
            && let Some(member) = membership.get(me)
        {
            membership = Membership::from_voters([(me, member.addresses)]);
        }

        let entry = self.entry(me.node());
        NodeConfig {
            group: GroupId(self.group),
            boot_id,
            // Until its name resolves, a node keeps the addresses in the membership.
            addresses: entry.and_then(NodeEntry::resolved_addresses),
            accept_changed_replies: entry.and_then(|entry| entry.accept_changed_replies),
            forwarders: self.forwarders(),
            registers: self.router.is_some(),
            mode: self.mode,
            durable: self.is_durable(),
            settings: self.settings(),
            // A router's clients have no sessions.
            sessionless_clients: self.sessionless_clients || self.router.is_some(),
            seed: boot_id,
            aggregator: self.aggregator(),
            unicast: self.fan_out == FanOut::Unicast,
            timing: self.timing.core_timing(),
            limits: self
                .limits
                .core_limits(self.packet_max() - self.seal_len(), self.is_durable()),
            replier_choice: self.replier_choice,
            ..NodeConfig::new(me, membership)
        }
    }

    #[doc(hidden)]
    pub fn applier_config(&self, node: NodeId) -> ApplierConfig {
        ApplierConfig {
            packet_max: self.client_packet_max(),
            response_bytes_max: self.limits.response_bytes_max(self.is_durable()),
            forwarders: self.forwarders(),
            settings: self.settings(),
            ..ApplierConfig::new(node)
        }
    }

    /// Bytes of encryption overhead per datagram.
    #[doc(hidden)]
    pub fn seal_len(&self) -> usize {
        if self.insecure {
            0
        } else {
            r2p2::wire::SEAL_LEN
        }
    }

    /// The replicated settings of a new cluster.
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
            keys: KeyBudget::in_memory(self.limits.memory_budget(false) as u64),
            seed: u64::from(self.group).rotate_left(32),
            timeline: Timeline::default().with_lease_wait_s(self.timing.lease_wait_s),
            ..Settings::default()
        }
    }

    /// Returns the options for connecting a client to this group.
    pub fn client_options(&self) -> ClientOptions {
        let group = match self.frontend() {
            Some(frontend) => Group::Unicast {
                members: vec![frontend],
            },
            None => self.request_fan_out(),
        };
        let frontend = match (&self.gateway, &self.router) {
            (Some(_), _) => Frontend::Gateway,
            (None, Some(_)) => Frontend::Router,
            (None, None) => Frontend::Nodes,
        };
        let datapath = match &self.client.datapath {
            Some(name) => name.as_str(),
            None => without_bypass(&self.datapath),
        };
        let network_interface = match self.frontend() {
            Some(frontend) if self.interface == "auto" => Interface::Toward(frontend),
            _ => self.interface(),
        };

        ClientOptions {
            service: None,
            interface: hovercraft_core::service::ClientHello::default(),
            group_id: self.group,
            nodes: self
                .nodes
                .iter()
                .map(|entry| (entry.node(), entry.requests))
                .collect(),
            group,
            frontend,
            ttl: self.ttl,
            names: self.names.clone(),
            packet_max: self.client_packet_max(),
            mode: self.mode,
            direct_reads: self.client.direct_reads,
            bundles: true,
            ordered: true,
            trace_one_in: self.telemetry.trace_one_in,
            timeout: Duration::from_millis(self.client.operation_timeout_ms),
            session_expiry: None,
            acts_for: ActsFor::Itself,
            outstanding_max: ClientConfig::default().outstanding_max,
            held_max: None,
            request_max: self.limits.request_max,
            reply_max: self.limits.reply_max,
            datapath: datapath.to_owned(),
            network_interface,
            spin: self.spin(),
            keys: self.key_source(),
            keeps_session: true,
            seed: None,
        }
    }

    /// Describes this group to an aggregator, which must also receive everything sent to
    /// [`peer_fan_out`](Self::peer_fan_out). Without multicast, the nodes send it copies.
    #[doc(hidden)]
    pub fn aggregated_group(&self) -> aggregator::GroupConfig {
        aggregator::GroupConfig {
            group: GroupId(self.group),
            nodes: self.nodes.iter().map(|entry| entry.peers).collect(),
            multicast: match self.fan_out {
                FanOut::Auto => Some(self.peer_group),
                FanOut::Unicast => None,
            },
        }
    }

    #[doc(hidden)]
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

    #[doc(hidden)]
    pub fn router_config(&self) -> Option<RouterConfig> {
        let section = self.router.as_ref()?;
        let default = RouterConfig::default();
        Some(RouterConfig {
            choice: section.choice,
            servers: section.servers.clone(),
            bound: section.bound,
            permitted: Some(self.nodes.iter().map(|entry| entry.requests).collect()),
            silence: self.timing.scale_timeout(default.silence),
            waiting_age_max: self.timing.scale_timeout(default.waiting_age_max),
            ..default
        })
    }

    #[doc(hidden)]
    pub fn spin(&self) -> Duration {
        Duration::from_micros(self.spin_us)
    }
}
