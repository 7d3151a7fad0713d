//! Disturbances that a cluster must tolerate: its leader stays in office, and it answers each
//! operation without a retransmission (protocol.md §7.1, §7.3, §7.7, §7.15 to §7.17, §8).

use std::time::Duration;

use r2p2::client::Kind;
use r2p2::server::Via;
use rand::Rng;

use super::cluster::{BUSY, Cluster, LOADER, MS, PROMPT, Result, SECOND, Site, TICK, require};
use simulator::Party;
use simulator::registers::Request::Add;
use simulator::world::Nat;

/// Time within which the leader repeats a message: twice its longest timeout.
const REPEATED_WITHIN: Duration = Duration::from_millis(100);

/// The leader or all followers do not run for a while, under load. Each stall of the leader is two
/// ticks shorter than the limit that its followers have by then.
pub(super) fn stalls(site: &mut Site) -> Result {
    let config = site.patient_config(&[3, 3, 5]);
    let c = site.start_busy(config)?;
    let mut limit = 7 * TICK;
    for _ in 0..3 {
        let mut tolerated = limit;
        if c.chance(0.3) {
            let time = c.between(3 * TICK..=60 * TICK);
            stall(c, &c.followers(), time)?;
            // A follower that has missed a tick uses the usual limit.
            tolerated = 20 * TICK;
        }
        let time = c.between(tolerated / 2..=tolerated - 2 * TICK);
        stall(c, &[c.first_leader()], time)?;
        // Up to two ticks pass before a follower counts a silence as a stall.
        limit = limit.max(3 * time.saturating_sub(2 * TICK)).min(20 * TICK);
    }
    Ok(())
}

fn stall(c: &mut Cluster, nodes: &[u16], time: Duration) -> Result {
    c.note(format!("nodes {nodes:?} stall for {time:?}"));
    nodes.iter().for_each(|id| c.pause(*id));
    c.load(BUSY, time.min(3 * TICK));
    c.run_for(time.saturating_sub(3 * TICK));
    nodes.iter().for_each(|id| c.resume(*id));
    c.load(BUSY, 3 * TICK);
    c.tolerates(time + REPEATED_WITHIN)?;
    // The next stall begins right behind a packet of the leader.
    c.load(BUSY, BUSY);
    Ok(())
}

/// Followers learn of the end of an earlier process of the leader, and the connection of one to the
/// present process breaks.
pub(super) fn false_exits(site: &mut Site) -> Result {
    let config = site.patient_config(&[3, 5]);
    let c = site.start_busy(config)?;
    let (leader, followers) = (c.first_leader(), c.followers());
    if c.chance(0.5) {
        let follower = c.pick(&followers);
        c.note(format!("the connection of n{follower} breaks"));
        c.break_connection(follower, leader);
    }
    if let Some(member) = c.host(leader).member() {
        let earlier = c.rng().random();
        c.note("an earlier process of the leader ends");
        followers.into_iter().for_each(|id| c.notify_exit(id, member, earlier));
    }
    c.load(BUSY, 4 * TICK);
    c.tolerates(REPEATED_WITHIN)
}

/// The network drops all multicast of the leader, or only its heartbeats. No follower suspects the
/// leader, and Appends get copies only if their multicast is lost.
pub(super) fn lost_multicast(site: &mut Site) -> Result {
    let config = site.patient_config(&[3, 3, 5]);
    let c = site.start_busy(config)?;
    let (leader, is_total, time) = (c.first_leader(), c.chance(0.5), c.between(30 * TICK..=40 * TICK));
    c.note(format!("{} lost for {time:?}", if is_total { "multicast is" } else { "heartbeats are" }));
    let copies = c.watch("append").which(|flight| flight.via == Via::Unicast);
    if is_total {
        c.lose("*").from(leader).which(|flight| flight.via == Via::Group);
    } else {
        c.lose("heartbeat");
    }
    c.load(BUSY, time);
    // The copies begin after eight heartbeats at most.
    c.tolerates(16 * TICK + REPEATED_WITHIN)?;
    c.burst(1);
    c.tolerates(PROMPT)?;
    require(c.total(|counters| counters.leader_suspected_silent) == 0, || "a follower suspects the leader".to_owned())?;
    require(is_total || copies.hits() == 0, || format!("the leader sends {} copies of Appends", copies.hits()))
}

/// Makes the leader miss all requests and bodies, so that followers keep sending Hints and the leader
/// keeps sending Fetches.
pub(super) fn crowd_link(site: &mut Site) -> Result<&mut Cluster> {
    let mut config = site.patient_config(&[3]);
    // Each follower gets Fetches so often that they leave no silence between them.
    (config.node.limits.fetch.retry_max, config.node.timing.deaf_window) = (TICK, 100 * SECOND);
    let c = site.start_busy(config)?;
    let leader = c.first_leader();
    c.lose("request|bodies").to(leader);
    c.note("the leader gets neither requests nor bodies");
    c.load(2 * TICK, 14 * TICK);
    Ok(c)
}

/// A full link drops all heartbeats or all acknowledgements for less than 80 ticks, while other
/// packets show that their sender lives.
pub(super) fn crowded_link(site: &mut Site) -> Result {
    let c = crowd_link(site)?;
    let (lost, time) = (c.pick(&["heartbeat", "append_ack|fetch"]), c.between(35 * TICK..=60 * TICK));
    c.note(format!("{lost} is lost for {time:?}"));
    let rule = c.lose(lost);
    c.load(2 * TICK, time);
    c.stop(&rule);
    c.load(2 * TICK, 4 * TICK);
    // The Hints about a request end after two attempts, so only a retransmission gets it answered.
    c.elects_at_most(0)
}

/// The leader's link drops one packet of each long request. The leader gets them all by Hints, but
/// is not deaf.
///
/// The leader counts packets from the first Hint of a window on. So the requests are so far apart
/// that a Hint names at most three of the 16 that make a verdict.
pub(super) fn torn_requests(site: &mut Site) -> Result {
    let (mut config, window) = (site.patient_config(&[3]), site.between(280 * MS..=300 * MS));
    (config.node.timing.deaf_window, config.node.durable) = (window, false);
    let c = site.start(config)?;
    let (leader, mut body) = (c.first_leader(), Add(1, 1).encode().to_vec());
    body.resize(c.rng().random_range(4_500..4_900), 0);
    c.note(format!("the leader loses one of four packets of requests of {} B", body.len()));
    c.lose("request").to(leader).every(4);
    c.lose("ack");
    for _ in 0..50 {
        c.submit(LOADER, Kind::Write, body.clone());
        c.run_for(2 * TICK);
    }
    c.run_for(window);
    c.tolerates(SECOND)
}

/// All services, or all disks in turn, take longer than a leader may hang. No other node would do
/// better than the leader, which is the last to finish.
pub(super) fn equally_slow(site: &mut Site) -> Result {
    let (mut config, patience) = (site.patient_config(&[3]), site.between(150 * MS..=250 * MS));
    let has_slow_disks = site.rng().random_bool(0.5);
    config.node.durable |= has_slow_disks;
    config.node.timing.stuck_after = patience;
    let c = site.start_busy(config)?;
    let (leader, time) = (c.first_leader(), c.between(patience * 5 / 4..=patience * 3 / 2));
    c.note(format!("{} need {time:?}, a hang {patience:?}", if has_slow_disks { "disks" } else { "services" }));
    if has_slow_disks {
        for id in c.followers().into_iter().chain([leader]) {
            c.set_sync_time(id, time);
            c.load(4 * TICK, 4 * TICK);
            c.set_sync_time(id, MS / 10);
            c.run_for(time);
        }
    } else {
        let lag = c.between(Duration::ZERO..=patience / 2);
        for id in c.all() {
            c.host_mut(id).settings_mut().service_delay = if id == leader { time + lag } else { time };
        }
        c.load(2 * time, 2 * time);
    }
    c.tolerates(2 * time)
}

/// The aggregator dies, or multicast does not reach it. The leader does without a dead one, and uses
/// a living one again.
pub(super) fn lost_aggregator(site: &mut Site) -> Result {
    let config = site.aggregated_config();
    let c = site.start_busy(config)?;
    let work = |c: &mut Cluster| {
        let count = c.rng().random_range(2..=3);
        c.burst(count);
        c.run_for(4 * TICK);
        c.tolerates(REPEATED_WITHIN)
    };
    if c.chance(0.5) {
        c.note("the aggregator dies");
        c.kill_aggregator(0);
        return (0..4).try_for_each(|_| work(c));
    }
    c.note("multicast does not reach the aggregator");
    c.lose("*").to(Party::Aggregator(0)).which(|flight| flight.via == Via::Group);
    let before = c.total(|counters| counters.agg_commits_received);
    // Three armings fail, with pauses that double from 10 ms.
    for _ in 0..50 {
        work(c)?;
        if c.total(|counters| counters.agg_commits_received) > before {
            return Ok(());
        }
    }
    require(false, || "the group has not used the aggregator for a second".to_owned())
}

/// The clients are behind NATs, and any node may answer them.
pub(super) fn nat(site: &mut Site) -> Result {
    let mut config = site.patient_config(&[3, 5]);
    config.client.remote = true;
    let c = site.launch(config, true);
    let nat = c.pick(&[Nat::Cone, Nat::Symmetric, Nat::Symmetric, Nat::Symmetric]);
    c.note(format!("the NAT is {nat:?}"));
    c.set_nat(LOADER, Some(nat));
    c.open()?;
    let count = c.rng().random_range(8..=24);
    c.burst(count);
    c.tolerates(PROMPT)
}

/// The path to a follower silently drops long datagrams, and the follower needs full Appends.
pub(super) fn tunnel(site: &mut Site) -> Result {
    let config = site.patient_config(&[3]);
    let c = site.start_busy(config)?;
    let (follower, len_max) = (c.pick(&c.followers()), c.rng().random_range(600..1_200));
    c.note(format!("the path to n{follower} carries {len_max} B"));
    c.set_packet_limit(1_472);
    c.lose("*").to(follower).which(move |flight| flight.packet.len() > len_max);
    let missed = c.lose("append").to(follower);
    c.burst(40);
    c.run_for(2 * TICK);
    c.stop(&missed);
    let goal = c.last(c.first_leader());
    // A length counts for three rounds of 250 ms.
    c.within(2 * SECOND, "the follower has caught up", |world| {
        world.node(follower).is_some_and(|node| node.applied() >= goal)
    })?;
    c.tolerates(2 * SECOND)
}

/// A follower moves far away. Once the leader has measured the path, it repeats no Append.
pub(super) fn distant_follower(site: &mut Site) -> Result {
    let mut config = site.patient_config(&[3]);
    config.node.timing.tick = 4 * TICK;
    let c = site.start(config)?;
    let (follower, distance) = (c.pick(&c.followers()), c.between(40 * MS..=80 * MS));
    c.note(format!("n{follower} is {distance:?} away"));
    c.set_distance(Party::Node(follower), distance);
    c.load(3 * distance, 30 * distance);
    let before = c.total(|counters| counters.appends_retransmitted);
    c.load(3 * distance, 12 * distance);
    let repeated = c.total(|counters| counters.appends_retransmitted) - before;
    require(repeated == 0, || format!("the leader repeats {repeated} Appends, although none is lost"))?;
    c.tolerates(4 * distance)
}
