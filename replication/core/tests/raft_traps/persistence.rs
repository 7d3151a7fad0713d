//! What must be persisted before each step.

use std::collections::VecDeque;

use raft::prelude::*;
use raft::{INVALID_ID, StateRole};

use crate::helpers::*;

/// Followers can commit an entry before `on_persist_entries`, but the leader still only applies it
/// once it is on its own disk.
#[test]
fn the_leader_counts_itself_only_once_persisted() {
    let mut leader = leader_of(&[1, 2, 3]);
    let number = store_ready(&mut leader).0;
    leader.step(ack(2, 1, 1)).unwrap();
    assert_eq!(leader.raft.raft_log.committed, 0);
    leader.on_persist_ready(number);
    assert_eq!(leader.raft.raft_log.committed, 1);
    settle(&mut leader);

    leader.step(proposal(&[b"x"])).unwrap();
    let number = store_ready(&mut leader).0;
    leader.step(ack(2, 1, 2)).unwrap();
    leader.step(ack(3, 1, 2)).unwrap();
    assert_eq!(
        (
            leader.raft.raft_log.committed,
            leader.raft.raft_log.persisted
        ),
        (2, 1)
    );
    assert!(leader.ready().committed_entries().is_empty());
    leader.on_persist_ready(number);
    assert!(leader.raft.raft_log.has_next_entries());
}

/// `advance_append` marks this and all earlier Readys as persisted, and returns the resulting
/// commits. `advance_append_async` leaves that to `on_persist_ready`, after which `has_ready` must
/// be polled again.
#[test]
fn advance_append_declares_everything_persisted() {
    let mut at_once = leader_of(&[1]);
    let mut ready = at_once.ready();
    at_once.store().wl().append(&ready.take_entries()).unwrap();
    let mut light = at_once.advance_append(ready);
    assert_eq!(at_once.raft.raft_log.persisted, 1);
    assert_eq!(
        (light.commit_index(), light.take_committed_entries().len()),
        (Some(1), 1)
    );

    let mut later = leader_of(&[1]);
    let number = store_ready(&mut later).0;
    assert_eq!(
        (later.raft.raft_log.persisted, later.raft.raft_log.committed),
        (0, 0)
    );
    assert!(!later.has_ready());
    later.on_persist_ready(number);
    assert_eq!(
        (later.raft.raft_log.persisted, later.raft.raft_log.committed),
        (1, 1)
    );
    assert!(later.has_ready());
    assert_eq!(later.ready().committed_entries().len(), 1);
}

/// Messages must therefore be held, in order, until *every* earlier Ready is persisted, even if
/// their own has no `must_sync`.
#[test]
fn a_ready_without_entries_can_acknowledge_unpersisted_ones() {
    let mut follower = follower_in(2, 1);
    follower.step(append(1, 1, (0, 0), &[1], 0)).unwrap();
    let (first, messages) = store_ready(&mut follower);
    assert!(
        messages.is_empty(),
        "a follower has no messages to send before persisting"
    );

    follower.step(append(1, 1, (0, 0), &[1], 0)).unwrap();
    let mut ready = follower.ready();
    assert!(ready.entries().is_empty() && !ready.must_sync());
    assert_eq!(follower.raft.raft_log.persisted, 0);
    let held = ready.take_persisted_messages();
    assert_eq!(
        (held[0].get_msg_type(), held[0].index, held[0].reject),
        (MessageType::MsgAppendResponse, 1, false)
    );

    follower.advance_append_async(ready);
    follower.on_persist_ready(first);
    assert_eq!(follower.raft.raft_log.persisted, 1);
}

/// Vote requests must therefore wait for `on_persist_ready` of everything before them.
#[test]
fn becoming_leader_with_an_unpersisted_log_panics() {
    let mut careful = node_of(1, &[1, 2, 3]);
    careful.step(append(2, 1, (0, 0), &[1], 0)).unwrap();
    let (number, _) = store_ready(&mut careful);
    careful.on_persist_ready(number);
    win_election(&mut careful);

    let mut hasty = node_of(1, &[1, 2, 3]);
    hasty.step(append(2, 1, (0, 0), &[1], 0)).unwrap();
    store_ready(&mut hasty);
    hasty.campaign().unwrap();
    store_ready(&mut hasty);
    hasty
        .step(granted(MessageType::MsgRequestPreVoteResponse, 2, 2))
        .unwrap();
    store_ready(&mut hasty);
    let vote = granted(MessageType::MsgRequestVoteResponse, 2, 2);
    assert!(panic_of(|| hasty.step(vote).unwrap()).contains("assertion `left == right` failed"));
}

/// A sole voter wins within one call, and the crate releases its Appends to learners before the new
/// term is persisted. After a crash it could lead the same term with a different log, so we must
/// hold the messages of any Ready that changes the term or vote, whatever the role.
#[test]
fn a_sole_voter_sends_before_its_term_is_persisted() {
    let mut node = node_from(config(1), store(&[1], &[2], &[]));
    node.campaign().unwrap();
    assert_eq!(node.raft.state, StateRole::Leader);
    let ready = node.ready();
    assert_eq!((ready.hs().unwrap().term, ready.must_sync()), (1, true));
    assert_eq!((ready.messages()[0].to, ready.messages()[0].term), (2, 1));
    assert!(ready.persisted_messages().is_empty());
}

/// The role when the messages were created is irrelevant, so a deposed leader's Appends are held
/// too.
#[test]
fn the_role_at_ready_decides_which_messages_are_held() {
    let mut leader = leader_of(&[1, 2, 3]);
    acknowledge_all(&mut leader);
    settle(&mut leader);
    leader.step(proposal(&[b"x"])).unwrap();
    leader
        .step(message(MessageType::MsgHeartbeat, 2, 2))
        .unwrap();
    let ready = leader.ready();
    assert!(ready.messages().is_empty());
    assert_eq!(
        ready.persisted_messages()[0].get_msg_type(),
        MessageType::MsgAppend
    );
}

/// The crate detects this by the term, so we must report the term as *written*. Looking it up when
/// the report arrives would always match, and count unpersisted entries.
#[test]
fn a_late_disk_report_for_replaced_entries_is_ignored() {
    let replaced = || {
        let mut follower = follower_in(2, 1);
        follower.step(append(1, 1, (0, 0), &[1, 1], 0)).unwrap();
        let (first, _) = store_ready(&mut follower);
        follower.step(append(3, 2, (1, 1), &[2], 0)).unwrap();
        let (second, _) = store_ready(&mut follower);
        (follower, first, second)
    };
    let (mut follower, first, second) = replaced();
    follower.on_persist_ready(first);
    assert_eq!(follower.raft.raft_log.persisted, 0);
    follower.on_persist_ready(second);
    assert_eq!(follower.raft.raft_log.persisted, 2);

    let (mut careless, ..) = replaced();
    let term_now = careless.raft.raft_log.term(2).unwrap();
    careless.raft.on_persist_entries(2, term_now);
    assert_eq!(careless.raft.raft_log.persisted, 2);
}

/// `advance_append_async` drops the crate's own copy. If `Storage` doesn't have the entries by
/// then, the log silently shrinks and the next proposal reuses an index.
#[test]
fn entries_must_be_readable_before_advancing() {
    let mut leader = leader_of(&[1, 2, 3]);
    settle(&mut leader);
    leader.step(proposal(&[b"lost"])).unwrap();
    assert_eq!(leader.raft.raft_log.last_index(), 2);
    let ready = leader.ready();
    leader.advance_append_async(ready);
    assert_eq!(leader.raft.raft_log.last_index(), 1);
}

/// We must not step or propose between `ready` and `advance`.
#[test]
fn a_call_between_ready_and_advance_panics() {
    let mut leader = leader_of(&[1, 2, 3]);
    settle(&mut leader);
    leader.step(proposal(&[b"x"])).unwrap();
    let ready = leader.ready();
    leader.step(proposal(&[b"y"])).unwrap();
    assert!(panic_of(|| leader.advance_append_async(ready)).contains("has different index"));
}

/// We may only report entries as applied that the crate has handed out.
#[test]
fn applying_beyond_committed_and_persisted_panics() {
    let mut leader = leader_of(&[1, 2, 3]);
    settle(&mut leader);
    assert!(panic_of(|| leader.advance_apply_to(1)).contains("applied(1) is out of range"));
}

/// The full loop for a disk on another thread, following the rules above: store the entries,
/// advance, and queue. When the disk reports, call `on_persist_ready`, then release held messages.
///
/// Runs three nodes with random disk delays and elections, and checks that they always agree on a
/// prefix and finally apply everything.
#[test]
fn the_asynchronous_ready_loop() {
    for seed in 1..=20 {
        let mut draw = random(seed);
        let mut members: Vec<Member> = (1..=3).map(Member::new).collect();
        let mut wire = VecDeque::new();
        for body in 0..4000u32 {
            let member = &mut members[draw(3)];
            match draw(100) {
                0 => member.node.campaign().unwrap(),
                1..20 if member.node.raft.state == StateRole::Leader => {
                    member.node.step(proposal(&[&body.to_le_bytes()])).unwrap();
                }
                20..50 => member.disk_report(&mut wire),
                _ => deliver(&mut members, &mut wire),
            }
            for member in &mut members {
                member.handle_readys(&mut wire);
            }
            let longest = members
                .iter()
                .map(|m| &m.applied)
                .max_by_key(|applied| applied.len())
                .unwrap();
            assert!(members.iter().all(|m| longest.starts_with(&m.applied)));
        }

        let quiet = |members: &[Member], wire: &VecDeque<Message>| {
            wire.is_empty()
                && members
                    .iter()
                    .all(|m| m.disk.is_empty() && !m.node.has_ready())
        };
        let mut campaigned = false;
        while !(campaigned && quiet(&members, &wire)) {
            if quiet(&members, &wire) {
                for Member { node, .. } in &mut members {
                    node.raft.become_follower(node.raft.term, INVALID_ID);
                }
                let most_recent = members.iter_mut().max_by_key(|m| {
                    let log = &m.node.raft.raft_log;
                    (log.last_term(), log.last_index())
                });
                most_recent.unwrap().node.campaign().unwrap();
                campaigned = true;
            }

            deliver(&mut members, &mut wire);
            for member in &mut members {
                member.disk_report(&mut wire);
                member.handle_readys(&mut wire);
            }
        }

        assert!(
            members[0].applied.len() > 50,
            "seed {seed}: {}",
            members[0].applied.len()
        );
        assert!(
            members.iter().all(|m| m.applied == members[0].applied),
            "seed {seed}"
        );
    }
}
