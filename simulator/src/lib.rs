//! Deterministic simulation of whole clusters, with checkers for their behaviour.
//!
//! [`World`] runs the real cores in virtual time, driven by one seed. The crate [`history`] decides
//! whether a correct system could have produced what the clients saw.
//! Nothing here reads a clock or uses randomness that does not come from the seed.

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

/// Random numbers, for tests that draw requests.
pub use rand;

pub use check::{Check, Simulation, check};
pub use flight::{Flight, Party};
pub use network::{Latency, NetworkConfig};
pub use registers::Registers;
pub use world::{World, WorldConfig};
