//! Stateless control flow between the [`Parts`](super::parts::Parts) of a node.
//!
//! | Module | Handles |
//! |---|---|
//! | [`unreplicated`] | Requests and timeouts of an unreplicated node |
//! | [`repairing`] | The few inputs accepted during a storage repair |
//! | [`messages`] | Peer message dispatch and slow-path messages |
//! | [`timeouts`] | Timers and ticks |
//! | [`snapshot_store`] | Snapshots, WAL reads and state hashes |
//! | [`replication`] | **The main path,** from request to execution |
//! | [`direct_reads`] | Reads without a log entry |
//! | [`commands`] | Membership, settings and leadership changes |
//! | [`elections`] | Leader suspicion and votes |
//!
//! Each module calls only those below it.

pub(super) mod commands;
pub(super) mod direct_reads;
pub(super) mod elections;
pub(super) mod messages;
pub(super) mod repairing;
pub(super) mod replication;
pub(super) mod snapshot_store;
pub(super) mod timeouts;
pub(super) mod unreplicated;
