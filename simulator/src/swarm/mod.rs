//! Randomised runs. A seed determines cluster, limits, workload and faults ([`Options`]).
//!
//! A run has three phases. During the faults only safety is checked. Then the faults end, and a
//! majority must recover and answer all clients. In the third phase the cluster must work as well as
//! a new one, and survive the end of its leader. [`FurtherPhases`] may follow.

mod background_work;
pub mod backups;
pub mod budget;
mod bundles;
pub(crate) mod case;
pub mod coverage;
mod damage;
mod description;
mod disk_space;
pub mod events;
mod explorer;
mod fault_kinds;
pub mod faults;
pub mod forger;
mod injector;
mod intruder;
mod lasting;
pub mod late_commands;
mod leaps;
#[cfg(feature = "mutations")]
pub mod mutants;
mod neighbour;
mod network;
pub mod operator;
pub(crate) mod options;
pub mod overrides;
mod partitions;
mod paths;
pub(crate) mod phases;
pub(crate) mod quota;
pub mod random;
mod recipes;
pub mod recovery;
mod rollout;
mod seal_faults;
mod service_faults;
mod sessions;
mod settings;
pub mod shrink;
mod steady_state;
mod stragglers;
mod tables;
mod tails;
pub mod terminal;
mod traps;
mod variation;
pub(crate) mod verdict;
mod windows;
mod workload;

pub use bundles::Bundles;
pub use case::Case;
pub use explorer::Explorer;
pub use fault_kinds::{FaultId, FaultKind, LastingFault};
pub use faults::Fault;
pub use options::{Options, Schemas};
pub use overrides::Overrides;
pub use phases::FurtherPhases;
pub use recovery::HEAL_BOUND;
pub use tables::Tables;
pub use verdict::{Report, Verdict, VerdictKind};

use crate::streams::scramble;

/// Returns the seed of run `number` in the swarm (series of random runs) whose own seed is `swarm`.
pub fn seed_of(swarm: u64, number: u64) -> u64 {
    scramble(swarm.wrapping_add(number.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
}
