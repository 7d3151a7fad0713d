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

pub use forger::Forger;
