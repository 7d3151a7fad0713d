//! A late snapshot removes no entries that follow it (protocol.md §7.4).
//!
//! The log of a node may catch up while the node receives a snapshot. The node may then have
//! acknowledged entries behind that snapshot, and a leader may have counted them.

use hovercraft_core::{LogIndex, Node, Term};

use super::{Result, Violation};

/// Indexes and terms of the entries behind the commit index, before a received snapshot is
/// complete.
#[derive(Debug)]
pub struct UncommittedTail(Vec<(LogIndex, Option<Term>)>);

impl UncommittedTail {
    /// Records the tail of a node. A node that repairs its log has acknowledged none of it.
    pub fn of(node: &Node) -> Self {
        let (commit, log) = (node.consensus().commit(), node.consensus().log());
        let indexes = (commit + 1..=log.last()).filter(|_| node.damaged_at().is_none());
        Self(indexes.map(|index| (index, log.term_at(index))).collect())
    }

    /// Checks the same node after it has got the snapshot.
    ///
    /// # Errors
    /// The log now ends with an entry that had successors.
    pub fn check(&self, node: &Node) -> Result {
        let log = node.consensus().log();
        let index = log.last();
        match self.0.split_last() {
            Some((&(last, _), earlier)) if earlier.contains(&(index, log.term_at(index))) => {
                Err(Violation::SnapshotDropsEntries { node: node.me().node(), index, last })
            }
            _ => Ok(()),
        }
    }
}
