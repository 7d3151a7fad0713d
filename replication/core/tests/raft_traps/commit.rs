//! Commits on followers.

use raft::prelude::*;

use crate::helpers::*;

/// We apply notices with `maybe_commit(k, term(k))`. Past the end of the log both terms are 0, so
/// the crate sees a match and panics. We must check `k <= last_index`, regardless of `verified`.
#[test]
fn commit_by_notice_needs_a_guard_against_the_end_of_the_log() {
    let mut follower = follower_in(2, 1);
    follower.step(append(1, 1, (0, 0), &[1, 1, 1], 0)).unwrap();
    let log = &mut follower.raft.raft_log;
    for (k, moved, committed) in [
        (2, true, 2),
        (1, false, 2),
        (2, false, 2),
        (0, false, 2),
        (3, true, 3),
    ] {
        let term = log.term(k).unwrap();
        assert_eq!(
            (log.maybe_commit(k, term), log.committed),
            (moved, committed)
        );
    }

    // A mismatched term is refused, even past the end of the log.
    assert!(!log.maybe_commit(4, 1));
    let beyond = log.term(4).unwrap();
    assert_eq!(beyond, 0);
    assert!(panic_of(|| _ = log.maybe_commit(4, beyond)).contains("to_commit 4 is out of range"));
    assert!(follower.has_ready());
}

/// Unlike an Append's, a heartbeat's commit index is neither clamped nor checked against terms, so
/// we can't send all followers the same one.
#[test]
fn a_shared_commit_in_a_heartbeat_commits_a_divergent_tail() {
    let mut follower = follower_in(2, 1);
    // The leader of term 2 has replaced the last two of these entries.
    follower.step(append(1, 1, (0, 0), &[1, 1, 1], 0)).unwrap();

    // This Append verifies entry 1 only.
    follower.step(append(3, 2, (1, 1), &[], 3)).unwrap();
    assert_eq!(follower.raft.raft_log.committed, 1);

    let mut heartbeat = message(MessageType::MsgHeartbeat, 3, 2);
    heartbeat.commit = 3;
    follower.step(heartbeat).unwrap();
    assert_eq!(
        (
            follower.raft.raft_log.committed,
            follower.raft.raft_log.term(3)
        ),
        (3, Ok(1))
    );
}
