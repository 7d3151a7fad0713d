//! The fast path for a client that sends one request after the other (protocol.md §5.13).

use std::time::Duration;

use simulator::Scenario;
use simulator::registers::Request::{Add, Get};

/// Adds 1 so many times, and returns the last value.
fn series(s: &mut Scenario, count: u64) -> u64 {
    (0..count).fold(0, |_, _| s.client(0).value(Add(1, 1)))
}

/// Returns a cluster with two sessions. The last write of client 0 has taken the fast path, and the
/// value is 10. The next tick of the leader is far away.
fn on_the_fast_path() -> Scenario {
    let mut s = Scenario::cluster(3)
        .clients(2)
        .patient_clients()
        .with(|config| config.node.timing.tick = Duration::from_millis(5))
        .registers();
    let [leader, _, _] = s.cast();
    (0..2).for_each(|client| _ = s.client(client).value(Add(2, 1)));
    let heartbeats = s.watch("heartbeat");
    s.until("the leader sends a heartbeat", |_| heartbeats.hits() > 0);
    series(&mut s, 10);
    assert_eq!(s.counters(leader).appends_fast, 2);
    s
}

#[test]
pub(crate) fn an_operation_takes_three_datagrams() {
    let mut s = on_the_fast_path();
    let between_nodes = s.watch("fast_append|append|append_ack|commit_notice");
    assert_eq!(series(&mut s, 320), 330);
    assert!(between_nodes.hits() < 320 * 3 / 2, "{} datagrams, and the normal path has 1280", between_nodes.hits());
    s.converge();
}

#[test]
fn answered_writes_survive_the_crash_of_any_node() {
    for (victim, count) in (1..=3).flat_map(|victim| (0..18).map(move |count| (victim, count))) {
        let mut s = on_the_fast_path();
        series(&mut s, count);
        s.kill(victim);
        s.run_for(Duration::from_secs(1));
        assert_eq!(s.client(1).value(Get(1)), 10 + count, "n{victim} has crashed");
        assert_eq!(series(&mut s, 20), 30 + count);
    }
}

#[test]
fn clients_that_take_turns_use_the_normal_path() {
    let mut s = on_the_fast_path();
    let fast = s.watch("fast_append");
    (1..40).for_each(|turn| _ = s.client(turn % 2).value(Add(1, 1)));
    assert_eq!(fast.hits(), 0);
}

#[test]
pub(crate) fn a_follower_that_lags_is_avoided() {
    for lagging in 1..3 {
        let mut s = Scenario::cluster(3).registers();
        let nodes: [_; 3] = s.cast();
        series(&mut s, 1);
        s.lose("append").to(nodes[lagging]);
        let fast = [lagging, 3 - lagging].map(|at| s.watch("fast_append").to(nodes[at]));
        series(&mut s, 20);
        assert!(fast[0].hits() == 0 && fast[1].hits() > 0);
    }
}

#[test]
pub(crate) fn the_shared_append_makes_up_for_a_lost_one() {
    let mut s = on_the_fast_path();
    let lost = s.lose("fast_append");
    // The replier's report would wake the leader too.
    s.lose("append_ack");
    s.client(0).begin(Add(1, 1));
    s.client(0).end_within(Duration::from_micros(1500), 1);
    assert_eq!(lost.hits(), 1);
}

#[test]
pub(crate) fn another_client_does_not_wait() {
    let mut s = on_the_fast_path();
    s.client(1).begin(Add(1, 1));
    s.client(1).end_within(Duration::from_micros(500), 1);
}

#[test]
pub(crate) fn a_path_that_fails_is_paused() {
    let mut s = Scenario::cluster(3).registers();
    s.elect();
    let lost = s.lose("fast_append");
    for _ in 0..2 {
        let before = lost.hits();
        series(&mut s, 100);
        assert!((1..=4).contains(&(lost.hits() - before)), "{} attempts", lost.hits() - before);
        s.run_for(Duration::from_secs(1));
    }
}

#[test]
fn a_client_with_a_think_time_stays_on_the_fast_path() {
    for (think_ms, expected) in [(0, 0..1), (3, 40..53)] {
        let mut s = Scenario::cluster(3)
            .with(|config| config.node.timing.tick = Duration::from_millis(5))
            .with(|config| config.node.timing.think_time = Duration::from_millis(think_ms))
            .registers();
        let [leader, _, _] = s.cast();
        let fast = s.watch("fast_append");
        for _ in 0..60 {
            s.run_for(Duration::from_micros(1500));
            series(&mut s, 1);
        }
        assert!(expected.contains(&fast.hits()), "{} fast Appends with {think_ms} ms", fast.hits());
        s.kill(leader);
        assert_eq!(series(&mut s, 1), 61);
    }
}

#[test]
fn the_shared_append_waits_for_a_limited_number_of_bytes() {
    for (len, expected) in [(4096, 5), (4097, 0)] {
        let mut s = on_the_fast_path();
        let (fast, mut body) = (s.watch("fast_append"), Add(1, 1).encode().to_vec());
        body.resize(len, 0);
        for _ in 0..6 {
            s.client(0).begin((r2p2::client::Kind::Write, body.clone()));
            s.client(0).values(1);
        }
        assert_eq!(fast.hits(), expected, "{len} bytes");
    }
}
