use std::time::Duration;

use super::*;
use crate::config::{Mode, Timing};
use crate::id::NodeId;
use crate::message::{CommitNotice, Reject};
use crate::node::context::context;
use crate::node::fixture::*;
use crate::node::roles::leader::Leader;

/// Maps each Append to its receiver, previous index and last index.
fn appends(sent: Vec<(To, Message)>) -> Vec<(To, LogIndex, LogIndex)> {
    let range = |(to, message)| match message {
        Message::Append(append) => (to, append.prev, append.last()),
        other => panic!("{other:?}"),
    };
    sent.into_iter().map(range).collect()
}

#[test]
fn followers_in_step_share_one_append_except_in_mode_raft() {
    let copies = vec![(To::Member(2), 1, 3), (To::Member(3), 1, 3)];
    for (mode, expected) in [
        (Mode::Hovercraft, vec![(To::Group, 1, 3)]),
        (Mode::Raft, copies),
    ] {
        let (mut parts, mut leader) = Parts::leading(|config| config.mode = mode);
        parts.extend(blanks(2));
        assert_eq!(appends(parts.replicate(START, &mut leader)), expected);
    }
}

#[test]
fn entries_are_repeated_by_unicast_if_only_one_follower_misses_them() {
    for (acknowledging, to) in [(None, To::Group), (Some(2), To::Member(3))] {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        parts.extend(blanks(1));
        parts.replicate(START, &mut leader);
        if let Some(from) = acknowledging {
            parts.acknowledge(START, &mut leader, from);
        }

        let due = leader.followers().next_retransmission().unwrap();
        for (now, expected) in [
            (due - Duration::from_nanos(1), vec![]),
            (due, vec![(to, 1, 2)]),
        ] {
            leader.retransmit_unacknowledged(context!(parts, now));
            assert_eq!(appends(parts.sent()), expected);
        }
    }
}

/// A leader that has just sent `count` uncommitted entries to the lagging member 3, and those
/// Appends.
fn catching_up(count: usize) -> (Parts, Leader, Vec<(To, LogIndex, LogIndex)>) {
    let (mut parts, mut leader) = Parts::leading(|config| config.limits.in_step_entries_max = 10);
    leader.replicator.record_exit(member(2));
    parts.extend(blanks(count));
    let sent = appends(parts.replicate(START, &mut leader));
    (parts, leader, sent)
}

/// Delivers member 3's acknowledgement of entry 1, and returns the resulting Appends.
fn answer(
    parts: &mut Parts,
    leader: &mut Leader,
    now: Instant,
    ack: AppendAck,
) -> Vec<(To, LogIndex, LogIndex)> {
    let ack = AppendAck { matched: 1, ..ack };
    let raft = parts.replica.raft();
    leader.replicator.record_ack(now, member(3), &ack, raft);
    leader.replicator.follow_up_on_ack(
        member(3),
        &ack,
        &mut Context::new(now, raft, &mut parts.out),
    );
    appends(parts.replicate(now, leader))
}

#[test]
fn a_silence_that_the_appends_in_flight_explain_repeats_nothing() {
    for (millis, is_retransmitted) in [(2000, false), (2001, true)] {
        let (mut parts, mut leader, sent) = catching_up(100);
        let again = answer(&mut parts, &mut leader, at(millis), AppendAck::default());
        assert_eq!(again, if is_retransmitted { sent } else { Vec::new() });
    }
}

#[test]
fn a_gap_among_uncommitted_entries_in_flight_is_repaired_immediately() {
    let (mut parts, mut leader, sent) = catching_up(100);
    let reject = Some(Reject {
        index: sent[1].1,
        hint: 1,
        hint_term: 1,
    });
    let ack = AppendAck {
        reject,
        ..AppendAck::default()
    };
    assert_eq!(answer(&mut parts, &mut leader, at(2), ack), sent[..1]);
}

#[test]
fn a_timeout_repeats_no_entry_if_all_have_arrived_and_wait_for_the_disk() {
    let (mut parts, mut leader, _) = catching_up(100);
    let ack = AppendAck {
        arrived: 101,
        ..AppendAck::default()
    };
    answer(&mut parts, &mut leader, at(1), ack);

    let due = leader.followers().next_retransmission().unwrap();
    leader.retransmit_unacknowledged(context!(parts, due));
    assert_eq!(appends(parts.sent()), [(To::Member(3), 101, 101)]);
}

#[test]
fn a_replier_was_heard_recently_and_has_less_than_a_window_to_apply() {
    let (_, leader) = Parts::leading(|config| config.limits.window_entries_max = 4);
    let can_reply = |(millis, last)| leader.followers().can_reply(at(millis), NodeId(2), last);
    assert_eq!(
        [(50, 3), (51, 3), (50, 4)].map(can_reply),
        [true, false, false]
    );
}

#[test]
fn a_commit_notice_is_sent_only_if_a_follower_waits_for_it() {
    let notice = (To::Group, Message::CommitNotice(CommitNotice { commit: 2 }));
    for (knows_persisted, is_awaited, expected) in [
        (false, true, vec![notice]),
        (false, false, vec![]),
        (true, true, vec![]),
    ] {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        parts.extend(blanks(1));
        parts.replicate(START, &mut leader);
        parts.acknowledge(START, &mut leader, 2);

        // Followers commit early only up to the persisted index in the Append.
        leader
            .replicator
            .commit_notices
            .record_append(1, if knows_persisted { 2 } else { 1 });

        let raft = parts.replica.raft();
        leader.replicator.replicate(
            START,
            |_, _| is_awaited,
            &mut leader.aggregation,
            &mut Context::new(START, raft, &mut parts.out),
        );
        assert_eq!(parts.sent(), expected);
    }
}

#[test]
fn a_leader_that_hears_no_quorum_for_an_election_timeout_stops_its_heartbeats() {
    for (ticks, heartbeats) in [(Timing::ELECTION_TICKS - 1, 1), (Timing::ELECTION_TICKS, 0)] {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        let mut election = Election::new(&parts.config);
        for _ in 0..ticks {
            leader
                .replicator
                .tick_quorum_silence(START, &mut election, &mut parts.replica);
        }

        leader.replicator.schedule_heartbeat();
        assert_eq!(parts.replicate(START, &mut leader).len(), heartbeats);
    }
}

#[test]
fn check_finds_a_follower_that_was_sent_more_than_the_log_has() {
    let (parts, mut leader) = Parts::leading(|_| {});
    assert_eq!(
        leader
            .replicator
            .check(parts.peers.members(), parts.replica.raft()),
        Ok(())
    );

    leader
        .replicator
        .followers
        .get_mut(member(2))
        .unwrap()
        .record_sent(START, 2);
    assert_broken(
        leader
            .replicator
            .check(parts.peers.members(), parts.replica.raft()),
        "a follower has more",
    );
}
