//! Fault injection.

pub(super) mod damage;
mod forger;
pub(super) mod injector;
mod intruder;
mod lasting;
pub(super) mod leaps;
pub(super) mod neighbour;
mod partitions;
mod paths;
mod seals;
mod service;
mod stragglers;
mod tails;
mod traps;

pub use damage::{UNAIDED_RECOVERY_TIMEOUT, return_lost_data};
pub use forger::Forger;
