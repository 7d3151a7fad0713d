//! Compares the hashes that replicas have computed at equal log indices (protocol.md §7.13).
//!
//! The inputs are the hashes of this node and those that other members report, in any order and
//! with any losses. The output is a [`Verdict`] on the newest index for which there is one. Memory
//! is bounded by [`KEPT_MAX`] hashes for each member.

use std::collections::{BTreeMap, VecDeque};

use crate::id::{LogIndex, MemberId};
use crate::membership::Membership;

/// Number of hashes kept of each member. A replica that is further behind is compared when it has
/// caught up.
const KEPT_MAX: usize = 16;

/// Hash of the replicated state after a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Checkpoint {
    /// Index of the entry.
    pub index: LogIndex,
    /// The hash.
    pub hash: u64,
}

/// Result of comparing the hash of one replica with those of the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// A quorum has the hash of this replica.
    Confirmed,
    /// A quorum agrees on another hash.
    Diverged,
    /// Hashes differ, and none of them has a quorum so far.
    Disputed,
}

/// The recent hashes of all members, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints(BTreeMap<MemberId, VecDeque<Checkpoint>>);

impl Checkpoints {
    /// Records a hash. It replaces those from its index on: a restarted member executes entries
    /// again.
    pub(crate) fn add(&mut self, member: MemberId, checkpoint: Checkpoint) {
        let kept = self.0.entry(member).or_default();
        kept.retain(|earlier| earlier.index < checkpoint.index);
        if kept.len() == KEPT_MAX {
            kept.pop_front();
        }
        kept.push_back(checkpoint);
    }

    /// Keeps only the hashes of the members that `keeps` accepts.
    pub(crate) fn retain(&mut self, keeps: impl Fn(MemberId) -> bool) {
        self.0.retain(|member, _| keeps(*member));
    }

    pub(crate) fn newest(&self, member: MemberId) -> Option<Checkpoint> {
        self.0.get(&member)?.back().copied()
    }

    /// Judges the replica `me` at the newest index on which a quorum agrees, from `from` on.
    /// Without such an index, returns the first one with a dispute.
    pub(crate) fn judge(&self, me: MemberId, from: LogIndex, members: &Membership) -> Option<(LogIndex, Verdict)> {
        let mut dispute = None;
        for own in self.0.get(&me)?.iter().rev().take_while(|own| own.index >= from) {
            let hash_of = |member| Some(self.0.get(&member)?.iter().find(|of| of.index == own.index)?.hash);
            let has_quorum = |hash| members.is_quorum(|member| hash_of(member) == Some(hash));
            if has_quorum(own.hash) {
                return Some((own.index, Verdict::Confirmed));
            }
            for other in members.voters().filter_map(hash_of).filter(|hash| *hash != own.hash) {
                if has_quorum(other) || mutated!(MinorityConvicts) {
                    return Some((own.index, Verdict::Diverged));
                }
                dispute = Some((own.index, Verdict::Disputed));
            }
        }
        dispute
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, NodeId};

    #[test]
    fn only_the_newest_hashes_are_kept_and_a_restart_replaces_them() {
        let (member, mut all) = (MemberId::new(NodeId(1), Incarnation(1)), Checkpoints::default());
        for index in 0..=KEPT_MAX as u64 {
            all.add(member, Checkpoint { index, hash: 1 });
        }
        assert_eq!(all.0[&member].len(), KEPT_MAX);
        all.add(member, Checkpoint { index: 2, hash: 7 });
        assert_eq!(all.0[&member], [Checkpoint { index: 1, hash: 1 }, Checkpoint { index: 2, hash: 7 }]);
    }
}
