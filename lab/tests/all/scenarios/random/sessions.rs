//! Sessions last as long as their clients live, and nodes do no work that no client waits for
//! (protocol.md §5.11, §7.5, §7.8, §9).

use std::time::Duration;

use hovercraft_core::Mode;
use hovercraft_core::client::{AROUND_GATEWAY_AFTER, Event};
use hovercraft_multicast::gateway::GatewayConfig;
use r2p2::client::Route;
use rand::Rng;

use super::cluster::{CALLER, LOADER, MS, Result, SECOND, Site, TICK, forbid, require};
use simulator::registers::Request::{Add, Get};
use simulator::{Party, World};

/// A disturbance between a living client and its cluster.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Trouble {
    /// The leader does not hear the clients.
    DeafLeader,
    /// The leader does not hear the gateway, and clients cannot go around it.
    DeafToGateway,
    /// No answer arrives.
    LostAnswers,
    /// No write arrives, so the client gives some up and pauses.
    LostWrites,
    /// All services pause.
    PausedServices,
}

/// Returns the greatest number of sessions that have expired on any node.
fn expired(world: &World) -> u64 {
    let appliers = world.running().into_iter().filter_map(|id| world.applier(id));
    appliers.map(|applier| applier.sessions().counters().expired).max().unwrap_or(0)
}

/// A client keeps its session through a disturbance, as long as its keep-alives reach some node.
pub(super) fn living_client(site: &mut Site) -> Result {
    use Trouble::{DeafLeader, DeafToGateway, LostAnswers, LostWrites, PausedServices};
    let trouble = site.pick(&[DeafLeader, DeafToGateway, LostAnswers, LostWrites, PausedServices]);
    let (mut config, expiry) = (site.config(&[3]), site.between(300 * MS..=400 * MS));
    (config.node.timing.tick, config.node.limits.replier_queue_max) = (4 * TICK, 1);
    (config.client.session_expiry, config.client.give_up) = (Some(expiry), 3 * expiry);
    match trouble {
        // A client has such timeouts after answers that took this long.
        DeafLeader => (config.client.retransmit_min, config.client.retransmit_max) = (expiry, 2 * expiry),
        DeafToGateway => {
            (config.gateway, config.client.unicast_after) = (Some(GatewayConfig::default()), AROUND_GATEWAY_AFTER);
        }
        _ => {}
    }
    let c = site.start(config)?;
    let (leader, time) = (c.first_leader(), c.between(2 * expiry..=5 * expiry / 2));
    c.note(format!("{trouble:?} for {time:?}, and sessions last {expiry:?}"));
    match trouble {
        DeafLeader => _ = c.lose("request").to(leader),
        DeafToGateway => {
            c.lose("request").to(leader);
            c.lose("request").not_from(Party::Gateway).not_to(Party::Gateway);
        }
        LostAnswers => {
            c.lose("response");
            c.run_for(time);
            c.burst(1);
        }
        LostWrites => {
            let write = Add(1, 1).encode();
            c.lose("request").which(move |flight| flight.packet.ends_with(&write));
            c.load(3 * expiry, 6 * expiry);
        }
        PausedServices => c.all().into_iter().for_each(|id| c.host_mut(id).settings_mut().service_delay = time),
    }
    c.run_for(time);
    c.heal();
    c.all().into_iter().for_each(|id| c.host_mut(id).settings_mut().service_delay = Duration::ZERO);
    c.run_for(expiry);
    let opened: u64 = c.clients().map(|client| client.core().counters().sessions_opened).sum();
    require(expired(c) == 0 && opened == 2, || {
        format!("two clients open {opened} sessions, and {} expire", expired(c))
    })?;
    c.elects_at_most(0)
}

/// A client is cut off. Its session outlasts the time for which the client relies on it, but not by
/// much, and the application learns of the silence.
pub(super) fn dead_client(site: &mut Site) -> Result {
    let (mut config, expiry) = (site.config(&[1, 3]), site.between(200 * MS..=500 * MS));
    (config.node.timing.tick, config.client.session_expiry) = (2 * TICK, Some(expiry));
    let c = site.start(config)?;
    let idle = c.between(Duration::ZERO..=expiry);
    c.note(format!("a client is cut off after {idle:?}, and sessions last {expiry:?}"));
    c.run_for(idle);
    c.lose("*").from(Party::Client(CALLER));
    c.run_for(TICK);
    let until = World::client(c, CALLER).session_until();
    let relied_on = until.map_or(Duration::ZERO, |until| until.since(c.local_now(Party::Client(CALLER))));
    c.run_for(relied_on);
    forbid(expired(c) > 0, || "the session expires while its client relies on it".to_owned())?;
    c.within(expiry, "the session expires", |world| expired(world) > 0)?;
    c.run_for(expiry / 2);
    let is_told = c.events(CALLER).iter().any(|(_, event)| matches!(event, Event::ContactLost { .. }));
    require(is_told, || "the application does not learn that the nodes are silent".to_owned())
}

/// Clients give up their operations before the leader can order them: its window is full, or it has
/// missed them. No node works for these operations afterwards.
pub(super) fn deadlines(site: &mut Site) -> Result {
    // A follower sends its first Hint after 25 ms.
    let (mut config, give_up) = (site.config(&[3, 5]), site.between(5 * MS..=20 * MS));
    (config.client.give_up, config.node.limits.window_entries_max) = (give_up, site.pick(&[1, 2]));
    let c = site.start(config)?;
    let (leader, count) = (c.first_leader(), c.rng().random_range(4..=8));
    c.run_for(2 * TICK);
    if c.chance(0.5) {
        c.note(format!("the leader misses {count} operations of {give_up:?}"));
        c.lose("request").to(leader);
    } else {
        c.note(format!("slow services delay {count} operations of {give_up:?}"));
        c.all().into_iter().for_each(|id| c.host_mut(id).settings_mut().service_time = 3 * give_up);
    }
    c.burst(count);
    c.run_for(give_up + MS);
    let (ordered, hints) = (c.counters(leader).requests_ordered, c.watch("hint"));
    c.run_for(30 * TICK);
    let late = c.counters(leader).requests_ordered - ordered;
    require(late + hints.hits() == 0, || format!("{late} entries and {} Hints come after the deadline", hints.hits()))
}

/// An unreplicated node needs several timeouts of its client for a read. The copies that arrive
/// meanwhile add no work.
pub(super) fn slow_reads(site: &mut Site) -> Result {
    let mut config = site.config(&[1]);
    (config.node.mode, config.node.durable, config.client.fan_out) = (Mode::Unreplicated, false, Route::Sticky);
    let c = site.start(config)?;
    let (time, count) = (c.between(30 * MS..=100 * MS), c.rng().random_range(1..=4));
    c.note(format!("{count} reads take {time:?} each"));
    c.host_mut(1).settings_mut().service_time = time;
    c.client(LOADER).begin_many(count, Get(1));
    c.run_for(SECOND);
    // One copy of each read may be on its way when the answer leaves.
    let executed = c.applier(1).map_or(0, |applier| applier.counters().reads_executed);
    require(executed <= 2 * count as u64, || format!("the node executes {executed} reads"))
}

/// All nodes restart and execute their logs again. They answer none of these requests again. Then
/// one node heals a damaged snapshot, which no regular one replaces in a quiet cluster.
pub(super) fn quiet_restart(site: &mut Site) -> Result {
    let mut config = site.patient_config(&[1, 3]);
    (config.node.durable, config.node.timing.scrub_pause) = (true, 50 * TICK);
    let c = site.start_busy(config)?;
    let (before, down) = (c.call(Add(1, 0))?, c.between(Duration::ZERO..=SECOND));
    c.run_for(TICK);
    c.note(format!("all nodes are down for {down:?}"));
    let answers = c.watch_answers();
    c.restart_all(down);
    c.elect();
    c.run_for(2 * TICK);
    require(answers.hits() == 0, || format!("the nodes repeat {} answers", answers.hits()))?;
    let after = c.call(Add(1, 0))?;
    forbid(after != before, || format!("a register has {after} instead of {before}"))?;
    let (all, bit) = (c.all(), c.rng().random());
    let id = c.pick(&all);
    c.within(SECOND, "a node has executed an entry", |world| world.node(id).is_some_and(|node| node.applied() > 0))?;
    c.take_snapshot(id);
    c.within(SECOND, "a snapshot is taken", |world| world.node(id).is_some_and(|node| node.snapshots().count() > 0))?;
    c.host_mut(id).volume_mut().damage_snapshot(bit);
    c.note(format!("a bit flips in the snapshot of n{id}"));
    c.within(SECOND, "the snapshot is replaced", |world| !world.host(id).volume().is_damaged())
}
