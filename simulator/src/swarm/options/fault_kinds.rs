//! The kinds of faults, their names on the command line, and their pace.

use std::fmt;
use std::str::FromStr;

/// Defines [`FaultKind`] from a table, so that no kind can lack a name or a pace.
macro_rules! fault_kinds {
    ($($(#[$doc:meta])* $kind:ident { name: $name:literal, every: $every:literal, lasts: $lasts:literal },)*) => {
        /// Kinds of temporary faults.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum FaultKind {
            $($(#[$doc])* $kind,)*
        }

        impl FaultKind {
            pub(super) const ALL: &[Self] = &[$(Self::$kind),*];

            /// Returns the name of this fault kind on the command line. It also names the kind's
            /// random stream.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }

            pub(super) fn pace(self) -> Pace {
                match self {
                    $(Self::$kind => Pace { every: $every, lasts: $lasts },)*
                }
            }
        }
    };
}

fault_kinds! {
    /// A partition: the two sides cannot reach each other.
    Split { name: "split", every: 4, lasts: 5 },
    /// A one-way partition: one side still receives messages of the other.
    OneWay { name: "oneway", every: 4, lasts: 5 },
    /// Some pairs of nodes cannot reach each other.
    Partial { name: "partial", every: 4, lasts: 5 },
    /// The leader, perhaps with one follower, is cut off from the other nodes for at least the
    /// shortest election timeout.
    Isolation { name: "isolation", every: 6, lasts: 1 },
    /// Some kinds of messages to a node, or copies of them, arrive much later.
    Straggler { name: "straggler", every: 2, lasts: 5 },
    /// All datagrams of one kind from or to a node are lost.
    Filter { name: "filter", every: 4, lasts: 5 },
    /// A node is paused for a while.
    Pause { name: "pause", every: 6, lasts: 6 },
    /// A node is killed.
    Kill { name: "kill", every: 6, lasts: 0 },
    /// The connections between a node and some others break, although all processes live.
    Break { name: "break", every: 6, lasts: 0 },
    /// A clock jumps ahead.
    Jump { name: "jump", every: 6, lasts: 0 },
    /// Hours or days pass: all clocks jump ahead together.
    Leap { name: "leap", every: 5, lasts: 0 },
    /// A command of an operator is withheld until the cluster has moved on.
    LateCommand { name: "latecommand", every: 1, lasts: 0 },
    /// A clock is set back, and stands still.
    Stall { name: "stall", every: 6, lasts: 0 },
    /// A durable node or a router's worker crashes between any two outputs, and restarts.
    Crash { name: "crash", every: 3, lasts: 2 },
    /// A durable node crashes between any two changes of its files, and restarts at once.
    FileCrash { name: "filecrash", every: 3, lasts: 0 },
    /// A durable node is cut off until it needs a snapshot, and crashes while it stores that
    /// snapshot.
    InstallCrash { name: "installcrash", every: 3, lasts: 3 },
    /// One sync of a file fails. Its node stops, and restarts.
    FailedSync { name: "failedsync", every: 6, lasts: 2 },
    /// All durable nodes lose power at once.
    Blackout { name: "blackout", every: 12, lasts: 2 },
    /// A disk is full for a while. Its node stops, and restarts when there is space.
    DiskFull { name: "diskfull", every: 10, lasts: 4 },
    /// A disk fails for a while.
    DiskFailure { name: "diskfailure", every: 10, lasts: 4 },
    /// All disks are slow for a while, or one is slow or hangs.
    SlowDisks { name: "slowdisks", every: 8, lasts: 4 },
    /// A node joins the group.
    Join { name: "join", every: 3, lasts: 0 },
    /// A member is removed.
    Leave { name: "leave", every: 3, lasts: 0 },
    /// A member loses its state and returns as another incarnation.
    Replace { name: "replace", every: 3, lasts: 0 },
    /// Leadership is transferred.
    Transfer { name: "transfer", every: 4, lasts: 0 },
    /// The operator restarts all members, one after the other.
    Restart { name: "restart", every: 2, lasts: 0 },
    /// The operator takes a backup.
    Backup { name: "backup", every: 2, lasts: 0 },
    /// A node gets another address. The name server follows after a while.
    Move { name: "move", every: 6, lasts: 3 },
    /// Multicast fails for a while, for one process or for all.
    NoMulticast { name: "nomulticast", every: 8, lasts: 10 },
    /// A client moves behind a different NAT, or leaves its NAT.
    Nat { name: "nat", every: 4, lasts: 0 },
    /// All aggregators are killed; one restarts.
    AggCrash { name: "aggcrash", every: 4, lasts: 2 },
    /// An aggregator is paused; half of the time another one starts meanwhile.
    AggPause { name: "aggpause", every: 4, lasts: 4 },
    /// An aggregator is cut off from some nodes, in one direction or both.
    AggCut { name: "aggcut", every: 4, lasts: 5 },
    /// A second aggregator runs for a while.
    AggTwin { name: "aggtwin", every: 4, lasts: 4 },
    /// The gateway or router is killed, and restarts.
    GatewayCrash { name: "gatewaycrash", every: 6, lasts: 3 },
    /// The gateway or router is paused for a while.
    GatewayPause { name: "gatewaypause", every: 8, lasts: 3 },
    /// The gateway or router is cut off from some nodes, in one direction or both.
    GatewayCut { name: "gatewaycut", every: 6, lasts: 5 },
    /// A process outside the group sends forged messages that only nodes may send.
    Forgery { name: "forgery", every: 1, lasts: 0 },
    /// An attacker without a key sends recorded datagrams again.
    Replay { name: "replay", every: 1, lasts: 0 },
    /// The clock that one machine uses for packet encryption jumps, or the encryption clocks of all
    /// machines advance.
    ProtectorClock { name: "guardclock", every: 2, lasts: 2 },
    /// A client or a network role reads its key file again.
    KeyReload { name: "keyreload", every: 4, lasts: 0 },
    /// The data of a node is replaced by an old copy.
    Rollback { name: "rollback", every: 2, lasts: 0 },
    /// A setting of the cluster changes, and the configuration of a host contradicts it.
    Setting { name: "setting", every: 2, lasts: 0 },
    /// The next write damages the state of a replica.
    DamagedState { name: "damagedstate", every: 2, lasts: 0 },
    /// A minority of the nodes is cut off from all other nodes.
    Laggards { name: "laggards", every: 2, lasts: 2 },
    /// A client attempts operations that its key does not permit, or an operator revokes that key.
    Intrusion { name: "intrusion", every: 1, lasts: 0 },
    /// An operator asks some nodes for a snapshot.
    Snapshot { name: "snapshot", every: 3, lasts: 0 },
    /// A service is slow or hangs for a while.
    SlowService { name: "slowservice", every: 4, lasts: 5 },
    /// The applications of the clients take no messages for a while.
    SlowApplications { name: "slowapplications", every: 4, lasts: 8 },
    /// The time of day of some hosts is set wrong.
    WrongDate { name: "wrongdate", every: 5, lasts: 0 },
    /// A node has no room for snapshots for a while.
    SnapshotStoreFull { name: "archivefull", every: 6, lasts: 5 },
    /// A bit flips in the newest snapshot or a journal record of a running node, or bits flip on
    /// several disks at their next start.
    BitRot { name: "bitrot", every: 2, lasts: 0 },
    /// Duplicates of the replies to a client arrive much later, after it has reused their request
    /// ids.
    LateReplies { name: "lateanswers", every: 2, lasts: 3 },
    /// On each node, the next snapshot or journal step of one kind is slow; or a node hangs
    /// directly after its start.
    SlowStep { name: "slowstep", every: 1, lasts: 4 },
    /// No node can reach any other node, for longer than the expiry time of short sessions.
    Outage { name: "outage", every: 3, lasts: 4 },
    /// The leader is cut off together with all clients. Their burst of requests gives its log a
    /// long uncommitted tail that diverges from the next leader's. In every other fault, the
    /// clients then move to that leader, whose snapshot may replace the tail. If the nodes are
    /// durable and keep few entries in memory, the clients stay, so that the snapshot ends within
    /// the tail.
    Tail { name: "tail", every: 4, lasts: 2 },
    /// A machine with durability `os` (no syncs) loses power, and with it writes that it had
    /// acknowledged.
    PowerLoss { name: "powerloss", every: 1, lasts: 0 },
    /// Bits flip in the journal batches that hold the term and the vote.
    VoteRot { name: "voterot", every: 3, lasts: 0 },
    /// Another program takes most of the room on a small disk.
    Squeeze { name: "squeeze", every: 2, lasts: 4 },
    /// The archiver is stopped or killed, its machine loses power, or its disk is full for a while.
    ArchiverDown { name: "archiverdown", every: 5, lasts: 3 },
}

/// How often faults of one kind happen, in units of `ScheduleOptions::fault_every`.
pub(super) struct Pace {
    /// Mean interval between two faults.
    pub(super) every: u32,
    /// Mean duration of a fault; 0 if it does not end by itself.
    pub(super) lasts: u32,
}

/// Name of a fault in a run: `pause3` is the third pause.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FaultId {
    /// Kind of the fault.
    pub kind: FaultKind,
    /// Number among the faults of its kind, from 1.
    pub number: u32,
}

impl fmt::Display for FaultId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.kind.name(), self.number)
    }
}

impl FromStr for FaultId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let digits = text
            .find(|c: char| c.is_ascii_digit())
            .unwrap_or(text.len());
        let (name, number) = text.split_at(digits);
        let kind = FaultKind::ALL
            .iter()
            .copied()
            .find(|kind| kind.name() == name);
        let number = number.parse().ok().filter(|number| *number > 0);
        match (kind, number) {
            (Some(kind), Some(number)) => Ok(Self { kind, number }),
            _ => {
                let names: Vec<&str> = FaultKind::ALL.iter().map(|kind| kind.name()).collect();
                Err(format!(
                    "unknown fault '{text}'; use a kind ({}) followed by a number from 1",
                    names.join(", ")
                ))
            }
        }
    }
}

/// Kinds of lasting faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LastingFault {
    /// A node never receives anything from one other node.
    OneWayCut,
    /// Two nodes cannot reach each other.
    Cut,
    /// The leader, or else any node, receives nothing from clients, gateways and routers.
    Deaf,
    /// Each sync of a disk takes 200 ms. Nodes without disks have no such fault.
    SlowDisk,
    /// Multicast between the nodes reaches none of them.
    NoMulticast,
}
