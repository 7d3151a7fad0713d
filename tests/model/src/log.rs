//! The replicated log.

use std::fmt;

use tinyvec::ArrayVec;

pub(crate) type Term = u8;

/// Position in a log. The first entry has index 1.
pub(crate) type Index = u8;

const ENTRIES_MAX: usize = 8;

/// The stages of the single membership change. [`Config`](crate::Config) defines their voters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Hash)]
pub(crate) enum Membership {
    #[default]
    Old,
    Joint,
    New,
}

/// Index and term identify an entry, so it needs no content. Every entry counts as a write.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Entry {
    pub(crate) term: Term,
    /// The membership from this entry on. A membership entry is any that changes it.
    pub(crate) membership: Membership,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Log(ArrayVec<[Entry; ENTRIES_MAX]>);

impl Log {
    pub(crate) fn last_index(&self) -> Index {
        self.0.len() as Index
    }

    /// Index 0 has term 0 and the old membership.
    pub(crate) fn at(&self, index: Index) -> Entry {
        if index == 0 {
            Entry::default()
        } else {
            self.0[usize::from(index) - 1]
        }
    }

    /// The latest membership, which a node uses whether it's committed or not.
    pub(crate) fn membership(&self) -> Membership {
        self.at(self.last_index()).membership
    }

    /// Raft's up-to-date check for votes.
    pub(crate) fn is_as_recent_as(&self, other: &Self) -> bool {
        let end = |log: &Self| (log.at(log.last_index()).term, log.last_index());
        end(self) >= end(other)
    }

    /// The length of the common prefix.
    pub(crate) fn shared_with(&self, other: &Self) -> Index {
        self.0
            .iter()
            .zip(&other.0)
            .take_while(|(ours, theirs)| ours == theirs)
            .count() as Index
    }

    pub(crate) fn starts_with(&self, prefix: &Self) -> bool {
        self.0.starts_with(&prefix.0)
    }

    pub(crate) fn up_to(mut self, index: Index) -> Self {
        self.0.truncate(index.into());
        self
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        self.0.push(entry);
    }
}

/// Prints each entry's term, and its membership unless that's the old one: `[1 1:Joint 2:New]`.
impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |entry: &Entry| match entry.membership {
            Membership::Old => entry.term.to_string(),
            membership => format!("{}:{membership:?}", entry.term),
        };
        write!(
            f,
            "[{}]",
            self.0.iter().map(describe).collect::<Vec<_>>().join(" ")
        )
    }
}
