//! A model of the replication protocol, checked exhaustively within small bounds.
//!
//! `docs/internals/model.md` explains the abstraction, and lists the bounds and the verified rules.
//! Start reading at `state.rs`, which has elections, replication and commits. `read.rs` adds reads
//! without a log entry, which are designed but not implemented yet.

#![cfg(test)]

mod config;
mod log;
mod nodes;
mod properties;
mod read;
mod state;
mod tests;
