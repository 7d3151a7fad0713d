//! Identifiers of nodes, members, groups, clusters, terms, log entries and programs.
//!
//! Most are defined in [`hovercraft_multicast::id`], because the aggregator and the gateway use
//! them too.

use std::fmt;

pub use hovercraft_multicast::id::{
    ClusterId, GroupId, Incarnation, LogIndex, MemberId, NodeId, Term,
};

/// The program that a node runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Program {
    /// Version of the service that the program implements.
    pub version: u32,
    /// Number that distinguishes this executable from others with the same service version; see
    /// [`NodeConfig::build`](crate::NodeConfig::build).
    pub build: u64,
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "version {} (build {:016x})", self.version, self.build)
    }
}
