//! Disturbances that a cluster must tolerate without changing its leader or needing a
//! retransmission.
//!
//! See docs/internals/protocol/elections.md#leader-dies and
//! docs/internals/protocol/networks.md#networks-without-multicast.

use std::time::Duration;

use r2p2::client::Class;
use r2p2::server::Via;
use rand::RngExt;

use super::load::{BUSY, LOADER, PROMPT, burst, load, tolerates};
use super::site::{Site, TICK};
use crate::common::{MS, SECOND};
use lab::Scenario;
use simulator::Party;
use simulator::registers::Request::Add;

/// Time for the leader to retransmit a message: twice its longest timeout.
const RETRANSMITTED_WITHIN: Duration = Duration::from_millis(100);

/// The leader or all followers stall under load. Each of the leader's stalls is at least two ticks
/// shorter than its followers' silence limit at that point.
pub(super) fn stalls(site: &mut Site) {
    let config = site.send_once_config(&[3, 3, 5]);
    let s = &mut site.start_busy(config);

    let mut limit = 7 * TICK;
    for _ in 0..3 {
        let mut tolerated = limit;
        if s.chance(0.3) {
            let time = s.between(3 * TICK..=60 * TICK);
            stall(s, &s.followers(), time);
            // A follower that has missed a tick falls back to the normal limit.
            tolerated = 20 * TICK;
        }

        let time = s.between(tolerated / 2..=tolerated - 2 * TICK);
        stall(s, &[s.first_leader()], time);
        // It takes up to two ticks before a follower counts silence as a stall.
        limit = limit.max(3 * time.saturating_sub(2 * TICK)).min(20 * TICK);
    }
}

fn stall(s: &mut Scenario, nodes: &[u16], time: Duration) {
    println!("nodes {nodes:?} stall for {time:?}");
    for id in nodes {
        s.node_mut(*id).pause();
    }
    load(s, BUSY, time.min(3 * TICK));
    s.run_for(time.saturating_sub(3 * TICK));

    for id in nodes {
        s.node_mut(*id).resume();
    }
    load(s, BUSY, 3 * TICK);
    tolerates(s, time + RETRANSMITTED_WITHIN);

    // Start the next stall right after a packet from the leader.
    load(s, BUSY, BUSY);
}

/// The network drops all of the leader's multicast, or only its heartbeats. No follower may suspect
/// the leader, and Appends may only be copied by unicast if their multicast is lost.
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

    // Unicast copies start within eight heartbeats.
    tolerates(s, 16 * TICK + RETRANSMITTED_WITHIN);
    burst(s, 1);
    tolerates(s, PROMPT);

    assert!(
        s.total(|counters| counters.leader_suspected_silent) == 0,
        "a follower suspected the leader"
    );
    assert!(
        is_total || copies.hits() == 0,
        "the leader sent {} copies of Appends",
        copies.hits()
    );
}

/// The leader's link drops one packet of each large request. It learns of all of them through
/// ForwardIds, but must not conclude that it's deaf.
///
/// The leader only counts packets from a window's first ForwardIds on. So we space the requests out
/// enough that one ForwardIds lists at most three of the 16 needed for a verdict.
pub(super) fn torn_requests(site: &mut Site) {
    let mut config = site.send_once_config(&[3]);
    let window = site.between(280 * MS..=300 * MS);
    config.node.timing.deaf_window = window;
    config.node.durable = false;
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

/// All services, or all disks in turn, take longer than a leader may hang. The leader finishes
/// last, but no other node would do better.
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

/// The aggregator dies, or multicast doesn't reach it. The leader must work without a dead one, and
/// go back to using a live one. See docs/internals/protocol/aggregator.md.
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
        for _ in 0..4 {
            work(s);
        }
        return;
    }

    println!("multicast does not reach the aggregator");
    s.lose("*")
        .to(Party::Aggregator(0))
        .which(|flight| flight.via == Via::Group);
    let before = s.total(|counters| counters.agg_commits_received);
    // Three attempts to arm it fail, with a backoff that doubles from 10 ms.
    for _ in 0..50 {
        work(s);
        if s.total(|counters| counters.agg_commits_received) > before {
            return;
        }
    }
    panic!("the group has not used the aggregator for a second");
}

/// The path to a follower silently drops large datagrams, while the follower needs full-sized
/// Appends. See docs/internals/protocol/networks.md#length-of-datagrams.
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
    // A measured length stays valid for three 250 ms rounds.
    s.within(2 * SECOND, "the follower has caught up", |world| {
        world
            .node(follower)
            .is_some_and(|node| node.applied() >= goal)
    });
    tolerates(s, 2 * SECOND);
}

/// A follower moves far away. Once the leader has measured the path, it must not retransmit any
/// Append.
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
        "the leader retransmitted {retransmitted} Appends, although none was lost"
    );
    tolerates(s, 4 * distance);
}
