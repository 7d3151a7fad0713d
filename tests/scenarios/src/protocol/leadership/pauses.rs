//! Nodes that don't run for a while, because they're suspended or their machine is overloaded.
//!
//! See docs/internals/protocol/elections.md#partition-pause-asymmetric-loss.

use std::time::Duration;

use hovercraft_core::Mode;
use lab::Scenario;
use prerequisites::sample;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use simulator::registers::Request::Add;

use crate::common::{MS, SECOND, begin_pair, read_pairs_at_once};

/// Requests that were ordered long ago must not be ordered again. See
/// docs/internals/protocol/loss.md#missing-body.
///
/// 1. The group executes 10,000 requests. One follower's copies are delayed, so it fetches the
///    bodies.
/// 2. The copies arrive while that follower is paused for more than 20 ms. By the time it reads
///    them, the requests have left its log.
/// 3. It must not send ForwardIds for them, or the leader would order them again and conclude that
///    it's deaf.
#[test]
fn a_resumed_follower_sends_no_forward_ids_for_old_requests() {
    const MANY: u64 = 10_000;
    let mut s = Scenario::cluster(3).registers();
    let [leader, paused, _] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    let before = s.counters(leader).requests_ordered;

    let late = s.hold("request").to(paused);
    for _ in 0..MANY / 50 {
        s.client(0).begin_many(50, Add(1, 1));
        s.client(0).end(50);
    }
    s.converge();

    s.stop(&late);
    s.node_mut(paused).pause();
    s.release(&late);
    s.run_for(21 * MS);
    s.node_mut(paused).resume();
    s.run_for(500 * MS);

    assert_eq!(s.leader(), Some(leader));
    assert_eq!(s.counters(leader).requests_ordered - before, MANY);
    assert_eq!(s.counters(leader).leadership_transferred_multicast_lost, 0);
}

/// All followers pause for longer than an election timeout, but for less than they would tolerate
/// from a leader. Such brief pauses must not cause elections.
#[test]
fn a_leader_stays_in_office_while_its_followers_do_not_run() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, a, b] = s.cast();
    assert_eq!(s.add(1, 1), 1);
    let term = s.term(leader);

    for _ in 0..20 {
        for id in [a, b] {
            s.node_mut(id).pause();
        }
        s.run_for(60 * MS);
        for id in [a, b] {
            s.node_mut(id).resume();
        }
        s.run_for(20 * MS);
    }

    assert_eq!((s.leader(), s.term(leader)), (Some(leader), term));
    assert_eq!(s.add(1, 1), 2);
}

/// Simulates an overloaded machine for 10 minutes, and returns the number of new terms.
///
/// Each node runs for up to 20 ms at a time, then waits up to `wait` for a CPU.
fn terms_on_an_overloaded_machine(seed: u64, wait: Duration) -> u64 {
    let mut s: Scenario = Scenario::cluster(3)
        .seed(seed)
        .with(|config| config.node.timing.tick = 5 * MS)
        .registers();
    let leader = s.elect();
    let first = s.term(leader);

    let mut rng = SmallRng::seed_from_u64(seed);
    let mut next = [Duration::ZERO; 3];
    let mut runs = [true; 3];
    let mut now = Duration::ZERO;
    while now < 600 * SECOND {
        let (at, which) = next
            .iter()
            .copied()
            .zip(0..)
            .min()
            .expect("there are nodes");
        s.run_for(at - now);
        now = at;
        runs[which] = !runs[which];
        let id = which as u16 + 1;
        if runs[which] {
            s.node_mut(id).resume()
        } else {
            s.node_mut(id).pause()
        }
        let longest = if runs[which] { 20 * MS } else { wait };
        next[which] = now + longest.mul_f64(rng.random_range(0.0..1.0));
    }

    for id in 1..=3 {
        s.node_mut(id).resume();
    }
    s.converge();
    (1..=3).map(|id| s.term(id)).max().expect("there are nodes") - first
}

/// Idle nodes on an overloaded machine must learn how long their peers can be silent, and stop
/// replacing leaders that are alive. See docs/internals/protocol/elections.md#leader-dies.
#[test]
fn an_overloaded_machine_causes_few_elections() {
    for seed in sample(1..=3, 1) {
        let terms = terms_on_an_overloaded_machine(seed, 300 * MS);
        println!("seed {seed}: {terms} terms in 10 minutes");
        assert!(terms <= 10, "seed {seed}: {terms} terms");
    }
}

/// A leader that was paused must not blame the aggregator, whose AggCommit is waiting in its
/// socket. See docs/internals/protocol/aggregator.md.
#[test]
fn a_leader_that_did_not_run_keeps_its_aggregator() {
    let setup = Scenario::cluster(5).with(|config| {
        config.node.mode = Mode::HovercraftPlusPlus;
        config.aggregators = 1;
        read_pairs_at_once(config);
    });
    let mut s = setup.registers();
    let [leader, ..] = s.cast::<5>();
    s.until("the aggregator is armed", |world| {
        world
            .node(leader)
            .is_some_and(|node| node.counters().aggregator_arms_confirmed > 0)
    });

    for _ in 0..20 {
        let sent = s.watch("append").from(leader);
        begin_pair(&mut s, 0, Add(1, 1));
        let is_ordered = s.run_until(100 * MS, |_| sent.hits() > 0);
        assert!(is_ordered, "n{leader} is no longer the leader");
        s.stop(&sent);
        s.node_mut(leader).pause();
        s.run_for(8 * MS);

        // A real node reads its sockets between two timeouts. A simulated one only does if the read
        // takes no time.
        s.host_mut(leader).settings_mut().processing = Some(Duration::ZERO);
        s.node_mut(leader).resume();
        s.host_mut(leader).settings_mut().processing = None;
        s.client(0).end(2);
    }

    let counters = s.counters(leader);
    assert_eq!(counters.agg_commits_missed, 0);
    assert!(counters.agg_commits_received >= 20, "the group is idle");
}
