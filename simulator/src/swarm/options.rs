//! Options of a run.

use std::collections::BTreeSet;

use std::time::Duration;

use hovercraft_core::client::AROUND_GATEWAY_AFTER;
use hovercraft_core::repliers::ReplierChoice;
use hovercraft_core::{Mode, Timing};
use network_roles::gateway::GatewayConfig;
use network_roles::router::{Choice, RouterConfig};
use r2p2::client::Route;
use r2p2::wire::Policy;

use super::fault_kinds::{FaultId, LastingFault};
use crate::world::{ClockConfig, DiskConfig, ExitDetectionConfig};
use crate::{NetworkConfig, WorldConfig};

/// All options that a seed determines.
#[derive(Clone, PartialEq, Debug)]
pub struct Options {
    /// The seed.
    pub seed: u64,
    /// Number of nodes with which the group starts, 1 to 9.
    pub nodes: u16,
    /// Number of hosts without a node, on which nodes may be added.
    pub spares: u16,
    /// Replication mode.
    pub mode: Mode,
    /// Whether aggregators crash and restart. Aggregators exist only in mode `hovercraft++`.
    pub aggregator_crashes: bool,
    /// Whether aggregators are paused. In half of the cases another one starts meanwhile.
    pub aggregator_pauses: bool,
    /// Whether aggregators are cut off from some nodes.
    pub aggregator_cuts: bool,
    /// Whether a second aggregator runs at times.
    pub aggregator_twins: bool,
    /// Strategy by which leaders choose repliers.
    pub replier_choice: ReplierChoice,
    /// Settings of the gateway, if there is one.
    pub gateway: Option<GatewayDraw>,
    /// Settings of the router, used only in mode `unreplicated`; see [`Options::router`].
    pub router_draw: Option<RouterDraw>,
    /// Whether the gateway or router crashes and restarts.
    pub gateway_crashes: bool,
    /// Whether the gateway or router is paused.
    pub gateway_pauses: bool,
    /// Whether the gateway or router is cut off from some nodes.
    pub gateway_cuts: bool,
    /// Whether a process outside the group sends forged messages.
    pub forgeries: bool,
    /// Whether the nodes have keys. The forger has then captured the aggregator.
    pub keys: bool,
    /// Whether nodes get other addresses.
    pub moves: bool,
    /// Whether multicast fails at times.
    pub multicast_failures: bool,
    /// Whether clients move behind NATs.
    pub nats: bool,
    /// Share of the messages between nodes that follow an invalid one from the same address.
    pub imposters: f64,
    /// Whether followers in groups of three commit without a commit notice.
    pub early_commit: bool,
    /// Whether clients first send a read to a single node.
    pub direct_reads: bool,
    /// Whether senders make one copy for each node, instead of the network.
    pub unicast: bool,
    /// The network during the fault phase.
    pub network: NetworkConfig,
    /// Additional loss of datagrams at each node, as a share.
    pub receiver_loss: Vec<f64>,
    /// A slow node and its processing time for each datagram, during the fault phase.
    pub slow: Option<(u16, Duration)>,
    /// A node that receives nothing from clients during the fault phase.
    pub deaf: Option<u16>,
    /// Whether there are partitions into two sides.
    pub splits: bool,
    /// Whether there are one-way partitions.
    pub one_way: bool,
    /// Whether some pairs of nodes cannot reach each other.
    pub partial: bool,
    /// Whether leaders are cut off until they are deposed, while clients and operators still reach
    /// them.
    pub isolations: bool,
    /// Whether some kinds of internal messages arrive much later at times.
    pub stragglers: bool,
    /// Whether nodes receive their own multicast.
    pub loopback: bool,
    /// Maximum number of nodes killed for good; always less than a majority.
    pub kills: u16,
    /// Whether nodes are added.
    pub joins: bool,
    /// Whether members are removed.
    pub leaves: bool,
    /// Whether members lose their state and return as another incarnation.
    pub replaces: bool,
    /// Whether leadership is transferred without a reason.
    pub transfers: bool,
    /// Whether the data of durable nodes is replaced by old copies.
    pub rollbacks: bool,
    /// Whether the settings of the cluster change, and the configurations of nodes differ.
    pub settings: bool,
    /// Whether requests must name their cluster; see [`Options::names_cluster`].
    pub cluster_ids: bool,
    /// Whether a second cluster uses the same multicast addresses. Only if requests name their
    /// cluster.
    pub neighbour: bool,
    /// Whether services are slow at times.
    pub slow_services: bool,
    /// Whether hosts have a wrong time of day.
    pub wrong_dates: bool,
    /// Time between two turns of a node during the fault phase, if it reads datagrams in batches.
    pub turn: Option<Duration>,
    /// Whether the limits for bytes in the window, bursts and pending Appends are small.
    pub small_buffers: bool,
    /// Speed of the nodes' disks; `None` if the nodes are not durable.
    pub disk: Option<DiskConfig>,
    /// Whether durable nodes crash between any two outputs and restart.
    pub crashes: bool,
    /// Whether all durable nodes lose power at once.
    pub blackouts: bool,
    /// Whether disks are full or fail.
    pub disk_faults: bool,
    /// Whether disks become slow.
    pub slow_disks: bool,
    /// Whether nodes are paused.
    pub pauses: bool,
    /// How reliably nodes learn that the process of another node has ended.
    pub ends: ExitDetectionConfig,
    /// Whether connections between nodes break although both processes live.
    pub breaks: bool,
    /// Maximum drift of clocks, in parts per million.
    pub drift_ppm_max: u32,
    /// Maximum jump of a clock; zero for none.
    pub jump_max: Duration,
    /// Maximum standstill of a clock that is set back; zero for none.
    pub stall_max: Duration,
    /// If set, only these temporary faults happen.
    pub only: Option<BTreeSet<FaultId>>,
    /// A fault that never ends, if the group can afford it.
    pub lasting: Option<LastingFault>,
    /// Whether the run ends with a drill: a phase without faults, in which the network loses all
    /// retransmissions, and then the leader dies.
    pub drill: bool,
    /// Unit of the intervals between faults; see [`FaultKind`](super::FaultKind).
    pub fault_every: Duration,
    /// Duration of the fault phase.
    pub fault_time: Duration,
    /// Interval between two ticks of the Raft clock.
    pub tick: Duration,
    /// Time after which a leader whose disk or service hangs transfers leadership.
    pub stuck_after: Duration,
    /// Limit B: maximum number of pending entries per replier.
    pub replier_queue_max: usize,
    /// Limit P: maximum number of entries that are announced and not applied.
    pub window_entries_max: usize,
    /// Maximum number of entries in one proposal.
    pub batch_entries_max: usize,
    /// Number of applied entries that stay in the log.
    pub retained_entries_max: usize,
    /// Number of entries after which a durable node takes a snapshot.
    pub snapshot_after: u64,
    /// Maximum number of snapshot chunks in flight.
    pub chunks_max: usize,
    /// Maximum number of entries that a leader keeps for nodes that receive a snapshot.
    pub held_entries_max: usize,
    /// Age beyond which a request is not ordered any more. Bodies are kept for three times as long.
    pub order_age_max: Duration,
    /// Maximum number of bodies in the unordered set.
    pub unordered_max: usize,
    /// Maximum number of bodies requested at once.
    pub fetches_max: usize,
    /// Maximum length of a request in bytes.
    pub request_max: usize,
    /// Time after which an unused session expires.
    pub session_expiry: Duration,
    /// Maximum number of sessions.
    pub sessions_max: usize,
    /// Maximum size of the cached replies, in bytes.
    pub reply_cache_bytes_max: usize,
    /// Number of clients with sessions.
    pub clients: usize,
    /// Number of clients without sessions. Their writes go to registers that are not checked.
    pub plain_clients: usize,
    /// Number of operations of each client.
    pub operations: usize,
    /// Maximum number of a client's operations in flight.
    pub pipeline: usize,
    /// Number of registers.
    pub registers: u64,
    /// Weights of the operations get, set, cas and add.
    pub mix: [u32; 4],
    /// Share of operations that want a longer answer than 8 bytes.
    pub long_replies: f64,
    /// Share of operations that the client takes for a read although they write, or the reverse.
    pub wrong_kinds: f64,
    /// Policy in the headers of all requests, if it does not follow from the operation. Only
    /// without a gateway or router, which read it.
    pub policy: Option<Policy>,
    /// Number of operations that a session accepts beyond the first unacknowledged one.
    pub seq_window: u64,
    /// Share of operations that are cancelled.
    pub cancels: f64,
    /// Share of requests with several packets.
    pub large: f64,
    /// Share of requests that are longer than the nodes accept.
    pub oversized: f64,
    /// Mean time between an answer and the client's next operation.
    pub think: Duration,
    /// Share of operations after which a client stays idle until its session expires.
    pub rests: f64,
    /// Share of operations after which a client ends its session.
    pub closes: f64,
    /// Expiry time that clients choose for their sessions, which they then keep alive.
    pub own_expiry: Option<Duration>,
    /// Share of writes that set timers or send messages to clients.
    pub reminders: f64,
    /// Whether snapshots have several chunks.
    pub large_states: bool,
}

/// Drawn settings of a gateway.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GatewayDraw {
    /// Maximum number of requests in flight.
    pub in_flight_max: usize,
    /// Time after which an unanswered request loses its credit.
    pub credit_deadline: Duration,
    /// Target for the delay of requests, if any.
    pub delay_target: Option<Duration>,
}

/// Drawn settings of a router.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RouterDraw {
    /// Strategy by which it chooses a worker.
    pub choice: Choice,
    /// Maximum number of unanswered requests per worker.
    pub bound: usize,
    /// Time after which an unanswered request loses its credit.
    pub credit_deadline: Duration,
}

/// Time after which a client of a router gives up. Lost datagrams are not retransmitted there.
const ROUTED_GIVE_UP: Duration = Duration::from_secs(2);

/// Maximum value of a clock when its process starts.
const CLOCK_START_MAX: Duration = Duration::from_secs(24 * 3600);

impl Options {
    /// Sets the number of nodes, and adapts options that refer to nodes.
    pub fn set_nodes(&mut self, nodes: u16) {
        self.nodes = nodes;
        self.receiver_loss.resize(nodes.into(), 0.0);
        self.deaf = self.deaf.filter(|id| *id <= nodes);
        self.slow = self.slow.filter(|(id, _)| *id <= nodes);
        self.kills = self.kills.min((nodes - 1) / 2);
    }

    /// Sets the mode, and adapts options that the mode excludes.
    pub fn set_mode(&mut self, mode: Mode) {
        self.mode = mode;
        if mode == Mode::Unreplicated {
            if self.router_draw.is_none() {
                self.set_nodes(1);
            }
            self.disk = None;
            self.spares = 0;
            // Each copy of a request opens a session here (protocol.md §3.3). A client sends one,
            // and a gateway up to two. The later sessions must not evict the one that the client
            // uses.
            self.sessions_max = self.sessions_max.max(3);
            (self.joins, self.leaves, self.replaces, self.transfers) = (false, false, false, false);
            (self.settings, self.cluster_ids) = (false, false);
        }
    }

    /// Returns the number of hosts for aggregators.
    pub fn aggregators(&self) -> u16 {
        if self.mode == Mode::HovercraftPlusPlus { 2 } else { 0 }
    }

    /// Returns the router's settings, if the run has a router. Its workers are independent nodes.
    pub fn router(&self) -> Option<RouterDraw> {
        self.router_draw.filter(|_| self.mode == Mode::Unreplicated)
    }

    /// Returns whether clients send to a gateway or router.
    pub fn has_frontend(&self) -> bool {
        self.gateway.is_some() || self.router().is_some()
    }

    /// Returns the number of clients without sessions. Behind a router, that is all clients.
    pub fn without_sessions(&self) -> usize {
        self.plain_clients + if self.router().is_some() { self.clients } else { 0 }
    }

    /// Returns whether the membership may change.
    pub fn changes_members(&self) -> bool {
        self.joins || self.leaves || self.replaces || self.rolls_back()
    }

    /// Returns whether nodes continue from old copies of their data.
    pub fn rolls_back(&self) -> bool {
        self.rollbacks && self.disk.is_some()
    }

    /// Returns whether requests must name their cluster. Sessionless clients cannot.
    pub fn names_cluster(&self) -> bool {
        self.cluster_ids && self.without_sessions() == 0
    }

    /// Returns the configuration of this run's world.
    pub fn world(&self) -> WorldConfig {
        let mut config = WorldConfig::new(self.seed, self.nodes);
        config.collect = true;
        config.spares = self.spares;
        config.aggregators = self.aggregators();
        config.clients = self.clients + self.plain_clients;
        config.plain_clients = self.without_sessions();
        config.network = self.network;
        config.unicast = self.unicast;
        config.loopback = self.loopback;
        config.clocks = ClockConfig { drift_ppm_max: self.drift_ppm_max, start_max: CLOCK_START_MAX };
        config.disk = self.disk.unwrap_or_default();
        config.ends = self.ends;
        let node = &mut config.node;
        node.mode = self.mode;
        if self.keys {
            node.digest_key = r2p2::DigestKey::new([7; 16]);
        }
        node.replier_choice = self.replier_choice;
        node.early_commit = self.early_commit;
        node.durable = self.disk.is_some();
        node.timing = Timing {
            tick: self.tick,
            order_age_max: self.order_age_max,
            stuck_after: self.stuck_after,
            ..Timing::default()
        };
        node.limits.unordered.age_max = self.order_age_max * 3;
        node.limits.replier_queue_max = self.replier_queue_max;
        node.limits.window_entries_max = self.window_entries_max;
        node.limits.batch_entries_max = self.batch_entries_max;
        node.limits.retention.entries_max = self.retained_entries_max;
        node.limits.snapshots.after_entries = self.snapshot_after;
        node.limits.snapshots.chunks_in_flight_max = self.chunks_max;
        node.limits.snapshots.hold_entries_max = self.held_entries_max;
        node.limits.snapshots.keep_after_use = Duration::from_millis(500);
        node.limits.snapshots.retry_after = Duration::from_millis(100);
        node.limits.unordered.count_max = self.unordered_max;
        node.limits.fetch.in_flight_max = self.fetches_max;
        node.limits.request_max = self.request_max;
        node.sessionless_clients = !self.names_cluster();
        if self.small_buffers {
            node.limits.window_bytes_max = self.request_max;
            (node.limits.burst_entries_max, node.limits.in_step_entries_max) = (7, 20);
            node.limits.held.count_max = 3;
        }
        if let Some(turn) = self.turn {
            (config.network.processing, config.read_at_once) = (turn, 64);
        }
        config.client.needs_cluster = self.names_cluster();
        config.client.session_expiry = self.own_expiry;
        config.sessions.session_expiry = self.session_expiry;
        config.sessions.sessions_max = self.sessions_max;
        config.sessions.seq_window = self.seq_window;
        config.client.seq_window = self.seq_window;
        config.sessions.cache_bytes_max = self.reply_cache_bytes_max;
        // A client that gave up would hide a missing answer.
        config.client.give_up = Duration::from_secs(3600);
        config.client.remote = self.nats || self.multicast_failures;
        config.client.direct_reads = self.direct_reads;
        config.client.policy = self.policy.filter(|_| !self.has_frontend());
        if !self.mode.is_spread() {
            config.client.fan_out = Route::Sticky;
        }
        if self.has_frontend() {
            config.client.fan_out = Route::Group;
            config.client.packet_max -= r2p2::FORWARDED_LEN;
        }
        if let Some(router) = self.router() {
            config.router = Some(RouterConfig {
                choice: router.choice,
                bound: router.bound,
                credit_deadline: router.credit_deadline,
                ..RouterConfig::default()
            });
            config.client.policy = Some(Policy::LoadBalanced);
            config.client.give_up = ROUTED_GIVE_UP;
        } else if let Some(gateway) = self.gateway {
            config.gateway = Some(GatewayConfig {
                in_flight_max: gateway.in_flight_max,
                credit_deadline: gateway.credit_deadline,
                delay_target: gateway.delay_target,
                ..GatewayConfig::default()
            });
            config.client.unicast_after = AROUND_GATEWAY_AFTER;
        }
        config
    }
}
