//! The control flow between the parts of a node. A handler borrows the
//! [`Parts`](super::parts::Parts) for one input, and has no state of its own.
//!
//! | module | handles |
//! |---|---|
//! | [`unreplicated`] | requests and timeouts of a node without a group |
//! | [`repairing`] | the few inputs that a node takes while it repairs its storage |
//! | [`messages`] | messages of other nodes: it passes on those of replication, and handles the rare ones |
//! | [`timeouts`] | timers, and the work of each tick |
//! | [`snapshot_store`] | snapshots, reads from the journal, and hashes of the state |
//! | [`replication`] | **the path of every operation,** from its request to its execution |
//! | [`direct_reads`] | reads without a log entry |
//! | [`commands`] | changes of members, settings and leader |
//! | [`elections`] | suspicion of the leader, and votes |
//!
//! A module calls only those below it.

pub(super) mod commands;
pub(super) mod direct_reads;
pub(super) mod elections;
pub(super) mod messages;
pub(super) mod repairing;
pub(super) mod replication;
pub(super) mod snapshot_store;
pub(super) mod timeouts;
pub(super) mod unreplicated;
