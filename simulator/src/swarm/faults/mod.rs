//! Fault injection.

mod ambushes;
pub(super) mod damage;
mod forger;
pub(super) mod injector;
mod intruder;
mod lasting;
pub(super) mod leaps;
mod moments;
pub(super) mod neighbour;
mod partitions;
mod paths;
mod seals;
mod service;
mod stragglers;
mod tails;

pub use damage::{UNAIDED_RECOVERY_TIMEOUT, return_lost_data};
pub use forger::Forger;
