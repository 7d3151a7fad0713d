//! Reads that a node reports as in progress.

use super::*;
use crate::wire::{Notice, Retry, write_in_progress};

fn retry_of(sent: &Sent) -> Option<Retry> {
    Retry::of(sent.head.extensions.timing?.mark)
}

fn notice_for(sent: &Sent) -> Bytes {
    let Extensions {
        session,
        entry_index,
        ..
    } = sent.head.extensions;
    let read = Extensions {
        session,
        ..Extensions::default()
    };
    write_in_progress(
        sent.head.rid,
        read,
        entry_index.map_or(Notice::Retransmission, Notice::Poll),
    )
}

/// Returns the first retransmission of a read.
fn timed_out_read() -> (World, Sent) {
    let mut world = World::open(config());
    world.read("report");
    assert_eq!(retry_of(&world.only_sent()), None);
    world.fire("retransmit request");
    let copy = world.only_sent();
    assert_eq!(retry_of(&copy), Some(Retry::SameNode));
    (world, copy)
}

fn withdrawal_of(sent: &Sent) -> Bytes {
    let read = Extensions {
        session: sent.head.extensions.session,
        ..Extensions::default()
    };
    write_in_progress(sent.head.rid, read, Notice::Withdrawn)
}

/// Answers the polls for a read on `NODES[1]` until the read is due to time out, or until `stop`.
fn answer_polls(world: &mut World, stop: impl Fn(&Sent) -> bool) {
    while world.timeout().1 == "poll a slow read" {
        world.fire("poll a slow read");
        let poll = world.only_sent();
        assert!(poll.target == Target::Address(NODES[1]) && poll.payload.is_empty());
        if stop(&poll) {
            return;
        }
        world.receive(NODES[1], &notice_for(&poll));
    }
}

#[test]
fn a_read_in_progress_stays_on_its_node_and_its_timeout_changes_no_window() {
    let (mut world, copy) = timed_out_read();
    let lease = world.client.session_until();
    world.receive(NODES[1], &notice_for(&copy));
    let window = world.client.window();

    answer_polls(&mut world, |_| false);
    assert_eq!(world.client.session_until(), lease);
    world.fire("give up operation");
    assert_eq!(world.only_done().outcome, Outcome::Unknown);
    assert_eq!(world.client.window(), window);
}

#[test]
fn a_read_that_is_withdrawn_after_half_of_its_timeout_is_given_up() {
    let (mut world, copy) = timed_out_read();
    world.receive(NODES[1], &notice_for(&copy));
    answer_polls(&mut world, |poll| {
        Notice::of(&poll.head.extensions).is_last_call()
    });

    let half = config().timeout / 2;
    assert!((half..half * 11 / 10).contains(&world.now.since(Instant::ZERO)));
    world.receive(NODES[1], &withdrawal_of(&copy));
    let overloaded = Outcome::NotExecuted(NotExecuted::Overloaded);
    assert_eq!(world.only_done().outcome, overloaded);
    assert!(world.sent().is_empty());
    assert_next_read_leaves(&mut world);
}

#[test]
fn after_a_timeout_in_progress_the_next_read_leaves_that_node() {
    let (mut world, copy) = timed_out_read();
    world.receive(NODES[1], &notice_for(&copy));
    answer_polls(&mut world, |_| false);
    world.fire("give up operation");
    world.only_done();
    assert_next_read_leaves(&mut world);
}

fn assert_next_read_leaves(world: &mut World) {
    world.read("report");
    world.only_sent();
    world.fire("retransmit request");
    let copy = world.only_sent();
    world.receive(NODES[1], &notice_for(&copy));
    let [moved, last_call] = world.sent().try_into().unwrap();
    assert_eq!(moved.target, Target::Address(NODES[2]));
    assert_eq!(last_call.target, Target::Address(NODES[1]));
    assert!(Notice::of(&last_call.head.extensions).is_last_call());

    world.receive(NODES[1], &withdrawal_of(&copy));
    assert!(world.sent().is_empty());
}

#[test]
fn replayed_notices_do_not_hide_a_silent_node() {
    let (mut world, copy) = timed_out_read();
    world.receive(NODES[1], &notice_for(&copy));
    world.fire("poll a slow read");
    let poll = world.only_sent();

    for _ in 0..6 {
        assert!(world.sent().iter().all(|sent| sent.payload.is_empty()));
        world.receive(NODES[1], &notice_for(&copy));
        world.receive(NODES[1], &notice_for(&poll));
        world.fire("poll a slow read");
    }
    let again = world.sent().remove(0);
    assert_eq!(
        (again.target, retry_of(&again)),
        (Target::Group, Some(Retry::LeadersChoice))
    );
}

#[test]
fn a_notice_for_another_operation_with_the_same_rid_is_ignored() {
    let (mut world, mut copy) = timed_out_read();
    for other in [session(SESSION, 2, 1), session(SESSION + 1, 1, 1)] {
        copy.head.extensions.session = Some(other);
        world.receive(NODES[1], &notice_for(&copy));
    }
    assert_eq!(world.client.counters().in_progress_ignored, 2);
    assert_eq!(world.timeout().1, "retransmit request");
}

#[test]
fn a_withdrawn_read_goes_to_the_next_node_at_once_and_only_once() {
    let (mut world, copy) = timed_out_read();
    let withdrawn = withdrawal_of(&copy);
    for _ in 0..2 {
        world.receive(NODES[2], &withdrawn);
    }
    assert_eq!(world.targets(), [Target::Address(NODES[0])]);

    world.fire("retransmit request");
    let question = world.only_sent();
    assert_eq!(
        (question.target, retry_of(&question)),
        (Target::Address(NODES[0]), Some(Retry::SameNode))
    );
}

#[test]
fn a_notice_with_a_damaged_type_is_not_taken_for_an_empty_reply() {
    let (mut world, copy) = timed_out_read();
    for bit in 4..8 {
        let mut damaged = notice_for(&copy).to_vec();
        damaged[2] ^= 1 << bit;
        world.receive(NODES[1], &Bytes::from(damaged));
    }
    assert!(world.done().is_empty());
}
