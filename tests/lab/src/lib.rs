//! Internal tools of the HovercRaft project: its swarm of randomized simulations, the harness for
//! scripted scenarios, and the benchmarks behind the published figures.
//!
//! `cargo lab` runs the swarm and the benchmarks. No published crate depends on this one.
//!
//! Everything outside the `cli` feature is as deterministic as the simulator.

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
pub mod diary;
pub mod fuzz;
pub mod overload;
pub mod scenario;
pub mod swarm;
pub mod workers;

pub use scenario::{Scenario, Setup};
