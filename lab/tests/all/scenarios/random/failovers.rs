//! Leaders that must be replaced: in time, and by one election (protocol.md §7.1, §7.3, §7.7).

use std::time::Duration;

use rand::Rng;

use super::cluster::{BUSY, CALLER, LOADER, MS, Result, SECOND, Site, TICK, require};
use super::tolerance::crowd_link;
use simulator::registers::Request::Add;
use simulator::{Latency, Party, World};

/// Returns whether a node other than `old` leads.
fn is_replaced(world: &World, old: u16) -> bool {
    world.leader().is_some_and(|leader| leader != old)
}

/// The leader's process ends, and its last heartbeat may arrive after the news of that. No timeout is
/// part of the failover.
pub(super) fn leader_exits(site: &mut Site) -> Result {
    let (mut config, hop) = (site.patient_config(&[3, 3, 5]), site.between(MS / 50..=MS));
    config.network.latency = Latency::jittered(hop, Duration::ZERO);
    let c = site.start(config)?;
    let leader = c.first_leader();
    c.run_for(2 * TICK);
    let late = c.hold("heartbeat");
    if c.chance(0.5) {
        c.note("a heartbeat is late");
        c.within(3 * TICK, "the leader sends a heartbeat", |_| late.hits() > 0)?;
    }
    c.note(format!("the leader exits, and a hop takes {hop:?}"));
    c.kill(leader);
    c.stop(&late);
    c.run_for(MS / 2);
    c.release(&late);
    // The turns of the candidates take less than a tick, and so do all syncs. Pre-vote, vote, the
    // first entry and the operation each take up to four hops.
    c.call_as(CALLER, Add(1, 1), 2 * TICK + 16 * hop)?;
    c.elects_at_most(1)
}

/// The leader is cut off under load, and no connection closes. Its followers have the short limit of
/// 7 ticks. A client whose operations have timed out meanwhile does not pause afterwards.
pub(super) fn leader_falls_silent(site: &mut Site) -> Result {
    let retransmits = site.rng().random_bool(0.6);
    let config = if retransmits { site.config(&[3, 5]) } else { site.patient_config(&[3, 5]) };
    let c = site.start_busy(config)?;
    let (leader, count) = (c.first_leader(), c.rng().random_range(16..=32));
    c.run_for(2 * MS);
    c.note(format!("the leader is cut off from {count} operations; clients retransmit: {retransmits}"));
    c.isolate(leader, &[]);
    c.burst(count);
    c.within(12 * TICK, "another node leads", |world| is_replaced(world, leader))?;
    c.answers_within(if retransmits { SECOND } else { 14 * TICK })?;
    c.burst(count);
    c.answers_within(4 * TICK)?;
    c.elects_at_most(1)
}

/// Whichever node leads stalls for the same time again and again, as with long reads. Only the first
/// stall is a surprise.
pub(super) fn long_operations(site: &mut Site) -> Result {
    let config = site.patient_config(&[3]);
    let c = site.start_busy(config)?;
    let time = c.between(10 * TICK..=16 * TICK);
    c.note(format!("each leader stalls for {time:?}"));
    for _ in 0..2 {
        let leader = c.elect();
        c.pause(leader);
        c.load(TICK, time);
        c.resume(leader);
        // A node that has missed ticks is patient for 40 ticks anyway.
        c.run_for(45 * TICK);
        c.load(BUSY, 2 * TICK);
    }
    c.elects_at_most(1)
}

/// No heartbeat of the leader arrives any more. Its other packets keep it in office for 80 ticks.
pub(super) fn lost_heartbeats(site: &mut Site) -> Result {
    let c = crowd_link(site)?;
    let leader = c.first_leader();
    c.note("its heartbeats are lost");
    c.lose("heartbeat").from(leader);
    let has_ended = c.load_until(2 * TICK, 130 * TICK, |world| is_replaced(world, leader));
    require(has_ended, || "the leader is in office after 130 ticks".to_owned())
}

/// Requests reach only followers, whichever node leads. The first leader hands over, and the next one
/// waits for 16 windows.
pub(super) fn deaf_leaders(site: &mut Site) -> Result {
    let (mut config, window) = (site.patient_config(&[3]), site.between(80 * MS..=100 * MS));
    (config.node.timing.deaf_window, config.node.durable) = (window, false);
    let c = site.start_busy(config)?;
    let first = c.first_leader();
    c.note(format!("each leader is deaf, with windows of {window:?}"));
    let mut leader = Party::Node(first);
    c.lose_when(move |flight| {
        leader = if flight.what == "heartbeat" { flight.from } else { leader };
        flight.from == Party::Client(LOADER) && flight.to == leader
    });
    // The first window has packets of clients, and the Hints begin late in it.
    let has_handed_over = c.load_until(BUSY, 5 * window, |world| is_replaced(world, first));
    require(has_handed_over, || "the deaf leader is in office after 5 windows".to_owned())?;
    c.load(BUSY, 3 * window);
    c.elects_at_most(1)
}

/// The leader's disk alone is slow, or hangs.
pub(super) fn slow_leader(site: &mut Site) -> Result {
    let (mut config, patience) = (site.patient_config(&[3]), site.between(400 * MS..=500 * MS));
    (config.node.durable, config.node.timing.stuck_after) = (true, patience);
    config.node.limits.window_entries_max = site.pick(&[1, 1, 2]);
    let c = site.start(config)?;
    // A sync counts as slow if it takes longer than an election timeout.
    let (leader, slow) = (c.first_leader(), c.between(30 * TICK..=50 * TICK));
    let sync = c.pick(&[slow, slow, slow, 60 * SECOND]);
    c.note(format!("the leader's syncs take {sync:?}, a hang {patience:?}"));
    c.set_sync_time(leader, sync);
    let limit = 2 * patience + 4 * slow;
    let has_handed_over = c.load_until(10 * TICK, limit, |world| is_replaced(world, leader));
    require(has_handed_over, || format!("the leader is in office after {limit:?}"))?;
    c.elects_at_most(1)
}
