//! Congestion control: windows, pauses, pacing, and operations that are never sent.

use super::*;

const LONG: usize = 30_000;

impl World {
    fn submit_of(&mut self, len: usize) -> Ticket {
        self.client
            .submit(self.now, Class::Write, vec![0; len].into())
            .unwrap()
    }

    /// Answers a request, reporting that the servers `held` it behind a `queue` of that many ms.
    fn answer_timed(&mut self, request: &Sent, from: Address, held: Duration, queue: Option<u64>) {
        let mut head = reply(request);
        head.extensions.timing = Some(Timing {
            micros: held.as_micros() as u32,
            mark: Mark::of(queue.map(ms)),
        });
        self.answer_with(request, from, head, b"");
    }

    /// Waits until the client sends, and returns the first packet.
    fn next_sent(&mut self) -> Sent {
        while self.sent.is_empty() {
            let why = self.timeout().1;
            if self.sent.is_empty() {
                self.fire(why);
            }
        }
        self.sent.remove(0)
    }

    /// Completes a single request, which spends 4 ms in the servers and `network` in transit.
    fn round_trip(&mut self, len: usize, network: Duration, queue: Option<u64>) {
        self.submit_of(len);
        let request = self.next_sent();
        let sent = self.now;
        while self.timeout().1.starts_with("send the next packet") {
            self.fire("send the next packet of a long request");
        }
        self.pass(ms(4) + network);
        self.answer_timed(&request, NODES[0], self.now.since(sent) - network, queue);
        self.sent();
        self.only_done();
    }
}

/// Returns a client whose `nodes` window is 2^-`halvings` operations.
fn slowed(config: ClientConfig, halvings: u32) -> World {
    let mut world = World::open(config);
    for _ in 0..halvings {
        world.round_trip(1, Duration::ZERO, Some(100));
    }
    assert_eq!(world.client.window(), 0.5_f64.powi(halvings as i32));
    world
}

#[test]
fn a_marked_flight_halves_the_window_once() {
    let mut world = World::open(config());
    for _ in 0..100 {
        world.submit("a");
    }
    let flight = world.sent();
    assert_eq!((flight.len(), world.client.is_held_back()), (32, true));

    world.pass(ms(4));
    for request in &flight {
        world.answer_timed(request, NODES[0], ms(4), Some(3));
    }
    assert_eq!(
        (world.sent().len(), world.client.counters().replies_marked),
        (16, 32)
    );
}

#[test]
fn a_client_without_congestion_control_sends_everything() {
    let mut world = World::open(ClientConfig {
        congestion_control: false,
        ..config()
    });
    world.round_trip(1, Duration::ZERO, Some(100));
    for _ in 0..100 {
        world.submit("a");
    }
    assert_eq!(
        (world.sent().len(), world.client.is_held_back()),
        (100, false)
    );
}

#[test]
fn below_one_operation_the_client_pauses_and_one_calm_answer_shortens_the_pause() {
    let mut world = slowed(config(), 8);
    let pause = |world: &mut World| {
        let before = world.now;
        world.round_trip(1, Duration::ZERO, None);
        world.now.since(before) - ms(4)
    };
    assert!((ms(500)..ms(1500)).contains(&pause(&mut world)));
    assert!((ms(30)..ms(120)).contains(&pause(&mut world)));
}

#[test]
fn an_operation_that_was_held_for_half_of_its_time_is_not_executed() {
    let mut world = slowed(
        ClientConfig {
            timeout: ms(2000),
            ..config()
        },
        8,
    );
    let submitted = world.now;
    for _ in 0..3 {
        world.submit("a");
    }
    world.run_to(submitted + ms(1000));

    let shed: Vec<_> = world
        .done()
        .into_iter()
        .map(|done| (done.outcome, done.attempts))
        .collect();
    assert!(
        shed.len() >= 2
            && shed
                .iter()
                .all(|end| *end == (Outcome::NotExecuted(NotExecuted::Overloaded), 0))
    );
}

#[test]
fn a_client_reports_that_an_operation_has_waited_long_for_its_window() {
    let mut world = slowed(config(), 8);
    world.round_trip(1, Duration::ZERO, None);
    assert!(
        world
            .client
            .sender
            .congestion()
            .pressure(world.now)
            .in_client,
        "after a pause of 500 ms or more"
    );

    world.run_to(world.now + ms(200));
    world.round_trip(1, Duration::ZERO, None);
    assert!(
        !world
            .client
            .sender
            .congestion()
            .pressure(world.now)
            .in_client
    );
}

#[test]
fn silence_alone_sheds_nothing_and_causes_no_pause() {
    let mut world = World::open(config());
    for _ in 0..40 {
        world.submit("a");
    }
    let flight = world.sent();
    world.run_to(world.now + ms(8000));
    assert!(world.done().is_empty() && (16.0..32.0).contains(&world.client.window()));

    for request in &flight {
        world.answer(request, NODES[0], b"");
    }
    assert_eq!(
        world
            .sent()
            .iter()
            .filter(|sent| sent.session().seq > 32 && sent.target == Target::Group)
            .count(),
        8
    );
}

#[test]
fn beyond_its_window_a_client_repeats_only_the_oldest_and_overtaken_operations() {
    let mut world = World::open(config());
    for _ in 0..32 {
        world.submit("a");
    }
    let flight = world.sent();
    world.pass(ms(1));
    world.answer_timed(&flight[3], NODES[0], ms(1), Some(3));

    let mut retransmitted = std::collections::BTreeSet::new();
    while world.now < Instant::ZERO + ms(100) {
        retransmitted.insert(world.next_sent().session().seq);
    }
    assert_eq!(Vec::from_iter(retransmitted), [1, 2, 3]);
}

#[test]
fn a_keep_alive_does_not_wait_for_the_pause() {
    let mut world = slowed(config(), 9);
    world.submit("a");
    world.client.renew(world.now);
    assert_eq!(
        (world.only_sent().session().seq, world.client.is_held_back()),
        (0, true)
    );
}

#[test]
fn time_in_the_servers_and_distance_do_not_slow_a_client_down() {
    let mut world = World::open(ClientConfig {
        retransmit_min: ms(200),
        ..config()
    });
    for held in (0..50).map(|turn| ms(turn % 7 * 10)) {
        world.submit_of(LONG);
        let packets = world.sent();
        assert_eq!(packets.len(), 21, "all packets leave at once");
        world.pass(held + ms(60));
        world.answer_timed(&packets[0], NODES[0], held, None);
    }
}

#[test]
fn jitter_does_not_slow_a_single_client_down_much() {
    for (least, most, len, factor) in [
        (1, 9, 1200, 1.5),
        (20, 40, 1200, 1.1),
        (20, 40, LONG, 1.2),
        (1, 9, LONG, 5.0),
    ] {
        let mut world = World::new(ClientConfig {
            retransmit_min: ms(200),
            ..config()
        });
        world.client.sessions.table.open(SESSION, world.now);
        let mut rng = SmallRng::seed_from_u64(1);
        let mut needed = Duration::ZERO;
        for _ in 0..500 {
            let network = rng.random_range(ms(least)..ms(most));
            world.round_trip(len, network, None);
            needed += ms(4) + network;
        }

        let slowdown = world.now.since(Instant::ZERO).div_duration_f64(needed);
        assert!(
            slowdown <= factor,
            "{len} bytes, {least} to {most} ms: {slowdown}"
        );
    }
}

#[test]
fn a_distant_replier_is_no_queue() {
    let mut world = World::open(ClientConfig {
        retransmit_min: ms(200),
        ..config()
    });
    world.round_trip(LONG, Duration::ZERO, None);
    for _ in 0..20 {
        world.submit_of(LONG);
        let packets = world.sent();
        assert_eq!(packets.len(), 21, "all packets leave at once");
        world.pass(ms(30));
        world.answer_timed(&packets[0], NODES[1], Duration::ZERO, None);
    }
}

#[test]
fn an_outage_leaves_no_long_pause() {
    for (len, given_up) in [(LONG, 0), (1, 2)] {
        let mut world = World::open(config());
        for _ in 0..given_up {
            world.submit_of(len);
            world.run_to(world.now + config().timeout);
            world.only_done();
        }

        world.submit_of(len);
        let request = world.next_sent();
        world.run_to(world.now + ms(3000));
        world.answer(&request, NODES[0], b"");

        world.submit_of(len);
        let answered = world.now;
        world.next_sent();
        assert!(
            world.now.since(answered) <= ms(10),
            "{:?}",
            world.now.since(answered)
        );
    }
}

#[test]
fn time_in_the_socket_of_the_client_is_no_queue_in_the_network() {
    let mut world = World::open(config());
    for turn in 0..20 {
        world.submit("a");
        let mut head = reply(&world.only_sent());
        let arrived = world.now;
        head.extensions.timing = Some(Timing {
            micros: 0,
            mark: Mark::NONE,
        });
        world.pass(ms(10 * turn));
        world.client.handle_waiting_datagram(
            world.now,
            arrived,
            NODES[0],
            &packets_of(&head, b"")[0],
        );
    }
    assert!(
        !world
            .client
            .sender
            .congestion()
            .pressure(world.now)
            .in_network
    );
}

#[test]
fn a_queue_in_the_network_paces_a_long_request_and_a_short_one_passes_it() {
    let mut world = World::open(ClientConfig {
        retransmit_min: ms(200),
        ..config()
    });
    for network in [0, 20, 25, 30] {
        world.round_trip(LONG, ms(network), None);
    }

    world.submit_of(LONG);
    world.submit_of(LONG);
    let started = world.next_sent();
    assert!(
        started.head.first && world.sent().is_empty(),
        "the other packets follow later"
    );
    assert_ne!(
        started.head.extensions.timing.unwrap().mark,
        Mark::NONE,
        "the servers learn of the queue"
    );

    world.submit("short");
    assert_eq!(world.only_sent().payload, "short");

    let start = world.now;
    while !world.next_sent().head.last {}
    assert_eq!((world.now.since(start), world.client.held()), (ms(20), 1));
}

#[test]
fn short_and_long_held_operations_take_turns_by_packets() {
    let mut world = World::open(ClientConfig {
        outstanding_max: 1,
        ..config()
    });
    for len in [1, 4000, 4000, 1, 1, 1, 1, 1, 1, 1] {
        world.submit_of(len);
    }
    let packets = [(); 10].map(|()| {
        let sent = world.sent();
        world.answer(&sent[0], NODES[0], b"");
        sent.len()
    });
    assert_eq!(packets, [1, 1, 1, 1, 3, 1, 1, 1, 3, 1]);
}

#[test]
fn each_copy_states_the_time_until_the_client_gives_up() {
    let mut world = World::open(config());
    let deadline = world.now + config().timeout;
    world.submit("a");
    for _ in 0..2 {
        let left = world.next_sent().head.extensions.timing.unwrap().left();
        assert_eq!(left.as_micros(), deadline.since(world.now).as_micros());
    }
}

#[test]
fn a_late_reply_with_a_mark_or_to_the_first_copy_is_no_evidence_of_lost_multicast() {
    for (is_to_first, queue, unreached) in [(false, None, 3), (false, Some(50), 0), (true, None, 0)]
    {
        let probing = Some(Probing {
            request: "members".into(),
            delivery: Delivery::Multicast,
        });
        let mut world = World::open(ClientConfig {
            probing,
            ..config()
        });
        world.submit("a");
        let request = world.only_sent();
        let sent = world.now;
        world.fire("retransmit request");
        world.fire("retransmit request");
        let held = if is_to_first {
            world.now.since(sent)
        } else {
            Duration::ZERO
        };
        world.answer_timed(&request, NODES[0], held, queue);
        assert_eq!(world.client.unreached().len(), unreached);
    }
}
