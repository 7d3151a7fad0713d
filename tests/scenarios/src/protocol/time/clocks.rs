//! Clocks that start at arbitrary times, drift, jump ahead or stand still.
//!
//! A process knows only its own clock, and no two clocks agree.

use std::time::Duration;

use crate::common::{
    Cluster, MS, SECOND, US, begin, call, cluster, cluster_of, converge, drain, term_of, value,
};
use prerequisites::sample;
use r2p2::client::Outcome;
use simulator::registers::Request::{Add, Get};
use simulator::world::ClockConfig;
use simulator::{Party, WorldConfig};

const HOUR: Duration = Duration::from_secs(3600);

fn others(world: &Cluster, id: u16) -> Vec<u16> {
    world
        .running()
        .into_iter()
        .filter(|other| *other != id)
        .collect()
}

/// Kills the leader and returns its successor.
fn depose(world: &mut Cluster, leader: u16) -> u16 {
    world.node_mut(leader).kill();
    let elected = world.run_until(10 * SECOND, |world| world.leader().is_some());
    assert!(elected);
    world.elect()
}

/// Uses long ticks, so that a test can quickly run through the minutes that a session takes to
/// expire.
fn lengthen_timeouts(config: &mut WorldConfig) {
    config.clients = 2;
    config.client.timeout = HOUR;
    config.node.timing.tick = 50 * MS;
    config.node.timing.fresh = 500 * MS;
}

/// Log time of the last entry in a node's log.
fn log_time(world: &Cluster, id: u16) -> Duration {
    let log = world.node(id).unwrap().consensus().log();
    log.get(log.last())
        .unwrap()
        .entry
        .time
        .since(r2p2::Instant::ZERO)
}

/// A new leader whose clock is an hour ahead must not expire every session. See
/// docs/internals/protocol/sessions.md.
///
/// 1. The clocks of both followers jump one hour ahead.
/// 2. The leader is killed, and one of the followers takes over.
/// 3. Log time must continue from the last entry, and the client's session must still be valid.
#[test]
fn a_new_leader_whose_clock_is_one_hour_ahead_expires_no_session() {
    let mut world = cluster(3, |_| {});
    let leader = world.elect();
    assert_eq!(call(&mut world, 0, Add(1, 1)), 1);

    for id in others(&world, leader) {
        world.clocks_mut().jump(Party::Node(id), HOUR);
    }
    assert_eq!(call(&mut world, 0, Add(1, 1)), 2);

    let before = log_time(&world, leader);
    let new = depose(&mut world, leader);
    assert!(world.local_now(Party::Node(new)).since(world.now()) >= HOUR);

    begin(&mut world, 0, Add(1, 1));
    assert_eq!(
        drain(&mut world, 0, 1)[0].outcome,
        Outcome::Ok(3u64.to_be_bytes().to_vec().into())
    );
    let passed = log_time(&world, new) - before;
    assert!(passed < 10 * SECOND, "log time has advanced by {passed:?}");
    assert_eq!(world.observer().faults().clock_jumps, 2);
    converge(&mut world);
}

/// Log time must keep advancing under a leader whose clock is behind it, so that idle sessions
/// still expire.
///
/// 1. The leader's clock jumps one hour ahead, so log time is ahead of all other clocks.
/// 2. The leader is killed, and a node whose clock didn't jump takes over.
/// 3. Client 0 writes, its reply is lost, and it waits 700 s before it retransmits.
/// 4. The retransmission must be answered with EXPIRED, and must not be executed again.
#[test]
fn sessions_expire_under_a_leader_whose_clock_is_behind() {
    let mut world = cluster(3, |config| {
        lengthen_timeouts(config);
        config.client.retransmit_min = 700 * SECOND;
        config.client.retransmit_initial = 700 * SECOND;
        config.client.retransmit_max = 800 * SECOND;
    });
    let leader = world.elect();

    // Jump before any entry is ordered, so that this clock stays ahead of all the others.
    world.clocks_mut().jump(Party::Node(leader), HOUR);
    let leader = world.elect();
    assert_eq!(call(&mut world, 1, Add(1, 1)), 1);

    let new = depose(&mut world, leader);
    assert_eq!(call(&mut world, 0, Add(1, 1)), 2);

    let rule = world
        .network_mut()
        .lose_when(|flight| flight.what == "response" && flight.to == Party::Client(0));
    begin(&mut world, 0, Add(1, 1));
    world.run_for(650 * SECOND);
    assert_eq!(call(&mut world, 1, Get(1)), 3);

    world.network_mut().remove_rule(rule);
    assert_eq!(drain(&mut world, 0, 1)[0].outcome, Outcome::Expired);
    assert_eq!(
        call(&mut world, 1, Get(1)),
        3,
        "the retransmitted write was not executed again"
    );
    assert!(world.node(new).is_some());
    converge(&mut world);
}

/// A restarted process's clock starts from zero again. Timers, sessions and log time must still
/// work.
#[test]
fn log_time_never_goes_back_when_clocks_restart_at_zero() {
    let mut world = cluster(3, |config| config.node.durable = true);
    world.elect();
    world.run_for(60 * SECOND);

    let mut expected = 0;
    for _ in 0..6 {
        let leader = world.elect();
        expected += 1;
        assert_eq!(call(&mut world, 0, Add(1, 1)), expected);

        let before = log_time(&world, leader);
        world.node_mut(leader).kill();
        world.node_mut(leader).start();
        assert!(
            world
                .local_now(Party::Node(leader))
                .since(r2p2::Instant::ZERO)
                < MS
        );

        let new = world.elect();
        expected += 1;
        assert_eq!(call(&mut world, 0, Add(1, 1)), expected);
        assert!(log_time(&world, new) >= before, "log time never goes back");
    }
    converge(&mut world);
}

/// Clocks drift by up to 10%, and start up to a day apart. The group must elect one leader and keep
/// it.
#[test]
fn a_leader_keeps_its_role_although_clocks_drift() {
    for seed in sample(0..10, 2) {
        let mut world = cluster_of(seed, 5, |config| {
            config.clients = 3;
            config.clocks = ClockConfig {
                drift_ppm_max: 100_000,
                start_min: Duration::ZERO,
                start_max: 24 * HOUR,
            };
        });
        let leader = world.elect();
        let term = term_of(&world, leader);

        for _ in 0..20 {
            for client in 0..3 {
                begin(&mut world, client, Add(1, 1));
            }
            for client in 0..3 {
                drain(&mut world, client, 1);
            }
            world.run_for(30 * MS);
        }

        assert_eq!(term_of(&world, leader), term, "seed {seed}");
        assert_eq!(call(&mut world, 0, Get(1)), 60);
        converge(&mut world);
    }
}

/// Each node's clock, and then the client's, jumps ahead while operations are in flight. Every
/// operation must complete and take effect exactly once.
#[test]
fn every_operation_ends_once_although_clocks_jump() {
    for by in [7 * MS, 300 * MS, 20 * SECOND] {
        let mut world = cluster(3, |config| config.client.timeout = HOUR);
        world.elect();

        let jumping = [
            Party::Node(1),
            Party::Node(2),
            Party::Node(3),
            Party::Client(0),
        ];
        for party in jumping {
            for _ in 0..20 {
                begin(&mut world, 0, Add(1, 1));
            }
            world.run_for(25 * US);
            world.clocks_mut().jump(party, by);
            drain(&mut world, 0, 20);
        }

        assert_eq!(call(&mut world, 0, Get(1)), 80, "{by:?}");
        world.elect();
        converge(&mut world);
    }
}

/// The leader's clock is set back by a minute, so it stands still for that long. The group must
/// elect another leader, which the old one follows once its clock runs again.
#[test]
fn a_leader_whose_clock_stands_still_is_replaced() {
    let mut world = cluster(3, |_| {});
    let leader = world.elect();

    world
        .clocks_mut()
        .set_back(Party::Node(leader), 60 * SECOND);
    let shown = world.local_now(Party::Node(leader));
    let replaced = world.run_until(5 * SECOND, |world| world.leader() != Some(leader));
    assert!(
        replaced,
        "a leader that sends no heartbeats must be replaced"
    );

    for _ in 0..10 {
        begin(&mut world, 0, Add(1, 1));
    }
    let replies: u64 = drain(&mut world, 0, 10).iter().map(value).max().unwrap();
    assert_eq!(replies, 10);
    assert_eq!(world.local_now(Party::Node(leader)), shown);
    assert_eq!(world.observer().faults().clock_stalls, 1);

    world.run_for(61 * SECOND);
    assert!(world.local_now(Party::Node(leader)) > shown);
    converge(&mut world);
}

/// A client's clock runs at half speed. It should retransmit half as often, and otherwise behave
/// the same.
#[test]
fn a_client_with_a_slow_clock_retransmits_less_often() {
    let copies = |ppm: i64| {
        let mut world = cluster(3, |_| {});
        world.elect();
        call(&mut world, 0, Add(1, 1));

        world.clocks_mut().set_drift(Party::Client(0), ppm);
        world
            .network_mut()
            .lose_when(|flight| flight.what == "response");
        begin(&mut world, 0, Add(1, 1));

        let sent = world.observer().faults().cut;
        world.run_for(2 * SECOND);
        (
            world.observer().faults().cut - sent,
            world.client(0).outstanding(),
        )
    };

    let (even, _) = copies(0);
    let (slow, outstanding) = copies(-500_000);
    assert!(slow < even, "{slow} answers lost instead of {even}");
    assert_eq!(outstanding, 1);
}
