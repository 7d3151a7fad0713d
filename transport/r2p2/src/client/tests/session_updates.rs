//! Events and session updates.

use super::*;

fn event(client: u64, number: u64, first: u64, body: &'static [u8]) -> Bytes {
    let extensions = Extensions {
        session: Some(session(client, number, first)),
        ..Extensions::default()
    };
    packets_of(
        &MessageHead {
            kind: MessageType::Event,
            policy: Policy::Fixed,
            rid: 0,
            extensions,
        },
        body,
    )
    .remove(0)
}

fn message(number: u64, body: &'static str) -> Notification {
    Notification::Event {
        number,
        body: body.into(),
    }
}

/// Parses an update into the acknowledged message number and the session's fate.
fn update(sent: &Sent) -> (u64, u8) {
    assert_eq!((sent.session().client, sent.session().seq), (SESSION, 0));
    let (taken, closes) = sent.payload.split_at(8);
    (u64::from_be_bytes(taken.try_into().unwrap()), closes[0])
}

#[test]
fn a_session_is_kept_alive_acknowledged_and_closed_by_updates() {
    let mut world = World::open(ClientConfig {
        session_expiry: Some(ms(2000)),
        ..config()
    });
    assert_eq!(world.client.session_until(), Some(world.now + ms(1996)));

    let opened = world.now;
    world.fire("keep the session alive");
    assert_eq!(world.now, opened + ms(500));
    let alive = world.only_sent();
    assert_eq!((update(&alive), world.client.outstanding()), ((0, 0), 0));
    world.pass(ms(12));
    world.answer(&alive, NODES[1], b"");
    assert_eq!(
        world.client.session_until(),
        Some(opened + ms(2496)),
        "since the update was sent"
    );

    world.receive(NODES[2], &event(SESSION, 2, 1, b"b"));
    assert_eq!(world.client.poll_event(), None);
    world.receive(NODES[0], &event(SESSION, 1, 1, b"a"));
    assert!(
        world.sent().is_empty(),
        "nothing is acknowledged before the application takes it"
    );
    assert_eq!(
        (world.client.poll_event(), world.client.poll_event()),
        (Some(message(1, "a")), Some(message(2, "b")))
    );
    let taken = world.only_sent();
    assert_eq!(update(&taken), (2, 0));

    world.receive(NODES[2], &event(SESSION, 0, 2, &[0, 0, 0, 0, 0, 0, 0, 2]));
    world.answer(&taken, NODES[0], b"");
    let again = world.only_sent();
    assert_eq!(
        (update(&again), world.client.poll_event()),
        ((2, 0), None),
        "a probe is acknowledged again"
    );
    world.answer(&again, NODES[0], b"");

    world.client.close(world.now);
    let close = world.only_sent();
    assert_eq!((update(&close), world.client.session()), ((2, 1), None));
    assert_eq!(world.client.poll_event(), None);
    world.answer(&close, NODES[0], b"");
    assert_eq!(
        (world.client.poll_event(), world.done().len()),
        (Some(Notification::SessionEnded), 0)
    );
    assert_eq!(world.timeout().0, Instant::FAR_FUTURE);
}

#[test]
fn the_application_learns_that_its_session_has_expired() {
    let mut world = World::open(ClientConfig {
        session_expiry: Some(ms(2000)),
        ..config()
    });
    world.receive(NODES[0], &event(SESSION, 1, 1, b"a"));
    world.fire("keep the session alive");
    let alive = world.only_sent();
    world.answer_status(&alive, NODES[1], ReplyStatus::Expired, b"");
    assert_eq!(
        (world.client.poll_event(), world.client.poll_event()),
        (Some(message(1, "a")), Some(Notification::SessionEnded))
    );
    assert_eq!(
        (world.client.session(), world.client.session_until()),
        (None, None)
    );

    // The next session numbers its messages from 1 again.
    world.submit("x");
    let open = world.only_sent();
    assert_eq!(
        open.session().first_unacked,
        2_000_000_000,
        "the request states the expiry time"
    );
    world.receive(NODES[0], &event(SESSION, 2, 1, b"late"));
    world.answer_with(&open, NODES[0], open_reply(&open, 200), b"");
    world.receive(NODES[0], &event(200, 1, 1, b"new"));
    assert_eq!(
        (world.client.poll_event(), world.client.poll_event()),
        (Some(message(1, "new")), None)
    );
}

#[test]
fn a_client_without_an_expiry_time_sends_no_keep_alives() {
    let mut world = World::open(config());
    assert_eq!(world.timeout().0, Instant::FAR_FUTURE);
    world.client.close(world.now);
    assert_eq!(update(&world.only_sent()), (0, 1));
    world.client.close(world.now);
    assert!(world.sent().is_empty());
}

#[test]
fn the_next_session_is_opened_after_the_last_one_has_ended() {
    let mut world = World::open(config());
    world.client.close(world.now);
    let close = world.only_sent();
    world.submit("x");
    assert!(world.sent().is_empty());
    world.answer(&close, NODES[0], b"");
    assert_eq!(world.only_sent().session().client, 0);
}

/// Runs the client without replies until it has an event, and returns the elapsed time.
fn wait_for_event(world: &mut World) -> Duration {
    let start = world.now;
    while !world.client.has_event() {
        world.sent();
        let (_, why) = world.timeout();
        world.fire(why);
        assert!(
            world.now < start + ms(60_000),
            "the client waits in silence"
        );
    }
    world.now.since(start)
}

#[test]
fn a_client_without_answers_says_so_once_for_each_expiry_time() {
    let mut world = World::open(ClientConfig {
        session_expiry: Some(ms(2000)),
        ..config()
    });
    for silence in [2000, 4000] {
        assert_eq!(wait_for_event(&mut world), ms(2000));
        assert_eq!(
            world.client.poll_event(),
            Some(Notification::ContactLost {
                silence: ms(silence)
            })
        );
        assert_eq!(world.client.poll_event(), None);
    }
    assert_eq!(
        world.client.session(),
        Some(SESSION),
        "the session may have survived an outage"
    );
}

#[test]
fn a_paused_client_asks_before_it_says_that_the_servers_are_lost() {
    let mut world = World::open(ClientConfig {
        session_expiry: Some(ms(2000)),
        ..config()
    });
    world.pass(ms(9000));
    world.client.handle_timeout(world.now);
    let alive = world.only_sent();
    assert_eq!(wait_for_event(&mut world), ms(1500));
    let alive = world.sent().pop().unwrap_or(alive);
    world.answer(&alive, NODES[0], b"");
    assert_eq!(
        world.client.poll_event(),
        None,
        "a reply withdraws the report"
    );
}

#[test]
fn a_refused_key_ends_the_session_and_only_unsent_operations_for_certain() {
    let mut world = World::open(ClientConfig {
        session_expiry: Some(ms(2000)),
        outstanding_max: 1,
        ..config()
    });
    let sent = world.submit("a");
    let held = world.submit("b");
    world.sent();

    world.client.refuse_key(KeyRefusal::Revoked);
    let outcomes: Vec<_> = world
        .done()
        .into_iter()
        .map(|done| (done.ticket, done.outcome))
        .collect();
    assert_eq!(
        outcomes,
        [
            (
                held,
                Outcome::NotExecuted(NotExecuted::Key(KeyRefusal::Revoked))
            ),
            (sent, Outcome::Unknown)
        ]
    );
    assert_eq!(world.client.poll_event(), Some(Notification::SessionEnded));

    world.submit("c");
    let open = world.only_sent();
    assert_eq!(world.client.key_refusal(), Some(KeyRefusal::Revoked));
    world.answer_with(&open, NODES[0], open_reply(&open, 200), b"");
    assert_eq!(
        world.client.key_refusal(),
        None,
        "the revocation was undone"
    );
}

#[test]
fn operations_wait_while_the_key_changes_and_then_get_another_session() {
    let mut world = World::open(config());
    world.submit("a");
    let first = world.only_sent();
    assert!(!world.client.begin_key_change());
    world.submit("b");
    assert!(world.sent().is_empty());
    world.answer(&first, NODES[0], b"");
    assert!(world.client.begin_key_change());
    world.client.end_key_change(false);
    assert_eq!(
        (world.only_sent().session().client, world.done().len()),
        (0, 1)
    );
}

#[test]
fn an_idle_client_shows_the_servers_a_new_key_that_owns_its_session() {
    let mut world = World::open(config());
    world.client.end_key_change(true);
    let update = world.only_sent().session();
    assert_eq!((update.client, update.seq), (SESSION, 0));
}

#[test]
fn a_renewal_counts_when_the_servers_have_answered_a_later_update() {
    let mut world = World::open(config());
    world.pass(ms(5));
    world.client.renew(world.now);
    let first = world.only_sent();
    let asked = world.now;

    world.pass(ms(1));
    world.client.renew(world.now);
    assert!(world.sent().is_empty() && world.client.session_used() < Some(asked));
    world.answer(&first, NODES[0], b"");
    assert_eq!(world.client.session_used(), Some(asked));

    let second = world.only_sent();
    world.answer(&second, NODES[0], b"");
    assert_eq!(
        (update(&second), world.client.session_used()),
        ((0, 0), Some(asked + ms(1)))
    );
    assert!(world.sent().is_empty());
}

#[test]
fn a_client_for_one_caller_opens_no_second_session() {
    let mut world = World::open(ClientConfig {
        acts_for: ActsFor::OneCaller,
        ..config()
    });
    world.client.abandon(world.now);
    let last = world.only_sent();
    assert_eq!(update(&last), (0, 2));
    world.answer(&last, NODES[0], b"");
    world
        .client
        .submit(world.now, Class::Write, "late".into())
        .unwrap();
    world.client.renew(world.now);
    assert!(world.sent().is_empty());
}

#[test]
fn a_detached_copy_leaves_the_session_and_its_operations_to_the_original() {
    let mut world = World::open(ClientConfig {
        session_expiry: Some(ms(2000)),
        outstanding_max: 2,
        ..config()
    });
    let sent = world.submit("sent");
    let request = world.only_sent();
    world.receive(NODES[0], &event(SESSION, 1, 1, b"a"));
    world.sent();
    let mut queue = |body| world.client.submit(world.now, Class::Write, body).unwrap();
    let [unsent, held] = ["unsent", "held"].map(|body| queue(Bytes::from(body)));
    assert!(world.client.held() > 0);

    assert_eq!(world.client.detach(8), held);
    assert!(world.sent().is_empty());
    let done = world.done().into_iter().map(|it| (it.ticket, it.outcome));
    assert_eq!(
        BTreeMap::from_iter(done),
        [sent, unsent, held].map(|it| (it, Outcome::Unknown)).into()
    );
    assert_eq!(world.client.session_until(), None);
    assert_eq!(world.client.poll_event(), Some(Notification::SessionEnded));
    assert_eq!(world.client.poll_event(), None);

    assert!(world.submit("own") > held);
    assert_eq!(world.only_sent().session().client, 0, "it opens a session");
    world.answer(&request, NODES[0], b"for the original");
    assert!(world.done().is_empty());
}
