//! Deterministic simulation of whole clusters.
//!
//! [`World`] runs the real cores in virtual time, and the [`checkers`] watch for invariant
//! violations. The [`history`] crate decides whether a correct system could have produced what the
//! clients saw. Nothing here reads a clock, and all randomness derives from one seed.

#![forbid(unsafe_code)]

mod addresses;
pub mod bundles;
pub mod check;
pub mod checkers;
mod engine;
mod event;
pub mod flight;
pub mod network;
pub mod page;
pub mod panics;
pub mod pcap;
mod probe;
pub mod recording;
pub mod registers;
pub mod schedule;
#[cfg(feature = "shell")]
pub mod shell;
pub mod streams;
pub mod swarm;
pub mod twin;
pub mod world;

/// Re-exported for tests that generate requests.
pub use rand;

pub use check::{Check, Simulation, check};
pub use flight::{Flight, Party};
pub use network::{Latency, NetworkConfig};
pub use registers::Registers;
pub use world::{World, WorldConfig};
