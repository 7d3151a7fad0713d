//! The state of a cluster that an operator saw before sending a command.

use crate::id::{ClusterId, LogIndex, Term};

/// The state that a command expects to find on its node
/// (docs/internals/protocol/membership.md#clients-and-a-group-that-changes).
///
/// A node reports its current state in its [`MembersReport`](super::MembersReport), and the sender
/// copies that into the command. A datagram that arrives late therefore cannot change a cluster
/// that has moved on. The default value matches no node that belongs to a cluster.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Precondition {
    #[prost(fixed64, tag = "1")]
    cluster: u64,
    #[prost(uint64, tag = "2")]
    term: Term,
    #[prost(uint64, tag = "3")]
    config_index: LogIndex,
}

impl Precondition {
    /// Describes a node of `cluster` in `term`, whose last settings or membership entry is at
    /// `config_index`.
    pub const fn new(cluster: ClusterId, term: Term, config_index: LogIndex) -> Self {
        Self {
            cluster: cluster.0,
            term,
            config_index,
        }
    }

    /// Returns the cluster id.
    pub const fn cluster(self) -> ClusterId {
        ClusterId(self.cluster)
    }

    /// Returns the Raft term.
    pub const fn term(self) -> Term {
        self.term
    }

    /// Returns the index of the last settings or membership entry.
    pub const fn config_index(self) -> LogIndex {
        self.config_index
    }
}
