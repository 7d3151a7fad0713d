//! A notice commits only up to verified(T), and never raises it.
//!
//! Breaking this rule rarely commits a wrong entry, so the checker compares the follower's state
//! before and after every notice. See
//! docs/internals/protocol/invariants.md#notices-commit-only-verified-entries.

use hovercraft_core::consensus::{Consensus, Role};
use hovercraft_core::{LogIndex, NodeId, Term};

use super::violation::{Result, Violation};

/// A follower's term, commit index and verified(T).
#[derive(Clone, Copy, Debug)]
pub struct FollowerState {
    term: Term,
    verified: LogIndex,
    commit: LogIndex,
}

impl FollowerState {
    /// Captures a follower's state around a message of kind `what`. Returns `None` for a leader, or
    /// if the message isn't a notice.
    pub fn capture(what: &str, consensus: &Consensus) -> Option<Self> {
        let is_notice = matches!(
            what,
            "heartbeat" | "commit_notice" | "read_round" | "agg_commit"
        );
        if !is_notice || consensus.role() == Role::Leader {
            return None;
        }

        Some(Self {
            term: consensus.term(),
            verified: consensus.verified(),
            commit: consensus.commit(),
        })
    }
}

/// Checks a notice's effect on a follower.
pub fn check(node: NodeId, before: FollowerState, after: FollowerState) -> Result {
    // The verified index starts at 0 in each term.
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
        let before = FollowerState {
            term: 1,
            verified: 5,
            commit: 3,
        };
        let accepts = |term, verified, commit| {
            check(
                N1,
                before,
                FollowerState {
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
