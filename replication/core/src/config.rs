//! Node configuration.

use std::sync::Arc;
use std::time::Duration;

use r2p2::reassembly::ReassemblyLimits;
use r2p2::wire::KeyEpochs;
use r2p2::{Address, DigestKey};
use serde::{Deserialize, Serialize};

pub use crate::id::BuildInfo;
use crate::id::{GroupId, LogIndex, MemberId, NodeId};
use crate::in_flight::fetcher::FetchLimits;
use crate::in_flight::repliers::ReplierChoice;
use crate::in_flight::sessionless_dedup::SessionlessDedupLimits;
use crate::in_flight::unordered::UnorderedLimits;
use crate::log::Retention;
use crate::log::settings::Settings;
use crate::membership::{Addresses, Membership};
use crate::message::pending_appends::PendingAppendLimits;
use crate::service::Versions;
use crate::storage::DiskSpace;

/// Evidence that a node's data directory may be missing data that the node once stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StaleStore {
    /// The directory was rolled back.
    RolledBack {
        /// The witness.
        by: NodeId,
        /// The last WAL batch that the witness remembers the node storing.
        stored: u64,
    },
    /// The node has since rejoined with another directory, say after booting without its volume.
    Superseded {
        /// The witness.
        by: NodeId,
    },
    /// The store itself reports [a possible loss](crate::storage::Stored::may_have_lost_writes).
    Unsynced,
}

/// How requests are replicated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// One node without a log.
    Unreplicated,
    /// The baseline: the leader unicasts requests to its followers and answers all clients.
    Raft,
    /// Clients multicast requests, the leader only orders them, and all nodes share reads and
    /// replies.
    #[default]
    Hovercraft,
    /// [`Self::Hovercraft`] with an in-network aggregator for the followers' acknowledgements.
    #[serde(rename = "hovercraft++")]
    HovercraftPlusPlus,
}

impl Mode {
    /// The mode's name in the configuration file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Unreplicated => "unreplicated",
            Self::Raft => "raft",
            Self::Hovercraft => "hovercraft",
            Self::HovercraftPlusPlus => "hovercraft++",
        }
    }

    /// Whether clients send requests to all nodes, any of which may reply.
    pub fn is_spread(self) -> bool {
        matches!(self, Self::Hovercraft | Self::HovercraftPlusPlus)
    }
}

/// Configuration of a [`crate::Node`].
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The node's group.
    pub group: GroupId,
    /// The node's identity.
    pub me: MemberId,
    /// Random id of the node's store, or of the process if it has none.
    pub boot_id: u64,
    /// The initial membership, or the one received on joining. Overridden by the log.
    pub membership: Membership,
    /// This node's addresses, if known. The group adopts them in place of those in the membership.
    pub addresses: Option<Addresses>,
    /// How requests are replicated.
    pub mode: Mode,
    /// The service versions that this build supports.
    pub service: Arc<Versions>,
    /// Whether the service is partitioned for parallel execution, so replies may be out of log
    /// order.
    pub has_partitions: bool,
    /// The service's [filter](crate::service::Machine::quota_filter) for writes while over quota.
    pub allow_over_quota: fn(u32, &[u8]) -> bool,
    /// Worker threads available to the applier, besides its own.
    pub workers: usize,
    /// Text appended to out-of-space reports, listing set-aside files that can be deleted.
    pub set_aside: String,
    /// Initial settings for a new cluster, overridden by the log. Request and reply size limits
    /// come from `limits` instead.
    ///
    /// Must include the cluster id when joining, and in `unreplicated` mode.
    pub settings: Settings,
    /// Whether to accept requests without a cluster id, as other implementations send them. Only
    /// safe on addresses that no other cluster uses.
    pub sessionless_clients: bool,
    /// Per-process randomness for the id of a cluster that this node founds.
    pub cluster_seed: u64,
    /// Whether votes and acknowledgements count only once [persisted](crate::storage). If not, a
    /// process must never restart under the same identity.
    pub durable: bool,
    /// The [`Node::stale_store`](crate::Node::stale_store) evidence from a previous run, if any.
    pub stale_store: Option<StaleStore>,
    /// Distinguishes binaries with the same service version, to tell whether divergence is due to
    /// an upgrade.
    pub build: u64,
    /// Operator override for a [`ChangedReplies`](crate::node::ChangedReplies) error: tolerates a
    /// state hash mismatch during replay, at this index only.
    pub accept_changed_replies: Option<LogIndex>,
    /// Seed for random choices, such as election timeouts.
    pub seed: u64,
    /// Key for request identities, shared by all nodes and clients of the group.
    pub digest_key: DigestKey,
    /// The epochs whose client keys this process accepts: all of them if it has no key file.
    pub key_epochs: KeyEpochs,
    /// The aggregator's address. Without one, `hovercraft++` mode behaves like `hovercraft`.
    pub aggregator: Option<Address>,
    /// Whether IP multicast is unavailable. An aggregator then fans out the leader's Appends.
    pub unicast: bool,
    /// Intervals and timeouts.
    pub timing: Timing,
    /// Sizes of queues, messages and buffers.
    pub limits: Limits,
    /// How the leader assigns repliers.
    pub replier_choice: ReplierChoice,
    /// Gateways and routers. They are trusted to forward clients' packets, and told which requests
    /// were answered or refused.
    pub forwarders: Vec<Address>,
    /// Whether to register with the routers in `forwarders`. Requires [`Mode::Unreplicated`].
    pub registers: bool,
    /// Identifies this process's [`r2p2::feedback`] stream. Regenerated on every start.
    pub feedback_epoch: u64,
}

/// Intervals and timeouts of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// Length of a Raft tick.
    pub tick: Duration,
    /// How long after its last acknowledgement a follower can still be a replier and be in step
    /// (parameter R).
    pub fresh: Duration,
    /// Lower bound on the adaptive Append retransmission timeout, which backs off exponentially.
    pub append_retry_min: Duration,
    /// Upper bound on the Append retransmission timeout, unless two round trips take longer.
    pub append_retry_max: Duration,
    /// How long a follower waits for a request's entry before sending ForwardIds (parameter H).
    pub forward_ids_after: Duration,
    /// Window over which a leader counts requests known only from ForwardIds, to detect that it is
    /// deaf (parameter D).
    pub deaf_window: Duration,
    /// A leader transfers leadership if its disk stalls for this long, or its execution does while
    /// another node makes progress.
    pub stuck_after: Duration,
    /// Maximum age of a request that the leader will still order. Nodes must keep unordered bodies
    /// over two client retransmission timeouts longer, or followers could evict one that is still
    /// queued at the leader (docs/internals/protocol/loss.md#missing-body).
    pub order_age_max: Duration,
    /// How long a follower waits to piggyback its applied index on an acknowledgement.
    pub applied_report: Duration,
    /// Minimum wait for an AggCommit before the leader bypasses the aggregator. Adapts to the
    /// measured delay, up to [`Timing::append_retry_max`].
    pub aggregate_min: Duration,
    /// Initial backoff for arming the aggregator, doubled after each failure.
    pub arm_retry_min: Duration,
    /// Maximum backoff for arming the aggregator.
    pub arm_retry_max: Duration,
    /// Minimum pause between scrubber passes. Also paces each pass, at 256 KiB per
    /// `scrub_pause / 50`.
    pub scrub_pause: Duration,
    /// Limits the log time that a new leader adds for the leaderless period, when clients can't
    /// renew their sessions.
    pub leaderless_max: Duration,
}

impl Timing {
    /// Heartbeat interval in ticks.
    pub const HEARTBEAT_TICKS: usize = 2;
    /// Minimum election timeout in ticks; the maximum is just under twice that.
    ///
    /// From the third consecutive leaderless term, both double each term, up to 16 times their
    /// value, so that elections can succeed on slow disks.
    pub const ELECTION_TICKS: usize = 20;

    /// The minimum election timeout.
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

/// Snapshot limits (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotLimits {
    /// Log bytes between snapshots on a durable node. The log occupies about twice this on disk, or
    /// up to four times while a peer is reading an older snapshot.
    pub after_bytes: usize,
    /// Log entries between snapshots on a durable node.
    pub after_entries: u64,
    /// Upper bound on the unsaved table bytes that trigger a checkpoint. Up to four times as much
    /// may be in memory.
    pub checkpoint_bytes_max: usize,
    /// How long after a checkpoint the WAL may grow by several intervals before the next one.
    /// With zero, a checkpoint is never postponed for any reason.
    pub checkpoint_patience: Duration,
    /// Unsaved WAL bytes at which execution stalls for a running snapshot. For checkpoints it is an
    /// eighth of this, because the tables need the rest of the disk.
    pub unsaved_wal_max: u64,
    /// Minimum WAL bytes retained for followers after a checkpoint.
    pub wal_retained_min: usize,
    /// Maximum congestion window of a snapshot transfer, in chunks requested but not yet stored.
    pub chunks_in_flight_max: usize,
    /// Maximum concurrent chunk reads for peers. Excess requests are dropped and retried.
    pub reads_in_flight_max: usize,
    /// How long to keep an obsolete snapshot after its last read, or the log for a stalled
    /// transfer.
    pub keep_after_use: Duration,
    /// Maximum entries that a diskless node retains for a snapshot's receiver to catch up from.
    pub hold_entries_max: usize,
    /// Maximum bytes in those entries and their bodies.
    pub hold_bytes_max: usize,
    /// Delay before retrying a snapshot that ran out of disk space, unless space is freed.
    pub retry_after: Duration,
}

impl SnapshotLimits {
    // Checkpoints are due this much sooner than snapshots: by default, after 16 MiB or 62,500
    // entries.
    pub(crate) const CHECKPOINT_BYTES_RATIO: usize = 32;
    const CHECKPOINT_ENTRIES_RATIO: u64 = 128;

    pub(crate) fn for_checkpoints(self) -> Self {
        let after_bytes = self.after_bytes / Self::CHECKPOINT_BYTES_RATIO;
        let after_entries = self.after_entries / Self::CHECKPOINT_ENTRIES_RATIO;
        Self {
            after_bytes: after_bytes.clamp(1, self.checkpoint_bytes_max),
            after_entries: after_entries.max(1),
            unsaved_wal_max: self.unsaved_wal_max / 8,
            ..self
        }
    }

    /// Lowers the limits so that the WAL and a checkpoint fit on `disk`.
    #[must_use]
    pub fn within_disk(self, disk: DiskSpace) -> Self {
        Self {
            after_bytes: at_most(self.after_bytes, disk.snapshot_bytes_max()),
            checkpoint_bytes_max: at_most(
                self.checkpoint_bytes_max,
                disk.checkpoint_bytes_max().max(1),
            ),
            unsaved_wal_max: self.unsaved_wal_max.min(2 * disk.snapshot_bytes_max()),
            wal_retained_min: at_most(self.wal_retained_min, disk.retained_max()),
            ..self
        }
    }

    /// Sets the thresholds so that a checkpoint's interval is `bytes` or `entries`, and lets none
    /// wait for longer.
    #[must_use]
    pub fn with_checkpoints_after(self, bytes: usize, entries: u64) -> Self {
        Self {
            after_bytes: bytes * Self::CHECKPOINT_BYTES_RATIO,
            after_entries: entries * Self::CHECKPOINT_ENTRIES_RATIO,
            checkpoint_patience: Duration::ZERO,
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
            checkpoint_patience: Duration::from_secs(4),
            unsaved_wal_max: u64::MAX,
            wal_retained_min: 0,
            chunks_in_flight_max: 1024,
            reads_in_flight_max: 2048,
            keep_after_use: Duration::from_secs(30),
            hold_entries_max: 1 << 20,
            hold_bytes_max: 1 << 30,
            retry_after: Duration::from_secs(10),
        }
    }
}

/// Size limits of a node. Every queue in the core is bounded here, and counts what it rejects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum request size in bytes.
    pub request_max: usize,
    /// Maximum reply size in bytes.
    pub reply_max: usize,
    /// Maximum unapplied operations assigned to one replier (parameter B). Each replier's limit
    /// starts at 32 and grows to this.
    pub replier_queue_max: usize,
    /// Maximum entries that the leader has ordered but not applied (parameter P).
    pub window_entries_max: usize,
    /// Maximum total body size of those entries, in bytes.
    pub window_bytes_max: usize,
    /// Unexecuted bytes at which a follower stops accepting requests, if below its memory limit.
    pub backlog_bytes_max: usize,
    /// Maximum entries by which a follower can lag and still be in step (parameter W).
    pub in_step_entries_max: u64,
    /// Maximum entries per Raft proposal.
    pub batch_entries_max: usize,
    /// Maximum entries in flight to a follower during catch-up or retransmission. They must fit in
    /// its reorder buffer ([`Self::pending_appends`]).
    pub catch_up_entries_max: u64,
    /// Maximum UDP payload between nodes: 1,472 bytes on Ethernet, more on loopback.
    pub packet_max: usize,
    /// Maximum direct reads not yet known to be executed. Writes wait behind those already queued.
    pub direct_reads_max: usize,
    /// Maximum session updates waiting for a log entry. Excess ones are dropped and retransmitted.
    pub session_updates_max: usize,
    /// Maximum pending WAL reads of body pieces for peers. Excess requests are dropped and retried.
    pub deferred_pieces_max: usize,
    /// Maximum bytes of partially received messages, for clients and peers each.
    pub reassembly_bytes_max: usize,
    /// Limits on the unordered set.
    pub unordered: UnorderedLimits,
    /// Limits on the in-memory log.
    pub retention: Retention,
    /// Limits on fetching missing bodies.
    pub fetch: FetchLimits,
    /// Limits on a follower's reorder buffer.
    pub pending_appends: PendingAppendLimits,
    /// Limits on deduplicating sessionless requests.
    pub sessionless: SessionlessDedupLimits,
    /// Limits on snapshots.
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
            pending_appends: PendingAppendLimits::default(),
            sessionless: SessionlessDedupLimits::default(),
            snapshots: SnapshotLimits::default(),
        }
    }
}

impl Limits {
    /// Lowers the limits to fit a node in `memory` bytes.
    #[must_use]
    pub fn within_memory(mut self, memory: usize) -> Self {
        let queue_min = self.queue_bytes_min();
        for (limit, divisor) in [
            (&mut self.retention.bytes_max, 16),
            (&mut self.unordered.bytes_max, 16),
            (&mut self.window_bytes_max, 32),
            (&mut self.pending_appends.bytes_max, 32),
            (&mut self.reassembly_bytes_max, 64),
        ] {
            let budget = (memory / divisor).max(queue_min);
            *limit = (*limit).min(budget);
        }
        self.snapshots.checkpoint_bytes_max = memory / 32;
        self
    }

    /// Lowers the limits so that no load can fill `disk`.
    #[must_use]
    pub fn within_disk(mut self, disk: DiskSpace) -> Self {
        // These bound a leader's and a follower's WAL while execution waits for a checkpoint.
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
    pub(crate) fn body_retention(&self) -> Duration {
        self.limits
            .unordered
            .age_max
            .saturating_sub(self.timing.order_age_max)
    }

    /// Whether the nodes share a secret key. Clients and the aggregator are trusted otherwise.
    pub fn has_keys(&self) -> bool {
        self.digest_key != DigestKey::default()
    }

    /// The random process id in every message. Unlike the boot id, it changes on each restart.
    pub fn process(&self) -> u32 {
        (self.feedback_epoch >> 32) as u32 ^ self.feedback_epoch as u32
    }

    /// Creates a default configuration.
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
            key_epochs: KeyEpochs::ALL,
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

    pub(crate) fn build_info(&self) -> BuildInfo {
        BuildInfo {
            version: self.service.version(),
            build: self.build,
        }
    }
}
