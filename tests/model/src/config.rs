//! The bounds of a search, and the mutants.

use crate::log::Membership;
use crate::nodes::NodeSet;

/// The cluster and the bounds of one search. Restarts, losses and delays are never bounded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Config {
    /// The first voters. `n1` leads them in term 1.
    pub(crate) old_voters: NodeSet,
    /// The voters after the membership change; the same for no change. Joining nodes start as
    /// learners.
    pub(crate) new_voters: NodeSet,
    /// The number of terms that have a leader, the first included.
    pub(crate) terms: u8,
    /// The number of entries besides membership entries and the first entry of each term.
    pub(crate) writes: u8,
    /// Whether clients read.
    pub(crate) reads: bool,
    /// When nodes persist what they write.
    pub(crate) disks: Disks,
    /// The rule to break, if any.
    pub(crate) mutant: Option<Mutant>,
}

/// When nodes persist what they write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disks {
    /// At any later time, or never if they restart first.
    Slow,
    /// In the same step. This leaves far fewer states, and so allows more nodes and terms.
    Instant,
}

/// A broken rule, for which the search must find a counterexample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutant {
    /// The textbook's read index: the leader's commit index, once it has committed in its term.
    CommitIndexAsReadIndex,
    /// Acknowledgements that were sent before the read arrived confirm it.
    RoundBeforeRead,
    /// The leader releases the read index without waiting for a quorum.
    ReleaseBeforeQuorum,
    /// In a joint membership, a majority of the new voters confirms a read.
    HalfOfJointConfirms,
    /// In a joint membership, a majority of the new voters commits.
    HalfOfJointCommits,
    /// The leader counts and states the entries that it has written, not those it has persisted.
    LeaderCountsUnpersisted,
    /// A follower acknowledges and counts entries before it has persisted them.
    FollowerCountsUnpersisted,
    /// A follower commits early with any number of voters.
    EarlyCommitWithAnyVoters,
    /// A follower commits early at an entry of an earlier term (figure 8 of the Raft paper).
    EarlyCommitOfEarlierTerm,
}

impl Config {
    pub(crate) fn has(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    pub(crate) fn nodes(&self) -> NodeSet {
        self.voters(Membership::Joint)
    }

    pub(crate) fn changes_membership(&self) -> bool {
        self.old_voters != self.new_voters
    }

    pub(crate) fn voters(&self, membership: Membership) -> NodeSet {
        match membership {
            Membership::Old => self.old_voters,
            Membership::Joint => self.old_voters.union(self.new_voters),
            Membership::New => self.new_voters,
        }
    }

    pub(crate) fn is_quorum(&self, nodes: NodeSet, membership: Membership) -> bool {
        match membership {
            Membership::Joint => {
                nodes.is_majority_of(self.old_voters) && nodes.is_majority_of(self.new_voters)
            }
            settled => nodes.is_majority_of(self.voters(settled)),
        }
    }

    /// Returns `membership`, or only its new half if it is joint and this search has `mutant`.
    pub(crate) fn halved_by(&self, mutant: Mutant, membership: Membership) -> Membership {
        if self.has(mutant) && membership == Membership::Joint {
            Membership::New
        } else {
            membership
        }
    }
}
