//! Randomised runs. A seed determines cluster, limits, workload and faults ([`Options`]).
//!
//! A run has three phases. During the faults only safety is checked. Then the faults end, and a
//! majority must recover and answer all clients. In the third phase the cluster must work as well
//! as a new one, and survive the end of its leader. [`FurtherPhases`] may follow.
//!
//! Each of these modules depends only on those before it:
//!
//! | Module | Contents |
//! |---|---|
//! | [`options`] | Everything that a seed determines, including the schedule of faults |
//! | `case` | A seed, and the changes that the command line makes to its options |
//! | [`operators`] | Simulated operators, which run the real commands in a [`terminal`] |
//! | `service` | The service under test, and the checks that need no model of it |
//! | `workload` | The operations of the clients |
//! | [`faults`] | Starts and ends the scheduled faults |
//! | [`phases`] | Drives one run, and decides its [`Verdict`] |
//! | `simulation` | Executes the cases of one service |
//! | [`search`] | Chooses seeds, and shrinks failing runs |

mod case;
pub mod faults;
pub mod operators;
pub mod options;
pub mod phases;
mod report;
pub mod search;
mod seeds;
pub(crate) mod service;
pub(crate) mod simulation;
pub mod terminal;
mod timing;
mod verdict;
mod workload;

pub use case::Case;
pub use case::overrides::Overrides;
pub use options::{Fault, FaultId, FaultKind, Options, Schemas};
pub use phases::FurtherPhases;
pub use report::Report;
pub use search::explorer::Explorer;
pub use seeds::seed_of;
pub use timing::{HEAL_BOUND, LOOK_EVERY};
pub use verdict::{Verdict, VerdictKind};
