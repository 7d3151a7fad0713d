use crate::id::{ClusterId, LogIndex, Term};

/// The state that a command expects its node to be in.
///
/// The sender copies it from a [`MembersReport`](super::MembersReport), so a delayed datagram can't
/// change a cluster that has moved on. The default never matches a node in a cluster.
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
    /// Creates a precondition from a node's reported state.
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
