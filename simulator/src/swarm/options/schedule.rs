//! The fault schedule, which is generated before the run starts.
//!
//! Each kind has its own random stream and each fault its own seed, so removing a fault doesn't
//! change the others.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;

use super::fault_kinds::{FaultId, LastingFault};
use super::random::Sampler;

pub(crate) const FAULTS_PER_KIND_MAX: u32 = 1_000;

/// Duration and pace of the fault phase.
#[derive(Clone, PartialEq, Debug)]
pub struct ScheduleOptions {
    /// Duration of the fault phase.
    pub fault_time: Duration,
    /// Time unit for fault intervals and durations, which each kind scales.
    pub fault_every: Duration,
    /// If set, only these temporary faults happen.
    pub only: Option<BTreeSet<FaultId>>,
    /// A fault that never ends, if the group can tolerate it.
    pub lasting: Option<LastingFault>,
}

impl ScheduleOptions {
    pub(super) fn generate(sampler: Sampler) -> Self {
        Self {
            fault_time: sampler.micros("fault time", 100_000..=2_000_000),
            fault_every: sampler.micros("fault every", 5_000..=150_000),
            only: None,
            lasting: if has_lasting_fault(sampler) {
                *sampler.pick("lasting fault", &WEIGHTED_LASTING_FAULTS)
            } else {
                None
            },
        }
    }

    pub(super) fn allows(&self, id: FaultId) -> bool {
        self.only.as_ref().is_none_or(|only| only.contains(&id))
    }
}

pub(super) fn has_lasting_fault(sampler: Sampler) -> bool {
    sampler.chance("lasting", 0.4)
}

const WEIGHTED_LASTING_FAULTS: [Option<LastingFault>; 7] = [
    Some(LastingFault::Deaf),
    Some(LastingFault::Deaf),
    Some(LastingFault::NoMulticast),
    Some(LastingFault::OneWayCut),
    Some(LastingFault::Cut),
    Some(LastingFault::Deaf),
    Some(LastingFault::SlowDisk),
];

/// A scheduled fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault {
    /// Kind and number.
    pub id: FaultId,
    /// Start time, relative to the start of the run.
    pub at: Duration,
    /// Duration, or zero if the fault doesn't end by itself.
    pub lasts: Duration,
    /// Determines the details, such as the affected nodes.
    pub seed: u64,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {:.1} ms", self.id, self.at.as_secs_f64() * 1e3)?;
        if self.lasts > Duration::ZERO {
            write!(f, " for {:.1} ms", self.lasts.as_secs_f64() * 1e3)?;
        }
        Ok(())
    }
}

pub(crate) fn random_delay(rng: &mut SmallRng, mean: Duration) -> Duration {
    Duration::from_nanos(1 + rng.random_range(0..=2 * mean.as_nanos() as u64))
}
