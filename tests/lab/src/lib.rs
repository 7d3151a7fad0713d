//! Tools that only this project uses: its swarm (randomized simulation runs), the harness for its
//! scripted scenarios, and the benchmarks that produce its published figures. No published crate
//! depends on them. `cargo lab` runs the swarm and the benchmarks.
//!
//! All modules except those of the `cli` feature are as deterministic as the simulator.

#![deny(unsafe_code)]

#[cfg(feature = "cli")]
#[allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "benchmarks run real processes"
)]
mod bench;
pub mod blobs;
#[cfg(feature = "cli")]
pub mod cli;
pub mod fuzz;
pub mod overload;
pub mod scenario;
pub mod swarm;
pub mod workers;

pub use scenario::Scenario;
