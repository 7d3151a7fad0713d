//! Which messages are safe to pass to `step()`.

use raft::prelude::*;
use raft::{Error, StateRole};

use crate::helpers::*;

/// Term 0 marks a local message, so we must never accept it from the network.
#[test]
fn term_zero_skips_every_term_check() {
    let mut follower = follower_in(2, 5);
    follower.step(append(3, 0, (0, 0), &[1], 0)).unwrap();
    assert_eq!((follower.raft.term, follower.raft.leader_id), (5, 3));
    assert_eq!(follower.raft.raft_log.last_index(), 1);

    let mut leader = leader_of(&[1, 2, 3]);
    settle(&mut leader);
    leader.step(ack(2, 0, 1)).unwrap();
    assert_eq!(leader.raft.raft_log.committed, 1);

    // A vote request of term 0 cannot even be granted.
    let mut voter = node_of(1, &[1, 2, 3]);
    assert!(
        panic_of(|| voter.step(vote_request(2, 0, (0, 0))).unwrap()).contains("term should be set")
    );
}

/// Only `RawNode` checks membership, and only for responses. A follower will follow or vote for an
/// unknown node, so we must check senders ourselves.
#[test]
fn the_sender_need_not_be_a_member() {
    let mut follower = follower_in(2, 1);
    follower.step(append(99, 1, (0, 0), &[1], 0)).unwrap();
    assert_eq!(
        (follower.raft.leader_id, follower.raft.raft_log.last_index()),
        (99, 1)
    );

    let mut voter = node_of(1, &[1, 2, 3]);
    voter.step(vote_request(99, 1, (0, 0))).unwrap();
    assert_eq!(voter.raft.vote, 99);

    let mut leader = leader_of(&[1, 2, 3]);
    assert_eq!(leader.step(ack(99, 1, 1)), Err(Error::StepPeerNotFound));
}

/// The crate increments them unchecked, so we require received values to be below 2^62.
#[test]
fn huge_terms_and_indices_overflow() {
    if !cfg!(debug_assertions) {
        // Without overflow checks they wrap to 0, which is worse but hard to assert.
        return;
    }
    let mut leader = leader_of(&[1, 2, 3]);
    assert!(panic_of(|| leader.step(ack(2, 1, u64::MAX)).unwrap()).contains("overflow"));

    let mut follower = follower_in(2, 1);
    follower
        .step(message(MessageType::MsgHeartbeat, 1, u64::MAX))
        .unwrap();
    assert!(panic_of(|| follower.campaign().unwrap()).contains("overflow"));
}

/// The hint is incremented before it is bounded, so we must clamp it to the leader's last index.
#[test]
fn an_inflated_reject_hint_is_only_bounded_by_the_rejected_index() {
    let mut leader = leader_with_log(&[1, 2, 3], &[1, 1, 1]);
    leader.step(reject(2, 2, 3, 1 << 40, 0)).unwrap();
    assert_eq!(progress(&leader, 2).next_idx, 3);

    if cfg!(debug_assertions) {
        assert!(
            panic_of(|| leader.step(reject(2, 2, 2, u64::MAX, 0)).unwrap()).contains("overflow")
        );
    }
}

/// We always pass heartbeats with commit index 0.
#[test]
fn heartbeat_commit_beyond_the_log_panics() {
    let mut follower = follower_in(2, 1);
    let mut heartbeat = message(MessageType::MsgHeartbeat, 1, 1);
    heartbeat.commit = 1;
    assert!(panic_of(|| follower.step(heartbeat).unwrap()).contains("to_commit 1 is out of range"));

    let mut follower = follower_in(2, 1);
    follower
        .step(message(MessageType::MsgHeartbeat, 1, 1))
        .unwrap();
    assert_eq!(
        emitted(&mut follower)[0].get_msg_type(),
        MessageType::MsgHeartbeatResponse
    );
}

/// Contiguous entries can't trigger this, because a follower answers an Append that starts below
/// its commit index without reading the entries. Checking contiguity is therefore enough.
#[test]
fn conflict_at_or_below_committed_panics() {
    let mut follower = follower_in(2, 1);
    follower.step(append(1, 1, (0, 0), &[1, 1, 1], 2)).unwrap();
    emitted(&mut follower);

    follower.step(append(3, 2, (0, 0), &[2, 2, 2], 0)).unwrap();
    let reply = emitted(&mut follower).pop().unwrap();
    assert_eq!((reply.reject, reply.index), (false, 2));
    assert_eq!(follower.raft.raft_log.term(3), Ok(1));

    let mut contradicting = append(3, 2, (2, 1), &[2], 0);
    contradicting.mut_entries()[0].index = 2;
    assert!(
        panic_of(|| follower.step(contradicting).unwrap())
            .contains("entry 2 conflict with committed entry 2")
    );
}

/// We must ensure `entries[j].index == index + 1 + j`.
#[test]
fn non_contiguous_entries_panic_or_corrupt_the_log() {
    let mut gap_at_start = append(1, 1, (0, 0), &[1], 0);
    gap_at_start.mut_entries()[0].index = 3;
    let mut follower = follower_in(2, 1);
    assert!(panic_of(|| follower.step(gap_at_start).unwrap()).contains("out of range"));

    let mut skipping = append(1, 1, (0, 0), &[1, 1, 1, 1], 0);
    for entry in skipping.mut_entries() {
        entry.index += 2;
    }
    let mut follower = follower_in(2, 1);
    assert!(panic_of(|| follower.step(skipping).unwrap()).contains("out of bound"));

    let mut gap_inside = append(1, 1, (0, 0), &[1, 1], 0);
    gap_inside.mut_entries()[1].index = 5;
    let mut follower = follower_in(2, 1);
    follower.step(gap_inside).unwrap();
    assert_eq!(follower.raft.raft_log.last_index(), 2);
    assert_eq!(follower.raft.raft_log.unstable_entries()[1].index, 5);
}

/// Indexes past the end of the log have term 0, so the follower then panics or acknowledges entries
/// it never received. We only allow a previous term of 0 at index 0.
#[test]
fn append_with_log_term_zero_beyond_the_log_matches() {
    let mut follower = follower_in(2, 1);
    assert!(
        panic_of(|| follower.step(append(1, 1, (5, 0), &[1], 0)).unwrap()).contains("out of bound")
    );

    let mut follower = follower_in(2, 1);
    assert!(
        panic_of(|| follower.step(append(1, 1, (5, 0), &[], 5)).unwrap())
            .contains("to_commit 5 is out of range")
    );

    let mut follower = follower_in(2, 1);
    follower.step(append(1, 1, (5, 0), &[], 0)).unwrap();
    let reply = emitted(&mut follower).pop().unwrap();
    assert_eq!(
        (
            reply.reject,
            reply.index,
            follower.raft.raft_log.last_index()
        ),
        (false, 5, 0)
    );
}

#[test]
fn an_empty_proposal_panics() {
    let mut leader = leader_of(&[1, 2, 3]);
    assert!(
        panic_of(|| leader.step(message(MessageType::MsgPropose, 1, 0)).unwrap())
            .contains("stepped empty MsgProp")
    );
}

/// A request without an entry panics, and one with an empty context is never answered, so each
/// would need a unique, non-empty context.
#[test]
fn read_index_needs_an_entry_with_a_context() {
    let mut leader = leader_of(&[1, 2, 3]);
    acknowledge_all(&mut leader);
    leader.read_index(Vec::new());
    for heartbeat in emitted(&mut leader) {
        leader
            .step(heartbeat_response(heartbeat.to, 1, &heartbeat.context))
            .unwrap();
    }
    assert!(leader.raft.read_states.is_empty());

    leader.read_index(b"ctx".to_vec());
    for heartbeat in emitted(&mut leader) {
        leader
            .step(heartbeat_response(heartbeat.to, 1, &heartbeat.context))
            .unwrap();
    }
    assert!(
        leader
            .raft
            .read_states
            .iter()
            .any(|state| state.request_ctx == b"ctx")
    );

    let bare = message(MessageType::MsgReadIndex, 2, 0);
    assert!(panic_of(|| leader.step(bare).unwrap()).contains("index out of bounds"));
}

/// We must never accept either from the network.
#[test]
fn proposals_and_transfers_are_accepted_from_any_sender() {
    let mut leader = leader_of(&[1, 2, 3]);
    acknowledge_all(&mut leader);
    let mut foreign = proposal(&[b"x"]);
    foreign.from = 99;
    leader.step(foreign).unwrap();
    assert_eq!(leader.raft.raft_log.last_index(), 2);
    acknowledge_all(&mut leader);
    emitted(&mut leader);

    leader
        .step(message(MessageType::MsgTransferLeader, 3, 1))
        .unwrap();
    let sent = emitted(&mut leader);
    assert_eq!(
        (sent[0].get_msg_type(), sent[0].to),
        (MessageType::MsgTimeoutNow, 3)
    );
}

/// A follower forwards these to the leader and expects to set the term itself, which is another
/// reason not to accept them from the network.
#[test]
fn a_forwarded_message_with_a_term_panics() {
    for kind in [
        MessageType::MsgPropose,
        MessageType::MsgTransferLeader,
        MessageType::MsgReadIndex,
    ] {
        let mut follower = follower_in(2, 1);
        let text = panic_of(|| follower.step(message(kind, 3, 1)).unwrap());
        assert!(text.contains("term should not be set"), "{kind:?}: {text}");
    }
}

/// The crate obeys any sender, so we only accept it from the current leader in the current term.
#[test]
fn timeout_now_skips_pre_vote_and_lease() {
    let mut follower = follower_in(2, 1);
    follower
        .step(message(MessageType::MsgTimeoutNow, 3, 1))
        .unwrap();
    assert_eq!(
        (follower.raft.state, follower.raft.term),
        (StateRole::Candidate, 2)
    );

    let request = emitted(&mut follower)
        .into_iter()
        .find(|m| m.to == 3)
        .unwrap();
    let mut in_lease = follower_in(3, 1);
    in_lease.step(request).unwrap();
    assert_eq!((in_lease.raft.term, in_lease.raft.vote), (2, 2));
}
