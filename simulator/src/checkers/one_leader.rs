//! Raft's election safety: at most one leader per term.
//!
//! See docs/internals/protocol/invariants.md#rafts-guarantees.

use std::collections::BTreeMap;

use hovercraft_core::{MemberId, Term};

use super::recent::trim_history;
use super::violation::{Result, Violation};

/// Leader of each term.
#[derive(Debug, Default)]
pub struct OneLeader {
    leaders: BTreeMap<Term, MemberId>,
}

impl OneLeader {
    /// Records that `node` leads `term`, and fails if another node has led it.
    pub fn check_leader(&mut self, node: MemberId, term: Term) -> Result {
        let first = *self.leaders.entry(term).or_insert(node);
        trim_history(&mut self.leaders);
        if first == node {
            Ok(())
        } else {
            Err(Violation::TwoLeaders {
                term,
                first,
                second: node,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{M1, M2, M2_AGAIN};
    use super::*;

    #[test]
    fn each_term_may_have_its_own_leader() {
        let mut checker = OneLeader::default();
        assert_eq!(checker.check_leader(M1, 1), Ok(()));
        assert_eq!(checker.check_leader(M1, 1), Ok(()));
        assert_eq!(checker.check_leader(M2, 2), Ok(()));
    }

    #[test]
    fn another_incarnation_is_a_second_leader() {
        let mut checker = OneLeader::default();
        assert_eq!(checker.check_leader(M2, 1), Ok(()));
        let two = Violation::TwoLeaders {
            term: 1,
            first: M2,
            second: M2_AGAIN,
        };
        assert_eq!(checker.check_leader(M2_AGAIN, 1), Err(two));
    }

    #[test]
    fn two_leaders_of_one_term_are_found() {
        let mut checker = OneLeader::default();
        assert_eq!(checker.check_leader(M1, 1), Ok(()));
        assert_eq!(
            checker.check_leader(M2, 1),
            Err(Violation::TwoLeaders {
                term: 1,
                first: M1,
                second: M2
            })
        );
    }
}
