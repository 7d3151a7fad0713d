//! Runs the replication protocol of `hovercraft-core` on real machines: sockets, threads, disks, a
//! clock, the configuration file and blocking clients.
//!
//! This crate makes no protocol decisions; the cores in `hovercraft-core` do. Services and their
//! clients use crate `hovercraft`, which exports the few types that they need.

pub mod archive;
pub mod backups;
mod bind;
pub mod client;
pub mod config;
mod entropy;
pub mod file_watch;
pub mod handoff;
pub mod keys;
pub mod local_user;
pub mod log_output;
pub mod metrics;
mod network;
pub mod node;
pub mod open_files;
pub mod roles;
pub mod storage;
pub mod telemetry;
pub mod trusted;

pub use bind::BindError;
