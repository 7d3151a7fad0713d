//! Runs the replication protocol of `hovercraft-core` on real machines: sockets, threads, disks, a
//! clock, the configuration file and blocking clients.
//!
//! This crate makes no protocol decisions; the cores in `hovercraft-core` do. Services and their
//! clients use crate `hovercraft`, which exports the few types that they need.

pub mod client;
pub mod config;
pub mod keys;
pub mod metrics;
mod network;
pub mod node;
pub mod roles;
pub mod storage;
mod system;

pub use network::bind::BindError;
pub use system::{entropy, file_watch, log_output, trusted};
