//! The report of a node about itself (`hovercraft status`), and the definition of "ready".
//!
//! A node is ready if its current process may vote and has the committed data
//! (docs/internals/protocol/membership.md#membership). That is, it has no reason to be
//! [`NotReady`], and its execution lags behind the commit index by at most [`LAG_MAX`]. Every
//! command, probe and notification that says "ready" uses this definition.

use std::fmt;
use std::time::Duration;

use hovercraft_multicast::CounterValue;

use super::histogram::Histogram;
use crate::config::Program;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::membership::{MemberRole, Membership};

/// Maximum time by which a node's execution may lag behind the commit index while it counts as
/// ready. Heartbeats come every few milliseconds, but a busy machine may delay them.
pub const LAG_MAX: Duration = Duration::from_secs(1);

/// Time for which a node may execute none of its waiting work and still count as
/// [serving](StatusReport::is_serving). Overloaded disks stall for a second or two.
pub const STALL_MAX: Duration = Duration::from_secs(5);

/// A node's report about itself. It is sent as protobuf, because it is rare, structured, and read
/// by programs of other versions.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StatusReport {
    /// Node id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Incarnation of the node: the generation number of its storage. A node that has lost its
    /// storage rejoins with the next one.
    #[prost(uint32, tag = "2")]
    pub incarnation: u32,
    /// Name of the replication mode, such as `raft` or `hovercraft`.
    #[prost(string, tag = "3")]
    pub mode: String,
    /// Maximum length of a datagram to other nodes in bytes, without the overhead of encryption and
    /// authentication.
    #[prost(uint64, tag = "50")]
    pub packet_max: u64,
    /// Role in the current term: `leader`, `follower`, `candidate` or `unreplicated`. A node that
    /// is not yet a member of any cluster is [`waiting`](Self::is_waiting).
    #[prost(string, tag = "4")]
    pub role: String,
    /// Current term.
    #[prost(uint64, tag = "5")]
    pub term: u64,
    /// Node id of the leader; 0 if none is known.
    #[prost(uint32, tag = "6")]
    pub leader: u32,
    /// First index in the log.
    #[prost(uint64, tag = "7")]
    pub first: u64,
    /// Last index in the log.
    #[prost(uint64, tag = "8")]
    pub last: u64,
    /// Commit index.
    #[prost(uint64, tag = "9")]
    pub commit: u64,
    /// Applied index.
    #[prost(uint64, tag = "10")]
    pub applied: u64,
    /// Number of received requests that no log entry names yet (the unordered set).
    #[prost(uint64, tag = "11")]
    pub unordered: u64,
    /// Number of requests that wait to be ordered, on the leader.
    #[prost(uint64, tag = "12")]
    pub pending: u64,
    /// Number of request bodies that this node needs and has not received.
    #[prost(uint64, tag = "13")]
    pub missing: u64,
    /// The state of each follower. Empty unless this node is the leader.
    #[prost(message, repeated, tag = "14")]
    pub peers: Vec<PeerStatus>,
    /// The node's counters, each with its name and value.
    #[prost(message, repeated, tag = "15")]
    pub counters: Vec<CounterValue>,
    /// Distributions of durations since the node started.
    #[prost(message, repeated, tag = "60")]
    pub histograms: Vec<Histogram>,
    /// Node ids of the voters in the latest committed membership. Empty for an unreplicated node.
    #[prost(uint32, repeated, tag = "61")]
    pub voters: Vec<u32>,
    /// The durability policy: what an acknowledged entry survives.
    #[prost(string, tag = "16")]
    pub durability: String,
    /// Name of the service.
    #[prost(string, tag = "17")]
    pub service: String,
    /// Id of the group.
    #[prost(uint32, tag = "18")]
    pub group: u32,
    /// Hash of the replicated state at `applied`, if the service computes one.
    #[prost(uint64, optional, tag = "19")]
    pub state_hash: Option<u64>,
    /// Epoch of the latest committed membership in the log.
    #[prost(uint64, tag = "30")]
    pub epoch: u64,
    /// The last change of leaders, as this node has seen it.
    #[prost(message, optional, tag = "31")]
    pub election: Option<ElectionStatus>,
    /// The cluster to which the node belongs; 0 if it does not know it yet.
    #[prost(fixed64, tag = "32")]
    pub cluster: u64,
    /// The committed settings that operators can change.
    #[prost(message, repeated, tag = "33")]
    pub settings: Vec<CounterValue>,
    /// Indexes of the log entries that an operator has told all nodes to skip.
    #[prost(uint64, repeated, tag = "34")]
    pub skipped: Vec<u64>,
    /// Numbers of the revoked client keys.
    #[prost(fixed32, repeated, tag = "80")]
    pub revoked: Vec<u32>,
    /// Index of the entry at which the service has panicked on this node, if any. The node has
    /// executed nothing since.
    #[prost(uint64, optional, tag = "35")]
    pub halted: Option<u64>,
    /// Position of the operation that panicked within the entry `halted`. It is 0 unless that entry
    /// is a bundle of several operations.
    #[prost(uint32, tag = "141")]
    pub halted_position: u32,
    /// The log index at which this replica's state differs from that of a majority, if any. The
    /// replica answers no client until it has a fresh state.
    #[prost(uint64, optional, tag = "70")]
    pub diverged_at: Option<u64>,
    /// The disk space that this node lacks, if any, and the consequence.
    #[prost(message, optional, tag = "161")]
    pub missing_room: Option<MissingRoom>,
    /// The committed quota, and how much of it this node's tables use.
    #[prost(message, optional, tag = "180")]
    pub quota: Option<QuotaStatus>,
    /// Whether this replica's state has diverged, but is not being repaired because the majority
    /// runs a different program. While this is set, it is not safe to stop any node.
    #[prost(bool, tag = "75")]
    pub is_repair_held: bool,
    /// Whether a majority has confirmed the state of this replica since the process started.
    #[prost(bool, tag = "76")]
    pub is_compared: bool,
    /// Log index at which the replicas' states begin to differ. Set only if no majority of replicas
    /// has the same state.
    #[prost(uint64, optional, tag = "71")]
    pub disputed_at: Option<u64>,
    /// The last index at which a majority had the same state as this replica.
    #[prost(uint64, tag = "72")]
    pub confirmed: u64,
    /// The last difference between this replica's state and that of others since the process
    /// started, even if it was repaired.
    #[prost(message, optional, tag = "73")]
    pub difference: Option<Difference>,
    /// Number that distinguishes the node's executable from other builds with the same service
    /// version. See [`NodeConfig::build`](crate::NodeConfig::build).
    #[prost(fixed64, tag = "74")]
    pub build: u64,
    /// Lag of this node's execution in microseconds: it has executed everything that was committed
    /// this long ago. Absent if it has not caught up since its start.
    #[prost(uint64, optional, tag = "40")]
    pub behind_us: Option<u64>,
    /// Why the node is not ready: for example, it has no vote yet, knows no leader, or its state
    /// has diverged. Absent if there is no such reason. Lag in execution is not reported here, but
    /// in `behind_us`.
    #[prost(string, optional, tag = "41")]
    pub not_ready: Option<String>,
    /// Whether the log has a membership or settings that are not committed yet.
    #[prost(bool, tag = "42")]
    pub is_changing: bool,
    /// Ids of the nodes that have lost their state and are [expected to
    /// rejoin](crate::Membership::awaited) as new members.
    #[prost(uint32, repeated, tag = "43")]
    pub awaited: Vec<u32>,
    /// Seconds by which this node's system clock has jumped; negative for a jump backwards. Present
    /// only while the node refuses to accept the new time of day.
    #[prost(sint64, optional, tag = "110")]
    pub clock_jump_s: Option<i64>,
    /// Seconds by which the median of the members' clocks is ahead of the cluster's agreed time of
    /// day; negative if it is behind. Present only on a leader that refuses to adjust the agreed
    /// time to that median.
    #[prost(sint64, optional, tag = "111")]
    pub median_jump_s: Option<i64>,
    /// Offset in seconds of the cluster's agreed time of day from this node's wall clock; positive
    /// if the agreed time is ahead. The agreed time comes from the log entries that this node has
    /// executed. Absent if the node knows no agreed time.
    #[prost(sint64, optional, tag = "112")]
    pub agreed_ahead_s: Option<i64>,
    /// Version of the service in this node's program.
    #[prost(uint32, tag = "130")]
    pub program_version: u32,
    /// Fingerprint of the name, the version and the schemas of the service in this node's program.
    #[prost(fixed64, tag = "131")]
    pub program_fingerprint: u64,
    /// Version of the service in the committed settings; 0 if the node knows none yet.
    #[prost(uint32, tag = "132")]
    pub version_in_force: u32,
    /// Index of the last log entry that changed the version of the service, or of HovercRaft's
    /// message and file formats. 0 if no entry has.
    #[prost(uint64, tag = "133")]
    pub version_since: u64,
    /// Whether an operator has put the next change of the service version on hold.
    #[prost(bool, tag = "134")]
    pub is_upgrade_held: bool,
    /// Whether the node still needs the previous version of the service: it has not executed the
    /// version change, or it is durable and has no snapshot from after the change.
    #[prost(bool, tag = "135")]
    pub needs_previous_version: bool,
    /// Why the service version does not change although a member runs a newer program. Only a
    /// leader reports this.
    #[prost(string, optional, tag = "136")]
    pub upgrade_waits: Option<String>,
    /// Describes a stored key-value pair that the cluster's active service version cannot decode,
    /// and why decoding fails. A newer program wrote the pair before the cluster had finished
    /// upgrading. Absent if there is no such pair.
    #[prost(string, optional, tag = "162")]
    pub premature_pair: Option<String>,
    /// Number of the latest [format](crate::Format) that this node's program knows.
    #[prost(uint32, tag = "137")]
    pub program_format: u32,
    /// Version number of the data layouts that the cluster currently uses, according to its
    /// committed settings.
    #[prost(uint32, tag = "138")]
    pub format_in_force: u32,
    /// Whether the group is overloaded. Only a leader or an unreplicated node knows. An overload
    /// makes no node [unready](Self::unready).
    #[prost(bool, tag = "142")]
    pub is_overloaded: bool,
    /// How long work has recently waited on this node.
    #[prost(message, required, tag = "143")]
    pub waits: Waits,
    /// Whether this node executes the requests of a working cluster: its state is intact, its
    /// leader has committed an entry, it has caught up since its start, and it has not stalled for
    /// [`STALL_MAX`]. Unlike a ready node, it may lag and needs no vote.
    #[prost(bool, tag = "144")]
    pub is_serving: bool,
    /// Microseconds for which entries or requests have been waiting without any being executed.
    #[prost(uint64, tag = "145")]
    pub stalled_us: u64,
    /// What this node must fetch from another member before it can vote again.
    #[prost(message, optional, tag = "146")]
    pub damage: Option<Damage>,
    /// The random boot id of a process that has no data and waits to become a member.
    /// `cluster init` identifies the process by it.
    #[prost(fixed64, optional, tag = "150")]
    pub boot_id: Option<u64>,
    /// Whether this node, while it waits to become a member, currently gets replies from a node
    /// that already stores the cluster's data.
    #[prost(bool, tag = "151")]
    pub hears_data: bool,
    /// Whether this process, which waits to become a member, has ever had a reply from a node that
    /// already stores cluster data.
    #[prost(bool, tag = "152")]
    pub has_heard_data: bool,
}

impl StatusReport {
    /// Value of `role` for a node that is not yet a member of any cluster.
    pub const WAITING: &str = "waiting";

    /// Whether the node is not a member yet, and waits until it is added or a cluster begins. It
    /// then has no log, and [`Self::unready`] says what it waits for.
    pub fn is_waiting(&self) -> bool {
        self.role == Self::WAITING
    }

    /// Whether the service has failed on this node at the entry that changes its version. An
    /// operator cannot skip that entry.
    pub fn has_upgrade_failed(&self) -> bool {
        self.halted == Some(self.version_since)
    }

    /// Whether the node has seen a clock jump that it will not accept until an operator confirms
    /// the time. The jump is in its own clock, or in the median of the members' clocks.
    pub fn refuses_clock(&self) -> bool {
        self.clock_jump_s.or(self.median_jump_s).is_some()
    }

    /// Returns the reason why the node is not ready, or `None` if it is ready. A ready node is a
    /// voter or permanent learner, knows a leader, and has intact state. It also executes committed
    /// entries with little lag. An unreplicated node is always ready.
    pub fn unready(&self) -> Option<String> {
        match (self.leader, self.behind_us) {
            _ if self.role == "unreplicated" => None,
            _ if self.not_ready.is_some() => self.not_ready.clone(),
            // During an upgrade, nodes with an earlier program report no reason.
            _ if self.diverged_at.is_some() => Some(NotReady::Diverged.to_string()),
            (0, _) => Some(NotReady::NoLeader.to_string()),
            (_, None) => Some(format!(
                "it has not caught up since its start, and is at entry {}",
                self.applied
            )),
            (_, Some(behind)) if Duration::from_micros(behind) > LAG_MAX => Some(format!(
                "it is {:.1} s behind the leader",
                behind as f64 / 1e6
            )),
            (_, Some(_)) => None,
        }
    }
}

/// The quota and its usage (docs/internals/protocol/upgrades.md#quota).
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct QuotaStatus {
    /// The quota in bytes.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// Bytes that count against the quota; 0 for a service without tables.
    #[prost(uint64, tag = "2")]
    pub used: u64,
    /// Whether an operator has set the quota.
    #[prost(bool, tag = "3")]
    pub is_explicit: bool,
}

/// The disk space that a node lacks, and the consequence
/// (docs/internals/protocol/snapshots.md#disk-space).
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MissingRoom {
    /// Lower bound on the disk space that is missing, in bytes.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The consequence of the missing disk space, as a clause about the node.
    #[prost(string, tag = "2")]
    pub effect: String,
}

impl MissingRoom {
    /// Describes the most serious shortage, given the bytes that are missing for each purpose.
    pub(crate) fn find(to_receive: u64, to_save: u64, for_others: u64) -> Option<Self> {
        let shortages = [
            (to_receive, "it cannot receive the snapshot that it needs"),
            (
                to_save,
                "it cannot take a snapshot, so its WAL keeps growing",
            ),
            (for_others, "it keeps nothing for backups and transfers"),
        ];
        let (bytes, effect) = shortages.into_iter().find(|(bytes, _)| *bytes > 0)?;
        Some(Self {
            bytes,
            effect: effect.to_owned(),
        })
    }
}

/// Mean waits on one node during a quarter of a second, in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Waits {
    /// From the arrival of a client's datagram until the node reads it.
    #[prost(uint32, tag = "1")]
    pub socket_us: u32,
    /// From appending an entry until it is persisted. After a stall, the length of that stall.
    #[prost(uint32, tag = "2")]
    pub disk_us: u32,
    /// From handing an entry to the service until it is executed.
    #[prost(uint32, tag = "3")]
    pub service_us: u32,
}

/// Data that a node cannot read from its disk (docs/internals/protocol/restart.md).
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Damage {
    /// Index of the lost entry, or of the last entry in the lost state.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// Whether the node has lost its state (a snapshot or tables), rather than a log entry.
    #[prost(bool, tag = "2")]
    pub is_state: bool,
}

/// The extent and the cause of a difference between the states of replicas. Its `Display` text also
/// says what the operator should do.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Difference {
    /// Index of the first log entry whose reply to the client may be wrong, because the states of
    /// the replicas differ.
    #[prost(uint64, tag = "1")]
    pub affected_from: u64,
    /// A sentence for the operator, present if the replicas whose states differ also run different
    /// programs. It names the programs, and says what is wrong with the upgrade.
    #[prost(string, optional, tag = "2")]
    pub upgrade: Option<String>,
}

impl Difference {
    /// Creates the report of a state divergence that no upgrade explains, because the replicas run
    /// the same program. `affected_from` is the first log index that may be affected.
    pub(crate) fn unexplained(affected_from: LogIndex) -> Self {
        Self {
            affected_from,
            upgrade: None,
        }
    }

    /// Creates the report that the states of the nodes `one` and `two` have diverged, and that an
    /// upgrade is the cause, because they run different programs. `affected_from` is the first log
    /// index that may be affected.
    pub(crate) fn by_upgrade(
        affected_from: LogIndex,
        one: (NodeId, Program),
        two: (NodeId, Program),
    ) -> Self {
        let fault = if one.1.version == two.1.version {
            "without a higher `VERSION`"
        } else {
            "before the new version is in force"
        };
        let upgrade = format!(
            "{} runs {} and {} runs {}: the upgrade changes the behaviour of the service {fault}",
            one.0, one.1, two.0, two.1
        );
        Self {
            affected_from,
            upgrade: Some(upgrade),
        }
    }

    /// Creates a record of a state divergence that this node had already detected before its
    /// restart. In that divergence, this replica's state differs from that of a majority of
    /// replicas, which run a different executable.
    pub(crate) fn before_restart(affected_from: LogIndex) -> Self {
        let upgrade =
            "the replay has given the state that differed from a majority with another program";
        Self {
            affected_from,
            upgrade: Some(upgrade.to_owned()),
        }
    }

    /// The remedy for the operator.
    pub fn remedy(&self) -> &'static str {
        if self.upgrade.is_some() {
            "Stop the upgrade, and start the previous program on all nodes. The new program must \
             create the same initial state. For new behaviour it needs a higher `VERSION`, and \
             must keep the old behaviour while `Context::version` is the old version"
        } else {
            "Check that all nodes create the same initial state. Test with `sim swarm` whether the \
             service is deterministic, and check the memory of the machine"
        }
    }

    /// Describes this difference between replicas' states: its cause, if known, and the first log
    /// entry whose reply may be affected.
    pub fn summary(&self) -> String {
        match (&self.upgrade, self.affected_from) {
            (Some(upgrade), from) => {
                format!("{upgrade}. Replies from entry {from} on may be affected")
            }
            (None, from) => format!("Replies from entry {from} on may be affected"),
        }
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.summary(), self.remedy())
    }
}

/// The last change of leaders. All times are nanoseconds before the report.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ElectionStatus {
    /// Nanoseconds since this node last suspected that its leader had failed; absent if it never
    /// did.
    #[prost(uint64, optional, tag = "1")]
    pub suspected_ns_ago: Option<u64>,
    /// Why this node last suspected that its leader had failed: `connection ended`, `silence` or
    /// `asked to`.
    #[prost(string, tag = "2")]
    pub suspected_because: String,
    /// When this node was elected; absent if it does not lead.
    #[prost(uint64, optional, tag = "3")]
    pub elected_ns_ago: Option<u64>,
    /// Nanoseconds since this leader committed the first entry of its term.
    #[prost(uint64, optional, tag = "4")]
    pub committed_ns_ago: Option<u64>,
}

/// A follower, as its leader sees it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PeerStatus {
    /// Node id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Highest index up to which the follower's log is known to match.
    #[prost(uint64, tag = "2")]
    pub matched: u64,
    /// Highest index that the follower has reported applied.
    #[prost(uint64, tag = "3")]
    pub applied: u64,
    /// Whether the leader has sent its whole log to the follower. All such followers get new
    /// entries in one shared Append message.
    #[prost(bool, tag = "4")]
    pub in_step: bool,
    /// Whether the follower needs entries that the log no longer has.
    #[prost(bool, tag = "5")]
    pub needs_snapshot: bool,
    /// Number of entries for which the follower was chosen to reply to the client, and that it has
    /// not yet reported as applied.
    #[prost(uint64, tag = "6")]
    pub owed: u64,
    /// Whether the follower gets unicast copies, because the leader's multicast does not reach it.
    #[prost(bool, tag = "50")]
    pub without_multicast: bool,
    /// Microseconds since the follower's last acknowledgement; absent if there was none in this
    /// term.
    #[prost(uint64, optional, tag = "7")]
    pub heard_us_ago: Option<u64>,
}

/// A reason why a node is not ready, other than lag in executing the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotReady {
    /// The data directory has been rolled back.
    #[error("its store is stale")]
    StaleStore,
    /// The node is fetching damaged data, from this entry on.
    #[error("it cannot read its data at entry {0}, and asks the other members for it")]
    Damaged(LogIndex),
    /// The replica has diverged, and is being repaired.
    #[error("its state differs from that of the majority")]
    Diverged,
    /// The replica has diverged, and an operator must decide which state is right.
    #[error(
        "its state differs from that of a majority with another program, and may be the right one"
    )]
    RepairHeld,
    /// The service has panicked on this entry.
    #[error("its service has panicked on entry {0}")]
    Halted(LogIndex),
    /// There is no leader, or the node does not hear it.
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
    /// Returns the reason why `me` is not ready according to its role in `membership`, if any. A
    /// permanent learner needs no vote. Another incarnation of the same node (one with other
    /// storage) does not count as `me`.
    pub(crate) fn in_membership(membership: &Membership, me: MemberId) -> Option<Self> {
        match membership.get(me).map(|member| member.role) {
            Some(MemberRole::Voter | MemberRole::Learner { promote: false }) => None,
            Some(MemberRole::Leaving) => Some(Self::Leaving),
            None | Some(MemberRole::Joining | MemberRole::Learner { promote: true }) => {
                Some(Self::NoVote)
            }
        }
    }
}

/// A queue of a node, or another amount that can accumulate, with its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Queue {
    /// Plural name of the items in this queue, such as "session updates".
    pub what: &'static str,
    /// Current length of the queue: a number of items, or of bytes if the field `what` says so.
    pub len: usize,
    /// The limit on `len`, the current length of the queue, in the same unit.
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
        for (unready, reason) in [
            (report(0, Some(0)), "knows no leader"),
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
        assert_eq!(
            StatusReport {
                role: "unreplicated".to_owned(),
                ..report(0, None)
            }
            .unready(),
            None
        );
    }
}
