//! Temporary faults of a run. They are drawn before the run starts.
//!
//! Each kind has its own random stream, and each fault its own seed. So removing one fault changes
//! nothing else in the run.

use std::fmt;
use std::time::Duration;

use rand::Rng;
use rand::rngs::SmallRng;

use super::fault_kinds::{FaultId, FaultKind, PROFILES, Profile};
use super::options::Options;
use crate::streams::stream;

/// Maximum number of faults of one kind in a run.
pub const FAULTS_MAX: u32 = 1_000;

/// A fault of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault {
    /// Name of the fault.
    pub id: FaultId,
    /// Time at which the fault starts, measured from the start of the run.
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
    for &Profile { kind, name, pace: (every, lasts), count_max } in PROFILES {
        let mut rng = stream(options.seed, name, 0);
        let mut at = if options.tails && kind != FaultKind::Tail { options.tail_alone } else { Duration::ZERO };
        for number in 1..=count_max(options) {
            at += wait(&mut rng, options.fault_every * every);
            if kind == FaultKind::Tail && number == 1 && !options.tail_alone.is_zero() {
                at = at.min(options.tick * 5);
            }
            let lasts = if lasts == 0 { Duration::ZERO } else { wait(&mut rng, options.fault_every * lasts) };
            let lasts = match kind {
                FaultKind::Isolation => lasts + options.tick * 20,
                FaultKind::Tail if number % 2 == 1 => lasts + options.tick * 70,
                FaultKind::Tail => lasts + options.tick * 40,
                FaultKind::Outage => lasts + options.outage_min().unwrap_or_default(),
                _ => lasts,
            };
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
