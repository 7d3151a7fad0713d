//! Tools that only this project uses: its swarm (randomized simulation runs), the harness for its
//! scripted scenarios, and the benchmarks that produce its published figures. The program
//! `hovercraft` and the tests link them, but users' programs do not.
//!
//! The modules of the feature `sim` are as deterministic as the simulator.

#![deny(unsafe_code)]

#[cfg(feature = "bench")]
#[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "benchmarks run real processes")]
pub mod bench;
#[cfg(feature = "sim")]
pub mod blobs;
#[cfg(feature = "sim")]
pub mod fuzz;
#[cfg(feature = "sim")]
pub mod overload;
#[cfg(feature = "sim")]
pub mod scenario;
#[cfg(feature = "sim")]
pub mod swarm;
#[cfg(feature = "sim")]
pub mod workers;

#[cfg(feature = "sim")]
pub use scenario::Scenario;
