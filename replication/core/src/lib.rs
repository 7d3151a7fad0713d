//! The replication protocol as deterministic state machines.
//!
//! This crate performs no I/O: it opens no socket or file, reads no clock, starts no thread and has
//! no source of randomness but the seeds in its configuration.
//!
//! [`Node`] is a member of a group, [`applier::Applier`] executes the log, and [`client::Endpoint`]
//! is a client. Each takes datagrams, events and the time as arguments, and returns what the driver
//! must do. There are two drivers: the `hovercraft-runtime` crate, and the simulator. The commands
//! of operators and the start of a node are in `hovercraft-admin`. Services use the `hovercraft`
//! crate instead of this one.
//!
//! The modules have an order, and each imports only earlier ones. `.ci/layers` lists and checks it.

#![forbid(unsafe_code)]

#[macro_use(guard, invariant, verify)]
extern crate r2p2;

/// Whether the named mutation (a deliberate bug) is active; see `mutation`. Only test builds have
/// mutations. In all other builds the macro expands to `false`, so the bug is not compiled.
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

/// Expands to the required items of a `Service` whose requests do nothing, for tests that need only
/// its state or its callbacks.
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
pub mod client;
mod collections;
pub mod config;
pub mod consensus;
pub mod file_system;
mod flow;
pub mod id;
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
pub mod requests;
mod restore;
pub mod service;
pub mod session;
mod small_bytes;
pub mod snapshot;
pub mod storage;
pub mod table;

pub use config::{Limits, Mode, NodeConfig, Timing};
pub use hovercraft_multicast::Format;
pub use id::{ClusterId, GroupId, Incarnation, LogIndex, MemberId, NodeId, Term};
pub use log::settings::{Settings, Skip};
pub use membership::{Addresses, Membership};
pub use node::{Destination, Node, Output};
pub use position::{ParsePositionError, Position};
pub use r2p2::Instant;
pub use service::{
    Class, ClientId, Context, IntoStateMachine, QueryContext, Reply, Service, SessionEnd,
    SnapshotView, StateMachine, TooManyTimers, UnixTime,
};

/// Names and version numbers of the layouts of messages and state that this program writes.
pub const LAYOUTS: [(&str, u16); 2] = [
    ("messages", message::VERSION as u16),
    ("state", applier::frozen::VERSION),
];
