//! Randomised runs. A seed determines cluster, limits, workload and faults ([`Options`]).
//!
//! A run has three phases. During the faults only safety is checked. Then the faults end, and a
//! majority must recover and answer all clients. In the third phase the cluster must work as well as
//! a new one, and survive the end of its leader. Some runs then overload a second cluster
//! ([`Overload`]), let a follower of one catch up ([`CatchUp`]), or end and start its nodes in all ways
//! ([`Starts`]). Others restore or recover one ([`Histories`]), or replace its keys ([`Rekeying`]).
//! Each run ends with an [`Exercise`].

mod background_work;
mod backups;
mod budget;
mod bundles;
pub(crate) mod case;
mod catch_up;
pub mod coverage;
mod damage;
mod description;
mod drill;
mod events;
mod exercises;
mod explorer;
mod fault_kinds;
pub mod faults;
mod forger;
mod histories;
mod injector;
mod intruder;
mod lasting;
mod ledger;
pub mod model;
#[cfg(feature = "mutations")]
pub mod mutants;
mod neighbour;
mod network;
mod operator;
pub(crate) mod options;
mod overload;
pub mod overrides;
mod partitions;
mod paths;
pub(crate) mod phases;
mod random;
mod recipes;
mod recovery;
mod registers;
mod rekeying;
mod reminders;
mod rollout;
mod seal_faults;
mod service_faults;
mod sessions;
mod settings;
pub mod shrink;
mod starts;
mod stragglers;
mod tables;
mod terminal;
mod traps;
mod typed;
mod variation;
pub(crate) mod verdict;
mod witness;
mod workload;

pub use bundles::Bundles;
pub use case::Case;
pub use catch_up::{CatchUp, Missed};
pub use exercises::Exercise;
pub use explorer::Explorer;
pub use fault_kinds::{FaultId, FaultKind, LastingFault};
pub use faults::Fault;
pub use histories::Histories;
pub use options::Options;
pub use overload::{Bottleneck, Overload};
pub use overrides::Overrides;
pub use recovery::HEAL_BOUND;
pub use registers::{LongRegisters, registers};
pub use rekeying::Rekeying;
pub use starts::Starts;
pub use tables::Tables;
pub use typed::Schemas;
pub use verdict::{Report, Verdict, VerdictKind};

use crate::recording::{Recording, RecordingConfig};
use crate::streams::scramble;

/// Executes the run of a seed, with the project's own service.
pub fn run(seed: u64) -> Report {
    run_options(&Options::draw(seed))
}

/// Executes a run with these options.
pub fn run_options(options: &Options) -> Report {
    run_recorded(options, None).0
}

/// Executes a run, and records it if `recording` is set. A run that panics before its world exists
/// has no recording.
pub fn run_recorded(options: &Options, recording: Option<RecordingConfig>) -> (Report, Option<Recording>) {
    registers().run_options(options, recording)
}

/// Returns the seed of a swarm's run with this number.
pub fn seed_of(swarm: u64, number: u64) -> u64 {
    scramble(swarm.wrapping_add(number.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
}
