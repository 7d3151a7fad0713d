//! Leaders that must be replaced in time, and with a single election.
//!
//! See docs/internals/protocol/elections.md#leader-dies.

use std::time::Duration;

use rand::RngExt;

use super::load::{BUSY, CALLER, LOADER, answers_within, burst, load, load_until};
use super::site::{Site, TICK};
use crate::common::{MS, SECOND};
use simulator::registers::Request::Add;
use simulator::{Latency, Party, World};

fn is_replaced(world: &World, old: u16) -> bool {
    world.leader().is_some_and(|leader| leader != old)
}

/// The leader's process exits, and its last heartbeat may arrive after the exit is reported. The
/// failover must not involve any timeout.
pub(super) fn leader_exits(site: &mut Site) {
    let mut config = site.send_once_config(&[3, 3, 5]);
    let hop = site.between(MS / 50..=MS);
    config.network.latency = Latency::jittered(hop, Duration::ZERO);
    let s = &mut site.start(config);
    let leader = s.first_leader();
    s.run_for(2 * TICK);

    let late = s.hold("heartbeat");
    if s.chance(0.5) {
        println!("a heartbeat is late");
        s.within(3 * TICK, "the leader sends a heartbeat", |_| {
            late.hits() > 0
        });
    }

    println!("the leader exits, and a hop takes {hop:?}");
    s.node_mut(leader).kill();
    s.stop(&late);
    s.run_for(MS / 2);
    s.release(&late);

    // The candidates' turns take less than a tick in total, and so do all syncs. The pre-vote, the
    // vote, the first entry and the operation each take up to four hops.
    s.client(CALLER)
        .value_within(2 * TICK + 16 * hop, Add(1, 1));
    s.assert_elections_at_most(1);
}

/// The leader is cut off under load without any connection closing, so its followers apply the
/// short silence limit of 7 ticks. A client whose operations all timed out together must not pause
/// afterwards.
pub(super) fn leader_falls_silent(site: &mut Site) {
    let retransmits = site.rng().random_bool(0.6);
    let config = if retransmits {
        site.config(&[3, 5])
    } else {
        site.send_once_config(&[3, 5])
    };
    let s = &mut site.start_busy(config);
    let leader = s.first_leader();

    let count = s.rng().random_range(16..=32);
    s.run_for(2 * MS);
    println!("the leader is cut off from {count} operations; clients retransmit: {retransmits}");
    s.network_mut().isolate(leader, &[]);
    burst(s, count);
    s.within(12 * TICK, "another node leads", |world| {
        is_replaced(world, leader)
    });

    answers_within(s, if retransmits { SECOND } else { 14 * TICK });
    burst(s, count);
    answers_within(s, 4 * TICK);
    s.assert_elections_at_most(1);
}

/// Requests reach only followers, whichever node leads. The first leader hands over, but the next
/// one waits for 16 windows.
pub(super) fn deaf_leaders(site: &mut Site) {
    let mut config = site.send_once_config(&[3]);
    let window = site.between(80 * MS..=100 * MS);
    config.node.timing.deaf_window = window;
    config.node.durable = false;
    let s = &mut site.start_busy(config);
    let first = s.first_leader();

    println!("each leader is deaf, with windows of {window:?}");
    let mut leader = Party::Node(first);
    s.network_mut().lose_when(move |flight| {
        if flight.what == "heartbeat" {
            leader = flight.from;
        }
        flight.from == Party::Client(LOADER) && flight.to == leader
    });

    // The first window still has client packets, and ForwardIds only start late in it.
    let has_handed_over = load_until(s, BUSY, 5 * window, |world| is_replaced(world, first));
    assert!(
        has_handed_over,
        "the deaf leader still leads after 5 windows"
    );

    load(s, BUSY, 3 * window);
    s.assert_elections_at_most(1);
}

/// Only the leader's disk is slow, or hangs.
pub(super) fn slow_leader(site: &mut Site) {
    let mut config = site.send_once_config(&[3]);
    let timeout = site.between(400 * MS..=500 * MS);
    config.node.durable = true;
    config.node.timing.stuck_after = timeout;
    config.node.limits.window_entries_max = site.pick(&[1, 1, 2]);
    let s = &mut site.start(config);

    // A sync counts as slow if it takes longer than an election timeout.
    let leader = s.first_leader();
    let slow = s.between(30 * TICK..=50 * TICK);
    let sync = s.pick(&[slow, slow, slow, 60 * SECOND]);
    println!("the leader's syncs take {sync:?}, a hang {timeout:?}");
    s.set_sync_time(leader, sync);

    let limit = 2 * timeout + 4 * slow;
    let has_handed_over = load_until(s, 10 * TICK, limit, |world| is_replaced(world, leader));
    assert!(has_handed_over, "the leader still leads after {limit:?}");
    s.assert_elections_at_most(1);
}
