//! Temporary faults of a run. They are drawn before the run starts.
//!
//! Each kind has its own random stream, and each fault its own seed. So removing one fault changes
//! nothing else in the run.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use rand::Rng;
use rand::rngs::SmallRng;

use super::fault_kinds::{FaultId, LastingFault};
use super::random::Draw;

/// Maximum number of faults of one kind in a run.
pub(super) const FAULTS_MAX: u32 = 1_000;

/// The duration and pace of the fault phase.
#[derive(Clone, PartialEq, Debug)]
pub struct ScheduleOptions {
    /// Duration of the fault phase.
    pub fault_time: Duration,
    /// Unit of the intervals between faults and of their durations. Each kind has its own factors.
    pub fault_every: Duration,
    /// If set, only these temporary faults happen.
    pub only: Option<BTreeSet<FaultId>>,
    /// A fault that never ends, if the group can afford it.
    pub lasting: Option<LastingFault>,
}

impl ScheduleOptions {
    pub(super) fn draw(draw: Draw) -> Self {
        Self {
            fault_time: draw.micros("fault time", 100_000..=2_000_000),
            fault_every: draw.micros("fault every", 5_000..=150_000),
            only: None,
            lasting: if has_lasting_fault(draw) {
                *draw.pick("lasting fault", &LASTING)
            } else {
                None
            },
        }
    }

    /// Returns whether the run keeps this fault.
    pub(super) fn keeps(&self, id: FaultId) -> bool {
        self.only.as_ref().is_none_or(|only| only.contains(&id))
    }
}

/// Returns whether the seed asks for a fault that never ends.
pub(super) fn has_lasting_fault(draw: Draw) -> bool {
    draw.chance("lasting", 0.4)
}

/// Faults that never end, weighted by their probability.
const LASTING: [Option<LastingFault>; 7] = [
    Some(LastingFault::Deaf),
    Some(LastingFault::Deaf),
    Some(LastingFault::NoMulticast),
    Some(LastingFault::OneWayCut),
    Some(LastingFault::Cut),
    Some(LastingFault::Deaf),
    Some(LastingFault::SlowDisk),
];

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
        if self.lasts > Duration::ZERO {
            write!(f, " for {:.1} ms", self.lasts.as_secs_f64() * 1e3)
        } else {
            Ok(())
        }
    }
}

/// Draws a duration with this mean. It is never zero.
pub(crate) fn wait(rng: &mut SmallRng, mean: Duration) -> Duration {
    Duration::from_nanos(1 + rng.random_range(0..=2 * mean.as_nanos() as u64))
}
