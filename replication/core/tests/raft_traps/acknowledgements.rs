//! Which acknowledgements the crate counts.

use raft::prelude::*;
use raft::{ProgressState, StateRole};

use crate::helpers::*;

/// The leader then sends the peer a message that makes it panic, so we must check
/// `index <= last_index`, including for indexes reported by the aggregator.
#[test]
fn an_inflated_acknowledgement_counts_towards_the_quorum() {
    let mut leader = leader_of(&[1, 2, 3]);
    settle(&mut leader);
    leader.step(ack(2, 1, 1000)).unwrap();
    assert_eq!(leader.raft.raft_log.committed, 1);

    leader.step(proposal(&[b"x"])).unwrap();
    let poison = emitted(&mut leader)
        .into_iter()
        .find(|m| m.to == 2)
        .unwrap();
    assert_eq!((poison.index, poison.log_term), (1000, 0));
    let mut follower = follower_in(2, 1);
    assert!(panic_of(|| follower.step(poison).unwrap()).contains("out of range"));
}

/// The quorum index is then one that the leader doesn't have.
#[test]
fn a_majority_of_inflated_acknowledgements_blocks_commits() {
    let mut leader = leader_of(&[1, 2, 3]);
    settle(&mut leader);
    leader.raft.mut_prs().get_mut(2).unwrap().maybe_update(1000);
    leader.step(ack(3, 1, 1000)).unwrap();
    assert_eq!(leader.raft.raft_log.committed, 0);
}

/// With `skip_bcast_commit`, our commit notice is the only one, except during a configuration
/// change, when the crate broadcasts commits to every unpaused peer anyway.
#[test]
fn skip_bcast_commit_holds_except_while_a_change_is_pending() {
    let mut leader = leader_of(&[1, 2, 3]);
    settle(&mut leader);
    leader.step(ack(2, 1, 1)).unwrap();
    assert_eq!(leader.raft.raft_log.committed, 1);
    assert!(emitted(&mut leader).is_empty());
    acknowledge_all(&mut leader);

    leader
        .propose_conf_change(Vec::new(), conf_change(ConfChangeType::AddLearnerNode, 4))
        .unwrap();
    settle(&mut leader);
    leader.step(ack(2, 1, 2)).unwrap();
    assert_eq!(leader.raft.raft_log.committed, 2);
    assert_eq!(emitted(&mut leader).len(), 2);

    let mut silent = leader_in_step();
    silent
        .propose_conf_change(Vec::new(), conf_change(ConfChangeType::AddLearnerNode, 4))
        .unwrap();
    settle(&mut silent);
    silent.step(ack(2, 1, 2)).unwrap();
    assert!(emitted(&mut silent).is_empty());
}

/// Duplicate acknowledgements count for check-quorum, so we must pass them to the crate.
#[test]
fn a_repeated_acknowledgement_keeps_the_leader_in_office() {
    let mut leader = leader_in_step();
    for _ in 0..10 {
        for _ in 0..leader.raft.election_timeout() - 1 {
            leader.tick();
        }
        leader.step(ack(2, 1, 1)).unwrap();
        leader.tick();
        assert_eq!(leader.raft.state, StateRole::Leader);
    }

    for _ in 0..2 * leader.raft.election_timeout() {
        leader.tick();
    }
    assert_ne!(leader.raft.state, StateRole::Leader);
}

/// With check-quorum or pre-vote, this reply makes a stale leader step down. It acknowledges
/// nothing, so the aggregator must never count it.
#[test]
fn a_lower_term_append_is_answered_with_an_empty_acknowledgement_of_the_higher_term() {
    for (check_quorum, pre_vote) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut node = node_from(
            Config {
                check_quorum,
                pre_vote,
                ..config(3)
            },
            store(&[1, 2, 3], &[], &[]),
        );
        node.step(message(MessageType::MsgHeartbeat, 2, 7)).unwrap();
        emitted(&mut node);
        node.step(append(1, 1, (0, 0), &[1], 0)).unwrap();
        let replies = emitted(&mut node);

        assert_eq!(replies.len(), usize::from(check_quorum || pre_vote));
        for reply in replies {
            assert_eq!(reply.get_msg_type(), MessageType::MsgAppendResponse);
            assert_eq!((reply.term, reply.index, reply.reject), (7, 0, false));
            let mut old = leader_of(&[1, 2, 3]);
            old.step(reply).unwrap();
            assert_eq!((old.raft.state, old.raft.term), (StateRole::Follower, 7));
        }
    }
}

/// The crate ignores rejections at or below a replicating peer's match index, and rejections of
/// anything but the outstanding probe. A late duplicate that happens to match the probe is accepted
/// and moves `next_idx` below `matched`, which only causes retransmissions.
#[test]
fn stale_and_reordered_rejections() {
    let mut leader = leader_with_log(&[1, 2, 3], &[1, 1, 1, 1, 1]);
    leader.step(ack(2, 2, 6)).unwrap();
    emitted(&mut leader);
    for stale in [0, 5, 6] {
        leader.step(reject(2, 2, stale, stale, 1)).unwrap();
        assert_eq!(progress(&leader, 2).state, ProgressState::Replicate);
    }

    leader.step(proposal(&[b"7", b"8"])).unwrap();
    settle(&mut leader);

    leader.step(reject(2, 2, 8, 6, 2)).unwrap();
    let peer = progress(&leader, 2);
    assert_eq!(
        (peer.state, peer.matched, peer.next_idx),
        (ProgressState::Probe, 6, 7)
    );
    assert_eq!(spans(&emitted(&mut leader)), [(2, 6, 2)]);
    leader.step(reject(2, 2, 8, 6, 2)).unwrap();
    assert!(emitted(&mut leader).is_empty());

    leader.step(reject(2, 2, 6, 2, 1)).unwrap();
    let peer = progress(&leader, 2);
    assert_eq!((peer.matched, peer.next_idx), (6, 3));
    leader.step(ack(2, 2, 8)).unwrap();
    let peer = progress(&leader, 2);
    assert_eq!((peer.matched, peer.next_idx), (8, 9));
}
