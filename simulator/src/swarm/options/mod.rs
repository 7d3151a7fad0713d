//! Options of a run.

use std::collections::BTreeSet;
use std::time::Duration;

use hovercraft_core::client::AROUND_GATEWAY_AFTER;
use hovercraft_core::requests::repliers::ReplierChoice;
use hovercraft_core::{Mode, Timing};
use hovercraft_multicast::gateway::GatewayConfig;
use hovercraft_multicast::router::{Choice, RouterConfig};
use r2p2::client::{ActsFor, Route};
use r2p2::wire::Policy;

use super::bundles::Bundles;
use super::fault_kinds::{FaultId, LastingFault};
use super::network::network;
use super::random::Draw;
use super::tables::Tables;
use super::terminal::TERMINALS;
use crate::world::{ClockConfig, DiskConfig, ExitDetectionConfig, Launch, StorageConfig};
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
    /// Strategy by which leaders choose the replier (the node that replies to the client) of each
    /// request.
    pub replier_choice: ReplierChoice,
    /// Settings of the gateway, if there is one.
    pub gateway: Option<GatewayConfig>,
    /// Settings of the router, used only in mode `unreplicated`; see [`Options::router`].
    pub router_draw: Option<RouterConfig>,
    /// Whether the gateway or router crashes and restarts.
    pub gateway_crashes: bool,
    /// Whether the gateway or router is paused.
    pub gateway_pauses: bool,
    /// Whether the gateway or router is cut off from some nodes.
    pub gateway_cuts: bool,
    /// Whether a process outside the group sends forged messages.
    pub forgeries: bool,
    /// Whether the nodes have secret keys. The forger then also sends from the aggregator's
    /// address, as if it had compromised the aggregator.
    pub keys: bool,
    /// Whether all processes seal (encrypt and authenticate) their datagrams with real packet
    /// protectors.
    pub seals: bool,
    /// Whether an attacker replays recorded datagrams. Applies only if `seals` is set.
    pub replays: bool,
    /// Whether the clocks of packet protectors (the encryption layer) jump. Applies only if `seals`
    /// is set.
    pub protector_clocks: bool,
    /// Whether clients, gateways, routers and aggregators reload their key files. Applies only if
    /// `seals` is set.
    pub key_reloads: bool,
    /// Whether nodes get other addresses.
    pub moves: bool,
    /// Whether multicast fails at times.
    pub multicast_failures: bool,
    /// Whether clients move behind NATs.
    pub nats: bool,
    /// Share of the messages between nodes that are preceded by a forged invalid message from the
    /// same address.
    pub imposters: f64,
    /// Whether clients first send a read to a single node.
    pub direct_reads: bool,
    /// How clients form bundles (several operations in one request); `None` if they do not. Behind
    /// a gateway or router, clients only submit in bursts.
    pub bundles: Option<Bundles>,
    /// When checkpoints are due, if the built-in test service keeps its state in a table.
    pub tables: Option<Tables>,
    /// Whether senders make one copy for each node, instead of the network.
    pub unicast: bool,
    /// The network during the fault phase.
    pub network: NetworkConfig,
    /// Additional loss of datagrams at each node, as a share.
    pub receiver_loss: Vec<f64>,
    /// A slow node and its processing time for each datagram, during the fault phase.
    pub slow: Option<(u16, Duration)>,
    /// A distant node and its one-way delay to all other hosts, during the fault phase.
    pub distant: Option<(u16, Duration)>,
    /// Time that the services need for each request during the fault phase. Requests then queue up,
    /// so that clients get congestion signals and pause while there are faults.
    pub service_time: Duration,
    /// A node that receives nothing from clients during the fault phase.
    pub deaf: Option<u16>,
    /// Whether there are partitions into two sides.
    pub splits: bool,
    /// Whether there are one-way partitions.
    pub one_way: bool,
    /// Whether some pairs of nodes cannot reach each other.
    pub partial: bool,
    /// Whether leaders are cut off from the other nodes, for at least the shortest election
    /// timeout, while clients still reach them.
    pub isolations: bool,
    /// Whether some kinds of messages at times arrive much later, or are all lost.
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
    /// Whether the operator restarts all members one by one; see [`Options::restarts_nodes`].
    pub restarts: bool,
    /// Whether the operator takes backups; see [`Options::backs_up`].
    pub backups: bool,
    /// Whether the data of durable nodes is replaced by old copies.
    pub rollbacks: bool,
    /// Whether the settings of the cluster change, and the configurations of nodes differ.
    pub settings: bool,
    /// Whether the nodes begin with an old program and get the new one; see [`Options::upgrades`].
    pub upgrade: bool,
    /// Whether nodes go back to the old program during an upgrade.
    pub downgrades: bool,
    /// Whether the operator holds back the switch to the new service version, and releases it
    /// later.
    pub holds: bool,
    /// Whether durable nodes may get the new program all at once.
    pub upgrade_at_once: bool,
    /// Whether requests must name their cluster; see [`Options::names_cluster`].
    pub cluster_ids: bool,
    /// Whether a second cluster uses the same multicast addresses. Only if requests name their
    /// cluster.
    pub neighbour: bool,
    /// Whether services are slow at times.
    pub slow_services: bool,
    /// Whether hosts have a wrong time of day.
    pub wrong_dates: bool,
    /// If set, nodes read datagrams in batches during the fault phase, and this is the time between
    /// two batches.
    pub turn: Option<Duration>,
    /// Whether several buffer limits of the nodes are small, such as the bytes in the leader's
    /// window and the number of Appends held back.
    pub small_buffers: bool,
    /// Speed of the nodes' disks; `None` if the nodes are not durable.
    pub disk: Option<DiskConfig>,
    /// Whether durable nodes, or a router's workers, crash between any two outputs and restart.
    pub crashes: bool,
    /// How durable nodes keep their files.
    pub storage: StorageConfig,
    /// Whether durable nodes crash between any two changes of their files, or within a write.
    pub file_crashes: bool,
    /// Whether durable nodes fall behind, and crash while they store the snapshot that they receive.
    pub install_crashes: bool,
    /// Whether all durable nodes lose power at once.
    pub blackouts: bool,
    /// Whether disks or snapshot stores are full, disks or syncs fail, and stored bits flip.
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
    /// Whether hours or days pass during the faults; see [`Options::has_leaps`].
    pub leaps: bool,
    /// Whether the run ends by leaping to the timers that are still pending.
    pub final_leaps: bool,
    /// Whether commands of an operator arrive after the cluster has moved on.
    pub late_commands: bool,
    /// If set, only these temporary faults happen.
    pub only: Option<BTreeSet<FaultId>>,
    /// A fault that never ends, if the group can afford it.
    pub lasting: Option<LastingFault>,
    /// Whether the run ends with a steady-state check: a phase without faults, in which the network
    /// loses all retransmissions, and then the leader dies.
    pub steady_state: bool,
    /// Whether the initial members start at different times.
    pub late_starts: bool,
    /// Probability that a starting process dies, before each write and after the last one; see
    /// [`Launch::crashes`].
    pub launch_crashes: f64,
    /// Whether the cluster's traffic must fall to the idle level after the steady-state check.
    pub idle: bool,
    /// Unit of the intervals between faults; see [`FaultKind`](super::FaultKind).
    pub fault_every: Duration,
    /// Duration of the fault phase.
    pub fault_time: Duration,
    /// Interval between two ticks of the Raft clock.
    pub tick: Duration,
    /// Time after which a leader whose disk or service hangs transfers leadership.
    pub stuck_after: Duration,
    /// Limit B: maximum number of unapplied entries that are assigned to one replier (the node
    /// chosen to reply).
    pub replier_queue_max: usize,
    /// Limit P: maximum number of entries that the leader has proposed but not applied.
    pub window_entries_max: usize,
    /// Maximum number of entries in one proposal.
    pub batch_entries_max: usize,
    /// Number of applied entries that stay in the log, as drawn. The nodes may get a lower limit:
    /// [`Self::log_entries_max`].
    pub retained_entries_max: usize,
    /// Number of entries after which a durable node takes a snapshot.
    pub snapshot_after: u64,
    /// Maximum number of snapshot chunks in flight.
    pub chunks_max: usize,
    /// Maximum number of entries that a leader keeps for nodes that receive a snapshot.
    pub held_entries_max: usize,
    /// Age beyond which a request is not ordered any more. Bodies are kept for three times as long.
    pub order_age_max: Duration,
    /// Maximum number of request bodies that a node keeps before a log entry names them.
    pub unordered_max: usize,
    /// Maximum number of missing bodies that a node fetches from other nodes at once.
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
    /// Share of operations whose reply is longer than 8 bytes.
    pub long_replies: f64,
    /// Share of operations that the client labels wrongly: a write as a read, or a read as a write.
    pub wrong_kinds: f64,
    /// If set, the R2P2 routing policy in the headers of all requests, whatever their operation. It
    /// is not used with a gateway or router, because these act on the policy.
    pub policy: Option<Policy>,
    /// Number of sequence numbers that a session accepts, starting at its first unacknowledged one.
    pub seq_window: u64,
    /// Share of operations that are cancelled.
    pub cancels: f64,
    /// Share of requests with several packets.
    pub large: f64,
    /// Share of requests that are longer than the nodes accept.
    pub oversized: f64,
    /// Mean time between a reply and the client's next operation.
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
    /// If set, the project's own simulation tests a typed service with these schemas instead of the
    /// register service.
    pub schemas: Option<Schemas>,
    /// Whether some writes panic; see [`Options::panics`].
    pub panics: bool,
    /// Whether the state of a replica is damaged; see [`Options::damages_state`].
    pub damaged_state: bool,
    /// Whether a minority is cut off at times, until it needs snapshots.
    pub laggards: bool,
    /// Whether an operator asks nodes for snapshots.
    pub snapshot_commands: bool,
    /// Whether a client attempts operations that its key does not permit.
    pub intruder: bool,
    /// Whether the sessions of the clients are anonymous.
    pub anonymous: bool,
    /// Whether clients abandon their sessions instead of closing them.
    pub abandons: bool,
    /// Whether windows and queues are small, and counters begin just before they wrap.
    pub small_windows: bool,
    /// If set, clients with sessions have only this many request ids, so they reuse them soon.
    /// Duplicates of replies then arrive late at times.
    pub few_rids: Option<usize>,
    /// Whether single snapshot steps, journal reads, node starts and the clients' applications are
    /// sometimes slow.
    pub slow_steps: bool,
    /// If set, the run has a long outage, and this is the maximum time without a leader that counts
    /// as log time; see [`Options::outage_min`].
    pub outage: Option<Duration>,
    /// Whether leaders are cut off together with all clients, which then send a burst.
    pub tails: bool,
    /// Time for which the first of those faults has the cluster to itself. Other faults would
    /// interrupt most of the elections and transfers that replace its tail.
    pub tail_alone: Duration,
    /// Whether single machines lose their power with durability `os`; see [`Options::loses_power`].
    pub power_losses: bool,
    /// Whether bits flip in the journal batches that hold the term and the vote.
    pub vote_rot: bool,
}

/// How the second version of the typed test service differs from the first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Schemas {
    /// The second version has additional requests, and an additional field in its state.
    Extended,
    /// The second version has different requests, and migrates the state.
    Migrated,
}

/// Time after which a client of a router gives up. Lost datagrams are not retransmitted there.
const ROUTED_GIVE_UP: Duration = Duration::from_secs(2);

/// Minimum number of voters with which a group survives the replacement of one.
pub(super) const REPLACEABLE_MIN: u16 = 3;

/// Minimum value of the window and queue limits in runs with `tails`. It lets a leader that is cut
/// off build a divergent log tail of this many entries.
const TAIL_MAX: usize = 64;

/// Maximum value of a clock when its process starts.
const CLOCK_START_MAX: Duration = Duration::from_secs(24 * 3600);

impl Options {
    /// Sets the number of nodes, and adapts options that refer to nodes.
    pub fn set_nodes(&mut self, nodes: u16) {
        self.nodes = nodes;
        self.receiver_loss.resize(nodes.into(), 0.0);
        self.deaf = self.deaf.filter(|id| *id <= nodes);
        self.slow = self.slow.filter(|(id, _)| *id <= nodes);
        self.distant = self.distant.filter(|(id, _)| *id <= nodes);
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
    pub fn router(&self) -> Option<&RouterConfig> {
        self.router_draw.as_ref().filter(|_| self.mode == Mode::Unreplicated)
    }

    /// Returns whether clients send to a gateway or router.
    pub fn has_frontend(&self) -> bool {
        self.gateway.is_some() || self.router().is_some()
    }

    /// Returns the number of clients without sessions. Behind a router, that is all clients.
    pub fn without_sessions(&self) -> usize {
        self.plain_clients + if self.router().is_some() { self.clients } else { 0 }
    }

    /// Returns the maximum number of operations in a request.
    pub fn bundle_max(&self) -> usize {
        self.bundles.map_or(1, |bundles| bundles.operations_max)
    }

    /// Returns the time that the services need for each request during the fault phase.
    pub fn time_of_service(&self) -> Duration {
        self.service_time.min(self.bundles.and_then(|bundles| bundles.service_time_max).unwrap_or(Duration::MAX))
    }

    /// Returns whether the membership may change.
    pub fn changes_members(&self) -> bool {
        self.joins
            || self.leaves
            || self.replaces
            || self.rolls_back()
            || self.loses_power()
            || self.upgrades()
            || self.restarts_nodes()
    }

    /// Returns whether the run has rolling restarts. An upgrade has restarts of its own.
    pub fn restarts_nodes(&self) -> bool {
        self.restarts && self.mode != Mode::Unreplicated && !self.upgrades()
    }

    /// Returns whether the operator takes backups. That needs a log.
    pub fn backs_up(&self) -> bool {
        self.backups && self.mode != Mode::Unreplicated
    }

    /// Returns whether the run has a rolling upgrade. That needs a log, and disks or enough nodes
    /// to replace one. A service without an old program ignores it.
    pub fn upgrades(&self) -> bool {
        self.upgrade && self.mode != Mode::Unreplicated && (self.disk.is_some() || self.nodes >= REPLACEABLE_MIN)
    }

    /// Returns whether some writes to the register service panic, and an operator skips them.
    ///
    /// A skip needs a report from each member, and each member needs a state from before the entry.
    /// The run must also cancel no writes: an abandoned write could be ordered after the operator
    /// has left.
    pub fn panics(&self) -> bool {
        // Without a disk, a node does not keep the snapshot that has repaired its state.
        let may_lose_states =
            if self.disk.is_some() { self.disk_faults || self.vote_rot } else { self.damages_state() };
        let keeps_states = self.retained_entries_max >= LONG_LOG && !may_lose_states;
        self.panics && self.schemas.is_none() && self.keeps_members() && keeps_states && self.cancels == 0.0
    }

    /// Returns whether the run damages the state of one replica. That needs at least three nodes,
    /// because only a majority of the others can tell which state is wrong.
    pub fn damages_state(&self) -> bool {
        self.damaged_state && self.keeps_members() && self.nodes >= 3
    }

    /// Returns whether the group is replicated, and all its initial members are still working at
    /// the end of the run.
    fn keeps_members(&self) -> bool {
        self.mode != Mode::Unreplicated && self.kills == 0 && !self.changes_members() && self.lasting.is_none()
    }

    /// Returns whether nodes restart from old copies of their data directories.
    pub fn rolls_back(&self) -> bool {
        self.rollbacks && self.disk.is_some()
    }

    /// Returns whether machines with durability `os` lose their power. The other members replace
    /// such a node, so they must be a majority.
    pub fn loses_power(&self) -> bool {
        self.power_losses && self.disk.is_some() && !self.storage.syncs && self.nodes >= REPLACEABLE_MIN
    }

    /// Returns the minimum duration of the outage, if the run has one. The leader has resigned
    /// after 120 ticks. The outage lasts long enough beyond that for short sessions to expire, if
    /// all time without a leader counted as log time.
    pub fn outage_min(&self) -> Option<Duration> {
        let expiry = self.own_expiry.unwrap_or(LONG).min(self.session_expiry);
        let counted = self.outage.filter(|_| self.mode != Mode::Unreplicated && self.nodes > 1)?;
        Some(self.tick * 120 + counted + if expiry < LONG { expiry } else { Duration::ZERO })
    }

    /// Returns whether all clocks leap ahead during the faults. A leap would make the nodes forget
    /// sessionless requests whose copies are still in flight.
    pub fn has_leaps(&self) -> bool {
        self.leaps && self.without_sessions() == 0
    }

    /// Returns whether requests must name their cluster. Sessionless clients cannot.
    pub fn names_cluster(&self) -> bool {
        self.cluster_ids && self.without_sessions() == 0
    }

    /// Returns the number of entries that the nodes keep in memory. A run that crashes nodes while
    /// they install a snapshot keeps few, so that followers need snapshots.
    pub fn log_entries_max(&self) -> usize {
        if self.install_crashes && self.disk.is_some() && !self.panics() {
            self.retained_entries_max.min(super::traps::RETAINED_MAX)
        } else {
            self.retained_entries_max
        }
    }

    /// Returns the configuration of this run's world.
    pub fn world(&self) -> WorldConfig {
        let mut config = WorldConfig::new(self.seed, self.nodes);
        config.collect = true;
        config.may_halt = self.panics();
        config.spares = self.spares;
        config.aggregators = self.aggregators();
        config.clients = self.clients + self.plain_clients;
        config.plain_clients = self.without_sessions();
        config.operators = TERMINALS;
        config.network = self.network;
        config.unicast = self.unicast;
        config.seals = self.seals;
        config.loopback = self.loopback;
        config.clocks =
            ClockConfig { drift_ppm_max: self.drift_ppm_max, start_min: Duration::ZERO, start_max: CLOCK_START_MAX };
        config.disk = self.disk.unwrap_or_default();
        config.storage = self.storage;
        config.ends = self.ends;
        if self.late_starts && self.mode != Mode::Unreplicated {
            // An initial member in memory mode that dies during its start is lost to its group.
            let crashes = if self.disk.is_some() { self.launch_crashes } else { 0.0 };
            config.launch = Launch { delay_max: self.fault_time / 4, crashes, ..Launch::default() };
        }
        let node = &mut config.node;
        node.mode = self.mode;
        if self.keys {
            node.digest_key = r2p2::DigestKey::new([7; 16]);
        }
        node.replier_choice = self.replier_choice;
        node.durable = self.disk.is_some();
        node.timing = Timing {
            tick: self.tick,
            order_age_max: self.order_age_max,
            stuck_after: self.stuck_after,
            scrub_pause: self.tick * 50,
            ..Timing::default()
        };
        node.limits.unordered.age_max = self.order_age_max * 3;
        node.limits.replier_queue_max = self.replier_queue_max;
        node.limits.window_entries_max = self.window_entries_max;
        node.limits.batch_entries_max = self.batch_entries_max;
        node.limits.retention.entries_max = self.log_entries_max();
        node.limits.snapshots.after_entries = self.snapshot_after;
        self.tables.iter().for_each(|tables| tables.configure(&mut node.limits.snapshots));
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
            (node.limits.catch_up_entries_max, node.limits.in_step_entries_max) = (7, 20);
            (node.limits.held.count_max, node.limits.fetch.wanted_max) = (3, 16);
        }
        if self.storage.is_small && self.disk.is_some() {
            node.limits = node.limits.within_disk(crate::world::SMALL_DISK);
        }
        if let Some(turn) = self.turn {
            (config.network.processing, config.read_at_once) = (turn, 64);
        }
        config.client.needs_cluster = self.names_cluster();
        config.client.session_expiry = self.own_expiry;
        config.client.acts_for = if self.anonymous { ActsFor::Anyone } else { ActsFor::Itself };
        config.sessions.session_expiry = self.session_expiry;
        config.sessions.sessions_max = self.sessions_max;
        config.sessions.seq_window = self.seq_window;
        config.client.seq_window = self.seq_window;
        config.sessions.cache_bytes_max = self.reply_cache_bytes_max;
        // A client that gave up would hide a missing reply.
        config.client.give_up = Duration::from_secs(3600);
        config.client.remote = self.nats || self.multicast_failures;
        config.client.direct_reads = self.direct_reads;
        config.client.orders_lone_reads = true;
        config.client.bundle_max = self.bundle_max();
        // With the policy `Fixed`, every copy of a read is a direct one. But only an entry can
        // refuse a read that the version in force does not know (protocol.md §3.3).
        let hides_refusals = self.policy == Some(Policy::Fixed) && self.upgrades();
        config.client.policy = self.policy.filter(|_| !self.has_frontend() && !hides_refusals);
        if !self.mode.is_spread() {
            config.client.fan_out = Route::Sticky;
        }
        if self.has_frontend() {
            config.client.fan_out = Route::Group;
            config.client.packet_max -= r2p2::FORWARDED_LEN;
        }
        if let Some(router) = self.router() {
            config.router = Some(router.clone());
            config.client.policy = Some(Policy::LoadBalanced);
            config.client.give_up = ROUTED_GIVE_UP;
        } else if let Some(gateway) = &self.gateway {
            config.gateway = Some(gateway.clone());
            config.client.unicast_after = AROUND_GATEWAY_AFTER;
        }
        config.rid_count = self.few_rids;
        if self.tails {
            // Each of these limits would keep the tail short.
            let limits = &mut config.node.limits;
            limits.window_entries_max = limits.window_entries_max.max(TAIL_MAX);
            limits.replier_queue_max = limits.replier_queue_max.max(TAIL_MAX);
            config.client.seq_window = self.seq_window.max(TAIL_MAX as u64);
            config.sessions.seq_window = config.client.seq_window;
        }
        if self.small_windows {
            super::windows::shrink(self, &mut config);
        }
        config.node.timing.leaderless_max = self.outage.unwrap_or(config.node.timing.leaderless_max);
        config
    }
}

/// The options that a seed draws. Each option has its own random stream, so a new option does not
/// change the others.
impl Options {
    /// Draws the options of a seed.
    pub fn draw(seed: u64) -> Self {
        let draw = Draw::new(seed);
        let nodes = *draw.pick("nodes", &[1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7, 8, 9]);
        let lossy_receivers = draw.chance("lossy receivers", 0.3);
        let loss_of = |id: u16| if lossy_receivers { draw.share_of("receiver loss", id.into(), 0.5) } else { 0.0 };
        let minority = (nodes - 1) / 2;
        // A run with a router costs little, and no other run tests that code.
        let (mode, has_router, kills) = if draw.chance("routed", 0.05) {
            (Mode::Unreplicated, true, minority)
        } else {
            let kills = if draw.chance("may kill", 0.5) { draw.range("kills", 0..=minority) } else { 0 };
            (mode(draw), draw.chance("router", 0.6), kills)
        };
        let durable = draw.chance("durable", 0.4);
        let short_log = draw.chance("short log", 0.3);
        let members = draw.chance("members", 0.4);
        let changes = |what: &str| members && draw.chance(what, 0.7);
        let (clients, plain_clients) = (
            draw.range("clients", 1..=8),
            if draw.chance("plain", 0.3) { draw.range("plain clients", 1..=2) } else { 0 },
        );
        let has_gateway = draw.chance("gateway", 0.3);
        let direct_reads = draw.chance("direct reads", 0.5);
        let short_sessions = draw.chance("short sessions", 0.2);
        let few_sessions = draw.chance("few sessions", 0.1);
        let mut options = Self {
            seed,
            nodes,
            mode,
            replier_choice: *draw
                .pick("replier choice", &[ReplierChoice::Jbsq, ReplierChoice::Jbsq, ReplierChoice::Random]),
            aggregator_crashes: draw.chance("aggregator crashes", 0.5),
            aggregator_pauses: draw.chance("aggregator pauses", 0.5),
            aggregator_cuts: draw.chance("aggregator cuts", 0.5),
            aggregator_twins: draw.chance("aggregator twins", 0.5),
            gateway: has_gateway.then(|| GatewayConfig {
                in_flight_max: *draw.pick("gateway in flight", &[1, 3, 10, 1024]),
                credit_deadline: Duration::from_millis(*draw.pick("gateway credit", &[20, 100, 1_000])),
                delay_target: draw.chance("gateway target", 0.3).then_some(Duration::from_millis(5)),
                ..GatewayConfig::default()
            }),
            router_draw: has_router.then(|| RouterConfig {
                choice: *draw.pick("router choice", &CHOICES),
                bound: draw.range("router bound", 1..=3),
                credit_deadline: Duration::from_millis(*draw.pick("router credit", &[20, 100, 1_000])),
                in_flight_max: *draw.pick("router in flight", &[2, 65_536, 65_536]),
                waiting_max: *draw.pick("router waiting", &[2, 16_384, 16_384]),
                waiting_age_max: Duration::from_millis(*draw.pick("router age", &[5, 100])),
                ..RouterConfig::default()
            }),
            moves: draw.chance("moves", 0.2),
            multicast_failures: draw.chance("multicast failures", 0.15),
            nats: draw.chance("nats", 0.15),
            keys: draw.chance("keys", 0.3),
            seals: draw.chance("seals", 0.15),
            replays: draw.chance("replays", 0.8),
            protector_clocks: draw.chance("guard clocks", 0.7),
            key_reloads: draw.chance("key reloads", 0.4),
            forgeries: draw.chance("forgeries", if mode == Mode::Unreplicated || has_gateway { 0.7 } else { 0.2 }),
            imposters: if draw.chance("imposters", 0.4) { 0.03 } else { 0.0 },
            gateway_crashes: draw.chance("gateway crashes", 0.5),
            gateway_pauses: draw.chance("gateway pauses", 0.3),
            gateway_cuts: draw.chance("gateway cuts", 0.3),
            direct_reads,
            bundles: Bundles::draw(draw),
            tables: Tables::draw(draw),
            unicast: draw.chance("unicast", 0.3),
            network: network(draw),
            receiver_loss: (1..=nodes).map(loss_of).collect(),
            slow: draw
                .chance("slow", 0.2)
                .then(|| (draw.range("slow node", 1..=nodes), draw.micros("slowness", 10..=500))),
            distant: draw
                .chance("distant", 0.1)
                .then(|| (draw.range("distant node", 1..=nodes), draw.micros("distance", 1_000..=30_000))),
            service_time: if draw.chance("busy", 0.1) {
                draw.micros("service time", 100..=3_000)
            } else {
                Duration::ZERO
            },
            deaf: draw.chance("deaf", 0.2).then(|| draw.range("deaf node", 1..=nodes)),
            splits: draw.chance("splits", 0.3),
            one_way: draw.chance("one-way", 0.3),
            partial: draw.chance("partial", 0.3),
            isolations: draw.chance("isolations", 0.35),
            stragglers: draw.chance("stragglers", 0.35),
            // Rare, because a node ignores its own multicast, and each datagram still costs a step.
            loopback: draw.chance("loopback", 0.2),
            kills,
            spares: if members { draw.range("spares", 0..=3) } else { 0 },
            joins: changes("joins"),
            leaves: changes("leaves"),
            replaces: changes("replaces"),
            transfers: changes("transfers"),
            // A run in which members change has no lasting fault.
            restarts: (members || !draw.chance("lasting", 0.4)) && draw.chance("restarts", 0.2),
            backups: draw.chance("backups", 0.2),
            rollbacks: draw.chance("rollbacks", 0.4),
            settings: draw.chance("settings", 0.25),
            upgrade: draw.chance("upgrade", if durable { 0.3 } else { 0.15 }),
            downgrades: draw.chance("downgrades", 0.6),
            holds: draw.chance("holds", 0.3),
            upgrade_at_once: draw.chance("upgrade at once", 0.25),
            cluster_ids: draw.chance("cluster ids", 0.5),
            neighbour: draw.chance("neighbour", 0.25),
            slow_services: draw.chance("slow services", 0.25),
            wrong_dates: draw.chance("wrong dates", 0.25),
            turn: draw.chance("batches", 0.4).then(|| draw.micros("turn", 20..=500)),
            small_buffers: draw.chance("small buffers", 0.2),
            disk: durable.then(|| DiskConfig {
                latency: draw.micros("sync", 1..=1_000),
                jitter: draw.micros("sync jitter", 0..=2_000),
            }),
            crashes: draw.chance("crashes", 0.7),
            storage: StorageConfig {
                segment_bytes: *draw.pick("segment", &[1 << 10, 4 << 10, 4 << 10, 16 << 10, 64 << 10]),
                syncs: draw.chance("syncs", 0.75),
                overwrites_in_place: draw.chance("overwrites in place", 0.5),
                start_crashes: draw.chance("start crashes", 0.7),
                is_small: draw.chance("small disks", if Tables::draw(draw).is_some() { 0.6 } else { 0.25 }),
            },
            file_crashes: draw.chance("file crashes", 0.6),
            install_crashes: draw.chance("install crashes", 0.4),
            blackouts: draw.chance("blackouts", 0.3),
            disk_faults: draw.chance("disk faults", 0.3),
            slow_disks: draw.chance("slow disks", 0.3),
            pauses: draw.chance("pauses", 0.4),
            ends: ExitDetectionConfig { late: draw.share("late ends", 1.0), never: draw.share("unknown ends", 1.0) },
            breaks: draw.chance("breaks", 0.3),
            drift_ppm_max: *draw.pick("drift", &[0, 0, 200, 200, 200, 100_000]),
            // A clock that jumps far ahead makes a node forget sessionless requests too early.
            jump_max: if plain_clients > 0 { Duration::ZERO } else { *draw.pick("jump", &JUMPS) },
            stall_max: if draw.chance("stalls", 0.25) { draw.micros("stall", 1_000..=500_000) } else { Duration::ZERO },
            leaps: draw.chance("leaps", 0.3),
            final_leaps: true,
            late_commands: draw.chance("late commands", 0.3),
            only: None,
            lasting: if draw.chance("lasting", 0.4) { *draw.pick("lasting fault", &LASTING) } else { None },
            steady_state: true,
            late_starts: draw.chance("late starts", 0.15),
            launch_crashes: draw.share("launch crashes", 0.3),
            idle: true,
            fault_every: draw.micros("fault every", 5_000..=150_000),
            fault_time: draw.micros("fault time", 100_000..=2_000_000),
            tick: draw.micros("tick", 1_000..=5_000),
            stuck_after: Duration::from_millis(*draw.pick("stuck after", &[50, 200, 1_000])),
            replier_queue_max: *draw.pick("B", &[1, 2, 4, 32, 1024]),
            window_entries_max: *draw.pick("P", &[1, 3, 16, 256, 4096, 4096]),
            batch_entries_max: *draw.pick("batch", &[1, 2, 16, 512, 512]),
            retained_entries_max: if short_log { draw.range("retained", 10..300) } else { LONG_LOG },
            snapshot_after: *draw.pick("snapshot after", &[10, 40, 200, 8_000_000]),
            chunks_max: *draw.pick("chunks", &[1, 3, 64]),
            held_entries_max: *draw.pick("held", &[20, 1_000, 1 << 20]),
            order_age_max: Duration::from_millis(*draw.pick("order age", &[40, 200, 1_000, 1_000, 1_000])),
            unordered_max: *draw
                .pick("unordered", if plain_clients > 0 { &[8, 8, 8, 65_536] } else { &[8, 64, 65_536, 65_536] }),
            fetches_max: *draw.pick("fetches", &[1, 4, 256, 256]),
            request_max: *draw.pick("request", &[3_000, 8_000, 65_536]),
            session_expiry: if short_sessions { draw.micros("expiry", 20_000..=300_000) } else { LONG },
            // With fewer sessions than clients, the clients would evict each other's sessions for
            // ever.
            sessions_max: if few_sessions { clients + plain_clients } else { 65_536 },
            reply_cache_bytes_max: *draw.pick("reply cache", &[300, 3_000, 64 << 20, 64 << 20, 64 << 20]),
            clients,
            plain_clients,
            operations: draw.range("operations", 20..=200),
            // A lone read goes through the log, so direct reads need several operations in flight.
            pipeline: *draw.pick("pipeline", if direct_reads { &[2, 2, 4, 4, 16] } else { &[1, 1, 2, 4, 16] }),
            registers: draw.range("registers", 1..=5),
            mix: [
                draw.range("get", 0..=4),
                draw.range("set", 0..=3),
                draw.range("cas", 0..=2),
                draw.range("add", 1..=4),
            ],
            cancels: draw.share("cancels", 0.1),
            large: draw.share("large", 0.2),
            oversized: draw.share("oversized", 0.05),
            long_replies: draw.share("long replies", 0.2),
            wrong_kinds: draw.share("wrong kinds", 0.3),
            policy: if draw.chance("odd policy", 0.1) { *draw.pick("policy", &POLICIES) } else { None },
            seq_window: *draw.pick("seq window", &[1, 2, 5, 1024, 1024, 1024]),
            think: draw.micros("think", 0..=5_000),
            rests: if short_sessions { 0.02 } else { 0.0 },
            closes: if draw.chance("closes", 0.2) { 0.05 } else { 0.0 },
            own_expiry: draw.chance("keep-alives", 0.2).then(|| draw.micros("own expiry", 100_000..=300_000)),
            reminders: if draw.chance("reminders", 0.3) { 0.3 } else { 0.0 },
            large_states: draw.chance("large states", 0.4),
            schemas: None,
            panics: draw.chance("panics", 0.45),
            damaged_state: draw.chance("damaged state", 0.35),
            laggards: short_log && draw.chance("laggards", 0.4),
            snapshot_commands: draw.chance("snapshot commands", 0.3),
            intruder: draw.chance("intruder", 0.15),
            anonymous: draw.chance("anonymous", 0.05),
            abandons: draw.chance("abandons", 0.3),
            small_windows: draw.chance("small windows", 0.4),
            few_rids: draw.chance("few rids", 0.25).then(|| *draw.pick("rids", &[16, 32, 64])),
            slow_steps: draw.chance("slow steps", if short_log || durable { 0.5 } else { 0.1 }),
            outage: draw
                .chance("outage", if short_sessions || draw.chance("keep-alives", 0.2) { 0.2 } else { 0.03 })
                .then(|| Duration::from_millis(*draw.pick("leaderless time", &[10, 10, 10, 1_000]))),
            tails: draw.chance("tails", 0.25),
            tail_alone: Duration::ZERO,
            power_losses: draw.chance("power losses", 0.8),
            vote_rot: draw.chance("vote rot", 0.3),
        };
        // Most mistakes show during faults, so as many faults in less time find more for the same
        // work.
        if draw.chance("dense", 0.8) {
            options.fault_time = options.fault_time / 4 + options.tick * 30;
            options.fault_every /= 3;
            options.operations /= 3;
            options.retained_entries_max /= if short_log { 3 } else { 1 };
        }
        // Gateways and routers must keep the packets of a request together.
        if options.has_frontend() && draw.chance("large at the front", 0.5) {
            options.large = 0.3;
        }
        options.set_mode(mode);
        // A rolling restart waits for each node in turn.
        if options.restarts_nodes() {
            options.fault_time += Duration::from_millis(150);
        }
        // Clients must still have operations when the version changes, or the last node restarts.
        if options.upgrades() || options.restarts_nodes() {
            options.think = options.think.max(options.fault_time / (2 * options.operations as u32));
        }
        if draw.chance("schemas", if options.upgrades() { 0.6 } else { 0.08 }) {
            options.schemas = Some(*draw.pick("successor", &[Schemas::Extended, Schemas::Migrated]));
        }
        // Few runs would meet all conditions for these faults by chance.
        let mut helped = Self { lasting: None, cancels: 0.0, ..options.clone() };
        if helped.panics() || helped.damages_state() {
            helped.cancels = if helped.panics() { 0.0 } else { options.cancels };
            options = helped;
        }
        if options.stragglers && !options.panics() && !options.damages_state() && draw.chance("late snapshots", 0.4) {
            // A follower then needs a snapshot while its Appends are held back.
            options.retained_entries_max = options.retained_entries_max.min(super::traps::RETAINED_MAX);
        }
        let at_snapshots = draw.chance("tails at snapshots", if durable { 0.8 } else { 0.5 });
        if options.tails && !options.panics() && !options.damages_state() && at_snapshots {
            // The former leader then receives a snapshot that ends within its divergent tail.
            options.retained_entries_max = options.retained_entries_max.min(super::traps::RETAINED_MAX);
            options.snapshot_after = 10;
            if durable && draw.chance("tail alone", 0.5) {
                options.tail_alone = options.tick * 70;
                options.fault_time += options.tail_alone;
            }
        }
        // Laggards must miss more than the log keeps, and their transfers must last.
        if options.laggards {
            (options.retained_entries_max, options.large_states) = (options.retained_entries_max.min(12), true);
        }
        // Timers must be due with an entry that panics, and later entries must wait behind it.
        if options.panics() {
            options.reminders = 0.3;
            options.service_time = options.service_time.max(draw.micros("time before a panic", 0..=600));
        }
        // Clients must still have operations while these faults are repaired.
        if options.laggards || options.damages_state() {
            options.think = options.think.max(options.fault_time / options.operations as u32);
        }
        options
    }
}

fn mode(draw: Draw) -> Mode {
    match *draw.pick("mode", &MODES) {
        // The aggregator has its own stream, so adding this mode changed no other draw.
        Mode::Hovercraft if draw.chance("aggregator", 0.4) => Mode::HovercraftPlusPlus,
        mode => mode,
    }
}

/// The modes, weighted by their probability. `hovercraft++` is missing, because a separate draw
/// derives it from `hovercraft`.
const MODES: [Mode; 12] = {
    let mut modes = [Mode::Hovercraft; 12];
    modes[9] = Mode::Raft;
    modes[10] = Mode::Raft;
    modes[11] = Mode::Unreplicated;
    modes
};

/// Faults that never end, weighted by their probability.
const LASTING: [Option<LastingFault>; 7] = [
    Some(LastingFault::Deaf),
    Some(LastingFault::Deaf),
    Some(LastingFault::NoMulticast),
    Some(LastingFault::OneWayCut),
    Some(LastingFault::Cut),
    Some(LastingFault::Deaf),
    Some(LastingFault::SlowDisk),
];

/// Policies that no client should use for requests to a group.
const POLICIES: [Option<Policy>; 2] = [Some(Policy::Fixed), Some(Policy::LoadBalanced)];

/// All strategies of routers, weighted by their probability. The default is the most frequent.
const CHOICES: [Choice; 6] = {
    let mut choices = [Choice::Jbsq; 6];
    choices[3] = Choice::ShortestQueue;
    choices[4] = Choice::RoundRobin;
    choices[5] = Choice::Random;
    choices
};

/// Maximum clock jumps: none in half of the draws, sometimes longer than every timeout.
const JUMPS: [Duration; 6] = [
    Duration::ZERO,
    Duration::ZERO,
    Duration::ZERO,
    Duration::from_millis(10),
    Duration::from_secs(1),
    Duration::from_secs(1200),
];

/// A log length that exceeds the number of entries in any run.
const LONG_LOG: usize = 65_536;

/// A duration that is longer than any run.
const LONG: Duration = Duration::from_secs(600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_always_draws_the_same_options() {
        assert_eq!(Options::draw(7), Options::draw(7));
        assert_ne!(Options::draw(7).to_string(), Options::draw(8).to_string());
    }

    #[test]
    fn the_description_states_the_log_limit_that_the_nodes_get() {
        for seed in 0..200 {
            let options = Options::draw(seed);
            let entries_max = options.world().node.limits.retention.entries_max;
            assert!(options.to_string().contains(&format!("log {entries_max} entries")), "seed {seed}");
        }
    }

    #[test]
    fn drawn_options_stay_within_the_guarantees_of_the_protocol() {
        for seed in 0..2_000 {
            let options = Options::draw(seed);
            assert!((1..=9).contains(&options.nodes));
            assert!(options.mode != Mode::Unreplicated || options.nodes == 1 || options.router().is_some());
            assert!(options.kills * 2 < options.nodes, "a majority of the nodes must survive");
            assert!(options.disk.is_none() || options.mode != Mode::Unreplicated);
        }
    }
}
