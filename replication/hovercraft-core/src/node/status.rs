//! The report of a node about itself (`hovercraft status`), and the definition of "ready".
//!
//! A node is ready if this very process has its vote and the committed data (protocol.md §7.6): it
//! has no reason to be [`NotReady`], and has executed everything that was committed at most
//! [`LAG_MAX`] ago. Every command, probe and notification that says "ready" takes it from here.

use std::fmt;
use std::time::Duration;

use hovercraft_multicast::CounterValue;

use super::histogram::Histogram;
use crate::config::Program;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::membership::{MemberRole, Membership};

/// Longest time by which the execution of a ready node is behind. Heartbeats come every few
/// milliseconds, but a busy machine may delay them.
pub const LAG_MAX: Duration = Duration::from_secs(1);

/// A node's report about itself. It is sent as protobuf, because it is rare, structured, and read
/// by programs of other versions.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StatusReport {
    /// Node id.
    #[prost(uint32, tag = "1")]
    pub node: u32,
    /// Incarnation of the node.
    #[prost(uint32, tag = "2")]
    pub incarnation: u32,
    /// Name of the mode.
    #[prost(string, tag = "3")]
    pub mode: String,
    /// Longest datagram to other nodes in bytes, without its seal.
    #[prost(uint64, tag = "50")]
    pub packet_max: u64,
    /// Role in the current term: `leader`, `follower`, `candidate` or `unreplicated`. A node without
    /// an identity is [`waiting`](Self::is_waiting).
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
    /// Number of requests in the unordered set.
    #[prost(uint64, tag = "11")]
    pub unordered: u64,
    /// Number of requests that wait to be ordered, on the leader.
    #[prost(uint64, tag = "12")]
    pub pending: u64,
    /// Number of missing bodies.
    #[prost(uint64, tag = "13")]
    pub missing: u64,
    /// The followers, on the leader.
    #[prost(message, repeated, tag = "14")]
    pub peers: Vec<PeerStatus>,
    /// The counters.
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
    /// Entries that no node executes.
    #[prost(uint64, repeated, tag = "34")]
    pub skipped: Vec<u64>,
    /// Numbers of the revoked client keys.
    #[prost(fixed32, repeated, tag = "80")]
    pub revoked: Vec<u32>,
    /// The entry on which the service has panicked on this node, which executes nothing since then.
    #[prost(uint64, optional, tag = "35")]
    pub halted: Option<u64>,
    /// Position in that entry of the operation that has panicked, which is 0 unless it is a bundle.
    #[prost(uint32, tag = "141")]
    pub halted_position: u32,
    /// The index at which this replica differs from a majority. It answers no client until it has a
    /// fresh state.
    #[prost(uint64, optional, tag = "70")]
    pub diverged_at: Option<u64>,
    /// The index of the checkpoint whose tables this node has lost, until it has fetched others.
    #[prost(uint64, optional, tag = "160")]
    pub tables_lost_at: Option<u64>,
    /// The room that the disk of this node lacks.
    #[prost(message, optional, tag = "161")]
    pub missing_room: Option<MissingRoom>,
    /// Whether this replica keeps its diverged state, because the majority runs another program. No
    /// node [can stop](crate::operator::Overview::without) meanwhile.
    #[prost(bool, tag = "75")]
    pub is_repair_held: bool,
    /// Whether a majority has confirmed the state of this replica since the process started.
    #[prost(bool, tag = "76")]
    pub is_compared: bool,
    /// The index from which on the replicas differ, if no majority of them agrees.
    #[prost(uint64, optional, tag = "71")]
    pub disputed_at: Option<u64>,
    /// The last index at which a majority had the same state as this replica.
    #[prost(uint64, tag = "72")]
    pub confirmed: u64,
    /// The last difference to other replicas since the start, also if it was repaired.
    #[prost(message, optional, tag = "73")]
    pub difference: Option<Difference>,
    /// See [`NodeConfig::build`](crate::NodeConfig::build).
    #[prost(fixed64, tag = "74")]
    pub build: u64,
    /// Microseconds since the last time for which this node has executed everything that was
    /// committed then; absent if there is none since its start.
    #[prost(uint64, optional, tag = "40")]
    pub behind_us: Option<u64>,
    /// Why the node is not ready, however small `behind_us` is; absent if there is no such reason.
    #[prost(string, optional, tag = "41")]
    pub not_ready: Option<String>,
    /// Whether the log has a membership or settings that are not committed yet.
    #[prost(bool, tag = "42")]
    pub is_changing: bool,
    /// Node ids of the [awaited nodes](crate::Membership::awaited).
    #[prost(uint32, repeated, tag = "43")]
    pub awaited: Vec<u32>,
    /// Seconds by which the clock of this node has jumped, while the node refuses that jump.
    /// Negative for a jump back.
    #[prost(sint64, optional, tag = "110")]
    pub clock_jump_s: Option<i64>,
    /// Seconds by which the median of the clocks is ahead of the agreed time of day, while this
    /// leader refuses to follow it. Negative if the median is behind.
    #[prost(sint64, optional, tag = "111")]
    pub median_jump_s: Option<i64>,
    /// Seconds by which the agreed time of day, as this node has executed it, is ahead of its
    /// clock. Absent if the node knows no agreed time.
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
    /// Index of the entry that has changed the version or the format last; 0 if none has.
    #[prost(uint64, tag = "133")]
    pub version_since: u64,
    /// Whether an operator holds the next change of the version back.
    #[prost(bool, tag = "134")]
    pub is_upgrade_held: bool,
    /// Whether the node still needs the previous version of the service: it has not executed the
    /// change, or it is durable and has no snapshot from behind the change.
    #[prost(bool, tag = "135")]
    pub needs_previous_version: bool,
    /// Why the version does not change although a member has a newer program. Only a leader knows.
    #[prost(string, optional, tag = "136")]
    pub upgrade_waits: Option<String>,
    /// Names a pair of a table that the program of the version in force could not decode, with the reason.
    #[prost(string, optional, tag = "162")]
    pub premature_pair: Option<String>,
    /// Number of the latest [format](crate::Format) that this node's program knows.
    #[prost(uint32, tag = "137")]
    pub program_format: u32,
    /// Number of the format in the committed settings.
    #[prost(uint32, tag = "138")]
    pub format_in_force: u32,
    /// The [name](Bottleneck::name) of the resource that limits an overloaded group. Only a leader
    /// or an unreplicated node knows.
    #[prost(string, optional, tag = "140")]
    pub bottleneck: Option<String>,
    /// Boot id of a waiting process that has no data, by which `cluster init` names it.
    #[prost(fixed64, optional, tag = "150")]
    pub boot_id: Option<u64>,
    /// Whether a waiting node hears a node with data at present.
    #[prost(bool, tag = "151")]
    pub hears_data: bool,
    /// Whether a node with data has ever answered this waiting process.
    #[prost(bool, tag = "152")]
    pub has_heard_data: bool,
}

impl StatusReport {
    /// The role of a node without an identity.
    pub(crate) const WAITING: &str = "waiting";

    /// Whether the node has no identity yet, and [waits](crate::start) until it is added or a cluster
    /// begins. It then has no log, and [`Self::unready`] says what it waits for.
    pub fn is_waiting(&self) -> bool {
        self.role == Self::WAITING
    }

    /// The resource that limits the group, if this node leads and finds it overloaded. An overload
    /// makes no node [unready](Self::unready).
    pub fn overload(&self) -> Option<Bottleneck> {
        Bottleneck::ALL.into_iter().find(|known| self.bottleneck.as_deref() == Some(known.name()))
    }

    /// Whether the service has failed on this node at the entry that changes its version. An
    /// operator cannot skip that entry.
    pub fn has_upgrade_failed(&self) -> bool {
        self.halted == Some(self.version_since)
    }

    /// Whether the node refuses a time of day until an operator confirms it.
    pub fn refuses_clock(&self) -> bool {
        self.clock_jump_s.or(self.median_jump_s).is_some()
    }

    /// Why the node is not ready, or `None` if it is: this process has its vote, follows or is a
    /// leader, and has executed what is committed.
    pub fn unready(&self) -> Option<String> {
        match (self.leader, self.behind_us) {
            _ if self.role == "unreplicated" => None,
            _ if self.not_ready.is_some() => self.not_ready.clone(),
            // During an upgrade, nodes with an earlier program report no reason.
            _ if self.diverged_at.is_some() => Some(NotReady::Diverged.to_string()),
            (0, _) => Some(NotReady::NoLeader.to_string()),
            (_, None) => Some(format!("it has not caught up since its start, and is at entry {}", self.applied)),
            (_, Some(behind)) if Duration::from_micros(behind) > LAG_MAX => {
                Some(format!("it is {:.1} s behind the leader", behind as f64 / 1e6))
            }
            (_, Some(_)) => None,
        }
    }
}

/// The room that the disk of a node lacks (protocol.md §7.19).
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MissingRoom {
    /// The least number of bytes that are missing.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The result of the lack, as a clause about the node.
    #[prost(string, tag = "2")]
    pub effect: String,
}

impl MissingRoom {
    /// Describes the worst lack: the bytes `for_snapshot` that the node needs, or those `for_others`.
    pub(super) fn find(for_snapshot: u64, is_full: bool, for_others: u64) -> Option<Self> {
        let (bytes, effect) = match for_snapshot {
            1.. => (for_snapshot, "it cannot receive the snapshot that it needs"),
            0 if is_full => (for_others, "it takes no new entries"),
            0 => (for_others, "it serves no backup and no transfer"),
        };
        (bytes > 0).then(|| Self { bytes, effect: effect.to_owned() })
    }
}

/// The resource that limits an overloaded group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bottleneck {
    /// Requests wait for a thread of a node: in its socket, or for the service.
    Processor,
    /// Requests wait in the network, or for acknowledgements that cross it.
    Link,
    /// Requests wait for the disks of the leader or of a quorum.
    Disk,
    /// The measured waits do not tell the resources apart.
    Unknown,
}

impl Bottleneck {
    /// All values.
    pub const ALL: [Self; 4] = [Self::Processor, Self::Link, Self::Disk, Self::Unknown];

    /// Returns the word for the resource in reports and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Processor => "processor",
            Self::Link => "link",
            Self::Disk => "disk",
            Self::Unknown => "unknown",
        }
    }
}

/// The extent and the cause of a difference between replicas. Its text adds what to do.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Difference {
    /// The first entry whose reply may be wrong.
    #[prost(uint64, tag = "1")]
    pub affected_from: u64,
    /// A sentence that names the programs and their fault, if the replicas that differ run
    /// different ones.
    #[prost(string, optional, tag = "2")]
    pub upgrade: Option<String>,
}

impl Difference {
    /// A difference between replicas with the same program.
    pub(super) fn unexplained(affected_from: LogIndex) -> Self {
        Self { affected_from, upgrade: None }
    }

    /// A difference between two nodes with different programs.
    pub(super) fn by_upgrade(affected_from: LogIndex, one: (NodeId, Program), two: (NodeId, Program)) -> Self {
        let fault = if one.1.version == two.1.version {
            "without a higher `VERSION`"
        } else {
            "before the new version is in force"
        };
        let upgrade = format!(
            "{} runs {} and {} runs {}: the upgrade changes the behaviour of the service {fault}",
            one.0, one.1, two.0, two.1
        );
        Self { affected_from, upgrade: Some(upgrade) }
    }

    /// A difference to a majority with another program, which an earlier process has found.
    pub(super) fn before_restart(affected_from: LogIndex) -> Self {
        let upgrade = "the replay has given the state that differed from a majority with another program";
        Self { affected_from, upgrade: Some(upgrade.to_owned()) }
    }

    /// The remedy for the operator.
    pub fn remedy(&self) -> &'static str {
        if self.upgrade.is_some() {
            "Stop the upgrade, and start the previous program on all nodes. The new program needs a higher `VERSION`, \
             and must keep the old behaviour while `Context::version` is the old version"
        } else {
            "Test with `sim swarm` whether the service is deterministic, and check the memory of the machine"
        }
    }

    /// The cause, if it is known, and the entries that are affected.
    pub fn summary(&self) -> String {
        match (&self.upgrade, self.affected_from) {
            (Some(upgrade), from) => format!("{upgrade}. Replies from entry {from} on may be affected"),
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
    /// When this node last suspected its leader; absent if it never did.
    #[prost(uint64, optional, tag = "1")]
    pub suspected_ns_ago: Option<u64>,
    /// Reason of the last suspicion: `connection ended`, `silence` or `asked to`.
    #[prost(string, tag = "2")]
    pub suspected_because: String,
    /// When this node was elected; absent if it does not lead.
    #[prost(uint64, optional, tag = "3")]
    pub elected_ns_ago: Option<u64>,
    /// When this leader had committed the first entry of its term.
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
    /// Whether the follower receives the shared Append.
    #[prost(bool, tag = "4")]
    pub in_step: bool,
    /// Whether the follower needs entries that the log no longer has.
    #[prost(bool, tag = "5")]
    pub needs_snapshot: bool,
    /// Number of entries that the follower still has to answer.
    #[prost(uint64, tag = "6")]
    pub owed: u64,
    /// Whether the follower gets copies, because the leader's multicast does not reach it.
    #[prost(bool, tag = "50")]
    pub without_multicast: bool,
    /// Microseconds since the follower's last acknowledgement; absent if there was none in this
    /// term.
    #[prost(uint64, optional, tag = "7")]
    pub heard_us_ago: Option<u64>,
}

/// A reason why a node is not ready, however much of the log it has executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum NotReady {
    #[error("its store is stale")]
    StaleStore,
    #[error("its disk is damaged at entry {0}, and it asks the other members for that")]
    Damaged(LogIndex),
    #[error("it has lost its tables with the entries up to {0}, and fetches those of another member")]
    TablesLost(LogIndex),
    #[error("its state differs from that of the majority")]
    Diverged,
    #[error("its state differs from that of a majority with another program, and may be the right one")]
    RepairHeld,
    #[error("its service has panicked on entry {0}")]
    Halted(LogIndex),
    #[error("it knows no leader")]
    NoLeader,
    #[error("it has no vote yet")]
    NoVote,
    #[error("it is leaving the cluster")]
    Leaving,
}

impl NotReady {
    /// The reason why a membership keeps the member `me` from being ready. A permanent learner
    /// needs no vote. Another incarnation of the same node does not count.
    pub(super) fn in_membership(membership: &Membership, me: MemberId) -> Option<Self> {
        match membership.get(me).map(|member| member.role) {
            Some(MemberRole::Voter | MemberRole::Learner { promote: false }) => None,
            Some(MemberRole::Leaving) => Some(Self::Leaving),
            None | Some(MemberRole::Joining | MemberRole::Learner { promote: true }) => Some(Self::NoVote),
        }
    }
}

/// A queue of a node, or another amount that can accumulate, with its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Queue {
    /// Name of the contents, in the plural.
    pub what: &'static str,
    /// The current amount; in bytes where `what` says so.
    pub len: usize,
    /// The maximum amount.
    pub max: usize,
}

impl Queue {
    pub(super) const fn new(what: &'static str, len: usize, max: usize) -> Self {
        Self { what, len, max }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_ready_if_it_knows_a_leader_and_is_up_to_date() {
        let report = |leader, behind_us| StatusReport { leader, behind_us, ..StatusReport::default() };
        assert_eq!(report(1, Some(LAG_MAX.as_micros() as u64)).unready(), None);
        for (unready, reason) in [
            (report(0, Some(0)), "knows no leader"),
            (report(1, None), "not caught up"),
            (report(1, Some(LAG_MAX.as_micros() as u64 + 1)), "1.0 s behind"),
        ] {
            assert!(unready.unready().is_some_and(|text| text.contains(reason)), "{unready:?}");
        }
        assert_eq!(StatusReport { role: "unreplicated".to_owned(), ..report(0, None) }.unready(), None);
    }
}
