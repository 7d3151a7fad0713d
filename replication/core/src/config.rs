//! Configuration of a node core: [`NodeConfig`] with its timings and limits.

use std::sync::Arc;
use std::time::Duration;

use r2p2::reassembly::ReassemblyLimits;
use r2p2::{Address, DigestKey};
use serde::{Deserialize, Serialize};

pub use crate::id::Program;
use crate::id::{GroupId, LogIndex, MemberId, NodeId};
use crate::log::Retention;
use crate::log::settings::Settings;
use crate::membership::{Addresses, Membership};
use crate::message::pending_appends::PendingAppendLimits;
use crate::requests::fetcher::FetchLimits;
use crate::requests::repliers::ReplierChoice;
use crate::requests::sessionless_dedup::SessionlessDedupLimits;
use crate::requests::unordered::UnorderedLimits;
use crate::service::Versions;
use crate::storage::DiskSpace;

/// Evidence that a node runs on a stale store: a data directory that lacks what the node has stored
/// since.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StaleStore {
    /// The directory has returned to an earlier state.
    RolledBack {
        /// The member that has detected this.
        by: NodeId,
        /// Sequence number of the last WAL batch that the node had stored, as `by` remembers it.
        stored: u64,
    },
    /// The group has admitted the node again with another directory, for example because its
    /// machine booted once without its volume.
    Superseded {
        /// The member that has reported this.
        by: NodeId,
    },
}

impl StaleStore {
    /// Returns the member that has supplied the evidence.
    pub const fn witness(self) -> NodeId {
        match self {
            Self::RolledBack { by, .. } | Self::Superseded { by } => by,
        }
    }
}

/// How requests are replicated (docs/internals/protocol.md).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// One node without a log.
    Unreplicated,
    /// The leader sends the requests to its followers by unicast and answers all clients. This is
    /// the baseline for comparisons.
    Raft,
    /// Clients multicast requests to all nodes, the leader sends only the order, and all nodes
    /// share the reads and replies.
    #[default]
    Hovercraft,
    /// As [`Self::Hovercraft`], with an aggregator in the network that combines the followers'
    /// acknowledgements.
    #[serde(rename = "hovercraft++")]
    HovercraftPlusPlus,
}

impl Mode {
    /// Name of the mode in the configuration file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unreplicated => "unreplicated",
            Self::Raft => "raft",
            Self::Hovercraft => "hovercraft",
            Self::HovercraftPlusPlus => "hovercraft++",
        }
    }

    /// Whether this mode spreads the client traffic over the cluster: clients send their requests
    /// to all nodes, and any node may answer.
    pub fn is_spread(self) -> bool {
        matches!(self, Self::Hovercraft | Self::HovercraftPlusPlus)
    }
}

/// Configuration of a [`crate::Node`].
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The group to which the node belongs.
    pub group: GroupId,
    /// Identity of this node.
    pub me: MemberId,
    /// Random number that identifies this process, or the node's store if it has one. Peers use it
    /// to distinguish two processes with the same member id (docs/internals/protocol/restart.md).
    pub boot_id: u64,
    /// The first membership of the group, or the membership that a joining node has received. A
    /// membership in the log takes precedence.
    pub membership: Membership,
    /// Addresses at which peers and clients reach this node, if the driver knows them. They take
    /// precedence over the addresses in the membership, and the group adopts them
    /// (docs/internals/protocol/networks.md#members-that-move).
    pub addresses: Option<Addresses>,
    /// How requests are replicated.
    pub mode: Mode,
    /// The versions of the service that this program can execute.
    pub service: Arc<Versions>,
    /// Whether the service's state is split into partitions that execute requests in parallel.
    /// Replicas may then answer log entries out of order.
    pub has_partitions: bool,
    /// The service's [filter](crate::service::Machine::quota_filter) for writes above the quota.
    pub allow_over_quota: fn(u32, &[u8]) -> bool,
    /// Number of worker threads on which the applier can execute requests in parallel, in addition
    /// to its own thread.
    pub workers: usize,
    /// Names the files that this node has set aside and that an operator may delete, in sentences
    /// that follow a report of missing disk space. Empty if there are none.
    pub set_aside: String,
    /// The replicated settings with which a new cluster begins. Settings found in the log override
    /// them. The maximum lengths of requests and replies are taken from `limits` instead.
    ///
    /// For a joining node, these settings include the cluster id. In mode `unreplicated`, they must
    /// include it too.
    pub settings: Settings,
    /// Whether the node accepts requests that name no cluster. Sessionless clients of other
    /// implementations cannot name one. A cluster that accepts them needs addresses that no other
    /// cluster uses.
    pub sessionless_clients: bool,
    /// Random number from which this node derives the cluster id if it founds a new cluster. Each
    /// process draws a new one.
    pub cluster_seed: u64,
    /// Whether votes and acknowledgements count only after the driver has persisted them; see
    /// [`crate::storage`]. Otherwise it suffices that a majority has them in memory, and a process
    /// that has ended must not return under the same identity.
    pub durable: bool,
    /// Evidence that this node's data directory has been rolled back to an earlier state. It is set
    /// if the node received such evidence in a previous run
    /// ([`Node::stale_store`](crate::Node::stale_store)).
    pub stale_store: Option<StaleStore>,
    /// Number that distinguishes this executable from others with the same version of the service.
    /// It decides whether a difference between replicas is blamed on an upgrade
    /// (docs/internals/protocol/divergence.md#replicas-that-differ).
    pub build: u64,
    /// Operator override that lets a restarted node continue although replaying its log gives a
    /// different state hash than a quorum had confirmed. Set it to the log index in the
    /// [`ChangedReplies`](crate::node::ChangedReplies) error. A mismatch that is reported at any
    /// other index is still an error.
    pub accept_changed_replies: Option<LogIndex>,
    /// Seed for random choices, such as election timeouts and the peer asked first.
    pub seed: u64,
    /// Key of the hash that computes request identities. It must be the same on all nodes and
    /// clients of a group.
    pub digest_key: DigestKey,
    /// Address of the aggregator, the process that merges the followers' acknowledgements in mode
    /// `hovercraft++`. With `None`, that mode works like mode `hovercraft`.
    pub aggregator: Option<Address>,
    /// Whether the network has no IP multicast. If the leader uses an aggregator, the aggregator
    /// then copies the leader's Appends to the followers.
    pub unicast: bool,
    /// Intervals and timeouts.
    pub timing: Timing,
    /// Sizes of queues, messages and buffers.
    pub limits: Limits,
    /// How the leader chooses the replier (the node that sends the reply) for a request.
    pub replier_choice: ReplierChoice,
    /// Addresses of gateways and routers. The node treats a forwarded packet as sent by the client
    /// that it names, and reports to the forwarder which requests are answered or refused
    /// (docs/internals/protocol/flow-control.md).
    pub forwarders: Vec<Address>,
    /// Whether this node registers with the routers (load balancers) in `forwarders`, so that they
    /// send client requests to it. Requires [`Mode::Unreplicated`].
    pub registers: bool,
    /// Identifies the sequence of numbered reports in which the node tells gateways and routers of
    /// answered requests ([`r2p2::feedback`]). Each process draws a new value, also when it
    /// restarts from its stored data.
    pub feedback_epoch: u64,
}

/// Intervals and timeouts of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// Length of one Raft tick. The leader sends a heartbeat every [`Timing::HEARTBEAT_TICKS`]
    /// ticks. A follower suspects its leader after 7 to 80 silent ticks
    /// (docs/internals/protocol/elections.md#leader-dies). Without a leader it starts an election
    /// after 20 to 40 ticks: see [`Timing::ELECTION_TICKS`].
    pub tick: Duration,
    /// Time after a node's last acknowledgement for which the leader treats that node as responsive
    /// (the protocol's parameter R). After that, the leader stops choosing the node to reply to
    /// clients. It also excludes the node from the up-to-date followers, which all receive the same
    /// Append.
    pub fresh: Duration,
    /// Minimum time before an unacknowledged Append is retransmitted. The timeout adapts upwards,
    /// and doubles while there is no reply.
    pub append_retry_min: Duration,
    /// Maximum time before an unacknowledged Append is retransmitted, unless two round trips to the
    /// follower take longer.
    pub append_retry_max: Duration,
    /// Time for which a follower waits for the log entry of a client request that it has received
    /// (the protocol's parameter H). Then the follower reports the request's digest to the leader
    /// in a ForwardIds message.
    pub forward_ids_after: Duration,
    /// Interval over which the leader counts the client requests that it missed, and learned of
    /// only from followers' ForwardIds messages. If the count shows that the clients' multicast
    /// does not reach it, the leader transfers leadership. The protocol calls this parameter D.
    pub deaf_window: Duration,
    /// Time after which a leader transfers leadership if it executes none of its committed entries
    /// while another node makes progress. The leader also does so if its disk is late for this
    /// long.
    pub stuck_after: Duration,
    /// Maximum age of a request that the leader still appends to the log. Nodes keep requests that
    /// have no log entry for longer than this, by more than two client retransmission timeouts.
    /// Without that margin, followers could drop a request's body while the request is still queued
    /// at the leader (docs/internals/protocol/loss.md#missing-body).
    pub order_age_max: Duration,
    /// Maximum time before a follower reports its applied index, if no acknowledgement that would
    /// carry it is pending.
    pub applied_report: Duration,
    /// Minimum time for which a leader waits for the aggregator's commit announcement (AggCommit)
    /// before it continues without the aggregator. The aggregator is a process that merges the
    /// followers' acknowledgements. The wait adapts upwards to the measured delay, at most to
    /// [`Timing::append_retry_max`].
    pub aggregate_min: Duration,
    /// Initial time before a leader retries arming the aggregator (setting it up for the current
    /// term). It doubles with each failure.
    pub arm_retry_min: Duration,
    /// Maximum time before a leader retries arming the aggregator (setting it up for the current
    /// term).
    pub arm_retry_max: Duration,
    /// Minimum pause between two passes in which a durable node checks its stored data for damage
    /// (docs/internals/protocol/restart.md). It also sets the speed of a pass: 256 KiB are read per
    /// `scrub_pause / 50`.
    pub scrub_pause: Duration,
    /// Limit on how much of a leaderless period counts towards the expiry of client sessions
    /// (docs/internals/protocol/sessions.md). A new leader advances the log's clock by the time
    /// since the last heartbeat, but at most by this much. Without the limit, sessions would expire
    /// during an outage, when clients cannot renew them.
    pub leaderless_max: Duration,
}

impl Timing {
    /// Number of ticks between two heartbeats.
    pub const HEARTBEAT_TICKS: usize = 2;
    /// Minimum number of ticks without a heartbeat before an election. The maximum is just below
    /// twice as many.
    ///
    /// From the third successive term without a leader on, both values double with every such term,
    /// up to 16 times as many. An election then has enough time even if the votes wait for slow
    /// disks.
    pub const ELECTION_TICKS: usize = 20;

    /// Minimum time without a heartbeat before an election.
    pub fn election_min(&self) -> Duration {
        self.tick * Self::ELECTION_TICKS as u32
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            tick: Duration::from_millis(5),
            fresh: Duration::from_millis(50),
            append_retry_min: Duration::from_millis(1),
            append_retry_max: Duration::from_millis(50),
            forward_ids_after: Duration::from_millis(25),
            deaf_window: Duration::from_millis(500),
            stuck_after: Duration::from_secs(1),
            order_age_max: Duration::from_secs(1),
            applied_report: Duration::from_millis(1),
            aggregate_min: Duration::from_millis(2),
            arm_retry_min: Duration::from_millis(10),
            arm_retry_max: Duration::from_secs(1),
            scrub_pause: Duration::from_secs(5),
            leaderless_max: Duration::from_secs(1),
        }
    }
}

/// Limits on taking, keeping and transferring snapshots
/// (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotLimits {
    /// Number of bytes that a durable node writes to its log between two snapshots. The log
    /// occupies about twice this amount on disk, and up to four times while another node is reading
    /// an older snapshot.
    pub after_bytes: usize,
    /// A durable node takes a snapshot when it has written this many entries since the last one.
    pub after_entries: u64,
    /// Upper bound, in bytes, on the amount of unsaved table changes that triggers a checkpoint (an
    /// incremental save to disk). Up to four times this amount may be in memory.
    pub checkpoint_bytes_max: usize,
    /// Bytes of WAL without a saved state at which execution waits for a running snapshot. It waits
    /// for a checkpoint at an eighth of this, because the tables need the rest of the disk.
    pub unsaved_wal_max: u64,
    /// Minimum number of bytes of WAL that a node retains for followers after a checkpoint has
    /// covered them.
    pub journal_kept_min: usize,
    /// Maximum number of chunks that a node receiving a snapshot has requested and not yet stored.
    /// The transfer's congestion window grows up to this number.
    pub chunks_in_flight_max: usize,
    /// Maximum number of snapshot chunks that a node is reading at once to send to other nodes. It
    /// ignores further requests for chunks, and the other node retransmits them.
    pub reads_in_flight_max: usize,
    /// How long a node keeps a snapshot that it no longer needs after another node last read from
    /// it. Also how long it keeps the log for a node whose snapshot transfer makes no progress.
    pub keep_after_use: Duration,
    /// Maximum number of entries that a node without a disk keeps in its log for a node that is
    /// receiving a snapshot.
    pub hold_entries_max: usize,
    /// Limit in bytes on the log entries and request bodies that a diskless node retains while
    /// another node receives a snapshot. The receiver needs them to catch up afterwards.
    pub hold_bytes_max: usize,
    /// Time until the next attempt to take a snapshot when there was no room for it.
    pub retry_after: Duration,
}

impl SnapshotLimits {
    /// How much more often checkpoints (incremental saves of the state to disk) are due than
    /// snapshots. The snapshot thresholds in bytes and in entries are divided by these two numbers.
    /// By default, a checkpoint is thus due after 16 MiB or 62 500 entries.
    const CHECKPOINT_RATIOS: (usize, u64) = (32, 128);

    /// Returns a copy of these snapshot limits for use with checkpoints, which save only the
    /// changes to the service's on-disk tables (docs/internals/protocol/snapshots.md#tables). The
    /// copy has lower thresholds `after_bytes` and `after_entries`, so checkpoints are due more
    /// often than snapshots.
    pub(crate) fn for_checkpoints(self) -> Self {
        let (bytes, entries) = Self::CHECKPOINT_RATIOS;
        Self {
            after_bytes: (self.after_bytes / bytes).clamp(1, self.checkpoint_bytes_max),
            after_entries: (self.after_entries / entries).max(1),
            unsaved_wal_max: self.unsaved_wal_max / 8,
            ..self
        }
    }

    /// Returns these limits, lowered so that the WAL and a checkpoint fit a disk of this size.
    #[must_use]
    pub fn within_disk(self, disk: DiskSpace) -> Self {
        Self {
            after_bytes: at_most(self.after_bytes, disk.snapshot_bytes_max()),
            checkpoint_bytes_max: at_most(
                self.checkpoint_bytes_max,
                disk.checkpoint_bytes_max().max(1),
            ),
            unsaved_wal_max: self.unsaved_wal_max.min(2 * disk.snapshot_bytes_max()),
            journal_kept_min: at_most(self.journal_kept_min, disk.retained_max()),
            ..self
        }
    }

    /// Returns these limits, changed so that a checkpoint is due after `bytes` bytes or `entries`
    /// entries.
    #[must_use]
    pub fn with_checkpoints_after(self, bytes: usize, entries: u64) -> Self {
        let ratios = Self::CHECKPOINT_RATIOS;
        Self {
            after_bytes: bytes * ratios.0,
            after_entries: entries * ratios.1,
            ..self
        }
    }
}

impl Default for SnapshotLimits {
    fn default() -> Self {
        Self {
            after_bytes: 512 << 20,
            after_entries: 8_000_000,
            checkpoint_bytes_max: usize::MAX,
            unsaved_wal_max: u64::MAX,
            journal_kept_min: 0,
            chunks_in_flight_max: 1024,
            reads_in_flight_max: 2048,
            keep_after_use: Duration::from_secs(30),
            hold_entries_max: 1 << 20,
            hold_bytes_max: 1 << 30,
            retry_after: Duration::from_secs(10),
        }
    }
}

/// Limits of a node. Every queue of the core has a limit here and a counter for what it refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum length of a request in bytes.
    pub request_max: usize,
    /// Maximum length of a reply in bytes.
    pub reply_max: usize,
    /// Maximum number of unapplied operations for which one node may be chosen to answer the
    /// clients (the HovercRaft parameter B). An operation counts until that node reports its log
    /// entry as applied. Each node's own limit starts at 32 and grows up to this number.
    pub replier_queue_max: usize,
    /// Maximum number of log entries that the leader has ordered and has not applied yet. The
    /// protocol specification calls this limit P.
    pub window_entries_max: usize,
    /// Maximum total size in bytes of the bodies of the entries that are ordered but not applied
    /// yet.
    pub window_bytes_max: usize,
    /// Bytes of unexecuted entries at which a follower accepts no more requests, if that is less
    /// than it may keep in memory.
    pub backlog_bytes_max: usize,
    /// The parameter W: maximum number of entries by which a follower may lag the leader's last
    /// index and still count as in step (receiving the shared Append).
    pub in_step_entries_max: u64,
    /// Maximum number of log entries that the leader proposes to Raft in one batch.
    pub batch_entries_max: usize,
    /// Maximum number of unacknowledged entries that the leader sends to a node during catch-up or
    /// retransmission. The node must be able to buffer that many after a gap ([`Self::held`]).
    pub catch_up_entries_max: u64,
    /// Maximum UDP payload between nodes in bytes: 1472 on Ethernet, more on the loopback
    /// interface.
    pub packet_max: usize,
    /// Maximum number of pending reads on a node that bypass the log. A read is pending until the
    /// node knows that it has been executed. Writes must wait for the reads that were already
    /// handed over for execution.
    pub direct_reads_max: usize,
    /// Maximum number of clients' session updates, such as keep-alives, that wait for the leader to
    /// put them into a log entry. Further ones are dropped, and their clients retransmit them.
    pub session_updates_max: usize,
    /// Maximum number of pending disk reads for other members, each for one piece of a request body
    /// in the on-disk log. The node drops requests for further pieces, and the members retry them.
    pub deferred_pieces_max: usize,
    /// Maximum size in bytes of partly received messages. The limit applies once to clients, and
    /// once to other nodes.
    pub reassembly_bytes_max: usize,
    /// Limits on the requests that have no log entry yet.
    pub unordered: UnorderedLimits,
    /// Limits on the log entries kept in memory.
    pub retention: Retention,
    /// Limits on fetching missing request bodies from other nodes.
    pub fetch: FetchLimits,
    /// Limits on the Appends that wait in a follower's reorder buffer.
    pub held: PendingAppendLimits,
    /// Limits on the sessionless requests that are remembered for deduplication.
    pub plain: SessionlessDedupLimits,
    /// Limits on taking, keeping and transferring snapshots.
    pub snapshots: SnapshotLimits,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            request_max: 64 << 10,
            reply_max: 64 << 10,
            replier_queue_max: 1024,
            window_entries_max: 4096,
            window_bytes_max: 32 << 20,
            backlog_bytes_max: usize::MAX,
            in_step_entries_max: 4096,
            batch_entries_max: 512,
            catch_up_entries_max: 16_384,
            packet_max: 1472,
            direct_reads_max: 1024,
            session_updates_max: 65_536,
            deferred_pieces_max: 256,
            reassembly_bytes_max: ReassemblyLimits::default().bytes_max,
            unordered: UnorderedLimits::default(),
            retention: Retention::default(),
            fetch: FetchLimits::default(),
            held: PendingAppendLimits::default(),
            plain: SessionlessDedupLimits::default(),
            snapshots: SnapshotLimits::default(),
        }
    }
}

impl Limits {
    /// Returns these limits, lowered so that a durable node needs at most `memory` bytes
    /// (tables.md, "Memory"). No queue that holds requests is shrunk below the size of two requests
    /// of maximum length.
    #[must_use]
    pub fn within_memory(mut self, memory: usize) -> Self {
        let least = self.queue_bytes_min();
        for (limit, share) in [
            (&mut self.retention.bytes_max, 16),
            (&mut self.unordered.bytes_max, 16),
            (&mut self.window_bytes_max, 32),
            (&mut self.held.bytes_max, 32),
            (&mut self.reassembly_bytes_max, 64),
        ] {
            *limit = (*limit).min((memory / share).max(least));
        }
        self.snapshots.checkpoint_bytes_max = memory / 32;
        self
    }

    /// Returns these limits, lowered so that no load fills a disk of this size (tables.md, "Disk").
    #[must_use]
    pub fn within_disk(mut self, disk: DiskSpace) -> Self {
        // While execution waits for a checkpoint, these two stop the WAL of a leader and of a
        // follower.
        let backlog_max = disk.backlog_max().max(self.queue_bytes_min() as u64);
        self.window_bytes_max = at_most(self.window_bytes_max, backlog_max);
        self.backlog_bytes_max = at_most(self.backlog_bytes_max, backlog_max);
        self.snapshots = self.snapshots.within_disk(disk);
        self
    }

    fn queue_bytes_min(&self) -> usize {
        2 * (self.request_max + (64 << 10))
    }
}

fn at_most(limit: usize, max: u64) -> usize {
    max.min(limit as u64) as usize
}

impl NodeConfig {
    /// Returns how long a follower can be expected to keep a request's body after the leader has
    /// appended that request to the log.
    pub(crate) fn bodies_kept_for(&self) -> Duration {
        self.limits
            .unordered
            .age_max
            .saturating_sub(self.timing.order_age_max)
    }

    /// Whether the nodes share a secret key. Only then do they treat clients and the aggregator as
    /// untrusted.
    pub fn has_keys(&self) -> bool {
        self.digest_key != DigestKey::default()
    }

    /// Returns the random id of this process, which all its messages carry. It changes at every
    /// restart, unlike the id of a durable node's stored data (the boot id).
    pub fn process(&self) -> u32 {
        (self.feedback_epoch >> 32) as u32 ^ self.feedback_epoch as u32
    }

    /// The default configuration of a node.
    pub fn new(me: MemberId, membership: Membership) -> Self {
        Self {
            group: GroupId(1),
            me,
            boot_id: me.raft(),
            membership,
            addresses: None,
            mode: Mode::default(),
            service: Arc::new(Versions::bytewise("", 1)),
            has_partitions: false,
            allow_over_quota: |_, _| false,
            workers: 0,
            set_aside: String::new(),
            settings: Settings::default(),
            sessionless_clients: true,
            cluster_seed: me.raft(),
            durable: false,
            stale_store: None,
            build: 0,
            accept_changed_replies: None,
            seed: me.raft(),
            digest_key: DigestKey::default(),
            aggregator: None,
            unicast: false,
            timing: Timing::default(),
            limits: Limits::default(),
            replier_choice: ReplierChoice::default(),
            forwarders: Vec::new(),
            registers: false,
            feedback_epoch: me.raft(),
        }
    }

    /// The program that this node runs.
    pub(crate) fn program(&self) -> Program {
        Program {
            version: self.service.version(),
            build: self.build,
        }
    }
}
