//! The project's own swarm of randomized simulation runs: its test service, and the extra phases
//! that follow the standard phases.
//!
//! After a clean run, some seeds continue with a second cluster. They overload it ([`Overload`]),
//! let a follower catch up ([`CatchUp`]), or stop and start its nodes in all ways ([`Starts`]).
//! Others restore or recover it ([`Timelines`]), or replace its keys ([`Rekeying`]). Some compare
//! execution with and without worker threads on [random logs](crate::workers::logs).

mod catch_up;
mod ledger;
pub mod model;
mod overload;
mod phases;
mod registers;
mod rekeying;
mod reminders;
mod rows;
mod starts;
mod timelines;
mod typed;
mod witness;

use simulator::World;
use simulator::swarm::{Case, Report, Verdict};

pub use catch_up::{CatchUp, Missed};
pub use overload::{Bottleneck, Overload};
pub use registers::{LongRegisters, check_of, registers};
pub use rekeying::Rekeying;
pub use starts::Starts;
pub use timelines::Timelines;

/// Executes the randomized simulation run that `seed` determines, and returns its report.
pub fn run(seed: u64) -> Report {
    registers().run(&Case::of(seed))
}

/// Returns the verdict on a phase that has ended in `world`. `stall` says what did not finish.
fn verdict_on(world: &World, stall: Option<String>) -> Verdict {
    match (world.observer().violation(), stall) {
        (Some(violation), _) => Verdict::Safety(violation.clone()),
        (None, Some(what)) => Verdict::Liveness(what),
        (None, None) => Verdict::Clean,
    }
}
