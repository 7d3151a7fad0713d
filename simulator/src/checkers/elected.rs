//! Checks that a node becomes leader only after receiving votes from a majority.
//!
//! The checker counts the votes itself, rather than trusting the candidate's tally. The memberships
//! in the candidate's log determine who the voters are. If the latest membership may be
//! uncommitted, an earlier one could still apply, so the checker accepts a majority in any of those
//! memberships. See docs/internals/protocol/membership.md#membership.

use std::collections::{BTreeMap, BTreeSet};

use hovercraft_core::{MemberId, Membership, NodeId, Term};

use super::changes::is_quorum;
use super::violation::{Result, Violation};

const REMEMBERED_TERMS_MAX: usize = 8;

/// Votes that each candidate has received.
#[derive(Debug, Default)]
pub struct Elected {
    votes: BTreeMap<NodeId, BTreeMap<Term, BTreeSet<MemberId>>>,
}

impl Elected {
    /// Forgets the votes that a restarted node had received.
    pub fn on_start(&mut self, node: NodeId) {
        self.votes.remove(&node);
    }

    /// Records that `node` received a vote from `from`.
    pub fn record_vote(&mut self, node: NodeId, term: Term, from: MemberId) {
        let terms = self.votes.entry(node).or_default();
        terms.entry(term).or_default().insert(from);
        while terms.len() > REMEMBERED_TERMS_MAX {
            terms.pop_first();
        }
    }

    /// Checks that a new leader has a majority in at least one of `memberships`.
    pub fn check_elected<'a>(
        &self,
        node: MemberId,
        term: Term,
        memberships: impl Iterator<Item = &'a Membership>,
    ) -> Result {
        let mut votes = self
            .votes
            .get(&node.node())
            .and_then(|terms| terms.get(&term))
            .cloned()
            .unwrap_or_default();
        votes.insert(node);

        let memberships: Vec<&Membership> = memberships.collect();
        let has_majority =
            |membership: &&Membership| is_quorum(membership, |id| votes.contains(&id));
        if memberships.iter().any(has_majority) {
            return Ok(());
        }

        let voters = memberships
            .last()
            .into_iter()
            .flat_map(|membership| membership.voters())
            .collect();
        Err(Violation::NotElected {
            node,
            term,
            votes: votes.into_iter().collect(),
            voters,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::slice;

    use super::super::samples::{M1, M2, M2_AGAIN, M3, N1, group, with_joining, with_learner};
    use super::*;

    fn leads(checker: &Elected, membership: &Membership) -> Result {
        checker.check_elected(M1, 4, slice::from_ref(membership).iter())
    }

    #[test]
    fn a_majority_elects_a_leader_and_a_single_node_elects_itself() {
        let mut checker = Elected::default();
        assert_eq!(leads(&checker, &group(1)), Ok(()));
        checker.record_vote(N1, 4, M2);
        assert_eq!(leads(&checker, &group(3)), Ok(()));
        assert_eq!(leads(&checker, &with_joining(2, 3)), Ok(()));
    }

    #[test]
    fn too_few_votes_and_those_of_another_term_or_process_are_found() {
        let mut checker = Elected::default();
        checker.record_vote(N1, 3, M2);
        let alone = Violation::NotElected {
            node: M1,
            term: 4,
            votes: vec![M1],
            voters: vec![M1, M2, M3],
        };
        assert_eq!(leads(&checker, &group(3)), Err(alone));

        checker.record_vote(N1, 4, M2);
        checker.on_start(N1);
        assert!(leads(&checker, &group(3)).is_err());
        checker.record_vote(N1, 4, M2_AGAIN);
        assert!(leads(&checker, &group(3)).is_err(), "n2.2 is not n2.1");
    }

    #[test]
    fn votes_of_learners_and_of_half_a_joint_membership_are_not_enough() {
        let mut checker = Elected::default();
        checker.record_vote(N1, 4, M3);
        assert!(leads(&checker, &with_learner(2, 3)).is_err());
        assert!(
            leads(&checker, &with_joining(2, 3)).is_err(),
            "one of the two voters before the change"
        );
    }
}
