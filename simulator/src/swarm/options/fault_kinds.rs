//! The kinds of faults, and their names on the command line.

use std::fmt;
use std::str::FromStr;

use hovercraft_core::Mode;

use super::faults::FAULTS_MAX;
use super::options::Options;

/// Kinds of temporary faults.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FaultKind {
    /// A partition: the two sides cannot reach each other.
    Split,
    /// A one-way partition: one side still receives messages of the other.
    OneWay,
    /// Some pairs of nodes cannot reach each other.
    Partial,
    /// The leader, perhaps with one follower, is cut off from the other nodes for at least the
    /// shortest election timeout.
    Isolation,
    /// Some kinds of messages to a node, or copies of them, arrive much later.
    Straggler,
    /// All datagrams of one kind from or to a node are lost.
    Filter,
    /// A node is paused for a while.
    Pause,
    /// A node is killed.
    Kill,
    /// The connections between a node and some others break, although all processes live.
    Break,
    /// A clock jumps ahead.
    Jump,
    /// Hours or days pass: all clocks jump ahead together.
    Leap,
    /// A command of an operator is withheld until the cluster has moved on.
    LateCommand,
    /// A clock is set back, and stands still.
    Stall,
    /// A durable node or a router's worker crashes between any two outputs, and restarts.
    Crash,
    /// A durable node crashes between any two changes of its files, and restarts at once.
    FileCrash,
    /// A durable node is cut off until it needs a snapshot, and crashes while it stores that
    /// snapshot.
    InstallCrash,
    /// One sync of a file fails. Its node stops, and restarts.
    FailedSync,
    /// All durable nodes lose power at once.
    Blackout,
    /// A disk is full for a while. Its node stops, and restarts when there is space.
    DiskFull,
    /// A disk fails for a while.
    DiskFailure,
    /// All disks are slow for a while, or one is slow or hangs.
    SlowDisks,
    /// A node joins the group.
    Join,
    /// A member is removed.
    Leave,
    /// A member loses its state and returns as another incarnation.
    Replace,
    /// Leadership is transferred.
    Transfer,
    /// The operator restarts all members, one after the other.
    Restart,
    /// The operator takes a backup.
    Backup,
    /// A node gets another address. The name server follows after a while.
    Move,
    /// Multicast fails for a while, for one process or for all.
    NoMulticast,
    /// A client moves behind a different NAT, or leaves its NAT.
    Nat,
    /// All aggregators are killed; one restarts.
    AggCrash,
    /// An aggregator is paused; half of the time another one starts meanwhile.
    AggPause,
    /// An aggregator is cut off from some nodes, in one direction or both.
    AggCut,
    /// A second aggregator runs for a while.
    AggTwin,
    /// The gateway or router is killed, and restarts.
    GatewayCrash,
    /// The gateway or router is paused for a while.
    GatewayPause,
    /// The gateway or router is cut off from some nodes, in one direction or both.
    GatewayCut,
    /// A process outside the group sends forged messages that only nodes may send.
    Forgery,
    /// An attacker without a key sends recorded datagrams again.
    Replay,
    /// The clock that one machine uses for packet encryption jumps, or the encryption clocks of all
    /// machines advance.
    ProtectorClock,
    /// A client or a network role reads its key file again.
    KeyReload,
    /// The data of a node is replaced by an old copy.
    Rollback,
    /// A setting of the cluster changes, and the configuration of a host contradicts it.
    Setting,
    /// The next write damages the state of a replica.
    DamagedState,
    /// A minority of the nodes is cut off from all other nodes.
    Laggards,
    /// A client attempts operations that its key does not permit, or an operator revokes that key.
    Intrusion,
    /// An operator asks some nodes for a snapshot.
    Snapshot,
    /// A service is slow or hangs for a while.
    SlowService,
    /// The applications of the clients take no messages for a while.
    SlowApplications,
    /// The time of day of some hosts is set wrong.
    WrongDate,
    /// A node has no room for snapshots for a while.
    SnapshotStoreFull,
    /// A bit flips in the newest snapshot or a journal record of a running node, or bits flip on
    /// several disks at their next start.
    BitRot,
    /// Duplicates of the replies to a client arrive much later, after it has reused their request
    /// ids.
    LateReplies,
    /// On each node, the next snapshot or journal step of one kind is slow; or a node hangs
    /// directly after its start.
    SlowStep,
    /// No node can reach any other node, for longer than the expiry time of short sessions.
    Outage,
    /// The leader is cut off together with all clients. Their burst of requests gives its log a
    /// long uncommitted tail that diverges from the next leader's. In every other fault, the clients
    /// then move to that leader, whose snapshot may replace the tail. If the nodes are durable and
    /// keep few entries in memory, the clients stay, so that the snapshot ends within the tail.
    Tail,
    /// A machine with durability `os` (no syncs) loses power, and with it writes that it had
    /// acknowledged.
    PowerLoss,
    /// Bits flip in the journal batches that hold the term and the vote.
    VoteRot,
    /// Another program takes most of the room on a small disk.
    Squeeze,
}

/// The name of a kind of fault, and how often such faults happen.
pub(super) struct Profile {
    pub(super) kind: FaultKind,
    /// Name of the fault kind on the command line. It also names the kind's random stream.
    pub(super) name: &'static str,
    /// Mean interval between two faults and their mean duration, both in units of
    /// [`Options::fault_every`].
    pub(super) pace: (u32, u32),
    /// Returns the maximum number of these faults in a run.
    pub(super) count_max: fn(&Options) -> u32,
}

const fn kind(kind: FaultKind, name: &'static str, pace: (u32, u32), count_max: fn(&Options) -> u32) -> Profile {
    Profile { kind, name, pace, count_max }
}

fn any(is_wanted: bool) -> u32 {
    if is_wanted { FAULTS_MAX } else { 0 }
}

/// All kinds of temporary faults. A kind that is missing here never happens.
pub(super) const PROFILES: &[Profile] =
    &[
        kind(FaultKind::Split, "split", (4, 5), |o| any(o.splits)),
        kind(FaultKind::OneWay, "oneway", (4, 5), |o| any(o.one_way)),
        kind(FaultKind::Partial, "partial", (4, 5), |o| any(o.partial)),
        kind(FaultKind::Isolation, "isolation", (6, 1), |o| any(o.isolations)),
        kind(FaultKind::Straggler, "straggler", (2, 5), |o| any(o.stragglers)),
        kind(FaultKind::Filter, "filter", (4, 5), |o| any(o.stragglers)),
        kind(FaultKind::Pause, "pause", (6, 6), |o| any(o.pauses)),
        kind(FaultKind::Kill, "kill", (6, 0), |o| o.kills.into()),
        kind(FaultKind::Break, "break", (6, 0), |o| any(o.breaks)),
        kind(FaultKind::Jump, "jump", (6, 0), |o| any(!o.jump_max.is_zero())),
        kind(FaultKind::Leap, "leap", (5, 0), |o| if o.has_leaps() { 3 } else { 0 }),
        kind(FaultKind::LateCommand, "latecommand", (1, 0), |o| any(o.late_commands && o.mode != Mode::Unreplicated)),
        kind(FaultKind::Stall, "stall", (6, 0), |o| any(!o.stall_max.is_zero())),
        // A router's workers have no disks, but they restart all the same.
        kind(FaultKind::Crash, "crash", (3, 2), |o| any(o.crashes && (o.disk.is_some() || o.router().is_some()))),
        kind(FaultKind::FileCrash, "filecrash", (3, 0), |o| any(o.file_crashes && o.disk.is_some())),
        kind(FaultKind::InstallCrash, "installcrash", (3, 3), |o| any(o.install_crashes && o.disk.is_some())),
        kind(FaultKind::FailedSync, "failedsync", (6, 2), |o| any(o.disk_faults && o.disk.is_some())),
        kind(FaultKind::Blackout, "blackout", (12, 2), |o| any(o.blackouts && o.disk.is_some())),
        kind(FaultKind::DiskFull, "diskfull", (10, 4), |o| any(o.disk_faults && o.disk.is_some())),
        kind(FaultKind::DiskFailure, "diskfailure", (10, 4), |o| any(o.disk_faults && o.disk.is_some())),
        kind(FaultKind::SlowDisks, "slowdisks", (8, 4), |o| any(o.slow_disks && o.disk.is_some())),
        kind(FaultKind::Join, "join", (3, 0), |o| any(o.joins)),
        kind(FaultKind::Leave, "leave", (3, 0), |o| any(o.leaves)),
        kind(FaultKind::Replace, "replace", (3, 0), |o| any(o.replaces)),
        kind(FaultKind::Transfer, "transfer", (4, 0), |o| any(o.transfers)),
        kind(FaultKind::Restart, "restart", (2, 0), |o| any(o.restarts_nodes())),
        kind(FaultKind::Backup, "backup", (2, 0), |o| any(o.backs_up())),
        // Only a log spreads new addresses, and only clients with a session ask for them.
        kind(FaultKind::Move, "move", (6, 3), |o| any(o.moves && o.mode != Mode::Unreplicated && o.plain_clients == 0)),
        kind(FaultKind::NoMulticast, "nomulticast", (8, 10), |o| any(o.multicast_failures && !o.unicast)),
        kind(FaultKind::Nat, "nat", (4, 0), |o| any(o.nats && o.clients > 0 && o.router().is_none())),
        kind(FaultKind::AggCrash, "aggcrash", (4, 2), |o| any(o.aggregator_crashes && o.aggregators() > 0)),
        kind(FaultKind::AggPause, "aggpause", (4, 4), |o| any(o.aggregator_pauses && o.aggregators() > 0)),
        kind(FaultKind::AggCut, "aggcut", (4, 5), |o| any(o.aggregator_cuts && o.aggregators() > 0)),
        kind(FaultKind::AggTwin, "aggtwin", (4, 4), |o| any(o.aggregator_twins && o.aggregators() > 0)),
        kind(FaultKind::GatewayCrash, "gatewaycrash", (6, 3), |o| any(o.gateway_crashes && o.has_frontend())),
        kind(FaultKind::GatewayPause, "gatewaypause", (8, 3), |o| any(o.gateway_pauses && o.has_frontend())),
        kind(FaultKind::GatewayCut, "gatewaycut", (6, 5), |o| any(o.gateway_cuts && o.has_frontend())),
        kind(FaultKind::Forgery, "forgery", (1, 0), |o| any(o.forgeries)),
        kind(FaultKind::Replay, "replay", (1, 0), |o| any(o.seals && o.replays)),
        kind(FaultKind::ProtectorClock, "guardclock", (2, 2), |o| any(o.seals && o.protector_clocks)),
        kind(FaultKind::KeyReload, "keyreload", (4, 0), |o| any(o.seals && o.key_reloads)),
        kind(FaultKind::Rollback, "rollback", (2, 0), |o| any(o.rolls_back())),
        kind(FaultKind::Setting, "setting", (2, 0), |o| any(o.settings)),
        kind(FaultKind::DamagedState, "damagedstate", (2, 0), |o| any(o.damages_state())),
        kind(FaultKind::Laggards, "laggards", (2, 2), |o| any(o.laggards)),
        kind(FaultKind::Intrusion, "intrusion", (1, 0), |o| any(o.intruder && o.mode != Mode::Unreplicated)),
        kind(FaultKind::Snapshot, "snapshot", (3, 0), |o| any(o.snapshot_commands)),
        kind(FaultKind::SlowService, "slowservice", (4, 5), |o| any(o.slow_services)),
        kind(FaultKind::SlowApplications, "slowapplications", (4, 8), |o| any(o.slow_steps)),
        kind(FaultKind::WrongDate, "wrongdate", (5, 0), |o| any(o.wrong_dates)),
        kind(FaultKind::SnapshotStoreFull, "archivefull", (6, 5), |o| any(o.disk_faults)),
        kind(FaultKind::BitRot, "bitrot", (2, 0), |o| any(o.disk_faults && o.disk.is_some())),
        kind(FaultKind::LateReplies, "lateanswers", (2, 3), |o| any(o.few_rids.is_some() && o.router().is_none())),
        kind(FaultKind::SlowStep, "slowstep", (1, 4), |o| any(o.slow_steps && o.mode != Mode::Unreplicated)),
        kind(FaultKind::Outage, "outage", (3, 4), |o| o.outage_min().is_some().into()),
        kind(FaultKind::Tail, "tail", (4, 2), |o| {
            if o.tails && o.mode != Mode::Unreplicated && o.nodes > 2 { 2 } else { 0 }
        }),
        kind(FaultKind::PowerLoss, "powerloss", (1, 0), |o| any(o.loses_power())),
        kind(FaultKind::VoteRot, "voterot", (3, 0), |o| any(o.vote_rot && o.disk.is_some())),
        kind(FaultKind::Squeeze, "squeeze", (2, 4), |o| any(o.storage.is_small && o.disk.is_some())),
    ];

impl FaultKind {
    /// Returns the name of this fault kind on the command line.
    pub fn name(self) -> &'static str {
        PROFILES.iter().find(|profile| profile.kind == self).expect("every kind has a profile").name
    }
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
        let digits = text.find(|c: char| c.is_ascii_digit()).unwrap_or(text.len());
        let (name, number) = text.split_at(digits);
        let kind = PROFILES.iter().find(|profile| profile.name == name).map(|profile| profile.kind);
        let number = number.parse().ok().filter(|number| *number > 0);
        match (kind, number) {
            (Some(kind), Some(number)) => Ok(Self { kind, number }),
            _ => {
                let names: Vec<&str> = PROFILES.iter().map(|profile| profile.name).collect();
                Err(format!("unknown fault '{text}'; use a kind ({}) followed by a number from 1", names.join(", ")))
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
