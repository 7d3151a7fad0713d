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
    /// The leader, perhaps with one follower, is cut off from the other nodes for a whole election.
    Isolation,
    /// Some kinds of messages to a node, or copies of them, arrive much later.
    Straggler,
    /// A node is paused for a while.
    Pause,
    /// A node is killed.
    Kill,
    /// The connections between a node and some others break, although all processes live.
    Break,
    /// A clock jumps ahead.
    Jump,
    /// A clock is set back, and stands still.
    Stall,
    /// A durable node crashes between any two outputs, and restarts.
    Crash,
    /// All durable nodes lose power at once.
    Blackout,
    /// A disk is full for a while. Its node stops, and restarts when there is space.
    DiskFull,
    /// A disk fails for a while.
    DiskFailure,
    /// All disks are slow for a while, or one hangs.
    SlowDisks,
    /// A node joins the group.
    Join,
    /// A member is removed.
    Leave,
    /// A member loses its state and returns as another incarnation.
    Replace,
    /// Leadership is transferred.
    Transfer,
    /// A node gets another address. The name server follows after a while.
    Move,
    /// Multicast fails for a while, for one process or for all.
    NoMulticast,
    /// A client moves behind another NAT, or behind none.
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
    /// The data of a node is replaced by an old copy.
    Rollback,
    /// A setting of the cluster changes, and the configuration of a host contradicts it.
    Setting,
    /// A service is slow or hangs for a while.
    SlowService,
    /// The time of day of some hosts is set wrong.
    WrongDate,
    /// A node has no room for snapshots for a while.
    ArchiveFull,
}

impl FaultKind {
    /// All kinds.
    pub const ALL: [Self; 35] = [
        Self::Split,
        Self::OneWay,
        Self::Partial,
        Self::Isolation,
        Self::Straggler,
        Self::Pause,
        Self::Kill,
        Self::Break,
        Self::Jump,
        Self::Stall,
        Self::Crash,
        Self::Blackout,
        Self::DiskFull,
        Self::DiskFailure,
        Self::SlowDisks,
        Self::Join,
        Self::Leave,
        Self::Replace,
        Self::Transfer,
        Self::Move,
        Self::NoMulticast,
        Self::Nat,
        Self::AggCrash,
        Self::AggPause,
        Self::AggCut,
        Self::AggTwin,
        Self::GatewayCrash,
        Self::GatewayPause,
        Self::GatewayCut,
        Self::Forgery,
        Self::Rollback,
        Self::Setting,
        Self::SlowService,
        Self::WrongDate,
        Self::ArchiveFull,
    ];

    /// Returns the name that overrides use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Split => "split",
            Self::OneWay => "oneway",
            Self::Partial => "partial",
            Self::Isolation => "isolation",
            Self::Straggler => "straggler",
            Self::Pause => "pause",
            Self::Kill => "kill",
            Self::Break => "break",
            Self::Jump => "jump",
            Self::Stall => "stall",
            Self::Crash => "crash",
            Self::Blackout => "blackout",
            Self::DiskFull => "diskfull",
            Self::DiskFailure => "diskfailure",
            Self::SlowDisks => "slowdisks",
            Self::Join => "join",
            Self::Leave => "leave",
            Self::Replace => "replace",
            Self::Transfer => "transfer",
            Self::Move => "move",
            Self::NoMulticast => "nomulticast",
            Self::Nat => "nat",
            Self::AggCrash => "aggcrash",
            Self::AggPause => "aggpause",
            Self::AggCut => "aggcut",
            Self::AggTwin => "aggtwin",
            Self::GatewayCrash => "gatewaycrash",
            Self::GatewayPause => "gatewaypause",
            Self::GatewayCut => "gatewaycut",
            Self::Forgery => "forgery",
            Self::Rollback => "rollback",
            Self::Setting => "setting",
            Self::SlowService => "slowservice",
            Self::WrongDate => "wrongdate",
            Self::ArchiveFull => "archivefull",
        }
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
        let kind = FaultKind::ALL.into_iter().find(|kind| kind.name() == name);
        let number = number.parse().ok().filter(|number| *number > 0);
        match (kind, number) {
            (Some(kind), Some(number)) => Ok(Self { kind, number }),
            _ => {
                let names: Vec<&str> = FaultKind::ALL.into_iter().map(FaultKind::name).collect();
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

impl FaultKind {
    /// Returns the maximum number of faults of this kind in a run.
    pub(super) fn count_max(self, options: &Options) -> u32 {
        let durable = options.disk.is_some();
        let any = |wanted: bool| if wanted { FAULTS_MAX } else { 0 };
        match self {
            Self::Split => any(options.splits),
            Self::OneWay => any(options.one_way),
            Self::Partial => any(options.partial),
            Self::Isolation => any(options.isolations),
            Self::Straggler => any(options.stragglers),
            Self::Pause => any(options.pauses),
            Self::Kill => options.kills.into(),
            Self::Break => any(options.breaks),
            Self::Jump => any(!options.jump_max.is_zero()),
            Self::Stall => any(!options.stall_max.is_zero()),
            // A router's workers have no disks, but they restart all the same.
            Self::Crash => any(options.crashes && (durable || options.router().is_some())),
            Self::Blackout => any(options.blackouts && durable),
            Self::DiskFull | Self::DiskFailure => any(options.disk_faults && durable),
            Self::SlowDisks => any(options.slow_disks && durable),
            Self::Join => any(options.joins),
            Self::Leave => any(options.leaves),
            Self::Replace => any(options.replaces),
            Self::Transfer => any(options.transfers),
            // Only a log spreads new addresses, and only clients with a session ask for them.
            Self::Move => any(options.moves && options.mode != Mode::Unreplicated && options.plain_clients == 0),
            Self::NoMulticast => any(options.multicast_failures && !options.unicast),
            Self::Nat => any(options.nats && options.clients > 0 && options.router().is_none()),
            Self::AggCrash => any(options.aggregator_crashes && options.aggregators() > 0),
            Self::AggPause => any(options.aggregator_pauses && options.aggregators() > 0),
            Self::AggCut => any(options.aggregator_cuts && options.aggregators() > 0),
            Self::AggTwin => any(options.aggregator_twins && options.aggregators() > 0),
            Self::GatewayCrash => any(options.gateway_crashes && options.has_frontend()),
            Self::GatewayPause => any(options.gateway_pauses && options.has_frontend()),
            Self::GatewayCut => any(options.gateway_cuts && options.has_frontend()),
            Self::Forgery => any(options.forgeries),
            Self::Rollback => any(options.rolls_back()),
            Self::Setting => any(options.settings),
            Self::SlowService => any(options.slow_services),
            Self::WrongDate => any(options.wrong_dates),
            Self::ArchiveFull => any(options.disk_faults),
        }
    }

    /// Returns the mean interval between two faults of this kind and their mean duration, both in
    /// units of [`Options::fault_every`].
    pub(super) fn pace(self) -> (u32, u32) {
        match self {
            Self::Split | Self::OneWay | Self::Partial => (4, 5),
            Self::Isolation => (6, 1),
            Self::Straggler => (2, 5),
            Self::Pause => (6, 6),
            Self::Kill | Self::Jump | Self::Stall | Self::Break => (6, 0),
            Self::Crash => (3, 2),
            Self::Blackout => (12, 2),
            Self::DiskFull | Self::DiskFailure => (10, 4),
            Self::SlowDisks => (8, 4),
            Self::Join | Self::Leave | Self::Replace => (3, 0),
            Self::Transfer => (4, 0),
            Self::Move => (6, 3),
            Self::NoMulticast => (8, 10),
            Self::Nat => (4, 0),
            Self::AggCrash => (4, 2),
            Self::AggPause | Self::AggTwin => (4, 4),
            Self::AggCut => (4, 5),
            Self::GatewayCrash => (6, 3),
            Self::GatewayPause => (8, 3),
            Self::GatewayCut => (6, 5),
            Self::Forgery => (1, 0),
            Self::Rollback => (2, 0),
            Self::Setting => (4, 0),
            Self::SlowService => (4, 5),
            Self::WrongDate => (5, 0),
            Self::ArchiveFull => (6, 5),
        }
    }
}
