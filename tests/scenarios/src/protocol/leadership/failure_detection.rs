//! A leader that goes silent under load is replaced quickly, and overload is never mistaken for
//! that.
//!
//! All scenarios use the default 5 ms tick. See docs/internals/protocol/elections.md#leader-dies.

use std::time::Duration;

use lab::Scenario;
use lab::overload::{Experiment, Flow, Pace, Setup};
use simulator::registers::Request::Add;
use simulator::{NetworkConfig, Party, WorldConfig};

use crate::common::MS;

/// Three nodes and two clients. Only the second client has a session.
fn cluster(change: impl FnOnce(&mut WorldConfig)) -> (Scenario, [u16; 3]) {
    let setup = Scenario::cluster(3).clients(2).with(|config| {
        config.node.timing.tick = 5 * MS;
        config.network.in_order = true;
        // Each request is sent once to all nodes, so the load doesn't depend on the replies.
        config.plain_clients = 1;
        config.client.congestion_control = false;
    });
    let mut s = setup.clients_send_once().with(change).registers();

    let nodes = s.cast();
    assert_eq!(s.client(1).value(Add(1, 1)), 1);
    s.run_for(20 * MS);
    (s, nodes)
}

/// Sends one write per millisecond.
fn load(s: &mut Scenario, millis: u32) {
    for _ in 0..millis {
        s.client(0).begin(Add(2, 1));
        s.run_for(MS);
    }
}

/// Pauses `nodes` while the load continues.
fn stall(s: &mut Scenario, nodes: &[u16], millis: u32) {
    for id in nodes {
        s.node_mut(*id).pause();
    }
    load(s, millis);
    for id in nodes {
        s.node_mut(*id).resume();
    }
}

fn suspicions(s: &Scenario) -> u64 {
    (1..=3)
        .map(|id| s.counters(id).leader_suspected_silent)
        .sum()
}

#[track_caller]
fn assert_one_election(s: &Scenario, leader: u16) {
    let won: u64 = (1..=3).map(|id| s.counters(id).elections_won).sum();
    assert_eq!(
        (s.leader(), won),
        (Some(leader), 1),
        "the first leader stays"
    );
}

/// The leader's machine fails at each phase of the tick, and no client retransmits.
#[test]
fn under_load_a_silent_leader_is_replaced_within_37_ms() {
    for phase in 0..5 {
        let (mut s, [old, ..]) = cluster(|_| {});
        load(&mut s, 20 + phase);
        s.node_mut(old).pause();
        s.client(1).begin(Add(1, 1));
        s.client(1).end_within(37 * MS, 1);
    }
}

/// Three times an 11 ms stall is still below the short silence limit, even though some of these
/// stalls span three ticks.
#[test]
fn stalls_of_11_ms_do_not_delay_the_failover() {
    let (mut s, [old, ..]) = cluster(|_| {});
    for _ in 0..5 {
        stall(&mut s, &[old], 11);
        load(&mut s, 20);
    }

    s.node_mut(old).pause();
    s.client(1).begin(Add(1, 1));
    s.client(1).end_within(38 * MS, 1);
}

/// Followers wait three times as long as the last stall they remember, and forget it within 20 s.
#[test]
fn a_stall_of_15_ms_delays_the_failover_only_while_it_is_remembered() {
    for (since, expected) in [(0, 43..48), (20_000, 34..38)] {
        let (mut s, [old, ..]) = cluster(|_| {});
        load(&mut s, 20);
        stall(&mut s, &[old], 15);
        s.run_for(since * MS);
        load(&mut s, 20);

        s.node_mut(old).pause();
        let began = s.now();
        s.client(1).begin(Add(1, 1));
        s.client(1).end(1);
        let took = s.now().since(began);

        assert!(
            expected.contains(&took.as_millis()),
            "{took:?} after {since} ms"
        );
    }
}

/// Long reads block the network thread. They must not cause a leader change every time.
#[test]
fn long_operations_move_the_leader_only_once() {
    let (mut s, [first, ..]) = cluster(|_| {});
    let term = s.term(first);

    for _ in 0..4 {
        load(&mut s, 250);
        let leader = s.leader().expect("a node leads");
        stall(&mut s, &[leader], 70);
    }

    load(&mut s, 20);
    assert_eq!(s.term(first), term + 1);
}

/// A leader's first pause is tolerated if it's below the short silence limit.
#[test]
fn a_first_pause_of_33_ms_causes_no_suspicion() {
    for phase in 0..5 {
        let (mut s, [leader, ..]) = cluster(|_| {});
        load(&mut s, 20 + phase);
        stall(&mut s, &[leader], 33);
        load(&mut s, 10);
        assert_eq!(suspicions(&s), 0);
    }
}

/// A client that sends only to followers must not cause a leader change.
#[test]
fn requests_that_reach_only_followers_cause_no_suspicion() {
    let (mut s, [leader, ..]) = cluster(|_| {});
    s.lose("request|forward_ids").to(leader);
    load(&mut s, 300);
    assert_eq!(suspicions(&s), 0);
}

/// The leader gets only a small share of a core, so the scheduler stalls it for longer as the load
/// grows.
#[test]
fn a_leader_that_stalls_under_load_gets_more_time() {
    let (mut s, [leader, ..]) = cluster(|_| {});
    for millis in [9, 9, 19, 29, 49, 99] {
        load(&mut s, 1);
        stall(&mut s, &[leader], millis);
    }
    assert_eq!(suspicions(&s), 0);
}

/// Busy processes appear on the machine and stall the followers first. The leader's first long
/// stall must not cause an election.
#[test]
fn followers_that_stall_themselves_do_not_shorten_their_wait() {
    let (mut s, [leader, a, b]) = cluster(|_| {});
    stall(&mut s, &[a, b], 11);
    load(&mut s, 10);
    stall(&mut s, &[leader], 50);
    assert_eq!(suspicions(&s), 0);
}

/// Limits links to 10 Mbit/s, with queues that hold `millis` of traffic.
fn narrow(s: &mut Scenario, millis: usize) {
    let bandwidth = Some(10_000_000);
    let queue_max = millis * 1250;
    s.network_mut().set_config(NetworkConfig {
        bandwidth,
        queue_max,
        in_order: true,
        ..NetworkConfig::default()
    });
}

/// Fills every node's link with `millis` worth of unrelated datagrams.
fn burst(s: &mut Scenario, millis: usize) {
    for _ in 0..millis {
        s.network_mut().send_raw_to_group(
            "10.99.0.1:9".parse().expect("it is an address"),
            vec![0; 1250].into(),
        );
    }
}

/// A queue suddenly builds up in front of all followers. If it's long, they all suspect the leader,
/// but their pre-votes wait in the same queues, behind the leader's packets.
#[test]
fn a_sudden_queue_causes_no_election() {
    for (millis, is_suspected) in [(30, false), (60, true)] {
        let (mut s, [leader, ..]) = cluster(|_| {});
        narrow(&mut s, 100);
        load(&mut s, 20);

        let appends = s.hold("append").from(leader);
        load(&mut s, 1);
        burst(&mut s, millis);
        s.release(&appends);
        load(&mut s, 200);

        assert_eq!(suspicions(&s) > 0, is_suspected);
        assert_one_election(&s, leader);
    }
}

/// Makes both followers send ForwardIds every 25 ms. The leader responds with Fetches, whose
/// replies are lost.
fn exchange_forward_ids(s: &mut Scenario, leader: u16) {
    s.lose("request").to(leader);
    s.lose("bodies").to(leader);
}

/// One follower is cut off from the leader and asks for pre-votes. The other receives no
/// heartbeats, but does receive other packets, so it must neither suspect the leader nor vote.
#[test]
fn any_packet_of_the_leader_shows_that_it_lives() {
    // Retry Fetches often enough that there is no silence between them.
    let (mut s, [leader, cut, other]) =
        cluster(|config| config.node.limits.fetch.retry_max = 10 * MS);
    exchange_forward_ids(&mut s, leader);
    load(&mut s, 50);

    s.network_mut().block(Party::Node(leader), Party::Node(cut));
    let heartbeats = s.lose("heartbeat");
    load(&mut s, 350);
    s.stop(&heartbeats);
    load(&mut s, 50);

    assert_eq!(
        [cut, other].map(|id| s.counters(id).leader_suspected_silent),
        [1, 0]
    );
    assert_one_election(&s, leader);
}

/// The follower that receives no heartbeats has to buffer every Append, so Raft sees none of them.
#[test]
fn an_append_without_its_bodies_shows_that_the_leader_lives() {
    let setup = Scenario::cluster(5).with(|config| config.node.timing.tick = 5 * MS);
    let mut s = setup.registers();
    let [leader, cut, starved, ..] = s.cast::<5>();
    s.add(1, 1);

    s.network_mut().block(Party::Node(leader), Party::Node(cut));
    for what in ["request", "bodies", "heartbeat", "commit_notice"] {
        s.lose(what).to(starved);
    }
    let asked = s.watch("vote").to(starved);
    let granted = s.watch("vote_reply").from(starved);
    for _ in 0..30 {
        s.client(0).begin(Add(1, 1));
        s.run_for(10 * MS);
    }

    assert!(asked.hits() > 0);
    assert_eq!(granted.hits(), 0);
}

/// A node that has stopped leading still sends other packets, which must not keep it from ever
/// being replaced.
#[test]
fn other_packets_keep_a_leader_in_office_for_400_ms_at_most() {
    let (mut s, [old, ..]) = cluster(|config| config.node.timing.deaf_window = 10_000 * MS);
    exchange_forward_ids(&mut s, old);
    load(&mut s, 50);
    s.lose("heartbeat").from(old);
    load(&mut s, 410);
    assert!(s.leader().is_some_and(|leader| leader != old));
}

/// The leader's link drops all acknowledgements for a while, but ForwardIds still arrive. See
/// docs/internals/protocol/elections.md#partition-pause-asymmetric-loss.
#[test]
fn any_packet_of_a_follower_shows_that_it_lives() {
    let (mut s, [leader, ..]) = cluster(|_| {});
    exchange_forward_ids(&mut s, leader);
    s.lose("fetch");
    load(&mut s, 50);

    let acks = s.lose("append_ack");
    load(&mut s, 300);
    s.stop(&acks);
    load(&mut s, 50);
    assert_one_election(&s, leader);
}

/// The leader has a heartbeat and other datagrams ready at the same time. The heartbeat goes first,
/// so that an overflowing queue doesn't drop it.
#[test]
fn a_heartbeat_leaves_before_the_rest_of_its_batch() {
    let (mut s, [leader, a, _]) = cluster(|_| {});
    let kinds = std::rc::Rc::new(std::cell::RefCell::new(Vec::new()));
    let seen = kinds.clone();
    s.watch("append|heartbeat")
        .from(leader)
        .to(a)
        .which(move |flight| {
            seen.borrow_mut().push((flight.at, flight.what));
            true
        });

    for _ in 0..4 {
        // After the pause, a tick and an Append retransmission are due together.
        let acks = s.lose("append_ack");
        load(&mut s, 1);
        s.node_mut(leader).pause();
        s.run_for(10 * MS);
        s.node_mut(leader).resume();
        s.stop(&acks);
        s.run_for(MS);
    }

    let kinds = kinds.borrow();
    let together: Vec<_> = kinds
        .windows(2)
        .filter(|two| two[0].0 == two[1].0 && two[0].1 != two[1].1)
        .collect();
    assert!(
        !together.is_empty(),
        "a heartbeat and an Append leave in one batch: {kinds:?}"
    );
    assert!(
        together.iter().all(|two| two[0].1 == "heartbeat"),
        "{together:?}"
    );
}

/// Overflows the leader's socket, while the followers keep up.
///
/// Eight clients without congestion control send three times as much as the leader can read. A
/// ninth only keeps its session alive.
fn flood_the_leader(time: Duration) -> (Experiment, u16) {
    let mut setup = Setup::new(1, 9, Duration::ZERO);
    let world = &mut setup.world;
    world.client.congestion_control = false;
    world.client.session_expiry = Some(200 * MS);
    world.network.socket_max = 128 << 10;
    world.read_batch_max = 8;

    let mut experiment = Experiment::new(&setup);
    let leader = experiment
        .world()
        .leader()
        .expect("an experiment starts with a leader");
    experiment
        .world_mut()
        .host_mut(leader)
        .settings_mut()
        .datagram_time = MS / 2;

    experiment.offer(
        &[Flow {
            clients: 0..8,
            ..setup.flow(Pace::Rate(3000.0))
        }],
        time,
    );
    (experiment, leader)
}

/// The leader must not be made to fetch the requests that it had no time to read. See
/// docs/internals/protocol/loss.md#missing-body.
#[test]
fn followers_add_no_forward_ids_to_the_load_of_a_flooded_leader() {
    let (experiment, leader) = flood_the_leader(600 * MS);
    let counters = experiment
        .world()
        .node(leader)
        .expect("the leader runs")
        .counters();
    assert!(
        counters.requests_marked > 100
            && counters.forward_ids_received + counters.forward_ids_ignored <= 6,
        "{counters:?}"
    );
    assert_eq!(experiment.elections(), 0);
}

/// Keep-alives are queued or dropped in the leader's request socket, so followers forward their
/// copies to its peer socket. See docs/internals/protocol/services.md#session-updates.
#[test]
fn an_idle_session_survives_a_flood_of_the_leader() {
    let (experiment, _) = flood_the_leader(600 * MS);
    assert_eq!(
        (experiment.expired_sessions(), experiment.elections()),
        (0, 0)
    );
}

/// Large requests from clients without congestion control saturate every link, so heartbeats are
/// dropped. Falling back to unicast copies of every Append would only make that worse. See
/// docs/internals/protocol/networks.md#networks-without-multicast.
#[test]
fn full_links_cause_no_election_and_few_copies() {
    let mut setup = Setup {
        len: 32_000,
        ..Setup::new(1, 16, Duration::ZERO)
    };
    setup.world.client.congestion_control = false;
    setup.world.network.bandwidth = Some(100_000_000);
    setup.world.network.queue_max = 400 << 10;
    let mut experiment = Experiment::new(&setup);
    experiment.offer(&[setup.flow(Pace::InFlight(64))], 600 * MS);

    let counters = (1..=3)
        .filter_map(|id| experiment.world().node(id))
        .map(|node| *node.counters());
    let copies: u64 = counters
        .map(|counters| counters.multicast_copies_sent)
        .sum();
    assert!(
        copies <= 120,
        "{copies} copies is more than one per heartbeat and follower"
    );

    let packets = [1, 2, 3].map(|id| experiment.world().host(id).packets());
    let (sent, received) = packets.iter().fold((0, 0), |sum, packets| {
        (sum.0 + packets.sent, sum.1 + packets.received)
    });

    // ACKs don't count, because they're small and save the clients from retransmitting.
    let acks: u64 = experiment
        .world()
        .clients()
        .iter()
        .map(|c| c.counters().acks + c.counters().acks_ignored)
        .sum();
    assert!(
        (sent - acks) * 4 < received,
        "the nodes sent {sent} datagrams, {acks} of them ACKs, and received {received}"
    );
    assert_eq!(experiment.elections(), 0);
}
