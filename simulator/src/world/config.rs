use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::NodeId;
use hovercraft_core::admin::provisional_cluster_id;
use hovercraft_core::client::GATEWAY_BYPASS_TIMEOUTS;
use hovercraft_core::session::SessionLimits;
use hovercraft_core::storage::Identity;
use hovercraft_core::{GroupId, Membership, NodeConfig};
use hovercraft_multicast::aggregator::{AggregatorConfig, GroupConfig};
use hovercraft_multicast::gateway::GatewayConfig;
use hovercraft_multicast::router::RouterConfig;
use r2p2::client::{ClientConfig, Route};
use rand::RngExt;

use super::node::exits::ExitDetectionConfig;
use super::node::starter::Launch;
use super::storage::disk::DiskConfig;
use super::storage::drive::StorageConfig;
use super::time::clock::ClockConfig;
use crate::addresses::{
    PEER_GROUP, aggregator_address, first_incarnation, first_membership, gateway_address,
    peer_address,
};
use crate::network::NetworkConfig;
use crate::recording::RecordingConfig;
use crate::streams::stream;

/// Configures a [`World`](super::World).
#[derive(Clone, Debug)]
pub struct WorldConfig {
    /// Determines the whole run.
    pub seed: u64,
    /// The initial group size.
    pub nodes: u16,
    /// Extra hosts that start out empty, numbered after the nodes. See
    /// [`NodeMut::start_with`](super::NodeMut::start_with).
    pub spares: u16,
    /// How the initial members are first started.
    pub launch: Launch,
    /// Whether the initial nodes wait for `cluster init`, rather than starting out initialized.
    pub waits_for_init: bool,
    /// Hosts still in a cluster that was replaced by a restore or recovery. Set by the world.
    pub left_behind: BTreeSet<u16>,
    /// Number of aggregator hosts, for `hovercraft++` mode. Only the first runs initially.
    ///
    /// They share one address, and each receives everything sent to it. This models an operator
    /// starting a replacement while the original is merely partitioned or paused.
    pub aggregators: u16,
    /// Puts a gateway in front of the nodes. The world fills in its nodes and receivers.
    pub gateway: Option<GatewayConfig>,
    /// Puts a router in front of the nodes instead, making each an independent worker. Requires
    /// `unreplicated` mode and sessionless clients.
    pub router: Option<RouterConfig>,
    /// Number of clients.
    pub clients: usize,
    /// How many of the first clients are sessionless.
    pub plain_clients: usize,
    /// Number of hosts for operators' commands, which are numbered as additional clients.
    pub operators: usize,
    /// Whether the checkers keep the state after each entry, for verifying archive replays.
    pub records_states: bool,
    /// Network settings.
    pub network: NetworkConfig,
    /// Speed of disks and snapshot stores. Nodes have a disk only if `node.durable` is set.
    pub disk: DiskConfig,
    /// File storage settings for durable nodes.
    pub storage: StorageConfig,
    /// Clock settings.
    pub clocks: ClockConfig,
    /// How reliably nodes detect that a peer has exited.
    pub exit_detection: ExitDetectionConfig,
    /// Node settings. The world fills in the identity, seed, voters and service.
    pub node: NodeConfig,
    /// The initial session table limits.
    pub sessions: SessionLimits,
    /// Client settings.
    pub client: ClientConfig,
    /// Encoded ClientHellos by client number, overriding the one in `client`.
    pub client_hellos: Vec<Bytes>,
    /// Whether senders address each known node separately instead of using multicast.
    pub unicast: bool,
    /// Whether datagrams are encrypted and authenticated; see [`Seals`](super::Seals).
    pub seals: bool,
    /// The key numbers and permissions of the first clients, if there are seals. For the others,
    /// see [`Seals`](super::Seals).
    pub client_keys: Vec<(u64, u8)>,
    /// Lowers the limit on replay windows, in packets.
    pub seal_window_max: Option<u64>,
    /// Lowers the limit on packets encrypted under one salt.
    pub salt_packets_max: Option<u32>,
    /// Overrides the number of request ids for clients with sessions. Sessionless clients are
    /// exempt, because they would mistake a late reply for a new request's.
    pub rid_count: Option<usize>,
    /// Overrides
    /// [`ApplierConfig::initial_round`](hovercraft_core::applier::ApplierConfig::initial_round).
    pub rounds_after: Option<u64>,
    /// Whether a node receives its own multicasts.
    pub loopback: bool,
    /// How many queued datagrams a node may read before acting.
    pub read_batch_max: usize,
    /// Whether each process of a partitioned service gets a [`Twin`](crate::twin::Twin) with a
    /// random number of workers. The twin's service is created with node id 0.
    pub workers: bool,
    /// Whether to randomize how each node is driven: applier progress may be reported as late as by
    /// a real apply thread, and each step may be checked for forgotten work.
    pub varied_drivers: bool,
    /// Whether each applier gets a shadow [restored](crate::checkers::restored) from snapshots. Its
    /// service is created with node id 0, and must be deterministic.
    pub restores: bool,
    /// The initial [`HostSettings::may_halt`](super::HostSettings::may_halt) of every host.
    pub may_halt: bool,
    /// Whether all builds act as those of the
    /// [previous release](super::Program::of_previous_release).
    pub previous_release: bool,
    /// How long leaders let the service's timers be overdue, as a backlog would.
    pub timer_delay: Duration,
    /// Whether to run the checkers. Some scan all sessions for each entry, which is too slow with
    /// thousands of clients.
    pub checks: bool,
    /// Whether a violation is stored in [`Observer::violation`](super::Observer::violation) instead
    /// of causing a panic.
    pub collect: bool,
    /// Enables [`World::take_recording`](crate::World::take_recording).
    pub recording: Option<RecordingConfig>,
}

impl WorldConfig {
    /// A fault-free configuration.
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
            exit_detection: ExitDetectionConfig::default(),
            node: NodeConfig::new(first_incarnation(1), Membership::default()),
            sessions: SessionLimits::default(),
            client,
            client_hellos: Vec::new(),
            unicast: false,
            seals: false,
            client_keys: Vec::new(),
            seal_window_max: None,
            salt_packets_max: None,
            rid_count: None,
            rounds_after: None,
            loopback: true,
            read_batch_max: 1,
            workers: false,
            varied_drivers: false,
            restores: false,
            may_halt: false,
            previous_release: false,
            timer_delay: Duration::ZERO,
            checks: true,
            collect: false,
            recording: None,
        }
    }

    /// Adds a gateway, and configures the clients as real ones are for it.
    pub fn set_gateway(&mut self, gateway: GatewayConfig) {
        self.gateway = Some(gateway);
        self.client.unicast_after = GATEWAY_BYPASS_TIMEOUTS;
        self.send_through_frontend();
    }

    pub(crate) fn send_through_frontend(&mut self) {
        self.client.fan_out = Route::Group;
        self.client.packet_max -= r2p2::FORWARDED_LEN;
    }

    /// The number of hosts, including spares.
    pub fn hosts(&self) -> u16 {
        self.nodes + self.spares
    }

    pub(crate) fn initial_identity(&self, id: u16) -> Identity {
        let boot_id = |id: u16| stream(self.seed, "boot id", id.into()).random_range(1..=u64::MAX);
        let boot_ids = (1..=self.nodes)
            .map(|id| (NodeId(id), boot_id(id)))
            .collect();
        let membership = first_membership(self.nodes)
            .with_boot_ids(&boot_ids)
            .expect("every initial node has a boot id");
        Identity {
            group: self.node.group,
            member: first_incarnation(id),
            boot_id: boot_id(id),
            cluster: provisional_cluster_id(&boot_ids),
            membership,
        }
    }

    pub(super) fn has_forwarder(&self) -> bool {
        self.gateway.is_some() || self.router.is_some()
    }

    /// The number of packets in the largest request plus the largest reply, counting unicast
    /// copies.
    pub(super) fn packets_max(&self) -> usize {
        let payload_max = self
            .client
            .packet_max
            .saturating_sub(r2p2::wire::HEADER_LEN_MAX)
            .max(1);
        let copies = if self.unicast {
            usize::from(self.hosts())
        } else {
            1
        };

        self.node.limits.request_max.div_ceil(payload_max) * copies
            + self.node.limits.reply_max.div_ceil(payload_max)
    }

    /// The index of the replication group that a node belongs to.
    ///
    /// Behind a router, each node is its own group. Otherwise the current cluster is 0, and a
    /// replaced one is 1.
    pub(super) fn group_of(&self, id: u16) -> usize {
        if self.router.is_some() {
            usize::from(id - 1)
        } else if self.left_behind.contains(&id) {
            1
        } else {
            0
        }
    }

    /// Fills in the derived settings.
    ///
    /// Afterwards, `clients` includes the operators' hosts.
    pub(super) fn with_derived_settings(mut self) -> Self {
        self.clients += self.operators;

        self.node.aggregator = match self.aggregators {
            0 => None,
            _ => Some(aggregator_address()),
        };
        self.node.unicast = self.unicast;
        self.node.forwarders = if self.has_forwarder() {
            vec![gateway_address()]
        } else {
            Vec::new()
        };
        self.node.registers = self.router.is_some();
        self.node.settings.sessions = self.sessions;
        if self.seals {
            self.node.limits.packet_max -= r2p2::wire::SEAL_LEN;
            self.client.packet_max -= r2p2::wire::SEAL_LEN;
        }
        self
    }

    pub(super) fn aggregator_config(&self, seed: u64) -> AggregatorConfig {
        let group = GroupConfig {
            group: GroupId(self.node.group.0),
            nodes: (1..=self.hosts()).map(peer_address).collect(),
            multicast: if self.unicast { None } else { Some(PEER_GROUP) },
        };
        AggregatorConfig::new(seed, vec![group])
    }
}
