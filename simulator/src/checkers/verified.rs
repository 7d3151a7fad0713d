//! Checks that a node commits an entry only after a majority has persisted it.
//!
//! Two conditions must hold when the first node commits an index. A majority must have persisted
//! the entry, and a majority must have persisted an entry of the current term at or after that
//! index. A later entry is enough because the first node to hear the aggregator announce a commit
//! may be a lagging follower, which commits only part of it. All other nodes must then commit the
//! same entry.
//!
//! A node counts towards a majority even if it has since overwritten the entry. This is safe
//! because only a later leader can overwrite an entry, and that leader has every committed entry.
//!
//! See docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body.

use std::collections::{BTreeMap, BTreeSet};

use hovercraft_core::{LogIndex, MemberId, Membership, NodeId, Term};

use super::changes::is_quorum;
use super::recent::trim_history;
use super::violation::{Result, Violation};

/// Committed entries, and the nodes that hold uncommitted ones.
#[derive(Debug, Default)]
pub struct Verified {
    persisted_by: BTreeMap<(LogIndex, Term), BTreeSet<MemberId>>,
    /// Terms of recent committed entries, up to `last`.
    committed: BTreeMap<LogIndex, Term>,
    last_committed: LogIndex,
}

impl Verified {
    /// Creates a checker for a cluster that inherits the committed entries up to `last`.
    pub fn inheriting(last: LogIndex) -> Self {
        Self {
            last_committed: last,
            ..Self::default()
        }
    }

    /// Records that a node has persisted an entry.
    pub fn record_persisted(&mut self, node: MemberId, index: LogIndex, term: Term) {
        if index <= self.last_committed {
            return;
        }
        self.persisted_by
            .entry((index, term))
            .or_default()
            .insert(node);
    }

    /// Checks that `follower` has persisted an uncommitted entry that its leader counts it for.
    pub fn check_counted(
        &self,
        leader: NodeId,
        follower: MemberId,
        (index, term): (LogIndex, Term),
    ) -> Result {
        let holders = self.persisted_by.get(&(index, term));
        if index <= self.last_committed
            || holders.is_some_and(|holders| holders.contains(&follower))
        {
            return Ok(());
        }
        let rule = "a leader must count only what a follower has persisted \
                    (docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body)";
        let what = format!("counted {follower:?} for entry {index} of term {term}");
        Err(Violation::RuleBroken {
            rule,
            node: leader,
            what,
        })
    }

    /// Checks that a node in term `current` may commit `index`, and records the newly committed
    /// entries.
    ///
    /// `memberships` are those in the node's log from `index` on. A majority of any of them is
    /// enough.
    pub fn check_commit<'a>(
        &mut self,
        node: NodeId,
        current: Term,
        index: LogIndex,
        memberships: impl Iterator<Item = &'a Membership>,
        term_at: impl Fn(LogIndex) -> Option<Term>,
    ) -> Result {
        let Some(term) = term_at(index) else {
            return Ok(());
        };
        if index <= self.last_committed {
            return match self.committed.get(&index) {
                Some(&known) if known != term => Err(Violation::CommitsDifferentEntry {
                    node,
                    current,
                    index,
                    found: term,
                    known,
                }),
                _ => Ok(()),
            };
        }

        let persisted_by = self
            .persisted_by
            .get(&(index, term))
            .cloned()
            .unwrap_or_default();
        let memberships: Vec<&Membership> = memberships.collect();
        let has_quorum = |members: &BTreeSet<MemberId>| {
            memberships
                .iter()
                .any(|membership| is_quorum(membership, |id| members.contains(&id)))
        };
        let mut current_term_entries = self
            .persisted_by
            .range((index, 0)..)
            .filter(|((_, term), _)| *term == current);
        if !has_quorum(&persisted_by)
            || !current_term_entries.any(|(_, members)| has_quorum(members))
        {
            let voters = memberships
                .first()
                .into_iter()
                .flat_map(|membership| membership.voters())
                .collect();
            return Err(Violation::CommitsWithoutMajority {
                node,
                current,
                index,
                term,
                held: persisted_by.into_iter().collect(),
                voters,
            });
        }

        for index in self.last_committed + 1..=index {
            if let Some(term) = term_at(index) {
                self.committed.insert(index, term);
            }
        }
        self.last_committed = index;
        self.persisted_by = self.persisted_by.split_off(&(index + 1, 0));
        trim_history(&mut self.committed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{
        M1, M2, M2_AGAIN, M3, M4, N1, N2, group, with_joining, with_learner,
    };
    use super::*;

    const N3: NodeId = NodeId(3);

    /// Returns a checker in which node 1 has persisted entries 1 and 2 of term 1, and node 2 only
    /// entry 1.
    fn two_persisted() -> Verified {
        let mut checker = Verified::default();
        checker.record_persisted(M1, 1, 1);
        checker.record_persisted(M1, 2, 1);
        checker.record_persisted(M2, 1, 1);
        checker.record_persisted(M2, 1, 1);
        checker
    }

    #[test]
    fn an_entry_of_an_earlier_term_is_committed_with_one_of_the_current_term() {
        let mut checker = two_persisted();
        checker.record_persisted(M2, 2, 1);
        assert!(matches!(
            commits(&mut checker, N3, 2, 2, 1),
            Err(Violation::CommitsWithoutMajority { .. })
        ));

        checker.record_persisted(M1, 3, 2);
        assert!(matches!(
            commits(&mut checker, N3, 2, 2, 1),
            Err(Violation::CommitsWithoutMajority { .. })
        ));

        checker.record_persisted(M2, 3, 2);
        assert_eq!(
            commits(&mut checker, N3, 2, 2, 1),
            Ok(()),
            "committed by a node without entry 3"
        );
        assert_eq!(commits(&mut checker, N1, 2, 3, 2), Ok(()));
    }

    fn commits(
        checker: &mut Verified,
        node: NodeId,
        current: Term,
        index: LogIndex,
        term: Term,
    ) -> Result {
        commits_by(checker, node, current, index, term, &[group(3)])
    }

    fn commits_by(
        checker: &mut Verified,
        node: NodeId,
        current: Term,
        index: LogIndex,
        term: Term,
        by: &[Membership],
    ) -> Result {
        checker.check_commit(node, current, index, by.iter(), |_| Some(term))
    }

    fn too_early(
        current: Term,
        index: LogIndex,
        term: Term,
        held: &[MemberId],
        voters: &[MemberId],
    ) -> Result {
        let held = held.to_vec();
        let voters = voters.to_vec();
        Err(Violation::CommitsWithoutMajority {
            node: N1,
            current,
            index,
            term,
            held,
            voters,
        })
    }

    #[test]
    fn an_entry_that_a_majority_has_persisted_may_be_committed() {
        let mut checker = two_persisted();
        assert_eq!(commits(&mut checker, N1, 1, 0, 0), Ok(()));
        assert_eq!(commits(&mut checker, N1, 1, 1, 1), Ok(()));
        assert_eq!(
            commits(&mut checker, N2, 2, 1, 1),
            Ok(()),
            "also in a later term"
        );
        checker.record_persisted(M3, 2, 1);
        assert_eq!(commits(&mut checker, N3, 1, 2, 1), Ok(()));
    }

    #[test]
    fn a_commit_without_a_majority_is_found() {
        let mut checker = two_persisted();
        let three = [M1, M2, M3];
        assert_eq!(
            commits(&mut checker, N1, 1, 2, 1),
            too_early(1, 2, 1, &[M1], &three)
        );
        // An entry of another term at the same index is a different entry.
        checker.record_persisted(M2, 2, 2);
        assert_eq!(
            commits(&mut checker, N1, 2, 2, 2),
            too_early(2, 2, 2, &[M2], &three)
        );
    }

    #[test]
    fn half_of_the_voters_are_no_majority() {
        let mut checker = two_persisted();
        let four = [group(4)];
        assert_eq!(
            commits_by(&mut checker, N1, 1, 1, 1, &four),
            too_early(1, 1, 1, &[M1, M2], &[M1, M2, M3, M4])
        );
        checker.record_persisted(M3, 1, 1);
        assert_eq!(commits_by(&mut checker, N1, 1, 1, 1, &four), Ok(()));
    }

    #[test]
    fn committing_an_entry_of_an_earlier_term_by_counting_alone_is_found() {
        let mut checker = two_persisted();
        assert_eq!(
            commits(&mut checker, N1, 2, 1, 1),
            too_early(2, 1, 1, &[M1, M2], &[M1, M2, M3])
        );
    }

    #[test]
    fn a_commit_of_a_different_entry_is_found() {
        let mut checker = two_persisted();
        assert_eq!(commits(&mut checker, N1, 1, 1, 1), Ok(()));
        let another = Violation::CommitsDifferentEntry {
            node: N3,
            current: 3,
            index: 1,
            found: 2,
            known: 1,
        };
        assert_eq!(commits(&mut checker, N3, 3, 1, 2), Err(another));
    }

    #[test]
    fn learners_and_other_incarnations_do_not_count() {
        let mut checker = Verified::default();
        for member in [M1, M2_AGAIN, M4] {
            checker.record_persisted(member, 1, 1);
        }
        assert!(
            commits_by(&mut checker, N1, 1, 1, 1, &[group(3)]).is_err(),
            "n2.2 is not n2.1"
        );
        assert!(
            commits_by(&mut checker, N1, 1, 1, 1, &[with_learner(3, 4)]).is_err(),
            "a learner"
        );
    }

    #[test]
    fn a_joint_membership_needs_both_majorities() {
        let joint = [with_joining(2, 3)];
        let mut checker = Verified::default();
        checker.record_persisted(M1, 1, 1);
        checker.record_persisted(M3, 1, 1);
        assert!(
            commits_by(&mut checker, N1, 1, 1, 1, &joint).is_err(),
            "one of the two voters before the change"
        );
        let settled = [joint[0].clone(), group(3)];
        assert_eq!(
            commits_by(&mut checker, N1, 1, 1, 1, &settled),
            Ok(()),
            "the membership after the change may decide"
        );
    }
}
