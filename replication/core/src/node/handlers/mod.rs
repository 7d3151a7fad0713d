//! Stateless control flow between the [`Parts`](super::parts::Parts) of a node.
//!
//! Each module calls only those after it in this order: [`unreplicated`], [`repairing`],
//! [`messages`], [`timeouts`], [`stored_state`], [`replication`] (**the main path**),
//! [`slow_reads`], [`direct_reads`], [`commands`], [`elections`].

pub(super) mod commands;
pub(super) mod direct_reads;
pub(super) mod elections;
pub(super) mod messages;
pub(super) mod repairing;
pub(super) mod replication;
mod slow_reads;
pub(super) mod stored_state;
pub(super) mod timeouts;
pub(super) mod unreplicated;
pub(super) mod verdicts;
mod waiting_reads;
