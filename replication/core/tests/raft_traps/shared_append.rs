//! What the shared Append relies on: zero windows, probes, and our own retransmission.

use std::mem;

use raft::prelude::*;
use raft::{ProgressState, SnapshotStatus, StateRole};

use crate::helpers::*;

/// The probes carry the leader's empty entry, go to learners too, and differ only in `to`. A peer
/// is sent nothing more until it responds.
#[test]
fn a_new_leader_emits_one_probe_per_peer() {
    let mut leader = node_from(config(1), store(&[1, 2, 3], &[4], &[1, 1]));
    win_election(&mut leader);
    assert_eq!(
        (leader.raft.term, leader.raft.raft_log.last_index()),
        (2, 3)
    );
    let mut probes = emitted(&mut leader);
    probes.sort_by_key(|m| m.to);
    assert_eq!(probes.iter().map(|m| m.to).collect::<Vec<_>>(), [2, 3, 4]);
    for probe in &mut probes {
        assert_eq!(probe.get_msg_type(), MessageType::MsgAppend);
        assert_eq!(
            (probe.term, probe.index, probe.log_term, probe.commit),
            (2, 2, 1, 0)
        );
        assert_eq!(
            (
                probe.entries.len(),
                probe.entries[0].index,
                probe.entries[0].data.len()
            ),
            (1, 3, 0)
        );
        let peer = progress(&leader, mem::take(&mut probe.to));
        assert_eq!(
            (peer.state, peer.paused, peer.matched, peer.next_idx),
            (ProgressState::Probe, true, 0, 3)
        );
    }
    assert!(probes.windows(2).all(|pair| pair[0] == pair[1]));

    leader.step(proposal(&[b"x"])).unwrap();
    assert!(emitted(&mut leader).is_empty());
}

/// The peer is never sent anything, yet its acknowledgements still count and advance `next_idx`, so
/// a shared Append can replace the per-follower messages.
#[test]
fn cap_zero_pauses_a_replicating_peer() {
    let mut leader = leader_in_step();
    for index in 2..50 {
        leader.step(proposal(&[b"x"])).unwrap();
        leader.step(heartbeat_response(2, 1, b"")).unwrap();
        leader.step(heartbeat_response(3, 1, b"")).unwrap();
        settle(&mut leader);
        leader.step(ack(2, 1, index)).unwrap();
        assert_eq!(leader.raft.raft_log.committed, index);
        let peer = progress(&leader, 2);
        assert_eq!(
            (peer.state, peer.matched, peer.next_idx),
            (ProgressState::Replicate, index, index + 1)
        );
        assert!(peer.is_paused());
    }

    // Peer 3 has received nothing, and a duplicate acknowledgement doesn't change that.
    assert_eq!(progress(&leader, 3).next_idx, 2);
    leader.step(ack(3, 1, 1)).unwrap();
    leader.raft.bcast_append();
    leader.raft.send_append(3);
    assert!(emitted(&mut leader).is_empty());
}

/// The new cap applies immediately: the window drains, and nothing new is sent.
#[test]
fn lowering_the_cap_with_messages_in_flight() {
    let mut leader = leader_of(&[1, 2, 3]);
    acknowledge_all(&mut leader);
    for _ in 0..3 {
        leader.step(proposal(&[b"x"])).unwrap();
    }
    settle(&mut leader);
    assert_eq!(progress(&leader, 2).ins.count(), 3);
    leader.raft.adjust_max_inflight_msgs(2, 0);
    assert!(progress(&leader, 2).is_paused());

    leader.step(heartbeat_response(2, 1, b"")).unwrap();
    assert_eq!(progress(&leader, 2).ins.count(), 2);
    leader.step(ack(2, 1, 4)).unwrap();
    assert_eq!(progress(&leader, 2).ins.count(), 0);
    leader.step(proposal(&[b"y"])).unwrap();
    let to_2 = settle(&mut leader)
        .into_iter()
        .filter(|m| m.to == 2)
        .count();
    assert_eq!((to_2, progress(&leader, 2).next_idx), (0, 5));
}

/// The peer gets one Append, and another per heartbeat response until it acknowledges something
/// new. We must withhold rejections that our own retransmission will handle.
#[test]
fn a_rejection_at_cap_zero_still_probes() {
    let mut leader = leader_in_step();
    leader.step(proposal(&[b"2", b"3", b"4"])).unwrap();
    settle(&mut leader);

    leader.step(reject(2, 1, 3, 1, 1)).unwrap();
    let sent = emitted(&mut leader);
    assert_eq!(
        (sent.len(), sent[0].to, sent[0].index, sent[0].entries.len()),
        (1, 2, 1, 3)
    );
    assert_eq!(progress(&leader, 2).state, ProgressState::Probe);

    leader.step(ack(2, 1, 1)).unwrap(); // Nothing new: the peer is still a paused probe.
    leader.step(proposal(&[b"5"])).unwrap();
    assert!(settle(&mut leader).is_empty());
    leader.step(heartbeat_response(2, 1, b"")).unwrap();
    assert_eq!(emitted(&mut leader).len(), 1);

    leader.step(ack(2, 1, 4)).unwrap();
    let peer = progress(&leader, 2);
    assert_eq!((peer.state, peer.next_idx), (ProgressState::Replicate, 5));
    leader.step(heartbeat_response(2, 1, b"")).unwrap();
    assert!(emitted(&mut leader).is_empty());
}

/// Nothing is sent until `send_append`, which resumes after the last acknowledgement, and panics
/// for a non-member.
#[test]
fn raising_the_cap_resumes_unicast() {
    let config = Config {
        max_size_per_msg: 0,
        ..config(1)
    };
    let mut leader = leader_with(config, &[1, 2, 3]);
    acknowledge_all(&mut leader);
    silence(&mut leader);
    leader.step(proposal(&[b"2", b"3", b"4", b"5"])).unwrap();
    settle(&mut leader);

    leader.raft.adjust_max_inflight_msgs(2, 8);
    assert!(emitted(&mut leader).is_empty());
    leader.raft.send_append(2);
    assert_eq!(spans(&emitted(&mut leader)), [(2, 1, 1)]);
    leader.step(ack(2, 1, 2)).unwrap();
    assert_eq!(
        spans(&emitted(&mut leader)),
        [(2, 2, 1), (2, 3, 1), (2, 4, 1)]
    );

    leader.raft.adjust_max_inflight_msgs(2, 0);
    leader.step(ack(2, 1, 5)).unwrap();
    leader.step(proposal(&[b"6"])).unwrap();
    assert!(settle(&mut leader).is_empty());

    // With nothing new to send, `send_append` sends an empty Append with the commit index.
    leader.step(ack(2, 1, 6)).unwrap();
    leader.raft.adjust_max_inflight_msgs(2, 8);
    leader.raft.send_append(2);
    assert_eq!(spans(&emitted(&mut leader)), [(2, 6, 0)]);

    leader.raft.adjust_max_inflight_msgs(99, 8);
    assert!(panic_of(|| leader.raft.send_append(99)).contains("None"));
}

/// Lost entries leave `next_idx` too high, so a peer that falls out of step must become a probe for
/// unicast to resume from its match index.
#[test]
fn a_peer_that_may_have_lost_messages_is_probed() {
    let mut leader = leader_of(&[1, 2, 3]);
    acknowledge_all(&mut leader);
    leader.step(proposal(&[b"2", b"3"])).unwrap();
    settle(&mut leader);
    leader.raft.send_append(2);
    assert_eq!(spans(&emitted(&mut leader)), [(2, 3, 0)]);

    leader.raft.mut_prs().get_mut(2).unwrap().become_probe();
    leader.raft.send_append(2);
    assert_eq!(spans(&emitted(&mut leader)), [(2, 1, 2)]);
}

/// Probe ignores the cap, so a new leader always sends each peer one Append. Caps carry over, so it
/// must set all of them, whatever its previous role.
#[test]
fn peers_start_a_term_in_probe_and_caps_survive_it() {
    let mut leader = leader_in_step();
    leader
        .step(message(MessageType::MsgHeartbeat, 2, 2))
        .unwrap();
    assert_eq!(leader.raft.state, StateRole::Follower);
    settle(&mut leader);

    win_election(&mut leader);
    assert_eq!(settle(&mut leader).len(), 2);
    for id in [2, 3] {
        assert_eq!(progress(&leader, id).state, ProgressState::Probe);
        leader.step(ack(id, 3, 2)).unwrap();
        assert_eq!(progress(&leader, id).state, ProgressState::Replicate);
    }
    leader.step(proposal(&[b"x"])).unwrap();
    assert!(emitted(&mut leader).is_empty());
}

/// `apply_conf_change` probes a new member with the configured cap, so we must set the caps after
/// every change. Promotion keeps the progress and cap.
#[test]
fn caps_are_the_configured_value_for_new_peers() {
    let mut leader = leader_in_step();
    leader
        .apply_conf_change(&conf_change(ConfChangeType::AddLearnerNode, 4))
        .unwrap();
    assert_eq!(spans(&emitted(&mut leader)), [(4, 0, 1)]);
    leader.step(ack(4, 1, 1)).unwrap();
    // Unpausing sends an empty Append.
    assert_eq!(spans(&emitted(&mut leader)), [(4, 1, 0)]);
    leader.step(proposal(&[b"2"])).unwrap();
    assert_eq!(spans(&settle(&mut leader)), [(4, 1, 1)]);

    leader.raft.adjust_max_inflight_msgs(4, 0);
    leader.step(ack(4, 1, 2)).unwrap();
    leader
        .apply_conf_change(&conf_change(ConfChangeType::AddNode, 4))
        .unwrap();
    assert_eq!(progress(&leader, 4).matched, 2);
    leader.step(proposal(&[b"3"])).unwrap();
    assert!(settle(&mut leader).is_empty());
}

/// This is another reason to set the caps on becoming leader.
#[test]
fn caps_are_the_configured_value_after_a_snapshot() {
    let mut node = follower_in(1, 1);
    silence(&mut node);
    node.step(snapshot(2, 1, (5, 1), &[1, 2, 3])).unwrap();
    settle(&mut node);
    assert_eq!(node.raft.raft_log.last_index(), 5);

    win_election(&mut node);
    settle(&mut node);
    acknowledge_all(&mut node);
    node.step(proposal(&[b"x"])).unwrap();
    assert_eq!(settle(&mut node).len(), 2);
}

/// The crate sends nothing until the peer has caught up, and then sends `MsgTimeoutNow`.
#[test]
fn transfer_to_a_lagging_peer_at_cap_zero_waits_for_our_retransmission() {
    let mut leader = leader_in_step();
    leader.step(proposal(&[b"2"])).unwrap();
    settle(&mut leader);
    leader.transfer_leader(2);
    assert!(emitted(&mut leader).is_empty());
    leader.step(ack(2, 1, 2)).unwrap();
    let sent = emitted(&mut leader);
    assert_eq!(
        (sent.len(), sent[0].get_msg_type()),
        (1, MessageType::MsgTimeoutNow)
    );
}

/// It turns the peer into a probe, so we must never call it for a follower that is in step.
#[test]
fn report_unreachable_undoes_the_cap() {
    let mut leader = leader_in_step();
    leader.report_unreachable(2);
    leader.step(proposal(&[b"2"])).unwrap();
    assert_eq!(spans(&settle(&mut leader)), [(2, 1, 1)]);
}

/// Only an acknowledgement of the snapshot or `report_snapshot` unpauses the peer, so failures must
/// be reported too.
#[test]
fn a_peer_being_sent_a_snapshot_is_paused_until_reported() {
    let mut leader = leader_with_log(&[1, 2, 3], &[1, 1, 1, 1, 1]);
    leader.step(ack(3, 2, 6)).unwrap();
    settle(&mut leader);
    leader.mut_store().wl().compact(6).unwrap();
    leader.step(reject(2, 2, 5, 0, 0)).unwrap();
    let sent = emitted(&mut leader);
    assert_eq!(
        (sent.len(), sent[0].get_msg_type()),
        (1, MessageType::MsgSnapshot)
    );

    for _ in 0..10 {
        leader.step(heartbeat_response(2, 2, b"")).unwrap();
        leader.step(proposal(&[b"x"])).unwrap();
    }
    assert!(settle(&mut leader).iter().all(|m| m.to != 2));
    assert_eq!(progress(&leader, 2).state, ProgressState::Snapshot);

    leader.report_snapshot(2, SnapshotStatus::Failure);
    assert_eq!(progress(&leader, 2).state, ProgressState::Probe);
    leader.step(heartbeat_response(2, 2, b"")).unwrap();
    assert_eq!(
        emitted(&mut leader)[0].get_msg_type(),
        MessageType::MsgSnapshot
    );
}
