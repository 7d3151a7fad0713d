//! Runs `hovercraft-core` on real sockets, threads, disks and clocks, and provides the blocking
//! clients.
//!
//! This crate is the request path's I/O shell and makes no protocol decisions. `hovercraft-control`
//! starts and administers it. Services and clients should depend on the `hovercraft` crate, which
//! re-exports the types they need.

pub mod client;
pub mod metrics;
pub mod node;
pub mod periodic;
pub mod roles;
pub mod storage;
