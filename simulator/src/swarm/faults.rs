//! Temporary faults of a run. They are drawn before the run starts.
//!
//! Each kind has its own random stream, and each fault its own seed. So removing one fault changes
//! nothing else in the run.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use hovercraft_core::Mode;
use rand::Rng;
use rand::rngs::SmallRng;

use super::options::Options;
use crate::streams::stream;

/// Maximum number of faults of one kind in a run.
pub const FAULTS_MAX: u32 = 1_000;

/// Kinds of faults.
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

    /// Returns the maximum number of faults of this kind in a run.
    fn count_max(self, options: &Options) -> u32 {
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
    fn pace(self) -> (u32, u32) {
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

/// A fault of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault {
    /// Name of the fault.
    pub id: FaultId,
    /// Time at which it starts, from the start of the run.
    pub at: Duration,
    /// Duration, or zero if the fault does not end by itself.
    pub lasts: Duration,
    /// Seed for all details of the fault, such as the affected nodes.
    pub seed: u64,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {:.1} ms", self.id, self.at.as_secs_f64() * 1e3)?;
        if self.lasts > Duration::ZERO { write!(f, " for {:.1} ms", self.lasts.as_secs_f64() * 1e3) } else { Ok(()) }
    }
}

/// Returns the faults of a run, in the order in which they start.
pub fn schedule(options: &Options) -> Vec<Fault> {
    let mut faults = Vec::new();
    for kind in FaultKind::ALL {
        let (every, lasts) = kind.pace();
        let mut rng = stream(options.seed, kind.name(), 0);
        let mut at = Duration::ZERO;
        for number in 1..=kind.count_max(options) {
            at += wait(&mut rng, options.fault_every * every);
            let lasts = if lasts == 0 { Duration::ZERO } else { wait(&mut rng, options.fault_every * lasts) };
            let lasts = if kind == FaultKind::Isolation { lasts + options.tick * 20 } else { lasts };
            let fault = Fault { id: FaultId { kind, number }, at, lasts, seed: rng.random() };
            if at >= options.fault_time {
                break;
            }
            if options.only.as_ref().is_none_or(|only| only.contains(&fault.id)) {
                faults.push(fault);
            }
        }
    }
    faults.sort_by_key(|fault| (fault.at, fault.id));
    faults
}

/// Draws a duration with this mean. It is never zero.
pub(super) fn wait(rng: &mut SmallRng, mean: Duration) -> Duration {
    Duration::from_nanos(1 + rng.random_range(0..=2 * mean.as_nanos() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> Options {
        let every = |options: &Options| options.splits && options.partial && options.pauses && options.kills > 0;
        (0..)
            .map(Options::draw)
            .find(|options| every(options) && schedule(options).len() > 8)
            .expect("some seed draws these faults")
    }

    #[test]
    fn removing_faults_leaves_the_others_unchanged() {
        let options = options();
        let all = schedule(&options);
        assert!(all.is_sorted_by_key(|fault| fault.at));
        let some: Vec<Fault> = all.iter().copied().step_by(2).collect();
        let only = Some(some.iter().map(|fault| fault.id).collect());
        assert_eq!(schedule(&Options { only, ..options.clone() }), some);
        let without = schedule(&Options { pauses: false, fault_time: options.fault_time / 2, ..options.clone() });
        let half = |fault: &&Fault| fault.id.kind != FaultKind::Pause && fault.at < options.fault_time / 2;
        assert_eq!(without, all.iter().filter(half).copied().collect::<Vec<_>>());
    }

    #[test]
    fn fault_names_can_be_parsed() {
        for fault in schedule(&options()) {
            assert_eq!(fault.id.to_string().parse(), Ok(fault.id));
        }
        for wrong in ["", "pause", "pause0", "3", "snow3", "pause-1", "pause99999999999"] {
            assert!(wrong.parse::<FaultId>().is_err(), "{wrong}");
        }
    }
}
