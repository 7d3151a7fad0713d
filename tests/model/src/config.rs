//! Search bounds and mutants.

use crate::log::Membership;
use crate::nodes::NodeSet;

/// The cluster and bounds of one search. Restarts, losses and delays are unbounded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Config {
    /// The initial voters, led by `n1` in term 1.
    pub(crate) old_voters: NodeSet,
    /// The voters after the membership change, if they differ. New nodes start as learners.
    pub(crate) new_voters: NodeSet,
    /// Number of terms with a leader, including the first.
    pub(crate) terms: u8,
    /// Number of entries, not counting membership changes and each term's first entry.
    pub(crate) writes: u8,
    pub(crate) reads: bool,
    pub(crate) disks: Disks,
    pub(crate) mutant: Option<Mutant>,
}

/// When nodes persist what they write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disks {
    /// At any later time, or never if they restart first.
    Slow,
    /// In the same step. The much smaller state space allows more nodes and terms.
    Instant,
}

/// A broken rule, for which the search must find a counterexample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutant {
    /// The textbook read index: the leader's commit index, once it has committed in its term.
    CommitIndexAsReadIndex,
    /// Acknowledgements sent before a read arrived may confirm it.
    RoundBeforeRead,
    /// The leader releases the read index without waiting for a quorum.
    ReleaseBeforeQuorum,
    /// In a joint membership, a majority of the new voters confirms a read.
    HalfOfJointConfirms,
    /// In a joint membership, a majority of the new voters commits.
    HalfOfJointCommits,
    /// The leader counts and advertises entries before it has persisted them.
    LeaderCountsUnpersisted,
    /// A follower acknowledges and counts entries before it has persisted them.
    FollowerCountsUnpersisted,
    /// A follower commits early with any number of voters.
    EarlyCommitWithAnyVoters,
    /// A follower commits early on an entry from an earlier term (figure 8 of the Raft paper).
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

    /// Returns `membership`, reduced to its new half if it's joint and `mutant` is active.
    pub(crate) fn halved_by(&self, mutant: Mutant, membership: Membership) -> Membership {
        if self.has(mutant) && membership == Membership::Joint {
            Membership::New
        } else {
            membership
        }
    }
}
