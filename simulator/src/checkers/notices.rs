//! Checks the effect of a notice, a message with a commit index but no entries
//! (docs/internals/protocol/invariants.md#notices-commit-only-verified-entries). It may commit only
//! up to verified(T), the highest index that the follower has accepted by an Append of this term.
//! It must not raise that index.
//!
//! A mistake here commits a wrong entry only if the follower's log diverges just then, which is
//! rare. So this checker compares the follower's state before and after each notice.

use hovercraft_core::consensus::{Consensus, Role};
use hovercraft_core::{LogIndex, NodeId, Term};

use super::violation::{Result, Violation};

/// A follower's term, its commit index, and the index up to which it has verified its log against
/// the leader's.
#[derive(Clone, Copy, Debug)]
pub struct Knowledge {
    term: Term,
    verified: LogIndex,
    commit: LogIndex,
}

impl Knowledge {
    /// Returns the state of a node before or after a message of the kind `what`. `None` if the node
    /// is the leader, or if the message is not a heartbeat, commit notice, ReadRound or AggCommit.
    pub fn at(what: &str, consensus: &Consensus) -> Option<Self> {
        (matches!(
            what,
            "heartbeat" | "commit_notice" | "read_round" | "agg_commit"
        ) && consensus.role() != Role::Leader)
            .then(|| Self {
                term: consensus.term(),
                verified: consensus.verified(),
                commit: consensus.commit(),
            })
    }
}

/// Checks the effect of a notice (a message with a commit index but no entries), from the
/// follower's state `before` and `after` it.
///
/// # Errors
/// The node relies on an entry that it has not compared with the log of this term's leader.
pub fn check(node: NodeId, before: Knowledge, after: Knowledge) -> Result {
    let verified = if before.term == after.term {
        before.verified
    } else {
        0
    };
    if after.verified <= verified && after.commit <= before.commit.max(verified) {
        return Ok(());
    }
    Err(Violation::BeyondVerified {
        node,
        term: after.term,
        index: after.verified.max(after.commit),
        verified,
    })
}

#[cfg(test)]
mod tests {
    use super::super::samples::N1;
    use super::*;

    #[test]
    fn a_notice_commits_only_what_was_verified_in_its_term() {
        let before = Knowledge {
            term: 1,
            verified: 5,
            commit: 3,
        };
        let accepts = |term, verified, commit| {
            check(
                N1,
                before,
                Knowledge {
                    term,
                    verified,
                    commit,
                },
            )
            .is_ok()
        };
        assert!(accepts(1, 5, 5) && accepts(2, 0, 3));
        assert!(!accepts(1, 5, 6) && !accepts(1, 6, 3) && !accepts(2, 0, 4) && !accepts(2, 5, 3));
    }
}
