//! Checks that a node votes at most once per term, and that its term never decreases.
//!
//! A node that restarts with its storage is still bound by its earlier votes, including votes for
//! itself. It must therefore restart in the term of its last vote, or a later one.
//!
//! A process that restarts without storage counts as a different node, which the others must
//! ignore. If they don't, [`super::one_leader`] and [`super::leader_completeness`] catch the
//! consequences. See docs/internals/protocol/invariants.md#rafts-guarantees.

use std::collections::BTreeMap;

use hovercraft_core::{MemberId, NodeId, Term};

use super::violation::{Result, Violation};

const TERMS_MAX: usize = 4096;

/// The current term and the past votes of every member.
#[derive(Debug, Default)]
pub struct Votes {
    nodes: BTreeMap<MemberId, Promised>,
}

#[derive(Debug, Default)]
struct Promised {
    term: Term,
    granted: BTreeMap<Term, NodeId>,
}

impl Votes {
    /// Records that `node` starts without storage.
    pub fn on_fresh_start(&mut self, node: MemberId) {
        self.nodes.remove(&node);
    }

    /// Records that `node` restarts with its storage.
    pub fn on_restart(&mut self, node: MemberId) {
        let promised = self.nodes.entry(node).or_default();
        // The node may forget a term in which it didn't vote.
        promised.term = promised
            .granted
            .last_key_value()
            .map_or(0, |(term, _)| *term);
    }

    /// Records a node's current term, and fails if it has been in a later one.
    pub fn check_term(&mut self, node: MemberId, term: Term) -> Result {
        let promised = self.nodes.entry(node).or_default();
        if term < promised.term {
            return Err(Violation::TermDecreases {
                node,
                found: term,
                known: promised.term,
            });
        }
        promised.term = term;
        Ok(())
    }

    /// Records a node's vote for `candidate`, and fails if it already voted for another in that
    /// term.
    pub fn check_vote(&mut self, node: MemberId, term: Term, candidate: NodeId) -> Result {
        let granted = &mut self.nodes.entry(node).or_default().granted;
        let first = *granted.entry(term).or_insert(candidate);
        if granted.len() > TERMS_MAX {
            granted.pop_first();
        }

        if first == candidate {
            Ok(())
        } else {
            Err(Violation::VotesTwice {
                node,
                term,
                first,
                second: candidate,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{M1 as N1, M2 as N2};
    use super::*;

    const C1: NodeId = NodeId(1);
    const C2: NodeId = NodeId(2);
    const C3: NodeId = NodeId(3);

    #[test]
    fn a_repeated_vote_for_the_same_candidate_is_accepted() {
        let mut checker = Votes::default();
        assert_eq!(checker.check_vote(N1, 1, C2), Ok(()));
        assert_eq!(checker.check_vote(N1, 1, C2), Ok(()));
        assert_eq!(checker.check_vote(N1, 2, C3), Ok(()));
        assert_eq!(checker.check_vote(N2, 2, C2), Ok(()), "a vote for itself");
        checker.on_restart(N1);
        assert_eq!(
            checker.check_vote(N1, 2, C3),
            Ok(()),
            "after a restart with storage"
        );
        checker.on_fresh_start(N1);
        assert_eq!(
            checker.check_vote(N1, 2, C2),
            Ok(()),
            "a new process without storage"
        );
    }

    #[test]
    fn two_votes_in_one_term_are_found_also_across_a_restart() {
        for restarts in [false, true] {
            let mut checker = Votes::default();
            assert_eq!(checker.check_vote(N1, 1, C2), Ok(()));
            if restarts {
                checker.on_restart(N1);
            }
            let twice = Violation::VotesTwice {
                node: N1,
                term: 1,
                first: C2,
                second: C3,
            };
            assert_eq!(checker.check_vote(N1, 1, C3), Err(twice));
        }
    }

    #[test]
    fn a_candidate_that_votes_for_another_node_is_found() {
        let mut checker = Votes::default();
        assert_eq!(checker.check_vote(N1, 1, C1), Ok(()));
        let twice = Violation::VotesTwice {
            node: N1,
            term: 1,
            first: C1,
            second: C2,
        };
        assert_eq!(checker.check_vote(N1, 1, C2), Err(twice));
    }

    #[test]
    fn a_decreasing_term_is_found() {
        let mut checker = Votes::default();
        assert_eq!(checker.check_term(N1, 3), Ok(()));
        assert_eq!(checker.check_term(N1, 3), Ok(()));
        assert_eq!(
            checker.check_term(N1, 2),
            Err(Violation::TermDecreases {
                node: N1,
                found: 2,
                known: 3
            })
        );
    }

    #[test]
    fn a_restart_may_lose_only_terms_without_a_vote() {
        let mut checker = Votes::default();
        assert_eq!(checker.check_vote(N1, 2, C2), Ok(()));
        assert_eq!(checker.check_term(N1, 3), Ok(()));
        checker.on_restart(N1);
        assert_eq!(checker.check_term(N1, 2), Ok(()));
        checker.on_restart(N1);
        assert_eq!(
            checker.check_term(N1, 1),
            Err(Violation::TermDecreases {
                node: N1,
                found: 1,
                known: 2
            })
        );
    }
}
