//! Bundles, including those that complete only partially.

use super::*;
use crate::server::SharedResponse;

fn bundling() -> ClientConfig {
    ClientConfig {
        bundle_max: 32,
        ..config()
    }
}

impl World {
    /// Submits operations without polling in between.
    fn submit_all(&mut self, kinds: &[Class]) -> Vec<Ticket> {
        let tickets = kinds
            .iter()
            .map(|class| self.client.submit(self.now, *class, "x".into()).unwrap())
            .collect();
        self.drain();
        tickets
    }

    /// Returns a world whose client has learned that `count` writes can share a reply.
    fn bundling(count: usize) -> Self {
        let mut world = Self::open(bundling());
        world
            .client
            .sender
            .bundles_mut()
            .adjust_size_limit(Class::Write, count, count);
        world
    }

    /// Answers the operations at these positions of a request in one packet. Each reply is its seq.
    fn answer_some(&mut self, request: &Sent, positions: std::ops::Range<usize>) {
        let mut shared = SharedResponse::new(config().packet_max);
        let mut packets = Vec::new();
        let mut send = |_, packet| packets.push(packet);
        for &(rid, seq) in &request.operations()[positions] {
            let extensions = Extensions {
                session: Some(session(SESSION, seq, 1)),
                ..Extensions::default()
            };
            assert!(shared.push((Address::NONE, rid), &extensions, &[seq as u8], &mut send));
        }
        shared.flush(&mut send);
        for packet in &packets {
            self.receive(NODES[0], packet);
        }
    }

    fn seqs_sent(&mut self) -> Vec<Vec<u64>> {
        self.sent()
            .iter()
            .map(|sent| sent.operations().iter().map(|(_, seq)| *seq).collect())
            .collect()
    }
}

impl Sent {
    /// Returns rid and seq of each operation in the packet.
    fn operations(&self) -> Vec<(u16, u64)> {
        let first = self.session().seq;
        let items = Items::of_packet(&self.head, &self.payload);
        items.map_or(vec![(self.head.rid, first)], |items| {
            items
                .map(|item| (item.rid, first + u64::from(item.offset)))
                .collect()
        })
    }
}

#[test]
fn a_single_operation_leaves_immediately_as_without_bundles() {
    let [bundling, plain] = [bundling(), config()].map(|config| {
        let mut world = World::open(config);
        world.submit("a");
        world.only_sent().bytes
    });
    assert_eq!(bundling, plain);
}

#[test]
fn each_operation_of_a_bundle_has_its_own_outcome() {
    let mut world = World::bundling(3);
    let tickets = world.submit_all(&[Class::Write; 3]);
    let request = world.only_sent();
    world.answer_some(&request, 0..3);

    let done: Vec<_> = world
        .done()
        .into_iter()
        .map(|done| (done.ticket, done.outcome, done.attempts))
        .collect();
    assert_eq!(
        done,
        [0, 1, 2].map(|at| (tickets[at], Outcome::Ok(vec![at as u8 + 1].into()), 1))
    );
    assert_eq!(world.timeout().0, Instant::FAR_FUTURE);

    world.answer_some(&request, 0..3);
    assert_eq!(
        (world.done().len(), world.client.counters().responses_late),
        (0, 3)
    );
}

#[test]
fn reads_do_not_travel_with_writes() {
    let mut world = World::open(bundling());
    world.submit_all(&[Class::Write, Class::Read, Class::Write, Class::Read]);
    assert_eq!(world.seqs_sent(), [[2, 4], [1, 3]]);
}

#[test]
fn bundles_grow_while_their_replies_share_a_packet() {
    let mut world = World::open(bundling());
    let mut sizes = Vec::new();
    for _ in 0..4 {
        world.submit_all(&[Class::Write; 32]);
        let sent = world.sent();
        sizes.push(sent[0].operations().len());
        for request in &sent {
            world.answer_some(request, 0..request.operations().len());
        }
    }
    assert_eq!(sizes, [2, 4, 8, 16]);
}

#[test]
fn a_bundle_needs_capacity_only_for_its_first_operation_and_its_client_then_pauses() {
    let mut world = World::bundling(4);
    // Each DROP halves the window.
    while world.client.window() > 2.0 {
        world.submit("a");
        let request = world.only_sent();
        world.pass(ms(1));
        world.drop_packet(&request);
        world.client_has_reply(&request, b"");
        world.run_to(world.client.paused_until().max(world.now) + ms(1));
    }

    world.submit_all(&[Class::Write; 20]);
    let request = world.only_sent();
    assert_eq!((request.operations().len(), world.client.held()), (8, 12));

    world.pass(ms(1));
    world.answer_some(&request, 0..8);
    assert!(world.sent().is_empty() && world.client.paused_until() > world.now);
}

#[test]
fn held_operations_of_one_kind_leave_in_their_order() {
    let mut world = World::bundling(4);
    let kinds = [Class::Write, Class::Write, Class::Read].repeat(60);
    for (number, class) in (0_u8..).zip(&kinds) {
        world
            .client
            .submit(world.now, *class, vec![number].into())
            .unwrap();
    }
    world.drain();
    assert!(world.client.held() > 100);

    let mut left = Vec::new();
    while world.client.outstanding() > 0 {
        for request in world.sent() {
            match Items::of_packet(&request.head, &request.payload) {
                Some(items) => left.extend(items.map(|item| request.payload[item.body.start])),
                None => left.push(request.payload[0]),
            }
            world.answer_some(&request, 0..request.operations().len());
        }
    }

    let (reads, writes): (Vec<u8>, Vec<u8>) = left
        .iter()
        .partition(|number| kinds[usize::from(**number)] == Class::Read);
    assert!(
        left.len() == kinds.len() && reads.is_sorted() && writes.is_sorted(),
        "{left:?}"
    );
}

#[test]
fn operations_that_are_answered_one_by_one_go_alone() {
    let mut world = World::open(bundling());
    world.submit_all(&[Class::Read; 2]);
    let request = world.only_sent();
    world.answer_some(&request, 0..1);
    world.submit_all(&[Class::Read; 2]);
    assert_eq!(world.seqs_sent(), [[3], [4]]);
}

#[test]
fn a_bundle_has_one_packet_and_respects_the_limit_of_requests() {
    for (request_max, len, sizes) in [
        (1 << 20, 600, vec![2, 1]),
        (100, 40, vec![2, 1]),
        (100, 50, vec![1, 1, 1]),
    ] {
        let mut world = World::open(ClientConfig {
            request_max,
            ..bundling()
        });
        world
            .client
            .sender
            .bundles_mut()
            .adjust_size_limit(Class::Write, 3, 3);
        for _ in 0..3 {
            world
                .client
                .submit(world.now, Class::Write, vec![0; len].into())
                .unwrap();
        }
        assert_eq!(
            world.seqs_sent().iter().map(Vec::len).collect::<Vec<_>>(),
            sizes
        );
    }
}

#[test]
fn a_bundle_is_retransmitted_once_and_then_dissolves() {
    let mut world = World::bundling(3);
    world.submit_all(&[Class::Write; 3]);
    let first = world.only_sent();
    world.fire("retransmit request");
    assert_eq!(
        world.only_sent().payload,
        first.payload,
        "the nodes recognise the copy by its bytes"
    );

    world.fire("retransmit request");
    let mut seqs = world.seqs_sent();
    seqs.dedup();
    assert_eq!(seqs, [[1], [2], [3]]);
    for at in 0..3 {
        world.answer_some(&first, at..at + 1);
    }
    assert_eq!(world.done().len(), 3);

    world.submit_all(&[Class::Write; 4]);
    // After two timeouts, the group and each node get a copy.
    let mut seqs = world.seqs_sent();
    seqs.dedup();
    assert_eq!(seqs, [[4, 5], [6, 7]], "later bundles are smaller");
}

#[test]
fn a_bundle_of_a_length_that_was_answered_dissolves_only_at_its_fourth_timeout() {
    let mut world = World::bundling(2);
    world.submit_all(&[Class::Write; 2]);
    let first = world.only_sent();
    world.answer_some(&first, 0..2);
    world.submit_all(&[Class::Write; 2]);
    world.sent();
    let sizes = [(); 4].map(|()| {
        world.fire("retransmit request");
        world.seqs_sent()[0].len()
    });
    assert_eq!(sizes, [2, 2, 2, 1]);
}

#[test]
fn a_late_reply_to_a_dissolved_bundle_counts_and_leaves_later_bundles_large() {
    let mut world = World::bundling(3);
    world.submit_all(&[Class::Write; 3]);
    let first = world.only_sent();
    world.fire("retransmit request");
    world.fire("retransmit request");
    world.sent();
    world.answer_some(&first, 0..3);
    assert_eq!(world.done().len(), 3);
    world.submit_all(&[Class::Write; 4]);
    assert_eq!(world.seqs_sent()[0], [4, 5, 6, 7]);
}

#[test]
fn a_bundle_whose_copy_was_withheld_is_still_retransmitted_as_a_whole() {
    let mut world = World::bundling(2);
    world.submit_all(&[Class::Write; 4]);
    world.submit_all(&[Class::Write; 2]);
    world.run_to(world.now + ms(7));
    world.pass(ms(13));
    world.client.handle_timeout(world.now);
    assert!(world.seqs_sent().contains(&vec![5, 6]));
}

#[test]
fn only_the_unanswered_operations_of_a_bundle_are_repeated() {
    let mut world = World::bundling(4);
    world.submit_all(&[Class::Write; 4]);
    let request = world.only_sent();
    world.answer_some(&request, 1..3);
    world.fire("retransmit request");
    assert_eq!(
        world.only_sent().operations(),
        [1, 4].map(|seq| (request.head.rid, seq))
    );
}

#[test]
fn an_operation_that_was_given_up_is_never_sent_again() {
    for (position, rest, first_unacked) in [(0, [[2, 3]], 2), (1, [[1, 3]], 1)] {
        let mut world = World::bundling(3);
        let tickets = world.submit_all(&[Class::Write; 3]);
        world.only_sent();
        world.client.cancel(world.now, tickets[position]);
        assert_eq!(world.only_done().outcome, Outcome::Unknown);
        world.fire("retransmit request");
        assert!(
            world
                .sent
                .iter()
                .all(|sent| sent.session().first_unacked == first_unacked)
        );
        assert_eq!(world.seqs_sent(), rest);
    }
}

#[test]
fn an_operation_that_is_cancelled_before_its_turn_ends_is_left_out() {
    let mut world = World::bundling(3);
    let tickets = [(); 3].map(|()| {
        world
            .client
            .submit(world.now, Class::Write, "x".into())
            .unwrap()
    });
    world.client.cancel(world.now, tickets[0]);
    assert_eq!(world.seqs_sent(), [[2, 3]]);
}

#[test]
fn each_operation_of_a_bundle_ends_at_its_own_deadline() {
    let mut world = World::bundling(3);
    let now = world.now;
    let timeouts = [20, 0, 40].map(|less| config().timeout - ms(less));
    let tickets = timeouts.map(|timeout| {
        world.client.cx.config.timeout = timeout;
        world.client.submit(now, Class::Write, "x".into()).unwrap()
    });
    let request = world.only_sent();
    assert_eq!(request.head.extensions.timing.unwrap().left(), timeouts[2]);

    for at in [2, 0, 1] {
        world.run_to(now + timeouts[at]);
        assert_eq!(world.only_done().ticket, tickets[at]);
    }
}

#[test]
fn a_deadline_neither_hastens_the_next_copy_nor_leaves_its_operation_in_it() {
    let mut world = World::bundling(3);
    let timeout = config().timeout;
    for timeout in [timeout, ms(1), timeout] {
        world.client.cx.config.timeout = timeout;
        world
            .client
            .submit(world.now, Class::Write, "x".into())
            .unwrap();
    }

    assert_eq!(world.seqs_sent(), [[1, 2, 3]]);
    world.fire("give up operation");
    assert_eq!(
        (world.only_done().outcome, world.sent().len()),
        (Outcome::Unknown, 0)
    );
    world.fire("retransmit request");
    assert_eq!(world.seqs_sent(), [[1, 3]]);
}

#[test]
fn long_replies_to_one_bundle_share_its_rid_and_do_not_mix() {
    let mut world = World::bundling(3);
    let tickets = world.submit_all(&[Class::Write; 3]);
    let request = world.only_sent();
    let [first, third] = [1, 3].map(|seq| {
        let mut head = reply(&request);
        head.extensions.session = Some(session(SESSION, seq, 1));
        head.extensions.entry_index = Some(7);
        packets_of(&head, &[seq as u8; 2000])
    });
    for packet in [&first[0], &third[1], &third[0], &first[1]] {
        world.receive(NODES[0], packet);
    }

    let done: Vec<_> = world
        .done()
        .into_iter()
        .map(|done| (done.ticket, done.outcome))
        .collect();
    assert_eq!(
        done,
        [2, 0].map(|at| (tickets[at], Outcome::Ok(vec![at as u8 + 1; 2000].into())))
    );

    world.fire("retransmit request");
    assert_eq!(world.only_sent().operations(), [(request.head.rid, 2)]);
}

#[test]
fn a_drop_delays_the_whole_bundle_or_only_the_later_operation_that_it_names() {
    for (position, expected) in [(0, vec![vec![1, 2]]), (1, vec![vec![1]])] {
        let mut world = World::bundling(2);
        world.submit_all(&[Class::Write; 2]);
        let request = world.only_sent();
        let mut head = MessageHead {
            kind: MessageType::Drop,
            ..reply(&request)
        };
        head.extensions.session = Some(session(SESSION, position + 1, 1));
        world.receive_message(NODES[0], &head, b"DROP");
        world.fire(if position == 0 {
            "retry after refusal"
        } else {
            "retransmit request"
        });
        assert_eq!(world.seqs_sent(), expected);
    }
}

#[test]
fn a_shared_answer_of_another_session_ends_nothing() {
    let mut world = World::bundling(2);
    world.submit_all(&[Class::Write; 2]);
    let request = world.only_sent();
    let mut head = reply(&request);
    head.extensions.bundle = Some(2);
    head.extensions.session = Some(session(SESSION + 1, 1, 1));
    world.answer_with(&request, NODES[0], head, &request.payload);
    assert_eq!(world.done().len(), 0);
}

#[test]
fn the_end_of_a_session_follows_the_operations_of_the_same_turn() {
    let mut world = World::bundling(2);
    for _ in 0..2 {
        world
            .client
            .submit(world.now, Class::Write, "x".into())
            .unwrap();
    }
    world.client.close(world.now);
    world.drain();
    assert_eq!(world.seqs_sent()[0], [1, 2]);
}
