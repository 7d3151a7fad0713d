//! Timers, the time of day, events, and session expiry.

use std::time::Duration;

use hovercraft_core::client::Notification;
use hovercraft_core::service::{decode, encode};
use hovercraft_core::{ClientId, Mode, UnixTime};
use r2p2::Instant;
use r2p2::client::{Class, Outcome};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use simulator::{NetworkConfig, Party};

use super::service::{
    DeskReply, Note, Office, Request, call, desk, last_index, notes, office, submit,
};
use crate::common::{MS, SECOND};

#[test]
fn a_timer_fires_at_its_time_although_the_cluster_is_idle() {
    let mut world = office(1, |_| ());
    world.elect();

    assert_eq!(
        call(&mut world, 0, &Request::Remind(300 * MS)),
        DeskReply::Done
    );
    let asked = world.now();
    world.run_for(290 * MS);
    assert_eq!(world.client_mut(0).take_events(), []);

    world.run_for(15 * MS);
    let rang = notes(world.client_mut(0).take_events());
    assert_eq!(rang.len(), 1);
    assert!(
        (298 * MS..303 * MS).contains(&rang[0].0.since(asked)),
        "{:?} after {asked:?}",
        rang[0]
    );

    // The client's acknowledgement is the last entry.
    world.run_for(100 * MS);
    let last = last_index(&world);
    world.run_for(20 * SECOND);
    assert_eq!(
        (last_index(&world), world.client_mut(0).take_events()),
        (last, vec![]),
        "an idle cluster writes nothing"
    );
}

#[test]
fn no_timer_fires_before_its_time_although_the_cluster_is_busy() {
    let mut world = office(2, |config| config.clients = 2);
    world.elect();

    for after in 1..50 {
        call(&mut world, 0, &Request::Remind(after * 2 * MS));
        call(&mut world, 1, &Request::Tell(0));
    }
    for _ in 0..200 {
        call(&mut world, 1, &Request::Tell(0));
    }

    world.run_for(200 * MS);
    let desk = desk(&world);
    assert_eq!((desk.fired.len(), desk.reminders.len()), (49, 0));
    assert!(
        desk.fired
            .iter()
            .all(|(_, planned, fired)| planned <= fired),
        "{:?}",
        desk.fired
    );
}

#[test]
fn ten_thousand_timers_that_are_due_together_fire_in_growing_ticks_without_pauses() {
    let mut world = office(3, |_| ());
    world.elect();
    call(&mut world, 0, &Request::Crowd(10_000, 500 * MS));

    let before = last_index(&world);
    world.run_for(499 * MS);
    assert_eq!((last_index(&world), desk(&world).crowd), (before, 0));

    // Six ticks fire 16 to 512 timers, and nine more fire up to 1,024 each.
    world.run_for(20 * MS);
    assert_eq!(
        (last_index(&world), desk(&world).crowd),
        (before + 15, 10_000)
    );
}

/// Returns a cluster, or an unreplicated node, in which every request and timer takes 200 µs.
fn slow_office(nodes: u16) -> Office {
    let mut world = office(14, |config| {
        if nodes == 1 {
            config.nodes = 1;
            config.node.mode = Mode::Unreplicated;
        }
        config.clients = 16;
    });
    for client in 0..16 {
        call(&mut world, client, &Request::Time);
    }
    for id in 1..=nodes {
        world.host_mut(id).settings_mut().service_time = MS / 5;
    }
    world
}

#[test]
fn writes_get_in_between_a_backlog_of_slow_timers() {
    for nodes in [1, 3] {
        let mut world = slow_office(nodes);
        call(&mut world, 0, &Request::Crowd(5_000, MS));

        let end = world.now() + 1500 * MS;
        while desk(&world).crowd < 5_000 {
            let asked = world.now();
            assert!(
                asked < end,
                "{nodes} nodes fired only {}",
                desk(&world).crowd
            );
            call(&mut world, 0, &Request::Time);
            let wait = world.now().since(asked);
            assert!(wait < 40 * MS, "a write to {nodes} nodes took {wait:?}");
        }
    }
}

#[test]
fn ticks_and_writes_take_turns_in_a_replier_queue_with_one_place() {
    let mut world = office(15, |config| {
        config.node.mode = Mode::Raft;
        config.node.limits.replier_queue_max = 1;
    });
    world.elect();
    call(&mut world, 0, &Request::Crowd(20_000, Duration::ZERO));
    call(&mut world, 0, &Request::Time);
    let fired = desk(&world).crowd;
    assert!(fired < 10_000, "the write waited for {fired} timers");

    world.run_for(100 * MS);
    assert_eq!(desk(&world).crowd, 20_000);
}

#[test]
fn a_new_leader_continues_a_backlog() {
    let mut world = slow_office(3);
    call(&mut world, 0, &Request::Crowd(2_000, MS));
    world.run_for(100 * MS);
    let fired = desk(&world).crowd;
    assert!((1..2_000).contains(&fired), "{fired} timers have fired");

    let leader = world.elect();
    world.node_mut(leader).kill();
    world.run_for(SECOND);
    assert_eq!(desk(&world).crowd, 2_000);
}

/// A tick fires 50 timers, while one write from each client would set 480.
#[test]
fn timers_keep_up_with_writes_that_set_them() {
    const REQUEST: Request = Request::Crowd(30, MS);

    for nodes in [1, 3] {
        let mut world = slow_office(nodes);
        for client in 0..16 {
            submit(&mut world, client, &REQUEST);
        }

        for _ in 0..2_000 {
            world.run_for(MS);
            for client in 0..16 {
                for _ in world.client_mut(client).take_completions() {
                    submit(&mut world, client, &REQUEST);
                }
            }
            let pending = world.applier(1).expect("the node runs").timers().len();
            assert!(pending < 2_500, "{nodes} nodes have {pending} timers");
        }
        let fired = desk(&world).crowd;
        assert!(fired > 5_000, "{nodes} nodes fired only {fired} timers");
    }
}

/// The leader dies after a 1 s lease has been idle for 800 ms. The lease must not restart from the
/// last entry and last another second. See docs/internals/protocol/sessions.md.
#[test]
fn a_lease_keeps_its_end_when_the_leader_dies_after_an_idle_time() {
    let mut world = office(4, |_| ());
    let leader = world.elect();
    call(&mut world, 0, &Request::Remind(1000 * MS));
    let asked = world.now();

    world.run_for(800 * MS);
    world.node_mut(leader).kill();
    world.run_for(190 * MS);
    assert_eq!(world.client_mut(0).take_events(), []);

    world.run_for(100 * MS);
    let rang = notes(world.client_mut(0).take_events());
    assert!(
        (998 * MS..1050 * MS).contains(&rang[0].0.since(asked)),
        "{:?} after {asked:?}",
        rang[0]
    );
}

#[test]
fn a_lost_event_is_retransmitted_until_the_client_has_it() {
    let mut world = office(5, |config| config.clients = 2);
    world.elect();
    call(&mut world, 0, &Request::Time);

    let rule = world
        .network_mut()
        .lose_when(|flight| flight.what == "event");
    for number in 0..40 {
        call(&mut world, 1, &Request::Tell(number));
    }
    assert_eq!(world.client_mut(0).take_events(), []);

    world.network_mut().remove_rule(rule);
    world.run_for(500 * MS);
    let told: Vec<Note> = notes(world.client_mut(0).take_events())
        .into_iter()
        .map(|(_, note)| note)
        .collect();
    assert_eq!(told, (0..40).map(Note::Told).collect::<Vec<_>>());

    world.run_for(500 * MS);
    let applier = world.applier(1).expect("the node runs");
    assert_eq!(
        applier.messages(),
        (0, 0),
        "both clients have acknowledged everything"
    );
}

#[test]
fn timers_and_events_survive_a_restart_from_a_snapshot() {
    let mut world = office(7, |config| {
        config.clients = 2;
        config.node.durable = true;
    });
    world.elect();
    call(&mut world, 0, &Request::Remind(1000 * MS));

    let rule = world
        .network_mut()
        .lose_when(|flight| flight.what == "event");
    call(&mut world, 1, &Request::Tell(7));
    for id in 1..=3 {
        assert!(world.node_mut(id).take_snapshot());
    }
    world.run_for(300 * MS);

    for id in 1..=3 {
        world.node_mut(id).kill();
    }
    for id in 1..=3 {
        world.node_mut(id).start();
    }

    world.network_mut().remove_rule(rule);
    world.run_for(2000 * MS);
    let got: Vec<Note> = notes(world.client_mut(0).take_events())
        .into_iter()
        .map(|(_, note)| note)
        .collect();
    assert!(matches!(got[..], [Note::Told(7), Note::Rang(_)]), "{got:?}");
}

#[test]
fn a_quiet_client_keeps_its_session_if_it_listens_and_otherwise_learns_of_the_end() {
    for (listens, quiet_s, is_kept) in [(false, 65, true), (true, 650, true), (false, 650, false)] {
        let mut world = office(8, |config| {
            config.node.timing.tick = 50 * MS;
            config.node.timing.fresh = 500 * MS;
        });
        world.elect();
        call(&mut world, 0, &Request::Time);
        let session = world.client(0).core().session();
        if listens {
            world.client_mut(0).listen();
        }

        world.run_for(quiet_s * SECOND);
        call(&mut world, 0, &Request::Time);
        world.client_mut(0).listen();
        let events = world.client_mut(0).take_events();
        let has_ended = matches!(events[..], [(_, Notification::SessionEnded)]);
        assert_eq!(
            (world.client(0).core().session() == session, has_ended),
            (is_kept, !is_kept),
            "{events:?} after {quiet_s} s"
        );
    }
}

#[test]
fn a_dead_client_loses_its_session_after_the_time_that_it_has_chosen() {
    let mut world = office(8, |config| {
        config.clients = 2;
        config.client.session_expiry = Some(500 * MS);
    });
    world.elect();
    call(&mut world, 0, &Request::Time);
    call(&mut world, 1, &Request::Time);
    world.run_for(3000 * MS);
    assert!(
        desk(&world).ended.is_empty(),
        "keep-alives keep idle sessions alive"
    );

    let until = world
        .client(0)
        .session_until()
        .expect("the session is open");
    let now = world.now();
    let local = world.local_now(Party::Client(0));
    for id in 1..=3 {
        world.network_mut().block(Party::Client(0), Party::Node(id));
    }
    world.run_for(until.since(local));
    assert!(
        desk(&world).ended.is_empty(),
        "the session exists for as long as the client may rely on it"
    );

    world.run_for(150 * MS);
    assert_eq!(desk(&world).ended.len(), 1);
    assert!(
        desk(&world)
            .ended
            .values()
            .all(|(_, has_expired)| *has_expired)
    );
    assert!(world.now().since(now) < 700 * MS);
    assert!(
        matches!(
            world.client_mut(0).take_events()[..],
            [(_, Notification::ContactLost { .. })]
        ),
        "the client notices without needing a reply"
    );

    world.network_mut().heal();
    world.run_for(1000 * MS);
    assert!(matches!(
        world.client_mut(0).take_events()[..],
        [(_, Notification::SessionEnded)]
    ));

    // A session that its client closes ends immediately.
    world.client_mut(1).close();
    world.run_for(30 * MS);
    assert_eq!(
        desk(&world)
            .ended
            .values()
            .filter(|(_, has_expired)| !has_expired)
            .count(),
        1
    );
    assert!(matches!(
        world.client_mut(1).take_events()[..],
        [(_, Notification::SessionEnded)]
    ));
}

#[test]
fn keep_alives_of_many_clients_share_entries() {
    let mut world = office(9, |config| {
        config.clients = 100;
        config.client.session_expiry = Some(400 * MS);
    });
    world.elect();
    for client in 0..100 {
        submit(&mut world, client, &Request::Time);
    }
    world.run_for(500 * MS);

    let before = last_index(&world);
    world.run_for(2000 * MS);
    let entries = last_index(&world) - before;
    assert!(desk(&world).ended.is_empty());
    // Each of the 100 clients sends an update every 100 ms.
    assert!(
        (15..=200).contains(&entries),
        "{entries} entries for 2000 keep-alives"
    );
}

fn time_of_day(world: &mut Office) -> (UnixTime, UnixTime) {
    let DeskReply::Time(agreed) = call(world, 0, &Request::Time) else {
        panic!("the reply is not a time")
    };
    (agreed, world.true_time_of_day())
}

/// The leader's clock is ahead of all the others, and must not determine the agreed time. See
/// docs/internals/protocol/clusters.md#time-of-day.
#[test]
fn the_time_of_day_is_that_of_most_clocks() {
    // The leader itself would refuse a larger jump.
    let error = 20_000_000_000;
    let mut world = office(10, |_| ());
    let leader = world.elect();
    world.host_mut(leader).settings_mut().time_of_day_error = error;
    world.run_for(50 * MS);
    let (agreed, right) = time_of_day(&mut world);
    assert!(
        agreed.since(right).max(right.since(agreed)) < 200 * MS,
        "{agreed:?} instead of {right:?}"
    );

    // A leader with a correct clock takes over.
    world.node_mut(leader).kill();
    world.elect();
    let (agreed, right) = time_of_day(&mut world);
    assert!(
        agreed.since(right).max(right.since(agreed)) < 200 * MS,
        "{agreed:?} instead of {right:?}"
    );
}

#[test]
fn the_time_of_day_never_goes_back() {
    let mut world = office(11, |_| ());
    world.elect();
    let (first, _) = time_of_day(&mut world);

    for id in 1..=3 {
        world.host_mut(id).settings_mut().time_of_day_error = -2_000_000_000;
    }
    world.run_for(100 * MS);
    let (second, _) = time_of_day(&mut world);
    assert!(second >= first, "{second:?} after {first:?}");

    world.run_for(3000 * MS);
    let (third, right) = time_of_day(&mut world);
    assert!(
        third > second && right.since(third) > 1800 * MS,
        "{third:?} at {right:?}"
    );
}

/// Log time stands still while there is no leader, but the next request must not see a time of day
/// that lags by that much.
#[test]
fn the_time_of_day_is_correct_after_a_long_time_without_a_leader() {
    let mut world = office(12, |_| ());
    let leader = world.elect();
    time_of_day(&mut world);

    let votes = world
        .network_mut()
        .lose_when(|flight| flight.what.contains("vote"));
    world.node_mut(leader).kill();
    world.run_for(4000 * MS);

    world.network_mut().remove_rule(votes);
    let (agreed, right) = time_of_day(&mut world);
    assert!(
        agreed.since(right).max(right.since(agreed)) < 200 * MS,
        "{agreed:?} instead of {right:?}"
    );
}

#[test]
fn the_time_of_a_replaced_entry_ends_no_lease() {
    let mut world = office(13, |config| {
        config.node.durable = true;
        config.clients = 2;
    });
    let old = world.elect();
    call(&mut world, 0, &Request::Time);
    world.run_for(5000 * MS);

    // Only the leader stores an entry with the later time. The others restart from the earlier one.
    let others = (1..=3).filter(|id| *id != old);
    for id in others.clone() {
        world.node_mut(id).kill();
    }
    submit(&mut world, 0, &Request::Time);
    world.run_for(10 * MS);

    world.node_mut(old).kill();
    for id in others {
        world.node_mut(id).start();
    }
    assert_eq!(
        call(&mut world, 1, &Request::Acquire(3000 * MS)),
        DeskReply::Acquired(true)
    );

    world.node_mut(old).start();
    world.run_for(200 * MS);

    let leader = world.elect();
    world
        .network_mut()
        .lose_when(move |flight| flight.what == "vote" && flight.from != Party::Node(old));
    world.node_mut(leader).kill();
    assert_eq!(world.elect(), old);
    assert_eq!(
        call(&mut world, 1, &Request::Acquire(3000 * MS)),
        DeskReply::Acquired(false)
    );
}

/// Randomly injects or repairs one fault.
fn disturb(world: &mut Office, rng: &mut SmallRng) {
    let id = rng.random_range(1..=3);
    match rng.random_range(0..60) {
        0 => world.node_mut(id).kill(),
        1 => {
            if let Some(leader) = world.leader() {
                world.node_mut(leader).kill();
            }
        }
        2..12 if world.node(id).is_none() => world.node_mut(id).start(),
        12 => world.network_mut().isolate(id, &[]),
        13 => _ = world.node_mut(id).take_snapshot(),
        14 => _ = world.node_mut(id).resign(),
        15..19 => world.network_mut().heal(),
        _ => {}
    }
}

/// Runs a cluster with random faults, then repairs them and waits until all events are delivered.
fn random(seed: u64, mut each: impl FnMut(&mut Office, &mut SmallRng)) -> Office {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut world = office(seed, |config| {
        config.clients = 3;
        config.node.durable = true;
        config.client.session_expiry = Some(2000 * MS);
        config.clocks.drift_ppm_max = 500;
        config.network.loss = rng.random_range(0.0..0.1);
        config.network.duplicate = 0.05;
    });

    for _ in 0..1500 {
        each(&mut world, &mut rng);
        disturb(&mut world, &mut rng);
        world.run_for(Duration::from_micros(rng.random_range(10..5000)));
    }

    world.network_mut().heal();
    world.network_mut().set_config(NetworkConfig::default());
    for id in (1..=3)
        .filter(|id| world.node(*id).is_none())
        .collect::<Vec<_>>()
    {
        world.node_mut(id).start();
    }
    world.run_for(8 * SECOND);
    world
}

#[test]
#[ignore = "second tier"]
fn events_are_taken_once_and_in_order_and_timers_are_never_early_or_lost() {
    for seed in 0..12 {
        let mut number = 0;
        let mut world = random(seed, |world, rng| {
            let client = rng.random_range(0..3);
            number += 1;
            let request = match rng.random_range(0..20) {
                0 => Request::Remind(rng.random_range(1..800) * MS),
                1..4 => Request::Tell(number),
                _ => return,
            };
            _ = world
                .client_mut(client)
                .try_submit(Class::Write, encode(&request));
        });

        for client in 0..3 {
            // Open a new session if the last one has ended.
            world.client_mut(client).take_completions();
            call(&mut world, client, &Request::Time);
        }
        world.run_for(500 * MS);

        let desk = desk(&world).clone();
        assert!(
            desk.reminders.is_empty(),
            "seed {seed}: {} timers are lost",
            desk.reminders.len()
        );
        assert!(
            desk.fired.len() > 20
                && desk
                    .fired
                    .iter()
                    .all(|(_, planned, fired)| planned <= fired)
        );

        for client in 0..3 {
            // The events that the client received, by session.
            let mut taken = vec![Vec::new()];
            for (_, event) in world.client_mut(client).take_events() {
                match event {
                    Notification::Event { number, body } => {
                        let session: &mut Vec<Note> = taken.last_mut().expect("there is a session");
                        session.push(decode(&body).expect("the note is valid"));
                        assert_eq!(number, session.len() as u64, "seed {seed}, client {client}");
                    }
                    Notification::Missed { count } => {
                        panic!("seed {seed}: client {client} has missed {count} messages")
                    }
                    Notification::SessionEnded => taken.push(Vec::new()),
                    Notification::ContactLost { .. } => {}
                    other => unreachable!("the client takes bytes, but got {other:?}"),
                }
            }

            let last = ClientId(
                world
                    .client(client)
                    .core()
                    .session()
                    .expect("the session is open"),
            );
            assert_eq!(
                taken.last(),
                desk.sent.get(&last),
                "seed {seed}: client {client} has all messages"
            );
            for session in taken.iter().filter(|session| !session.is_empty()) {
                let is_prefix = desk.sent.values().any(|sent| sent.starts_with(session));
                assert!(
                    is_prefix,
                    "seed {seed}: client {client} received messages that were not sent"
                );
            }
        }
    }
}

#[test]
#[ignore = "second tier"]
fn a_lease_never_has_two_holders_as_the_clients_see_it() {
    const LEASE_TIME: Duration = Duration::from_millis(300);
    for seed in 100..108 {
        // For each client, on its own clock: how long it holds the lock, and when it asked for it.
        let mut until = [Instant::ZERO; 3];
        let mut asked = [None; 3];
        let mut acquired = 0;
        random(seed, |world, rng| {
            for client in 0..3 {
                let local = world.local_now(Party::Client(client));
                for (_, completion) in world.client_mut(client).take_completions() {
                    let is_asked =
                        asked[client].take_if(|(ticket, _)| *ticket == completion.ticket);
                    if let (Some((_, at)), Outcome::Ok(reply)) = (is_asked, &completion.outcome)
                        && decode(reply) == Ok(DeskReply::Acquired(true))
                    {
                        until[client] = at + (LEASE_TIME - LEASE_TIME / 500);
                        acquired += 1;
                    }
                }
                if asked[client].is_none() && until[client] <= local && rng.random_bool(0.3) {
                    let request = encode(&Request::Acquire(LEASE_TIME));
                    asked[client] = world
                        .client_mut(client)
                        .try_submit(Class::Write, request)
                        .ok()
                        .map(|ticket| (ticket, local));
                }
            }

            let holders = (0..3)
                .filter(|client| until[*client] > world.local_now(Party::Client(*client)))
                .count();
            assert!(holders <= 1, "seed {seed}: {holders} clients hold the lock");
        });

        assert!(
            acquired > 3,
            "seed {seed}: the lock was acquired {acquired} times"
        );
    }
}
