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

/// The proof that a node continues from a stale store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StaleStore {
    /// The member that knows of later data.
    pub by: NodeId,
    /// Number of the last batch that the node had stored.
    pub stored: u64,
}

/// How requests are replicated (protocol.md §2).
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

    /// Whether all nodes receive requests from the clients, and any node may answer.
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
    /// Random number that identifies this process, or this store if the node has one. Peers use it
    /// to tell two processes with the same identity apart (protocol.md §7.5).
    pub boot_id: u64,
    /// The first membership of the group, or the membership that a joining node was told. A
    /// membership in the log takes precedence.
    pub membership: Membership,
    /// Addresses at which others reach this node, if the driver knows them. They take precedence
    /// over those in the membership, and the group adopts them (protocol.md §7.14).
    pub addresses: Option<Addresses>,
    /// How requests are replicated.
    pub mode: Mode,
    /// The versions of the service that this program can execute.
    pub service: Arc<Versions>,
    /// Whether the service has partitions, so that replicas may answer entries out of order.
    pub has_partitions: bool,
    /// Number of requests that the applier can execute at the same time beside its own thread.
    pub workers: usize,
    /// The settings with which a new cluster begins. Settings in the log take precedence. The
    /// lengths of requests and replies are those of `limits`. A joining node was told the id of its
    /// cluster, and a node in mode `unreplicated` needs one from the start.
    pub settings: Settings,
    /// Whether the node accepts requests that name no cluster. Sessionless clients of other
    /// implementations cannot name one. A cluster that accepts them needs addresses that no other
    /// cluster uses.
    pub sessionless_clients: bool,
    /// Random number for the id of a cluster that this node begins. Each process draws a new one.
    pub cluster_seed: u64,
    /// Whether votes and acknowledgements count only after the driver has persisted them; see
    /// [`crate::storage`]. Otherwise it suffices that a majority has them in memory, and a process
    /// that has ended must not return under the same identity.
    pub durable: bool,
    /// The proof that the store is stale, if an earlier process has received it
    /// ([`Node::stale_store`](crate::Node::stale_store)).
    pub stale_store: Option<StaleStore>,
    /// Number that tells this executable from others with the same version of the service. It
    /// decides whether a difference between replicas is blamed on an upgrade (protocol.md §7.13).
    pub build: u64,
    /// The index of a [`ChangedReplies`](crate::node::ChangedReplies) that an operator accepts. It
    /// has no effect on a difference at other entries.
    pub accept_changed_replies: Option<LogIndex>,
    /// Seed for random choices, such as election timeouts and the peer asked first.
    pub seed: u64,
    /// Key of the request identities. It must be the same on all nodes and clients of a group.
    pub digest_key: DigestKey,
    /// Address of the aggregator in mode `hovercraft++`. Without one that mode works like
    /// `hovercraft`.
    pub aggregator: Option<Address>,
    /// Whether the network has no IP multicast. An armed aggregator then sends the copies of the
    /// leader's Appends.
    pub unicast: bool,
    /// Intervals and timeouts.
    pub timing: Timing,
    /// Sizes of queues, messages and buffers.
    pub limits: Limits,
    /// How the leader chooses the replier of a request.
    pub replier_choice: ReplierChoice,
    /// Addresses of gateways and routers. Their packets count as sent by the client that they name,
    /// and the node tells them which requests are answered or refused (protocol.md §9).
    pub forwarders: Vec<Address>,
    /// Whether this node registers as a worker with its forwarders, which are then routers.
    /// Requires [`Mode::Unreplicated`].
    pub registers: bool,
    /// Epoch under which the node numbers its feedback to forwarders ([`r2p2::feedback`]). Each
    /// process draws a new one, also when it continues from its storage.
    pub feedback_epoch: u64,
}

/// Intervals and timeouts of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// Length of one Raft tick. The leader sends a heartbeat every [`Timing::HEARTBEAT_TICKS`]
    /// ticks. A follower suspects its leader after 7 to 80 silent ticks (protocol.md §7.3). Without
    /// a leader it starts an election after 20 to 40 ticks: see [`Timing::ELECTION_TICKS`].
    pub tick: Duration,
    /// R: maximum time since a node's last acknowledgement for the node to be chosen as a replier
    /// and to count as in step.
    pub fresh: Duration,
    /// Minimum time before an unacknowledged Append is retransmitted. The timeout adapts upwards,
    /// and doubles while there is no reply.
    pub append_retry_min: Duration,
    /// Maximum time before an unacknowledged Append is retransmitted, unless two round trips to the
    /// follower take longer.
    pub append_retry_max: Duration,
    /// H: time for which a follower holds an unordered request before it sends the leader a
    /// ForwardIds message.
    pub forward_ids_after: Duration,
    /// D: interval over which the leader measures how many requests it received only through
    /// ForwardIds messages. A leader that misses the clients' multicast hands over leadership.
    pub deaf_window: Duration,
    /// Time after which a leader hands over leadership if it has committed entries to execute,
    /// executes none, and another node makes progress. The same holds if its disk is late for so
    /// long.
    pub stuck_after: Duration,
    /// Maximum age of a request that the leader still orders. It is smaller than the age limit of
    /// the unordered set by more than two retransmission timeouts of a client. Otherwise followers
    /// could drop the body while the request is still queued at the leader (§7.1).
    pub order_age_max: Duration,
    /// Maximum time before a follower without a pending acknowledgement reports what it has
    /// applied.
    pub applied_report: Duration,
    /// Minimum time for which a leader waits for an AggCommit before it continues without the
    /// aggregator. It adapts upwards to the measured delay, at most to
    /// [`Timing::append_retry_max`].
    pub aggregate_min: Duration,
    /// Initial time before a leader tries to arm the aggregator again. It doubles with each
    /// failure.
    pub arm_retry_min: Duration,
    /// Maximum time before a leader tries to arm the aggregator again.
    pub arm_retry_max: Duration,
    /// Minimum pause between two passes in which a durable node checks its disk (§7.5). Within a
    /// pass it reads 256 KiB in a fiftieth of this time.
    pub scrub_pause: Duration,
    /// Maximum time since the last heartbeat that a new leader adds to log time (§3.3). Without a
    /// leader no client can keep its session alive.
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

/// Limits on taking, keeping and transferring snapshots (protocol.md §7.4).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotLimits {
    /// A durable node takes a snapshot when it has written this many bytes of log since the last
    /// one. The log takes about twice as much on the disk, and up to four times while another node
    /// reads an older snapshot.
    pub after_bytes: usize,
    /// A durable node takes a snapshot when it has written this many entries since the last one.
    pub after_entries: u64,
    /// Upper bound on the bytes of changes after which a checkpoint is due. Four times as many may be in
    /// memory.
    pub checkpoint_bytes_max: usize,
    /// Minimum number of bytes of journal that a node keeps behind its checkpoint: those of one segment.
    pub journal_kept_min: usize,
    /// Maximum number of chunks that a node receiving a snapshot has requested and not yet stored.
    /// Its window grows up to this number.
    pub chunks_in_flight_max: usize,
    /// Maximum number of chunks that are being read for other nodes. Further requests are ignored,
    /// and the other node retransmits them.
    pub reads_in_flight_max: usize,
    /// How long a snapshot that this node does not need itself is kept after another node has last
    /// read from it, and how long the log is kept for a node whose transfer makes no progress.
    pub keep_after_use: Duration,
    /// Maximum number of entries that a node without a disk keeps in its log for a node that is
    /// receiving a snapshot.
    pub hold_entries_max: usize,
    /// Maximum size of those entries and their bodies, in bytes.
    pub hold_bytes_max: usize,
    /// Time until the next attempt to take a snapshot when there was no room for it.
    pub retry_after: Duration,
}

impl SnapshotLimits {
    /// Ratios between the limits for a snapshot and those for a checkpoint, in bytes and in
    /// entries. The defaults give 16 MiB and 62 500 entries.
    const CHECKPOINT_RATIOS: (usize, u64) = (32, 128);

    /// These limits, with the growth after which a checkpoint of tables is due (protocol.md §7.18).
    pub(crate) fn for_checkpoints(self) -> Self {
        let (bytes, entries) = Self::CHECKPOINT_RATIOS;
        Self {
            after_bytes: (self.after_bytes / bytes).clamp(1, self.checkpoint_bytes_max),
            after_entries: (self.after_entries / entries).max(1),
            ..self
        }
    }

    /// Returns the limits with which a checkpoint is due after this many bytes or entries.
    #[must_use]
    pub fn with_checkpoints_after(self, bytes: usize, entries: u64) -> Self {
        let ratios = Self::CHECKPOINT_RATIOS;
        Self { after_bytes: bytes * ratios.0, after_entries: entries * ratios.1, ..self }
    }
}

impl Default for SnapshotLimits {
    fn default() -> Self {
        Self {
            after_bytes: 512 << 20,
            after_entries: 8_000_000,
            checkpoint_bytes_max: usize::MAX,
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
    /// B: maximum number of entries per replier that it has not reported as applied. The
    /// window of a replier begins at 32 entries, and grows up to this number.
    pub replier_queue_max: usize,
    /// P: maximum number of ordered entries that the group has not applied yet.
    pub window_entries_max: usize,
    /// Maximum size of the bodies of these entries, in bytes.
    pub window_bytes_max: usize,
    /// W: maximum number of entries by which a follower may be behind the leader's last index and
    /// still count as in step.
    pub in_step_entries_max: u64,
    /// Maximum number of entries per proposal.
    pub batch_entries_max: usize,
    /// Maximum number of unacknowledged entries that are sent to a node when it catches up or an
    /// Append is retransmitted. The node must be able to keep them behind a gap ([`Self::held`]).
    pub catch_up_entries_max: u64,
    /// Maximum UDP payload between nodes in bytes: 1472 on Ethernet, more on the loopback
    /// interface.
    pub packet_max: usize,
    /// Maximum number of direct reads on a node that are not known to be executed. Writes wait
    /// behind those that the applier has.
    pub direct_reads_max: usize,
    /// Maximum number of session updates that wait for an entry. Further ones are dropped, and
    /// their clients retransmit them.
    pub session_updates_max: usize,
    /// Maximum number of pieces that other members have asked for, and that wait for the journal.
    /// Further ones count as lost, and are asked for again.
    pub deferred_pieces_max: usize,
    /// Maximum size in bytes of the incomplete messages of clients, and of those of other nodes.
    pub reassembly_bytes_max: usize,
    /// Requests that have no log entry yet.
    pub unordered: UnorderedLimits,
    /// Log entries kept in memory.
    pub retention: Retention,
    /// Missing bodies that are being fetched.
    pub fetch: FetchLimits,
    /// Appends that wait in the reorder buffer.
    pub held: PendingAppendLimits,
    /// Sessionless requests that are remembered for deduplication.
    pub plain: SessionlessDedupLimits,
    /// Snapshots.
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
    /// Returns these limits, lowered so that a durable node needs at most `memory` bytes (tables.md, "Memory").
    /// A queue that must hold the longest request keeps room for two.
    #[must_use]
    pub fn within_memory(mut self, memory: usize) -> Self {
        let least = 2 * (self.request_max + (64 << 10));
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
}

impl NodeConfig {
    /// Time after its entry for which a follower is expected to have the body of a request.
    pub(crate) fn bodies_kept_for(&self) -> Duration {
        self.limits.unordered.age_max.saturating_sub(self.timing.order_age_max)
    }

    /// Whether the nodes share a secret. Only then do they distrust clients and the aggregator.
    pub fn has_keys(&self) -> bool {
        self.digest_key != DigestKey::default()
    }

    /// Random number that all messages of this process carry. The boot id of a durable node stays
    /// the same when it restarts, this number does not.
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
            workers: 0,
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
        Program { version: self.service.version(), build: self.build }
    }
}
