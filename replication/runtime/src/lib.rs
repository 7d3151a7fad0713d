//! Runs the replication protocol of `hovercraft-core` on real machines: the sockets, threads, disks
//! and clock of a running node, and blocking clients.
//!
//! This crate makes no protocol decisions; the cores in `hovercraft-core` do. It has the code that
//! requests pass through, and `hovercraft-control` starts and administers it. Services and their
//! clients use crate `hovercraft`, which exports the few types that they need.

pub mod client;
pub mod metrics;
pub mod node;
pub mod periodic;
pub mod roles;
pub mod storage;
