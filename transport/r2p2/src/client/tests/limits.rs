//! Limits on held, outstanding and oversized operations.

use super::*;

#[test]
fn operations_in_flight_are_bounded() {
    let mut world = World::open(ClientConfig {
        outstanding_max: 2,
        held_max: 1,
        ..config()
    });
    for _ in 0..3 {
        world.submit("x");
    }
    assert!(
        world
            .client
            .submit(world.now, Class::Write, "x".into())
            .is_err()
    );

    let sent = world.sent();
    assert_eq!(sent.len(), 2);
    assert_eq!(world.client.held(), 1);
    world.answer(&sent[1], NODES[0], b"");
    assert_eq!(world.only_sent().session(), session(SESSION, 3, 1));
}

#[test]
fn a_growing_queue_is_served_from_its_back_and_then_fails_quickly() {
    let mut world = World::open(ClientConfig {
        outstanding_max: 1,
        timeout: ms(2000),
        ..config()
    });
    world.submit("x");
    // Each step submits two operations and answers one, and returns how long they all took.
    let mut run_for = |steps| {
        let mut latencies = (Vec::new(), Vec::new());
        for _ in 0..steps {
            world.pass(ms(2));
            world.submit("x");
            world.submit("x");
            let sent = world.only_sent();
            world.answer(&sent, NODES[0], b"");
            world.client.handle_timeout(world.now);
            for completion in world.done() {
                let latency = world.now.since(completion.submitted);
                match completion.outcome {
                    Outcome::Ok(_) => latencies.0.push(latency),
                    Outcome::NotExecuted(NotExecuted::Overloaded) => latencies.1.push(latency),
                    other => panic!("{other:?}"),
                }
            }
        }
        latencies
    };

    assert_eq!(run_for(200).1, []);
    assert_eq!(run_for(200), (vec![ms(2); 200], Vec::new()));
    assert_eq!(run_for(400).1[0], ms(1000), "the first failure");
    let (answered, failed) = run_for(400);
    assert_eq!((answered, failed.len()), (vec![ms(2); 400], 400));
    assert!(failed.iter().all(|latency| *latency <= ms(500)));

    let timing = world.only_sent().head.extensions.timing.unwrap();
    assert!(wire::Pressure::from(timing.mark).in_client);
}

#[test]
fn the_sequence_window_starts_at_first_unacked() {
    let mut world = World::open(ClientConfig {
        seq_window: 2,
        ..config()
    });
    let first = world.submit("x");
    world.submit("x");
    world.submit("x");
    let sent = world.sent();
    assert_eq!(sent.len(), 2);

    world.answer(&sent[1], NODES[0], b"");
    assert_eq!(world.sent().len(), 0, "seq 1 has not ended");
    world.client.cancel(world.now, first);
    assert_eq!(world.only_sent().session(), session(SESSION, 3, 3));
}

#[test]
fn giving_up_ends_as_unknown_and_advances_first_unacked() {
    let mut world = World::open(config());
    let ticket = world.submit("a");
    let opened = world.now;
    world.run_to(opened + config().timeout);
    let done = world.only_done();
    assert_eq!(
        (done.ticket, done.outcome, done.from),
        (ticket, Outcome::Unknown, None)
    );
    assert!(done.attempts > 3, "{}", done.attempts);

    world.submit("b");
    assert_eq!(
        world.sent().last().unwrap().session(),
        session(SESSION, 2, 2)
    );
}

#[test]
fn an_operation_is_cancelled_once() {
    let mut world = World::open(config());
    let ticket = world.submit("a");
    let sent = world.only_sent();
    assert!(world.client.cancel(world.now, ticket));
    assert!(!world.client.cancel(world.now, ticket));
    assert_eq!(world.only_done().outcome, Outcome::Unknown);

    world.answer(&sent, NODES[0], b"late");
    assert_eq!(world.done().len(), 0);
    assert_eq!(world.client.counters().responses_late, 1);
}

#[test]
fn a_session_request_cannot_be_cancelled() {
    let mut world = World::new(config());
    world.submit("a");
    let opening = world.client.sessions.table.opening().unwrap();
    let request = world.client.sender.requests().find(opening).unwrap();
    let ticket = request.operations()[0].ticket;
    assert!(!world.client.cancel(world.now, ticket));
}

#[test]
fn request_length_at_the_limit_and_one_past_it() {
    let mut world = World::open(ClientConfig {
        request_max: 5000,
        ..config()
    });
    let refused = world
        .client
        .submit(world.now, Class::Write, vec![0; 5001].into());
    assert_eq!(
        refused,
        Err(SubmitError::TooLarge {
            len: 5001,
            limit: 5000
        })
    );
    assert_eq!(world.client.outstanding(), 0);

    assert!(
        world
            .client
            .submit(world.now, Class::Write, vec![0; 5000].into())
            .is_ok()
    );
    assert_eq!(world.sent().len(), 4);
}

#[test]
fn waiting_packets_hold_operations_and_skip_retransmissions() {
    let mut world = World::open(ClientConfig {
        transmits_max: 2,
        congestion_control: false,
        ..config()
    });
    for _ in 0..4 {
        world
            .client
            .submit(world.now, Class::Write, "x".into())
            .unwrap();
    }
    assert_eq!(
        (world.client.held(), world.client.cx.output.ready_packets()),
        (2, 2)
    );
    assert_eq!(
        world.sent().len(),
        4,
        "taking packets releases held operations"
    );

    world.now += ms(100);
    world.client.handle_timeout(world.now);
    assert_eq!(world.client.cx.output.ready_packets(), 2);
    assert_eq!(world.client.counters().retransmissions_skipped, 2);
    assert!(world.client.sender.requests().next_timer().unwrap().0 > world.now);
}

#[test]
fn too_many_untaken_completions_stop_submission() {
    let mut world = World::new(ClientConfig {
        sessions: false,
        outstanding_max: 2,
        held_max: 2,
        ..config()
    });
    let now = world.now;
    for _ in 0..4 {
        let ticket = world.client.submit(now, Class::Write, "x".into()).unwrap();
        world.client.cancel(now, ticket);
    }
    assert_eq!(
        world.client.submit(now, Class::Write, "x".into()),
        Err(SubmitError::Full { limit: 2 })
    );
    assert_eq!(world.done().len(), 4);
    assert!(world.client.submit(now, Class::Write, "x".into()).is_ok());
}
