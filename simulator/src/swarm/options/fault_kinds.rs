use std::fmt;
use std::str::FromStr;

/// Defines [`FaultKind`] from a table, so that every kind has a name and a pace.
macro_rules! fault_kinds {
    ($(
        $(#[$doc:meta])*
        $kind:ident { name: $name:literal, every: $every:literal, lasts: $lasts:literal },
    )*) => {
        /// Kinds of temporary faults.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum FaultKind {
            $($(#[$doc])* $kind,)*
        }

        impl FaultKind {
            pub(super) const ALL: &[Self] = &[$(Self::$kind),*];

            /// Returns the command-line name, which also labels the kind's random stream.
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
    /// Two sides of a partition can't reach each other.
    Split { name: "split", every: 4, lasts: 5 },
    /// A partition that blocks only one direction.
    OneWay { name: "oneway", every: 4, lasts: 5 },
    /// Some pairs of nodes cannot reach each other.
    Partial { name: "partial", every: 4, lasts: 5 },
    /// The leader, possibly with one follower, is isolated for at least the minimum election
    /// timeout.
    Isolation { name: "isolation", every: 6, lasts: 1 },
    /// Some kinds of messages to a node, or copies of them, arrive much later.
    Straggler { name: "straggler", every: 2, lasts: 5 },
    /// All datagrams of one kind from or to a node are lost.
    Filter { name: "filter", every: 4, lasts: 5 },
    /// A node is paused.
    Pause { name: "pause", every: 6, lasts: 6 },
    /// A node is killed.
    Kill { name: "kill", every: 6, lasts: 0 },
    /// Some of a node's connections break, although no process exits.
    Break { name: "break", every: 6, lasts: 0 },
    /// A clock jumps ahead.
    Jump { name: "jump", every: 6, lasts: 0 },
    /// Hours or days pass: all clocks jump ahead together.
    Leap { name: "leap", every: 5, lasts: 0 },
    /// An admin command is withheld until the cluster has moved on.
    LateCommand { name: "latecommand", every: 1, lasts: 0 },
    /// A clock is set back and stalls.
    Stall { name: "stall", every: 6, lasts: 0 },
    /// A durable node or a router's worker crashes between two outputs, and restarts.
    Crash { name: "crash", every: 3, lasts: 2 },
    /// A durable node crashes between two file operations, and restarts immediately.
    FileCrash { name: "filecrash", every: 3, lasts: 0 },
    /// A file sync fails, so its node stops and restarts.
    FailedSync { name: "failedsync", every: 6, lasts: 2 },
    /// All durable nodes lose power together.
    Blackout { name: "blackout", every: 12, lasts: 2 },
    /// A disk fills up, so its node stops until there is space.
    DiskFull { name: "diskfull", every: 10, lasts: 4 },
    /// A disk fails.
    DiskFailure { name: "diskfailure", every: 10, lasts: 4 },
    /// All disks slow down, or one is slow or hangs.
    SlowDisks { name: "slowdisks", every: 8, lasts: 4 },
    /// A node joins the group.
    Join { name: "join", every: 3, lasts: 0 },
    /// A member is removed.
    Leave { name: "leave", every: 3, lasts: 0 },
    /// A member loses its state and returns as a new incarnation.
    Replace { name: "replace", every: 3, lasts: 0 },
    /// Leadership is transferred.
    Transfer { name: "transfer", every: 4, lasts: 0 },
    /// The operator performs a rolling restart.
    Restart { name: "restart", every: 2, lasts: 0 },
    /// The operator takes a backup.
    Backup { name: "backup", every: 2, lasts: 0 },
    /// A node's address changes, and DNS lags behind.
    Move { name: "move", every: 6, lasts: 3 },
    /// Multicast fails for one process or for all.
    NoMulticast { name: "nomulticast", every: 8, lasts: 10 },
    /// A client moves behind a different NAT, or leaves its NAT.
    Nat { name: "nat", every: 4, lasts: 0 },
    /// All aggregators are killed; one restarts.
    AggCrash { name: "aggcrash", every: 4, lasts: 2 },
    /// An aggregator is paused; half of the time another one starts meanwhile.
    AggPause { name: "aggpause", every: 4, lasts: 4 },
    /// An aggregator is cut off from some nodes, in one direction or both.
    AggCut { name: "aggcut", every: 4, lasts: 5 },
    /// A second aggregator runs.
    AggTwin { name: "aggtwin", every: 4, lasts: 4 },
    /// The gateway or router is killed, and restarts.
    GatewayCrash { name: "gatewaycrash", every: 6, lasts: 3 },
    /// The gateway or router is paused.
    GatewayPause { name: "gatewaypause", every: 8, lasts: 3 },
    /// The gateway or router is cut off from some nodes, in one direction or both.
    GatewayCut { name: "gatewaycut", every: 6, lasts: 5 },
    /// An outsider forges messages that only nodes may send.
    Forgery { name: "forgery", every: 1, lasts: 0 },
    /// An attacker without a key replays recorded datagrams.
    Replay { name: "replay", every: 1, lasts: 0 },
    /// One packet protector's clock jumps, or all of them advance.
    ProtectorClock { name: "guardclock", every: 2, lasts: 2 },
    /// A client or network role reloads its key file.
    KeyReload { name: "keyreload", every: 4, lasts: 0 },
    /// A node's data is replaced by an old copy.
    Rollback { name: "rollback", every: 2, lasts: 0 },
    /// A cluster setting changes, and a host's configuration contradicts it.
    Setting { name: "setting", every: 2, lasts: 0 },
    /// The next write damages a replica's state.
    DamagedState { name: "damagedstate", every: 2, lasts: 0 },
    /// Waits for a critical moment, and then strikes with other faults.
    Ambush { name: "ambush", every: 1, lasts: 0 },
    /// A node is cut off from the others, in one direction or both. Only ambushes use this kind and
    /// the following ones, up to `Refusal`.
    Cut { name: "cut", every: 0, lasts: 0 },
    /// A node is cut off until it needs a snapshot.
    Lag { name: "lag", every: 0, lasts: 0 },
    /// A durable node is killed immediately, which may cut its power too, and restarts.
    Reboot { name: "reboot", every: 0, lasts: 0 },
    /// A node's WAL syncs don't complete.
    DiskHang { name: "diskhang", every: 0, lasts: 0 },
    /// A node's snapshot thread hangs.
    SnapshotHang { name: "snapshothang", every: 0, lasts: 0 },
    /// A node's service executes nothing.
    ServiceHang { name: "servicehang", every: 0, lasts: 0 },
    /// A node gets the datagrams that its peers sent it recently, whether it had missed them or
    /// not.
    Echo { name: "echo", every: 0, lasts: 0 },
    /// The leader is silenced, and only one node can get votes.
    Election { name: "election", every: 0, lasts: 0 },
    /// A bit flips in what is now the last entry of a node's log, and the node restarts.
    RecordRot { name: "recordrot", every: 0, lasts: 0 },
    /// A member tells a running node that its store is stale.
    Refusal { name: "refusal", every: 0, lasts: 0 },
    /// A minority is cut off from all other nodes.
    Laggards { name: "laggards", every: 2, lasts: 2 },
    /// A client exceeds its key's permissions, or an operator revokes that key.
    Intrusion { name: "intrusion", every: 1, lasts: 0 },
    /// An operator asks some nodes for a snapshot.
    Snapshot { name: "snapshot", every: 3, lasts: 0 },
    /// A service is slow or hangs.
    SlowService { name: "slowservice", every: 4, lasts: 5 },
    /// Client applications stop consuming events.
    SlowApplications { name: "slowapplications", every: 4, lasts: 8 },
    /// Some hosts' wall clocks are set wrong.
    WrongDate { name: "wrongdate", every: 5, lasts: 0 },
    /// A node has no space for snapshots.
    SnapshotStoreFull { name: "archivefull", every: 6, lasts: 5 },
    /// A bit flips in a running node's latest snapshot or WAL, or on several disks at startup.
    BitRot { name: "bitrot", every: 2, lasts: 0 },
    /// Duplicate replies reach a client after it has reused their request ids.
    LateReplies { name: "lateanswers", every: 2, lasts: 3 },
    /// Some requests of a client are held back with all their retransmissions, while others pass.
    LateRequests { name: "laterequests", every: 2, lasts: 2 },
    /// Each node's next snapshot or WAL step of one kind is slow.
    SlowStep { name: "slowstep", every: 1, lasts: 4 },
    /// All nodes are disconnected for longer than short sessions take to expire.
    Outage { name: "outage", every: 3, lasts: 4 },
    /// The leader is isolated with all clients, whose burst leaves a long divergent tail in its
    /// log.
    ///
    /// In every second such fault, the clients then move to the new leader, whose snapshot may
    /// replace the tail. With durable nodes and a short log they stay, so that the snapshot ends
    /// within the tail.
    Tail { name: "tail", every: 4, lasts: 2 },
    /// A machine with durability `os` loses power, and with it acknowledged writes.
    PowerLoss { name: "powerloss", every: 1, lasts: 0 },
    /// Bits flip in the WAL batches that hold the term and vote.
    VoteRot { name: "voterot", every: 3, lasts: 0 },
    /// Another process fills most of a small disk.
    Squeeze { name: "squeeze", every: 2, lasts: 4 },
    /// The archiver is stopped or killed, loses power, or runs out of disk space.
    ArchiverDown { name: "archiverdown", every: 5, lasts: 3 },
}

/// Timing of a fault kind, in units of `ScheduleOptions::fault_every`.
pub(super) struct Pace {
    /// Mean interval.
    pub(super) every: u32,
    /// Mean duration, or 0 if the fault doesn't end by itself.
    pub(super) lasts: u32,
}

/// Identifies a fault within a run: `pause3` is the third pause.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FaultId {
    /// The kind of fault.
    pub kind: FaultKind,
    /// Position among the faults of its kind, starting at 1.
    pub number: u32,
}

impl fmt::Display for FaultId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.kind.name(), self.number)
    }
}

/// The error from parsing a [`FaultId`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "unknown fault '{text}'; use a kind ({}) followed by a number from 1",
    kind_names()
)]
pub struct UnknownFault {
    text: String,
}

fn kind_names() -> String {
    let names: Vec<&str> = FaultKind::ALL.iter().map(|kind| kind.name()).collect();
    names.join(", ")
}

impl FromStr for FaultId {
    type Err = UnknownFault;

    fn from_str(text: &str) -> Result<Self, UnknownFault> {
        let number_start = text
            .find(|c: char| c.is_ascii_digit())
            .unwrap_or(text.len());
        let (name, number) = text.split_at(number_start);
        let kind = FaultKind::ALL
            .iter()
            .copied()
            .find(|kind| kind.name() == name);
        let number = number.parse().ok().filter(|number| *number > 0);
        if let Some(kind) = kind
            && let Some(number) = number
        {
            return Ok(Self { kind, number });
        }

        Err(UnknownFault {
            text: text.to_owned(),
        })
    }
}

/// Kinds of lasting faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LastingFault {
    /// One node can't hear another.
    OneWayCut,
    /// Two nodes cannot reach each other.
    Cut,
    /// A node, preferably the leader, can't hear clients, gateways or routers.
    Deaf,
    /// Every sync on one disk takes 200 ms. Only for durable nodes.
    SlowDisk,
    /// Multicast between nodes is dropped.
    NoMulticast,
}
