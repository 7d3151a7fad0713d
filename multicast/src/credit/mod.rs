//! Credits for requests that a gateway or router has forwarded and that are not answered yet
//! (docs/internals/protocol/flow-control.md).
//!
//! Each RPC id holds at most one credit, which has a deadline. The number of used credits is
//! therefore the number of RPC ids in the table, and FEEDBACK cannot corrupt it. FEEDBACK for an id
//! without a credit, or from an address that may not return it, is only counted. If FEEDBACK is
//! lost, the credit returns at its deadline.

mod expiring_map;
mod ledger;

#[cfg(test)]
mod tests;

pub(crate) use expiring_map::ExpiringMap;
pub use ledger::{Credits, CreditsCounters, Held, RpcId};
