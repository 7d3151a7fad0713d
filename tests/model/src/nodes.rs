//! Node ids, and sets of them.

use std::fmt;

pub(crate) const NODES_MAX: usize = 5;

/// Defaults to the first node, `n1`.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct NodeId(u8);

impl NodeId {
    pub(crate) fn slot(self) -> usize {
        self.0.into()
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0 + 1)
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct NodeSet(u8);

impl NodeSet {
    /// The nodes `n1` to `n{count}`.
    pub(crate) const fn first(count: u8) -> Self {
        Self((1 << count) - 1)
    }

    pub(crate) fn with(self, id: NodeId) -> Self {
        Self(self.0 | 1 << id.0)
    }

    pub(crate) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(crate) fn contains(self, id: NodeId) -> bool {
        self.with(id) == self
    }

    pub(crate) fn len(self) -> u32 {
        self.0.count_ones()
    }

    pub(crate) fn is_majority_of(self, voters: Self) -> bool {
        2 * Self(self.0 & voters.0).len() > voters.len()
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = NodeId> {
        (0..NODES_MAX as u8)
            .map(NodeId)
            .filter(move |&id| self.contains(id))
    }

    pub(crate) fn filter(self, keep: impl Fn(NodeId) -> bool) -> Self {
        self.iter()
            .filter(|&id| keep(id))
            .fold(Self::default(), Self::with)
    }

    pub(crate) fn subsets(self) -> impl Iterator<Item = Self> {
        (0..=self.0)
            .map(Self)
            .filter(move |&subset| self.union(subset) == self)
    }
}

impl fmt::Debug for NodeSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}
