//! Identifiers of nodes, members, groups, clusters, terms and log entries.
//!
//! They are defined in [`hovercraft_multicast::id`], because the aggregator and the gateway use
//! them too.

pub use hovercraft_multicast::id::{ClusterId, GroupId, Incarnation, LogIndex, MemberId, NodeId, Term};
