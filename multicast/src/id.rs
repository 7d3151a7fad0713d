//! Node, member, group and cluster ids.

use std::fmt;

/// A position in the log, starting at 1.
pub type LogIndex = u64;
/// A Raft term, or 0 for none.
pub type Term = u64;

/// A node's configured id within its group, from 1 to [`NodeId::MAX`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NodeId(pub u16);

impl NodeId {
    /// No node. This is the replier for entries that need no reply, such as a term's first.
    pub const NONE: Self = Self(0);
    /// Highest valid node id.
    pub const MAX: u16 = 255;
}

impl From<NodeId> for u32 {
    fn from(node: NodeId) -> Self {
        node.0.into()
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

/// Counts how often a node has lost its storage, and with it its vote and acknowledgements. It must
/// then rejoin under a new identity. See docs/internals/protocol/restart.md.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Incarnation(pub u32);

/// A member's Raft identity: a [`NodeId`] and an [`Incarnation`], packed into a `u64`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(u64);

impl MemberId {
    /// Combines a node id and an incarnation.
    pub const fn new(node: NodeId, incarnation: Incarnation) -> Self {
        Self((node.0 as u64) << 32 | incarnation.0 as u64)
    }

    /// Wraps an id from the `raft` crate.
    pub const fn from_raft(id: u64) -> Self {
        Self(id)
    }

    /// Returns the id for the `raft` crate. Node ids start at 1, so this is never its reserved 0.
    pub const fn raft(self) -> u64 {
        self.0
    }

    /// Returns the node id.
    pub const fn node(self) -> NodeId {
        NodeId((self.0 >> 32) as u16)
    }

    /// Returns the incarnation.
    pub const fn incarnation(self) -> Incarnation {
        Incarnation(self.0 as u32)
    }
}

impl fmt::Debug for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.node(), self.incarnation().0)
    }
}

/// Identifies a replication group in every internal message, so that one host can run several.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct GroupId(pub u32);

/// Identifies one replicated log and its members, so that clusters reusing the same addresses never
/// mix.
///
/// The upper 32 bits are the *origin*, shared by all nodes restored from the same backup and known
/// before there is a leader. The first leader picks the lower 32 bits. See
/// docs/internals/protocol/clusters.md#cluster-id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ClusterId(pub u64);

impl ClusterId {
    /// Used until the cluster is known.
    pub const UNKNOWN: Self = Self(0);

    /// Returns the provisional id that a restored node uses until there is a leader. `origin`
    /// identifies the backup.
    pub const fn from_origin(origin: u32) -> Self {
        let origin = if origin == 0 { 1 } else { origin };
        Self((origin as u64) << 32)
    }

    /// Generates a complete id from `random`, keeping the origin if there is one.
    #[must_use]
    pub const fn complete_with(self, random: u64) -> Self {
        let with_origin = if self.origin() == 0 {
            Self::from_origin((random >> 32) as u32)
        } else {
            self
        };

        // A lower half of 0 would mark the id as incomplete.
        let lower = random as u32;
        let lower = if lower == 0 { 1 } else { lower };
        Self((with_origin.origin() as u64) << 32 | lower as u64)
    }

    const fn origin(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// Whether the first leader has set the lower half. Only a complete id identifies a single
    /// cluster.
    pub const fn is_complete(self) -> bool {
        self.0 as u32 != 0
    }

    /// Whether both ids could refer to the same cluster. An unknown id agrees with any other, and
    /// incomplete ids are compared by origin.
    pub const fn agrees_with(self, other: Self) -> bool {
        if self.0 == other.0 || self.0 == 0 || other.0 == 0 {
            return true;
        }

        let same_origin = self.origin() == other.origin();
        same_origin && !(self.is_complete() && other.is_complete())
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_different_clusters_disagree() {
        let fresh = ClusterId::UNKNOWN.complete_with(0x0000_0005_0000_0006);
        let restored = ClusterId::from_origin(9);
        let [one, other] = [7, 8].map(|random| restored.complete_with(random));
        assert_eq!(
            (fresh.0, one.0),
            (0x0000_0005_0000_0006, 0x0000_0009_0000_0007)
        );

        for (id, complete) in [
            (ClusterId::UNKNOWN, false),
            (restored, false),
            (fresh, true),
            (one, true),
        ] {
            assert_eq!(id.is_complete(), complete);
            assert!(
                id.agrees_with(id)
                    && id.agrees_with(ClusterId::UNKNOWN)
                    && ClusterId::UNKNOWN.agrees_with(id)
            );
        }

        assert!(restored.agrees_with(one) && one.agrees_with(restored));
        for (a, b) in [
            (fresh, one),
            (fresh, restored),
            (one, other),
            (restored, ClusterId::from_origin(8)),
        ] {
            assert!(!a.agrees_with(b) && !b.agrees_with(a), "{a} {b}");
        }
        assert!(
            ClusterId::UNKNOWN.complete_with(0).is_complete(),
            "no random number leads to an incomplete id"
        );
    }
}
