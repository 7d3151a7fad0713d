//! Identifier types.

use std::fmt;

pub use hovercraft_multicast::id::{
    ClusterId, GroupId, Incarnation, LogIndex, MemberId, NodeId, Term,
};

/// Identifies the binary that a node runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BuildInfo {
    /// The service version it implements.
    pub version: u32,
    /// See [`NodeConfig::build`](crate::NodeConfig::build).
    pub build: u64,
}

impl fmt::Display for BuildInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "version {} (build {:016x})", self.version, self.build)
    }
}
