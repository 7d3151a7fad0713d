//! Limits the requests in flight behind a gateway or router. Each admitted request holds a *credit*
//! until a FEEDBACK message reports it as answered, or its deadline passes.
//!
//! Credits are tracked per RPC id rather than as a count, so duplicate or forged FEEDBACK can't
//! corrupt the total. See docs/internals/protocol/flow-control.md.

mod expiring_map;
mod ledger;

#[cfg(test)]
mod tests;

pub(crate) use expiring_map::ExpiringMap;
pub use ledger::{Credit, Credits, CreditsCounters, RpcId};
