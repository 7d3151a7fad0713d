//! The project's own swarm: a test service, and extra phases that follow the standard ones.
//!
//! After a clean run, some seeds continue with a second cluster. They overload it ([`Overload`]),
//! let a follower catch up ([`CatchUp`]), stop and start its nodes ([`Starts`]), restore or recover
//! it ([`Timelines`]), rotate its keys ([`Rekeying`]), give its service a bug ([`Bugs`]), or let
//! its calls fail ([`FailedCalls`]). Others compare a typed service with a model ([`Scripts`]), or
//! execution with and without worker threads on [random logs](crate::workers::logs).

mod bugs;
mod catch_up;
mod dice;
mod failed_calls;
mod fragile;
mod ledger;
pub mod model;
mod overload;
mod phases;
mod registers;
mod rekeying;
mod reminders;
mod rows;
mod scans;
mod scripts;
mod starts;
mod timelines;
mod typed;
mod witness;

use simulator::World;
use simulator::swarm::{Case, Report, Verdict};

pub use bugs::{Bug, Bugs};
pub use catch_up::{CatchUp, Missed};
pub use failed_calls::FailedCalls;
pub use overload::{Bottleneck, Overload};
pub use registers::{LongRegisters, check_of, registers};
pub use rekeying::Rekeying;
pub use scripts::Scripts;
pub use starts::Starts;
pub use timelines::Timelines;

/// Simulates the run for `seed`.
pub fn run(seed: u64) -> Report {
    registers().run(&Case::of(seed))
}

/// Returns a finished phase's verdict. `stall` describes what failed to complete, if anything.
fn verdict_on(world: &World, stall: Option<String>) -> Verdict {
    match (world.observer().violation(), stall) {
        (Some(violation), _) => Verdict::Safety(violation.clone()),
        (None, Some(what)) => Verdict::Liveness(what),
        (None, None) => Verdict::Clean,
    }
}
