//! A model of the replication protocol, checked exhaustively within small bounds.
//!
//! `docs/internals/model.md` explains the abstraction, and lists the bounds and the verified rules.
//! Start with `state.rs`, which covers elections, replication and commits. `read.rs` adds direct
//! reads.

#![cfg(test)]

mod config;
mod log;
mod nodes;
mod properties;
mod read;
mod state;
mod tests;
