//! A request's way through a node, apart from its ordering and replication.
//!
//! | Part | Owns |
//! |---|---|
//! | [`bodies`] | bodies that wait for an entry, and missing ones |
//! | [`execution`] | the progress of the applier, panics, comparison of states |
//! | [`intake`] | requests of clients, refusals, the quota, reports to gateways |
//! | [`reads`] | reads without an entry of their own |
//! | [`local_reads`] | reads that the node's own process makes |
//! | [`load`] | how long work waits, and whether the group is overloaded |
//!
//! A part uses only those above it.

pub(super) mod bodies;
pub(super) mod execution;
pub(super) mod intake;
pub(super) mod load;
pub(super) mod local_reads;
pub(super) mod reads;
