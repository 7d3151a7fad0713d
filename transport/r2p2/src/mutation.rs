//! Deliberate bugs in the endpoints, which show that the simulator finds them. This module exists
//! only with the cargo feature `mutations`. Only test builds enable it.
//!
//! Crate `hovercraft-core` names and describes these bugs together with those of the nodes, and
//! activates them.

use std::cell::Cell;

/// A deliberate bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mutation {
    /// A client waits longer than its session lasts before it repeats a keep-alive.
    KeepAliveBacksOff,
    /// A client without a session takes any packet with the rid of its request for the answer.
    NoncesIgnored,
    /// A client takes the answer to an earlier keep-alive for that to the present one.
    UpdateNumbersIgnored,
    /// A client does not tell its application that the servers are silent.
    LostContactUntold,
    /// A new request with the id of a complete one gets no ACK.
    AcknowledgedIdsKept,
}

thread_local! {
    static ACTIVE: Cell<Option<Mutation>> = const { Cell::new(None) };
}

/// Activates a mutation in this thread, or deactivates it.
pub fn set(mutation: Option<Mutation>) {
    ACTIVE.set(mutation);
}

/// Returns the mutation that is active in this thread.
pub fn active() -> Option<Mutation> {
    ACTIVE.get()
}
