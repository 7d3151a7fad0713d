//! The replication protocol as deterministic state machines.
//!
//! This crate performs no I/O, reads no clocks and spawns no threads. All randomness comes from the
//! seeds in its configuration.
//!
//! [`Node`] is a member of a group, [`applier::Applier`] executes the log, and [`client::Endpoint`]
//! is a client. Each turns datagrams, events and the time into actions for its driver:
//! `hovercraft-runtime` or the simulator. To write a service, use the `hovercraft` crate instead.

#![forbid(unsafe_code)]

#[macro_use(guard, invariant, verify)]
extern crate r2p2;

/// Whether one of the given mutants is active.
#[cfg(feature = "mutations")]
macro_rules! mutated {
    ($($mutation:ident)|+) => {
        matches!(crate::mutation::active(), Some($(crate::mutation::Mutation::$mutation)|+))
    };
}
#[cfg(not(feature = "mutations"))]
macro_rules! mutated {
    ($($mutation:ident)|+) => {
        false
    };
}

#[cfg(test)]
macro_rules! unit_requests {
    () => {
        type Request = ();
        type Reply = ();
        type Event = ();

        fn classify((): &()) -> crate::Class {
            crate::Class::Write
        }

        fn apply(&mut self, (): (), _: &mut crate::Context<'_>) {}

        fn query(&self, (): (), _: &crate::QueryContext) {}
    };
}

pub mod admin;
pub mod applier;
pub mod backup;
pub mod checkpoint;
pub mod client;
mod collections;
pub mod config;
pub mod consensus;
pub mod file_system;
mod flow;
pub mod id;
pub mod in_flight;
pub mod log;
pub mod membership;
pub mod message;
mod mixing;
#[cfg(feature = "mutations")]
pub mod mutation;
pub mod node;
mod panics;
mod position;
pub mod reasons;
mod restore;
pub mod service;
pub mod session;
mod small_bytes;
pub mod snapshot;
pub mod storage;

pub use config::{Limits, Mode, NodeConfig, Timing};
pub use hovercraft_multicast::Format;
pub use id::{ClusterId, GroupId, Incarnation, LogIndex, MemberId, NodeId, Term};
pub use log::settings::{Revocation, Settings, Skip};
pub use membership::{Addresses, Membership};
pub use node::{Destination, Node, Output};
#[doc(hidden)]
pub use panics::note_panic_location;
pub use position::{ParsePositionError, Position};
pub use r2p2::Instant;
pub use service::{
    Class, ClientId, Context, IntoStateMachine, QueryContext, Reply, Service, SessionEnd,
    SnapshotView, StateMachine, TooManyTimers, UnixTime,
};

/// Names and versions of the message and state layouts that this build writes.
pub const LAYOUTS: [(&str, u16); 2] = [
    ("messages", message::VERSION as u16),
    ("state", applier::frozen::VERSION),
];
