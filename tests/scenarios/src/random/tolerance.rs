//! Disturbances that a cluster must tolerate: its leader stays in office, and it answers each
//! operation without a retransmission (docs/internals/protocol/loss.md#missing-body,
//! docs/internals/protocol/elections.md#leader-dies,
//! docs/internals/protocol/elections.md#partition-pause-asymmetric-loss,
//! docs/internals/protocol/networks.md#networks-without-multicast,
//! docs/internals/protocol/networks.md#length-of-datagrams, docs/internals/protocol/aggregator.md).

use std::time::Duration;

use r2p2::client::Class;
use r2p2::server::Via;
use rand::Rng;

use super::load::{BUSY, LOADER, PROMPT, burst, load, tolerates};
use super::site::{Site, TICK};
use crate::common::{MS, SECOND};
use lab::Scenario;
use simulator::Party;
use simulator::registers::Request::Add;

/// Time within which the leader repeats a message: twice its longest timeout.
const RETRANSMITTED_WITHIN: Duration = Duration::from_millis(100);

/// The leader or all followers do not run for a while, under load. Each stall of the leader is two
/// ticks shorter than the limit that its followers have by then.
pub(super) fn stalls(site: &mut Site) {
    let config = site.send_once_config(&[3, 3, 5]);
    let s = &mut site.start_busy(config);
    let mut limit = 7 * TICK;
    for _ in 0..3 {
        let mut tolerated = limit;
        if s.chance(0.3) {
            let time = s.between(3 * TICK..=60 * TICK);
            stall(s, &s.followers(), time);
            // A follower that has missed a tick uses the usual limit.
            tolerated = 20 * TICK;
        }
        let time = s.between(tolerated / 2..=tolerated - 2 * TICK);
        stall(s, &[s.first_leader()], time);
        // Up to two ticks pass before a follower counts a silence as a stall.
        limit = limit.max(3 * time.saturating_sub(2 * TICK)).min(20 * TICK);
    }
}

fn stall(s: &mut Scenario, nodes: &[u16], time: Duration) {
    println!("nodes {nodes:?} stall for {time:?}");
    nodes.iter().for_each(|id| s.node_mut(*id).pause());
    load(s, BUSY, time.min(3 * TICK));
    s.run_for(time.saturating_sub(3 * TICK));
    nodes.iter().for_each(|id| s.node_mut(*id).resume());
    load(s, BUSY, 3 * TICK);
    tolerates(s, time + RETRANSMITTED_WITHIN);
    // The next stall begins right behind a packet of the leader.
    load(s, BUSY, BUSY);
}

/// The network drops all multicast of the leader, or only its heartbeats. No follower suspects the
/// leader, and Appends get copies only if their multicast is lost.
pub(super) fn lost_multicast(site: &mut Site) {
    let config = site.send_once_config(&[3, 3, 5]);
    let s = &mut site.start_busy(config);
    let leader = s.first_leader();
    let is_total = s.chance(0.5);
    let time = s.between(30 * TICK..=40 * TICK);
    println!(
        "{} lost for {time:?}",
        if is_total {
            "multicast is"
        } else {
            "heartbeats are"
        }
    );
    let copies = s.watch("append").which(|flight| flight.via == Via::Unicast);
    if is_total {
        s.lose("*")
            .from(leader)
            .which(|flight| flight.via == Via::Group);
    } else {
        s.lose("heartbeat");
    }
    load(s, BUSY, time);
    // The copies begin after eight heartbeats at most.
    tolerates(s, 16 * TICK + RETRANSMITTED_WITHIN);
    burst(s, 1);
    tolerates(s, PROMPT);
    assert!(
        s.total(|counters| counters.leader_suspected_silent) == 0,
        "a follower suspects the leader"
    );
    assert!(
        is_total || copies.hits() == 0,
        "the leader sends {} copies of Appends",
        copies.hits()
    );
}

/// The leader's link drops one packet of each long request. The leader gets them all by ForwardIds
/// messages, but is not deaf.
///
/// The leader counts packets from the first ForwardIds message of a window on. So the requests are
/// so far apart that a ForwardIds message names at most three of the 16 that make a verdict.
pub(super) fn torn_requests(site: &mut Site) {
    let mut config = site.send_once_config(&[3]);
    let window = site.between(280 * MS..=300 * MS);
    (config.node.timing.deaf_window, config.node.durable) = (window, false);
    let s = &mut site.start(config);
    let leader = s.first_leader();
    let mut body = Add(1, 1).encode().to_vec();
    body.resize(s.rng().random_range(4_500..4_900), 0);
    println!(
        "the leader loses one of four packets of requests of {} B",
        body.len()
    );
    s.lose("request").to(leader).every(4);
    s.lose("ack");
    for _ in 0..50 {
        s.client_mut(LOADER).submit(Class::Write, body.clone());
        s.run_for(2 * TICK);
    }
    s.run_for(window);
    tolerates(s, SECOND);
}

/// All services, or all disks in turn, take longer than a leader may hang. No other node would do
/// better than the leader, which is the last to finish.
pub(super) fn equally_slow(site: &mut Site) {
    let mut config = site.send_once_config(&[3]);
    let timeout = site.between(150 * MS..=250 * MS);
    let has_slow_disks = site.rng().random_bool(0.5);
    config.node.durable |= has_slow_disks;
    config.node.timing.stuck_after = timeout;
    let s = &mut site.start_busy(config);
    let leader = s.first_leader();
    let time = s.between(timeout * 5 / 4..=timeout * 3 / 2);
    println!(
        "{} need {time:?}, a hang {timeout:?}",
        if has_slow_disks { "disks" } else { "services" }
    );
    if has_slow_disks {
        for id in s.followers().into_iter().chain([leader]) {
            s.set_sync_time(id, time);
            load(s, 4 * TICK, 4 * TICK);
            s.set_sync_time(id, MS / 10);
            s.run_for(time);
        }
    } else {
        let lag = s.between(Duration::ZERO..=timeout / 2);
        for id in s.all() {
            s.host_mut(id).settings_mut().service_delay =
                if id == leader { time + lag } else { time };
        }
        load(s, 2 * time, 2 * time);
    }
    tolerates(s, 2 * time);
}

/// The aggregator dies, or multicast does not reach it. The leader does without a dead one, and
/// uses a living one again.
pub(super) fn lost_aggregator(site: &mut Site) {
    let config = site.aggregated_config();
    let s = &mut site.start_busy(config);
    let work = |s: &mut Scenario| {
        let count = s.rng().random_range(2..=3);
        burst(s, count);
        s.run_for(4 * TICK);
        tolerates(s, RETRANSMITTED_WITHIN);
    };
    if s.chance(0.5) {
        println!("the aggregator dies");
        s.aggregator_mut(0).kill();
        return (0..4).for_each(|_| work(s));
    }
    println!("multicast does not reach the aggregator");
    s.lose("*")
        .to(Party::Aggregator(0))
        .which(|flight| flight.via == Via::Group);
    let before = s.total(|counters| counters.agg_commits_received);
    // Three armings fail, with pauses that double from 10 ms.
    for _ in 0..50 {
        work(s);
        if s.total(|counters| counters.agg_commits_received) > before {
            return;
        }
    }
    panic!("the group has not used the aggregator for a second");
}

/// The path to a follower silently drops long datagrams, and the follower needs full Appends.
pub(super) fn tunnel(site: &mut Site) {
    let config = site.send_once_config(&[3]);
    let s = &mut site.start_busy(config);
    let follower = s.pick(&s.followers());
    let len_max = s.rng().random_range(600..1_200);
    println!("the path to n{follower} carries {len_max} B");
    s.cluster_mut().set_packet_limit(1_472);
    s.lose("*")
        .to(follower)
        .which(move |flight| flight.packet.len() > len_max);
    let missed = s.lose("append").to(follower);
    burst(s, 40);
    s.run_for(2 * TICK);
    s.stop(&missed);
    let goal = s.last(s.first_leader());
    // A length counts for three rounds of 250 ms.
    s.within(2 * SECOND, "the follower has caught up", |world| {
        world
            .node(follower)
            .is_some_and(|node| node.applied() >= goal)
    });
    tolerates(s, 2 * SECOND);
}

/// A follower moves far away. Once the leader has measured the path, it repeats no Append.
pub(super) fn distant_follower(site: &mut Site) {
    let mut config = site.send_once_config(&[3]);
    config.node.timing.tick = 4 * TICK;
    let s = &mut site.start(config);
    let follower = s.pick(&s.followers());
    let distance = s.between(40 * MS..=80 * MS);
    println!("n{follower} is {distance:?} away");
    s.network_mut()
        .set_distance(Party::Node(follower), distance);
    load(s, 3 * distance, 30 * distance);
    let before = s.total(|counters| counters.appends_retransmitted);
    load(s, 3 * distance, 12 * distance);
    let retransmitted = s.total(|counters| counters.appends_retransmitted) - before;
    assert!(
        retransmitted == 0,
        "the leader repeats {retransmitted} Appends, although none is lost"
    );
    tolerates(s, 4 * distance);
}
