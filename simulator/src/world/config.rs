//! Configuration of a world.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::NodeId;
use hovercraft_core::admin::cluster_of;
use hovercraft_core::session::SessionLimits;
use hovercraft_core::storage::Identity;
use hovercraft_core::{GroupId, Membership, NodeConfig};
use hovercraft_multicast::aggregator::{AggregatorConfig, GroupConfig};
use hovercraft_multicast::gateway::GatewayConfig;
use hovercraft_multicast::router::RouterConfig;
use r2p2::client::ClientConfig;
use rand::Rng;

use super::node::exits::ExitDetectionConfig;
use super::node::starter::Launch;
use super::storage::disk::DiskConfig;
use super::storage::drive::StorageConfig;
use super::time::clock::ClockConfig;
use crate::addresses::{
    PEER_GROUP, aggregator_address, first_membership, gateway_address, member, peer_address,
};
use crate::network::NetworkConfig;
use crate::recording::RecordingConfig;
use crate::streams::stream;

/// Configuration of a world.
#[derive(Clone, Debug)]
pub struct WorldConfig {
    /// Seed that determines the whole run.
    pub seed: u64,
    /// Number of nodes with which the group starts.
    pub nodes: u16,
    /// Number of hosts without a node at first, numbered after those of the nodes. See
    /// [`NodeMut::start_with`](super::NodeMut::start_with).
    pub spares: u16,
    /// The options and faults of the first start of the initial members.
    pub launch: Launch,
    /// Whether the first nodes wait until an operator runs `cluster init`. Otherwise that command
    /// has reached each of them before its first launch.
    pub waits_for_init: bool,
    /// The hosts whose data still belongs to an old cluster, which a restore or a recovery has
    /// replaced. The world fills this in.
    pub left_behind: BTreeSet<u16>,
    /// Number of hosts for aggregators. One aggregator runs from the start, on the first of them.
    /// Only mode `hovercraft++` uses aggregators.
    ///
    /// All aggregators have the same address, and each receives the datagrams sent there. Several
    /// run if an operator has started a second process while the first was only cut off or paused.
    pub aggregators: u16,
    /// The gateway, if any; clients then send to it. The world fills in nodes and receivers.
    pub gateway: Option<GatewayConfig>,
    /// The router, if any, in place of a gateway; clients then send to it. Each node is an
    /// independent worker, the mode must be `unreplicated`, and clients must not use sessions.
    pub router: Option<RouterConfig>,
    /// Number of clients.
    pub clients: usize,
    /// Number of clients without sessions; these are the first ones.
    pub plain_clients: usize,
    /// Number of hosts on which operators run commands. On the network they are further clients,
    /// numbered after the others.
    pub operators: usize,
    /// Whether the checkers keep the state after each entry, to compare the replays of an archive
    /// with it.
    pub records_states: bool,
    /// The network.
    pub network: NetworkConfig,
    /// Speed of all disks and snapshot stores. Nodes have a disk only if `node.durable` is set.
    pub disk: DiskConfig,
    /// How durable nodes keep their files.
    pub storage: StorageConfig,
    /// Settings for all clocks.
    pub clocks: ClockConfig,
    /// How reliably nodes learn that the process of another node has ended.
    pub ends: ExitDetectionConfig,
    /// Settings for all nodes. The world fills in identity, seed, voters and service.
    pub node: NodeConfig,
    /// Limits of the session table with which the group begins.
    pub sessions: SessionLimits,
    /// Settings for all clients. At first, clients know the nodes with which the group starts.
    pub client: ClientConfig,
    /// Encoded ClientHellos (descriptions of a client's service interface) of the first clients, by
    /// client number. Each overrides the one in `client`.
    pub client_hellos: Vec<Bytes>,
    /// Whether clients, nodes and the aggregator send one copy to each node that they know.
    /// Otherwise the network copies one datagram to all nodes.
    pub unicast: bool,
    /// Whether all processes encrypt and authenticate their datagrams; see [`Seals`](super::Seals).
    pub seals: bool,
    /// If set, a smaller maximum size for the replay windows of packet protectors, in packets.
    pub seal_window_max: Option<u64>,
    /// If set, a smaller limit on the packets that a packet protector encrypts under one salt.
    pub salt_packets_max: Option<u32>,
    /// Number of request ids that clients with sessions use, if it overrides the one in `client`.
    /// It does not apply to sessionless clients, which would mistake a late reply for that of a new
    /// request.
    pub rid_count: Option<usize>,
    /// If set, the initial value of the nodes' counter of message retransmission rounds; see
    /// [`ApplierConfig::rounds_after`](hovercraft_core::applier::ApplierConfig::rounds_after).
    pub rounds_after: Option<u64>,
    /// Whether a node receives its own multicast.
    pub loopback: bool,
    /// Maximum number of waiting datagrams that a node reads before it acts.
    pub read_at_once: usize,
    /// Whether each process of a partitioned service gets a [`Twin`](crate::twin::Twin), which
    /// repeats its execution on a random number of parallel workers. The twin's service is created
    /// with the node id 0.
    pub workers: bool,
    /// Whether each process randomly varies how the simulator drives its node. It may report the
    /// applier's progress as late as a real apply thread does. And it may check after each step
    /// that its node has forgotten no work.
    pub varied_drivers: bool,
    /// Whether each process gets a copy of its applier that is
    /// [restored](crate::checkers::restored) from snapshots. The copy's service is created with the
    /// node id 0, and must be deterministic.
    pub restores: bool,
    /// Whether a panic of the service halts the applier instead of ending the run. It is the
    /// initial value of [`HostSettings::may_halt`](super::HostSettings::may_halt) on all hosts.
    pub may_halt: bool,
    /// Whether the checkers run. Some of them read all sessions for each entry, so a measurement
    /// with thousands of clients does without them.
    pub checks: bool,
    /// Whether a violated invariant ends the run
    /// ([`Observer::violation`](super::Observer::violation)). Otherwise it panics.
    pub collect: bool,
    /// Settings of the recording ([`World::take_recording`](crate::World::take_recording)); `None`
    /// records nothing.
    pub recording: Option<RecordingConfig>,
}

impl WorldConfig {
    /// Returns a configuration without faults.
    pub fn new(seed: u64, nodes: u16) -> Self {
        let client = ClientConfig {
            retransmit_min: Duration::from_millis(2),
            retransmit_max: Duration::from_millis(100),
            timeout: Duration::from_secs(5),
            ..ClientConfig::default()
        };
        Self {
            seed,
            nodes,
            spares: 0,
            launch: Launch {
                is_prompt: true,
                ..Launch::default()
            },
            waits_for_init: false,
            left_behind: BTreeSet::new(),
            aggregators: 0,
            gateway: None,
            router: None,
            clients: 1,
            plain_clients: 0,
            operators: 0,
            records_states: false,
            network: NetworkConfig::default(),
            disk: DiskConfig::default(),
            storage: StorageConfig::default(),
            clocks: ClockConfig::default(),
            ends: ExitDetectionConfig::default(),
            node: NodeConfig::new(member(1), Membership::default()),
            sessions: SessionLimits::default(),
            client,
            client_hellos: Vec::new(),
            unicast: false,
            seals: false,
            seal_window_max: None,
            salt_packets_max: None,
            rid_count: None,
            rounds_after: None,
            loopback: true,
            read_at_once: 1,
            workers: false,
            varied_drivers: false,
            restores: false,
            may_halt: false,
            checks: true,
            collect: false,
            recording: None,
        }
    }

    /// Returns the number of hosts, with or without a node.
    pub fn hosts(&self) -> u16 {
        self.nodes + self.spares
    }

    /// Returns the identity that `cluster init` has given to one of the first nodes.
    pub(crate) fn first_identity(&self, id: u16) -> Identity {
        let boot_id = |id: u16| stream(self.seed, "boot id", id.into()).random_range(1..=u64::MAX);
        let boot_ids = (1..=self.nodes)
            .map(|id| (NodeId(id), boot_id(id)))
            .collect();
        let membership = first_membership(self.nodes)
            .of_processes(&boot_ids)
            .expect("these are its nodes");
        Identity {
            group: self.node.group,
            member: member(id),
            boot_id: boot_id(id),
            cluster: cluster_of(&boot_ids),
            membership,
        }
    }

    /// Returns whether clients send to a gateway or to a router.
    pub(super) fn has_forwarder(&self) -> bool {
        self.gateway.is_some() || self.router.is_some()
    }

    /// Returns the number of packets of the longest request and the longest reply together. Without
    /// multicast each node gets packets of its own.
    pub(super) fn packets_max(&self) -> usize {
        let payload = self
            .client
            .packet_max
            .saturating_sub(r2p2::wire::HEADER_LEN_MAX)
            .max(1);
        let copies = if self.unicast {
            usize::from(self.hosts())
        } else {
            1
        };
        self.node.limits.request_max.div_ceil(payload) * copies
            + self.node.limits.reply_max.div_ceil(payload)
    }

    /// Returns the number of the replication group of node `id`. Behind a router, each node is a
    /// group of its own. Otherwise the hosts in `left_behind` are group 1, and all others group 0.
    pub(super) fn group_of(&self, id: u16) -> usize {
        if self.router.is_some() {
            usize::from(id - 1)
        } else {
            self.left_behind.contains(&id).into()
        }
    }

    /// Fills in the settings of the nodes that follow from the other fields. From then on,
    /// `clients` includes the hosts of operators.
    pub(super) fn completed(mut self) -> Self {
        self.node.aggregator = (self.aggregators > 0).then(aggregator_address);
        self.clients += self.operators;
        self.node.unicast = self.unicast;
        self.node.forwarders = self
            .has_forwarder()
            .then(gateway_address)
            .into_iter()
            .collect();
        self.node.registers = self.router.is_some();
        self.node.settings.sessions = self.sessions;
        if self.seals {
            self.node.limits.packet_max -= r2p2::wire::SEAL_LEN;
            self.client.packet_max -= r2p2::wire::SEAL_LEN;
        }
        self
    }

    /// Returns the configuration of an aggregator that serves all hosts.
    pub(super) fn aggregator(&self, seed: u64) -> AggregatorConfig {
        let group = GroupConfig {
            group: GroupId(self.node.group.0),
            nodes: (1..=self.hosts()).map(peer_address).collect(),
            multicast: (!self.unicast).then_some(PEER_GROUP),
        };
        AggregatorConfig::new(seed, vec![group])
    }
}
