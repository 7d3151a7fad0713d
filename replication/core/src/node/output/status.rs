//! The status report behind `hovercraft status`, and the definition of *ready*.
//!
//! A node is ready if no [`NotReady`] reason applies and its execution lags the commit index by at
//! most [`LAG_MAX`]. See docs/internals/protocol/membership.md#membership.

use std::fmt;
use std::time::Duration;

use hovercraft_multicast::CounterValue;

use super::histogram::Histogram;
use crate::config::BuildInfo;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::log::settings::Revocation;
use crate::membership::{MemberRole, Membership};

/// How far execution may lag behind the commit index on a ready node.
///
/// Heartbeats arrive every few milliseconds, but a busy machine can delay them.
pub const LAG_MAX: Duration = Duration::from_secs(1);

/// How long execution may stall on a node that counts as [serving](StatusReport::is_serving).
///
/// Overloaded disks can stall for a second or two.
pub const STALL_MAX: Duration = Duration::from_secs(5);

/// A node's status.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StatusReport {
    /// Node id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Incremented each time the node loses its storage and rejoins.
    #[prost(uint32, tag = "2")]
    pub incarnation: u32,
    /// Replication mode, such as `raft` or `hovercraft`.
    #[prost(string, tag = "3")]
    pub mode: String,
    /// Maximum size of a datagram to other nodes in bytes, excluding seal overhead.
    #[prost(uint64, tag = "50")]
    pub packet_max: u64,
    /// One of `leader`, `follower`, `candidate`, `unreplicated` or [`waiting`](Self::is_waiting).
    #[prost(string, tag = "4")]
    pub role: String,
    /// Current term.
    #[prost(uint64, tag = "5")]
    pub term: u64,
    /// Node id of the leader, or 0 if unknown.
    #[prost(uint32, tag = "6")]
    pub leader: u32,
    /// First index in the log.
    #[prost(uint64, tag = "7")]
    pub first: u64,
    /// Last index in the log.
    #[prost(uint64, tag = "8")]
    pub last: u64,
    /// Term of the entry at `last`.
    #[prost(uint64, tag = "78")]
    pub last_term: u64,
    /// Commit index.
    #[prost(uint64, tag = "9")]
    pub commit: u64,
    /// Applied index.
    #[prost(uint64, tag = "10")]
    pub applied: u64,
    /// Number of received requests without a log entry.
    #[prost(uint64, tag = "11")]
    pub unordered: u64,
    /// Number of requests queued for ordering. Leader only.
    #[prost(uint64, tag = "12")]
    pub pending: u64,
    /// Number of missing request bodies.
    #[prost(uint64, tag = "13")]
    pub missing: u64,
    /// Progress of each follower. Leader only.
    #[prost(message, repeated, tag = "14")]
    pub peers: Vec<PeerStatus>,
    /// Counter names and values.
    #[prost(message, repeated, tag = "15")]
    pub counters: Vec<CounterValue>,
    /// Latency histograms since startup.
    #[prost(message, repeated, tag = "60")]
    pub histograms: Vec<Histogram>,
    /// Node ids of the voters in the latest committed membership. Empty if unreplicated.
    #[prost(uint32, repeated, tag = "61")]
    pub voters: Vec<u32>,
    /// Durability policy.
    #[prost(string, tag = "16")]
    pub durability: String,
    /// Service name.
    #[prost(string, tag = "17")]
    pub service: String,
    /// Group id.
    #[prost(uint32, tag = "18")]
    pub group: u32,
    /// Hash of the replicated state at `applied`, if the service computes one.
    #[prost(uint64, optional, tag = "19")]
    pub state_hash: Option<u64>,
    /// Epoch of the latest committed membership.
    #[prost(uint64, tag = "30")]
    pub epoch: u64,
    /// The last leader change that this node observed.
    #[prost(message, optional, tag = "31")]
    pub election: Option<ElectionStatus>,
    /// Cluster id, or 0 if not yet known.
    #[prost(fixed64, tag = "32")]
    pub cluster: u64,
    /// Committed values of the settings that operators can change.
    #[prost(message, repeated, tag = "33")]
    pub settings: Vec<CounterValue>,
    /// Indexes of the entries that an operator has skipped.
    #[prost(uint64, repeated, tag = "34")]
    pub skipped: Vec<u64>,
    /// Revoked client keys.
    #[prost(message, repeated, tag = "80")]
    pub revoked: Vec<Revocation>,
    /// The epochs whose client keys this node accepts, as [bits](r2p2::wire::KeyEpochs::to_bits).
    #[prost(uint32, tag = "81")]
    pub key_epochs: u32,
    /// Index of the entry on which the service panicked, halting execution.
    #[prost(uint64, optional, tag = "35")]
    pub halted: Option<u64>,
    /// Position of the panicking operation if the `halted` entry is a bundle, otherwise 0.
    #[prost(uint32, tag = "141")]
    pub halted_position: u32,
    /// Index at which this replica diverged from the majority. It serves no clients until repaired.
    #[prost(uint64, optional, tag = "70")]
    pub diverged_at: Option<u64>,
    /// Disk space shortage, if any.
    #[prost(message, optional, tag = "161")]
    pub missing_space: Option<DiskShortage>,
    /// The committed quota and this node's usage.
    #[prost(message, optional, tag = "180")]
    pub quota: Option<QuotaStatus>,
    /// Whether repair of a diverged state is on hold because the majority runs a different build.
    /// No node is safe to stop while this is set.
    #[prost(bool, tag = "75")]
    pub is_repair_held: bool,
    /// Whether the node's store is stale, so that it doesn't vote.
    #[prost(bool, tag = "77")]
    pub is_stale: bool,
    /// Whether a majority has confirmed this replica's state since startup.
    #[prost(bool, tag = "76")]
    pub is_compared: bool,
    /// Index from which the replicas differ, if no state has a majority.
    #[prost(uint64, optional, tag = "71")]
    pub disputed_at: Option<u64>,
    /// Index at which this replica's plain fields differ from another's. Only set in format 1,
    /// where the difference has no effect other than delaying the switch to format 2.
    #[prost(uint64, optional, tag = "190")]
    pub fields_differ_at: Option<u64>,
    /// Last index at which a majority had the same state as this replica.
    #[prost(uint64, tag = "72")]
    pub confirmed: u64,
    /// The last divergence since startup, even if it was repaired.
    #[prost(message, optional, tag = "73")]
    pub difference: Option<DivergenceReport>,
    /// Identifies the [build](crate::NodeConfig::build) among those with the same service version.
    #[prost(fixed64, tag = "74")]
    pub build: u64,
    /// Execution lag in microseconds. `None` if the node hasn't caught up since startup.
    #[prost(uint64, optional, tag = "40")]
    pub behind_us: Option<u64>,
    /// Why the node isn't ready, not counting the lag in `behind_us`.
    #[prost(string, optional, tag = "41")]
    pub not_ready: Option<String>,
    /// Whether a membership or settings change is uncommitted.
    #[prost(bool, tag = "42")]
    pub is_changing: bool,
    /// Nodes that lost their state and are [expected to rejoin](crate::Membership::awaited).
    #[prost(uint32, repeated, tag = "43")]
    pub awaited: Vec<u32>,
    /// Unaccepted jump of the local wall clock in seconds, negative if backwards.
    #[prost(sint64, optional, tag = "110")]
    pub clock_jump_s: Option<i64>,
    /// Seconds by which the median of the members' clocks is ahead of the agreed time, if the
    /// leader refuses to follow it.
    #[prost(sint64, optional, tag = "111")]
    pub median_jump_s: Option<i64>,
    /// Seconds by which the agreed time, as of the applied entries, is ahead of the local wall
    /// clock. `None` if there is no agreed time yet.
    #[prost(sint64, optional, tag = "112")]
    pub agreed_ahead_s: Option<i64>,
    /// Service version of this build.
    #[prost(uint32, tag = "130")]
    pub build_version: u32,
    /// Fingerprint of the service name, version and schemas in this build.
    #[prost(fixed64, tag = "131")]
    pub build_fingerprint: u64,
    /// Active service version according to the committed settings, or 0 if unknown.
    #[prost(uint32, tag = "132")]
    pub active_version: u32,
    /// Index of the last entry that changed the service version or the format, or 0.
    #[prost(uint64, tag = "133")]
    pub version_since: u64,
    /// Whether an operator has put upgrades on hold.
    #[prost(bool, tag = "134")]
    pub is_upgrade_held: bool,
    /// Whether the node still needs the previous service version, because it hasn't applied the
    /// upgrade or is durable and has no later snapshot.
    #[prost(bool, tag = "135")]
    pub needs_previous_version: bool,
    /// Why the upgrade is blocked although a member runs a newer build. Leader only.
    #[prost(string, optional, tag = "136")]
    pub upgrade_waits: Option<String>,
    /// Describes a row that the active version can't decode, because a newer build wrote it before
    /// the upgrade completed.
    #[prost(string, optional, tag = "162")]
    pub premature_pair: Option<String>,
    /// Why this build offers only format 1, if one of its types can't survive its encoding.
    #[prost(string, optional, tag = "181")]
    pub build_flaw: Option<String>,
    /// Newest [format](crate::Format) that this build supports.
    #[prost(uint32, tag = "137")]
    pub build_format: u32,
    /// Active format according to the committed settings.
    #[prost(uint32, tag = "138")]
    pub active_format: u32,
    /// Whether the group is overloaded, as reported by a leader or unreplicated node. This doesn't
    /// affect [readiness](Self::unready).
    #[prost(bool, tag = "142")]
    pub is_overloaded: bool,
    /// Recent queueing delays.
    #[prost(message, required, tag = "143")]
    pub waits: Waits,
    /// Whether the node is executing requests for a working cluster.
    ///
    /// This requires that its state is intact, its leader has committed an entry, it has caught up
    /// since startup, and it hasn't stalled for [`STALL_MAX`]. Unlike a ready node, it may lag and
    /// needn't be a voter.
    #[prost(bool, tag = "144")]
    pub is_serving: bool,
    /// Microseconds for which work has been pending without any progress.
    #[prost(uint64, tag = "145")]
    pub stalled_us: u64,
    /// Data that must be repaired before the node can vote again.
    #[prost(message, optional, tag = "146")]
    pub damage: Option<Damage>,
    /// Boot id of a waiting process, by which `cluster init` identifies it.
    #[prost(fixed64, optional, tag = "150")]
    pub boot_id: Option<u64>,
    /// Whether a waiting process currently hears from a node that has cluster data.
    #[prost(bool, tag = "151")]
    pub hears_data: bool,
    /// Whether a waiting process has ever heard from a node that has cluster data.
    #[prost(bool, tag = "152")]
    pub has_heard_data: bool,
}

impl StatusReport {
    /// The `role` of a node that isn't a member of any cluster yet.
    pub const WAITING: &str = "waiting";

    /// Whether the node is waiting to be added to a cluster, or for one to be initialized.
    ///
    /// Such a node has no log, and [`Self::unready`] explains what it is waiting for.
    pub fn is_waiting(&self) -> bool {
        self.role == Self::WAITING
    }

    /// The index of the last entry before any damage.
    pub fn last_readable(&self) -> LogIndex {
        self.damage
            .map_or(self.last, |lost| lost.index.saturating_sub(1))
    }

    /// Ranks the node for `cluster recover`: the higher, the newer its log. Returns `None` if it
    /// has no state to continue with.
    ///
    /// The term comes first, as in an election: a deposed leader's log may be longer only because
    /// it ends in entries that never committed.
    pub fn recovery_rank(&self) -> Option<(u64, LogIndex)> {
        let has_state = !self.is_waiting() && self.damage.is_none_or(|lost| !lost.is_state);
        has_state.then_some((self.last_term, self.last_readable()))
    }

    /// Whether the service panicked on the entry that changes its version, which can't be skipped.
    pub fn has_upgrade_failed(&self) -> bool {
        self.halted == Some(self.version_since)
    }

    /// Whether a jump of the local or median clock is waiting for an operator's confirmation.
    pub fn refuses_clock(&self) -> bool {
        self.clock_jump_s.is_some() || self.median_jump_s.is_some()
    }

    /// Returns why the node isn't ready, or `None` if it is.
    pub fn unready(&self) -> Option<String> {
        if self.role == "unreplicated" {
            return None;
        }
        if let Some(reason) = &self.not_ready {
            return Some(reason.clone());
        }

        match self.behind_us {
            None => Some(format!(
                "it has not caught up since it started, and is at entry {}",
                self.applied
            )),
            Some(micros) if Duration::from_micros(micros) > LAG_MAX => Some(format!(
                "it is {:.1} s behind the leader",
                micros as f64 / 1e6
            )),
            Some(_) => None,
        }
    }
}

/// The storage quota and its usage. See docs/internals/protocol/upgrades.md#quota.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct QuotaStatus {
    /// The quota in bytes.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// Bytes counted against the quota. 0 for a service without tables.
    #[prost(uint64, tag = "2")]
    pub used: u64,
    /// Whether an operator has set the quota.
    #[prost(bool, tag = "3")]
    pub is_explicit: bool,
}

/// A shortage of disk space. See docs/internals/protocol/snapshots.md#disk-space.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DiskShortage {
    /// Minimum number of additional bytes needed.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The consequence, phrased as a clause about the node.
    #[prost(string, tag = "2")]
    pub effect: String,
}

impl DiskShortage {
    pub(crate) fn most_serious(to_receive: u64, to_save: u64, for_others: u64) -> Option<Self> {
        let shortages = [
            (to_receive, "it cannot receive the snapshot that it needs"),
            (
                to_save,
                "it cannot take a snapshot, so its WAL keeps growing",
            ),
            (
                for_others,
                "it cannot send its state to backups or other nodes",
            ),
        ];
        let (bytes, effect) = shortages.into_iter().find(|(bytes, _)| *bytes > 0)?;
        Some(Self {
            bytes,
            effect: effect.to_owned(),
        })
    }
}

/// Mean queueing delays over a quarter of a second, in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Waits {
    /// From the arrival of a client's datagram until the node reads it.
    #[prost(uint32, tag = "1")]
    pub socket_us: u32,
    /// From appending an entry until it is persisted. After a stall, the stall's duration.
    #[prost(uint32, tag = "2")]
    pub disk_us: u32,
    /// From dispatching an entry until it is executed.
    #[prost(uint32, tag = "3")]
    pub service_us: u32,
}

/// Data that a node can't read from its disk.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Damage {
    /// Index of the lost entry, or of the last entry in the lost state.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// Whether a snapshot or tables are lost, as opposed to a log entry.
    #[prost(bool, tag = "2")]
    pub is_state: bool,
}

/// The extent and cause of a divergence between replicas. Its `Display` output includes the remedy.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DivergenceReport {
    /// Index of the first entry whose reply may be wrong.
    #[prost(uint64, tag = "1")]
    pub affected_from: u64,
    /// Explanation for the operator, if the replicas run different builds.
    #[prost(string, optional, tag = "2")]
    pub upgrade: Option<String>,
}

impl DivergenceReport {
    pub(crate) fn unexplained(affected_from: LogIndex) -> Self {
        Self {
            affected_from,
            upgrade: None,
        }
    }

    /// A divergence between replicas that run different builds.
    pub(crate) fn by_upgrade(
        affected_from: LogIndex,
        (node, build): (NodeId, BuildInfo),
        (other_node, other_build): (NodeId, BuildInfo),
    ) -> Self {
        let fault = if build.version == other_build.version {
            "without a higher `VERSION`"
        } else {
            "before the new version is active"
        };
        let upgrade = format!(
            "{node} runs {build} and {other_node} runs {other_build}: the upgrade changes the \
             behaviour of the service {fault}"
        );
        Self {
            affected_from,
            upgrade: Some(upgrade),
        }
    }

    /// A divergence from a majority on another build, first detected before the restart.
    pub(crate) fn before_restart(affected_from: LogIndex) -> Self {
        let upgrade =
            "the replay reproduced a state that differed from a majority running another build";
        Self {
            affected_from,
            upgrade: Some(upgrade.to_owned()),
        }
    }

    /// Returns what the operator should do.
    pub fn remedy(&self) -> &'static str {
        if self.upgrade.is_some() {
            "Stop the upgrade and restart all nodes with the previous build. The new build must \
             create the same initial state. New behaviour needs a higher `VERSION`, and the old \
             behaviour must be kept while `Context::version` is the old version"
        } else {
            "Check that all nodes create the same initial state, test the service for determinism \
             with `sim swarm`, and check the machine's memory"
        }
    }

    /// Describes the cause, if known, and the first entry affected.
    pub fn summary(&self) -> String {
        let from = self.affected_from;
        match &self.upgrade {
            Some(upgrade) => format!("{upgrade}. Replies from entry {from} on may be affected"),
            None => format!("Replies from entry {from} on may be affected"),
        }
    }
}

impl fmt::Display for DivergenceReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.summary(), self.remedy())
    }
}

/// Timing of the last leader change, in nanoseconds before the report.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ElectionStatus {
    /// When this node last suspected its leader, if ever.
    #[prost(uint64, optional, tag = "1")]
    pub suspected_ns_ago: Option<u64>,
    /// The reason for that suspicion: `connection ended`, `silence` or `asked to`.
    #[prost(string, tag = "2")]
    pub suspected_because: String,
    /// When this node was elected. Leader only.
    #[prost(uint64, optional, tag = "3")]
    pub elected_ns_ago: Option<u64>,
    /// When this leader committed the first entry of its term.
    #[prost(uint64, optional, tag = "4")]
    pub committed_ns_ago: Option<u64>,
}

/// The leader's view of a follower.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PeerStatus {
    /// Node id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Highest index up to which the follower's log is known to match.
    #[prost(uint64, tag = "2")]
    pub matched: u64,
    /// Highest index that the follower has reported as applied.
    #[prost(uint64, tag = "3")]
    pub applied: u64,
    /// Whether the follower has been sent the whole log, and so receives the shared Append.
    #[prost(bool, tag = "4")]
    pub in_step: bool,
    /// Whether the follower needs entries that have been compacted.
    #[prost(bool, tag = "5")]
    pub needs_snapshot: bool,
    /// Entries assigned to the follower as replier that it hasn't reported as applied.
    #[prost(uint64, tag = "6")]
    pub owed: u64,
    /// Whether the follower gets unicast copies because multicast doesn't reach it.
    #[prost(bool, tag = "50")]
    pub without_multicast: bool,
    /// Microseconds since the follower's last acknowledgement in this term.
    #[prost(uint64, optional, tag = "7")]
    pub heard_us_ago: Option<u64>,
}

/// Why a node isn't ready, other than execution lag.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotReady {
    /// The data directory has been rolled back, or may have lost unsynced writes.
    #[error("its store is stale")]
    StaleStore,
    /// The node is repairing damaged data, starting at this entry.
    #[error("it cannot read its data at entry {0} and is requesting it from the other members")]
    Damaged(LogIndex),
    /// The replica has diverged and is being repaired.
    #[error("its state differs from that of the majority")]
    Diverged,
    /// The replica has diverged, and an operator must decide which state is right.
    #[error(
        "its state differs from that of a majority running another build, and may be the right one"
    )]
    RepairHeld,
    /// The service has panicked on this entry.
    #[error("its service panicked on entry {0}")]
    Halted(LogIndex),
    /// There is no leader, or it is unreachable.
    #[error("it knows no leader")]
    NoLeader,
    /// The node is joining.
    #[error("it has no vote yet")]
    NoVote,
    /// The node is being removed.
    #[error("it is leaving the cluster")]
    Leaving,
}

impl NotReady {
    pub(crate) fn from_membership(membership: &Membership, me: MemberId) -> Option<Self> {
        match membership.get(me).map(|member| member.role) {
            Some(MemberRole::Voter | MemberRole::Learner { promote: false }) => None,
            Some(MemberRole::Leaving) => Some(Self::Leaving),
            None | Some(MemberRole::Joining | MemberRole::Learner { promote: true }) => {
                Some(Self::NoVote)
            }
        }
    }
}

/// The fill level of a bounded queue or similar resource.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Queue {
    /// What the queue holds, such as "session updates".
    pub what: &'static str,
    /// Current length in items, or in bytes if `what` says so.
    pub len: usize,
    /// The limit on `len`.
    pub max: usize,
}

impl Queue {
    pub(crate) const fn new(what: &'static str, len: usize, max: usize) -> Self {
        Self { what, len, max }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_ready_if_it_knows_a_leader_and_is_up_to_date() {
        let report = |leader, behind_us| StatusReport {
            leader,
            behind_us,
            ..StatusReport::default()
        };
        assert_eq!(report(1, Some(LAG_MAX.as_micros() as u64)).unready(), None);
        let leaderless = StatusReport {
            not_ready: Some(NotReady::NoLeader.to_string()),
            ..report(0, Some(0))
        };
        for (unready, reason) in [
            (leaderless, "knows no leader"),
            (report(1, None), "not caught up"),
            (
                report(1, Some(LAG_MAX.as_micros() as u64 + 1)),
                "1.0 s behind",
            ),
        ] {
            assert!(
                unready.unready().is_some_and(|text| text.contains(reason)),
                "{unready:?}"
            );
        }

        let unreplicated = StatusReport {
            role: "unreplicated".to_owned(),
            ..report(0, None)
        };
        assert_eq!(unreplicated.unready(), None);
    }
}
