//! A node that can't win an election doesn't disturb the group.
//!
//! It requests votes only if it's a voter with a majority of pre-votes, or if the leader told it to
//! campaign. See docs/internals/protocol/elections.md#partition-pause-asymmetric-loss.

use std::collections::{BTreeMap, BTreeSet};

use hovercraft_core::{MemberId, Membership, NodeId, Term};

use super::changes::is_quorum;
use super::violation::{Result, Violation};

/// Number of terms to remember per node. One isn't enough, as vote requests may wait for the disk.
const TERMS_MAX: usize = 8;

/// Pre-votes that each node has received.
#[derive(Debug, Default)]
pub struct PreVote {
    granted: BTreeMap<NodeId, BTreeMap<Term, BTreeSet<MemberId>>>,
    candidacy_memberships: BTreeMap<NodeId, BTreeMap<Term, Vec<Membership>>>,
}

impl PreVote {
    /// Forgets the pre-votes and candidacies of a restarted node.
    pub fn on_start(&mut self, node: NodeId) {
        self.granted.remove(&node);
        self.candidacy_memberships.remove(&node);
    }

    /// Records that a node becomes a candidate, with the `memberships` it may be acting on.
    pub fn record_candidacy<'a>(
        &mut self,
        node: NodeId,
        term: Term,
        memberships: impl Iterator<Item = &'a Membership>,
    ) {
        let terms = self.candidacy_memberships.entry(node).or_default();
        terms
            .entry(term)
            .or_insert_with(|| memberships.cloned().collect());
        while terms.len() > TERMS_MAX {
            terms.pop_first();
        }
    }

    /// Records that `node` received a pre-vote from `from`.
    pub fn record_pre_vote(&mut self, node: NodeId, term: Term, from: MemberId) {
        let terms = self.granted.entry(node).or_default();
        terms.entry(term).or_default().insert(from);
        while terms.len() > TERMS_MAX {
            terms.pop_first();
        }
    }

    /// Checks that a node that requests votes is a voter with a majority of pre-votes.
    pub fn check_vote_request<'a>(
        &self,
        node: MemberId,
        term: Term,
        mut memberships: impl Iterator<Item = &'a Membership>,
    ) -> Result {
        let mut granted = self
            .granted
            .get(&node.node())
            .and_then(|terms| terms.get(&term))
            .cloned()
            .unwrap_or_default();
        granted.insert(node);

        let can_win = |membership: &Membership| {
            membership.voters().any(|voter| voter == node)
                && is_quorum(membership, |id| granted.contains(&id))
        };
        // The request waits for the vote to reach the disk, so the membership may have changed
        // since.
        let mut memberships_at_candidacy = self
            .candidacy_memberships
            .get(&node.node())
            .and_then(|terms| terms.get(&term))
            .into_iter()
            .flatten();
        if memberships.any(can_win) || memberships_at_candidacy.any(can_win) {
            return Ok(());
        }

        Err(Violation::MissingPreVotes {
            node,
            term,
            granted: granted.into_iter().collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::slice;

    use super::super::samples::{M1, M2, M2_AGAIN, M3, N1, group, with_learner};
    use super::*;

    fn requests_votes(
        checker: &PreVote,
        node: MemberId,
        term: Term,
        membership: &Membership,
    ) -> Result {
        checker.check_vote_request(node, term, slice::from_ref(membership).iter())
    }

    #[test]
    fn a_majority_of_pre_votes_in_the_same_term_is_enough() {
        let mut checker = PreVote::default();
        checker.record_pre_vote(N1, 4, M2);
        assert_eq!(requests_votes(&checker, M1, 4, &group(3)), Ok(()));
        assert_eq!(
            requests_votes(&PreVote::default(), M1, 1, &group(1)),
            Ok(())
        );
        let both = [group(5), group(3)];
        assert_eq!(
            checker.check_vote_request(M1, 4, both.iter()),
            Ok(()),
            "one of the possible memberships is enough"
        );
    }

    #[test]
    fn the_membership_may_change_while_the_request_waits_for_the_disk() {
        let mut checker = PreVote::default();
        checker.record_pre_vote(N1, 4, M2);
        checker.record_candidacy(N1, 4, [group(3)].iter());
        checker.record_candidacy(N1, 4, [group(5)].iter());
        assert_eq!(requests_votes(&checker, M1, 4, &group(5)), Ok(()));
        assert!(
            requests_votes(&checker, M1, 5, &group(5)).is_err(),
            "another term"
        );
    }

    #[test]
    fn too_few_pre_votes_and_those_of_another_term_or_process_are_found() {
        let mut checker = PreVote::default();
        checker.record_pre_vote(N1, 3, M2);
        let not_asked = |granted| {
            Err(Violation::MissingPreVotes {
                node: M1,
                term: 4,
                granted,
            })
        };
        assert_eq!(
            requests_votes(&checker, M1, 4, &group(3)),
            not_asked(vec![M1])
        );

        checker.record_pre_vote(N1, 4, M2);
        checker.on_start(N1);
        assert_eq!(
            requests_votes(&checker, M1, 4, &group(3)),
            not_asked(vec![M1])
        );

        let mut checker = PreVote::default();
        checker.record_pre_vote(N1, 4, M2);
        checker.record_pre_vote(N1, 4, M2);
        assert_eq!(
            requests_votes(&checker, M1, 4, &group(5)),
            not_asked(vec![M1, M2])
        );
    }

    #[test]
    fn pre_votes_of_non_voters_and_candidates_without_a_vote_are_found() {
        let mut checker = PreVote::default();
        checker.record_pre_vote(N1, 4, M3);
        assert!(
            requests_votes(&checker, M1, 4, &with_learner(2, 3)).is_err(),
            "a pre-vote of a learner"
        );
        checker.record_pre_vote(N1, 4, M2_AGAIN);
        assert!(
            requests_votes(&checker, M1, 4, &group(2)).is_err(),
            "a pre-vote of another incarnation"
        );
        checker.record_pre_vote(NodeId(3), 4, M1);
        checker.record_pre_vote(NodeId(3), 4, M2);
        assert!(
            requests_votes(&checker, M3, 4, &with_learner(2, 3)).is_err(),
            "a learner requests votes"
        );
    }
}
