//! Randomized runs, in which a seed determines the cluster, limits, workload and faults
//! ([`Options`]).
//!
//! A run has three phases. While faults are active, only safety is checked. Once they end, a
//! majority must recover and answer every client. Finally, the cluster must perform as well as a
//! new one and survive the loss of its leader. [`FurtherPhases`] may follow.
//!
//! Each module depends only on those above it:
//!
//! | Module | Contents |
//! |---|---|
//! | [`options`] | Everything that a seed determines, including the fault schedule |
//! | `case` | A seed and its command-line overrides |
//! | [`operators`] | Simulated operators, which run the real commands in a [`terminal`] |
//! | `service` | The service under test, and the checks that don't need a model of it |
//! | `workload` | Client operations |
//! | [`faults`] | Starts and ends the scheduled faults |
//! | [`phases`] | Drives one run to its [`Verdict`] |
//! | `simulation` | Runs the cases of one service |
//! | [`search`] | Picks seeds and shrinks failing runs |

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
pub use case::overrides::{OverrideError, Overrides};
pub use options::{Fault, FaultId, FaultKind, Options, Schemas, UnknownFault};
pub use phases::FurtherPhases;
pub use report::Report;
pub use search::explorer::{Explorer, PlannedRun};
pub use seeds::seed_of;
pub use timing::{HEAL_BOUND, POLL_INTERVAL, STALL_LIMIT, StallTimer};
pub use verdict::{Verdict, VerdictKind};
