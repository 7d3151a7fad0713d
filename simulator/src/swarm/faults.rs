//! Temporary faults of a run. They are drawn before the run starts.
//!
//! Each kind has its own random stream, and each fault its own seed. So removing one fault changes
//! nothing else in the run.

use std::fmt;
use std::time::Duration;

use hovercraft_core::Mode;
use rand::Rng;
use rand::rngs::SmallRng;

use super::fault_kinds::{FaultId, FaultKind};
use super::options::Options;
use crate::streams::stream;

/// Maximum number of faults of one kind in a run.
pub const FAULTS_MAX: u32 = 1_000;

impl FaultKind {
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
