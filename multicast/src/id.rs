//! Identifiers of nodes, members and groups.

use std::fmt;

/// Position in the log. The first entry has index 1.
pub type LogIndex = u64;
/// Raft term. 0 means "none".
pub type Term = u64;

/// Node of a group as in the configuration, from 1 to [`NodeId::MAX`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NodeId(pub u16);

impl NodeId {
    /// Stands for no node. A log entry that needs no reply, such as the first entry of a term,
    /// names it as the node that replies.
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

/// Generation number of a node's storage. A restarted node with `durability = "memory"` has lost
/// its vote and its acknowledgements. So it must rejoin under a new identity: the same node id with
/// the next incarnation (docs/internals/protocol/restart.md).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Incarnation(pub u32);

/// Identity of a member in Raft, packed into the `u64` that the `raft` crate uses. It consists of
/// the node id and the incarnation, a counter that increases when the node rejoins after losing its
/// storage.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(u64);

impl MemberId {
    /// Creates the id of `node` with this incarnation.
    pub const fn new(node: NodeId, incarnation: Incarnation) -> Self {
        Self((node.0 as u64) << 32 | incarnation.0 as u64)
    }

    /// Converts an id of the `raft` crate.
    pub const fn from_raft(id: u64) -> Self {
        Self(id)
    }

    /// Returns the id for the `raft` crate. It is never 0, which means "none" there, because node
    /// ids start at 1.
    pub const fn raft(self) -> u64 {
        self.0
    }

    /// Returns the node id.
    pub const fn node(self) -> NodeId {
        NodeId((self.0 >> 32) as u16)
    }

    /// Returns the member's incarnation, a number that rises each time the node loses its storage
    /// and rejoins the group.
    pub const fn incarnation(self) -> Incarnation {
        Incarnation(self.0 as u32)
    }
}

impl fmt::Debug for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.node(), self.incarnation().0)
    }
}

/// Replication group. Its id is in every internal message, so one host can run nodes of several
/// groups.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct GroupId(pub u32);

/// Identity of a cluster: one replicated log and its members
/// (docs/internals/protocol/clusters.md#cluster-id). Everything that belongs to the log carries
/// this id, so that clusters on the same addresses never mix.
///
/// The upper 32 bits are the cluster's *origin*, which all nodes restored from the same backup
/// share. Such a node knows them before there is a leader. The first leader draws the lower 32
/// bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ClusterId(pub u64);

impl ClusterId {
    /// No cluster is known yet.
    pub const UNKNOWN: Self = Self(0);

    /// Returns the provisional cluster id that a node restored from a backup uses until its cluster
    /// has a leader. The upper 32 bits are `origin`, which identifies the backup, and the lower 32
    /// bits are 0.
    pub const fn of_origin(origin: u32) -> Self {
        Self((if origin == 0 { 1 } else { origin } as u64) << 32)
    }

    /// Returns the id for a cluster that starts now. The upper 32 bits are those of `self`, unless
    /// they are zero. All other bits come from the random number `random`.
    #[must_use]
    pub const fn drawn(self, random: u64) -> Self {
        let origin = if self.0 >> 32 == 0 {
            Self::of_origin((random >> 32) as u32)
        } else {
            self
        };
        let lower = random as u32;
        Self(origin.0 >> 32 << 32 | if lower == 0 { 1 } else { lower } as u64)
    }

    /// Whether the lower 32 bits of this cluster id are set. They are 0 until the cluster's first
    /// leader chooses them. Only a complete id identifies a single cluster.
    pub const fn is_complete(self) -> bool {
        self.0 as u32 != 0
    }

    /// Whether both ids can belong to the same cluster. An id of 0 is unknown and agrees with any
    /// id. If an id still lacks the lower half, which the first leader chooses, only the upper
    /// halves are compared.
    pub const fn agrees_with(self, other: Self) -> bool {
        let same_origin = self.0 >> 32 == other.0 >> 32;
        self.0 == other.0
            || self.0 == 0
            || other.0 == 0
            || same_origin && !(self.is_complete() && other.is_complete())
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
        let fresh = ClusterId::UNKNOWN.drawn(0x0000_0005_0000_0006);
        let restored = ClusterId::of_origin(9);
        let [one, other] = [7, 8].map(|random| restored.drawn(random));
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
            (restored, ClusterId::of_origin(8)),
        ] {
            assert!(!a.agrees_with(b) && !b.agrees_with(a), "{a} {b}");
        }
        assert!(
            ClusterId::UNKNOWN.drawn(0).is_complete(),
            "no random number leads to an incomplete id"
        );
    }
}
