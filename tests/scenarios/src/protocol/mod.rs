//! Hand-written failure schedules for the protocol.
//!
//! Each test drives a simulated cluster through a sequence of events that could lose, duplicate or
//! stall an operation. Its doc comment describes the schedule, and each module links to the rules
//! that it tests, which start at docs/internals/protocol.md. The scenarios in [`crate::random`]
//! generate their parameters from seeds instead.
//!
//! To run one test, or all tests in a module, pass its name as a filter:
//!
//! ```text
//! cargo test -p scenarios a_reused_rid_names_a_new_request
//! cargo test -p scenarios protocol::clients
//! ```

pub(crate) mod clients;
mod execution;
mod leadership;
mod logging;
mod membership;
mod network;
mod operator;
mod replication;
mod security;
mod storage;
mod time;
mod upgrades;
