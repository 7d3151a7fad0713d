//! Sessions last as long as their clients are alive, and nodes do no work that no client is waiting
//! for.
//!
//! See docs/internals/protocol/services.md#session-updates and
//! docs/internals/protocol/flow-control.md.

use std::time::Duration;

use hovercraft_core::Mode;
use hovercraft_core::client::{GATEWAY_BYPASS_TIMEOUTS, Notification};
use hovercraft_multicast::gateway::GatewayConfig;
use r2p2::client::Route;
use rand::RngExt;

use super::load::{CALLER, LOADER, burst, watch_replies};
use super::site::{Site, TICK};
use crate::common::{MS, SECOND};
use simulator::registers::Request::{Add, Get};
use simulator::{Party, World};

/// A disturbance between a live client and its cluster.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Trouble {
    /// The leader does not hear the clients.
    DeafLeader,
    /// The leader does not hear the gateway, and clients can't bypass it.
    DeafToGateway,
    /// All services pause.
    PausedServices,
}

/// Returns the highest number of expired sessions on any node.
fn expired(world: &World) -> u64 {
    let appliers = world
        .running()
        .into_iter()
        .filter_map(|id| world.applier(id));
    appliers
        .map(|applier| applier.sessions().counters().expired)
        .max()
        .unwrap_or(0)
}

/// A client keeps its session through a disturbance, as long as its keep-alives reach some node.
pub(super) fn living_client(site: &mut Site) {
    use Trouble::{DeafLeader, DeafToGateway, PausedServices};

    let trouble = site.in_turn(&[DeafLeader, DeafToGateway, PausedServices]);
    let mut config = site.config(&[3]);
    let expiry = site.between(300 * MS..=400 * MS);
    config.node.timing.tick = 4 * TICK;
    config.node.limits.replier_queue_max = 1;
    config.client.session_expiry = Some(expiry);
    config.client.timeout = 3 * expiry;
    match trouble {
        // These are the timeouts that a client ends up with after replies this slow.
        DeafLeader => {
            config.client.retransmit_min = expiry;
            config.client.retransmit_max = 2 * expiry;
        }
        DeafToGateway => {
            config.gateway = Some(GatewayConfig::default());
            config.client.unicast_after = GATEWAY_BYPASS_TIMEOUTS;
        }
        PausedServices => {}
    }

    let s = &mut site.start(config);
    let leader = s.first_leader();
    let time = s.between(2 * expiry..=5 * expiry / 2);
    println!("{trouble:?} for {time:?}, and sessions last {expiry:?}");

    match trouble {
        DeafLeader => _ = s.lose("request").to(leader),
        DeafToGateway => {
            s.lose("request").to(leader);
            s.lose("request")
                .not_from(Party::Gateway)
                .not_to(Party::Gateway);
        }
        PausedServices => {
            for id in s.all() {
                s.host_mut(id).settings_mut().service_delay = time;
            }
        }
    }
    s.run_for(time);

    s.network_mut().heal();
    for id in s.all() {
        s.host_mut(id).settings_mut().service_delay = Duration::ZERO;
    }
    s.run_for(expiry);

    let opened: u64 = s
        .clients()
        .iter()
        .map(|client| client.core().counters().sessions_opened)
        .sum();
    assert!(
        expired(s) == 0 && opened == 2,
        "two clients opened {opened} sessions, and {} expired",
        expired(s)
    );
    s.assert_elections_at_most(0);
}

/// A client is cut off. Its session must outlast the time that the client relies on it, but not by
/// much, and the application must be told.
pub(super) fn dead_client(site: &mut Site) {
    let mut config = site.config(&[1, 3]);
    let expiry = site.between(200 * MS..=500 * MS);
    config.node.timing.tick = 2 * TICK;
    config.client.session_expiry = Some(expiry);
    let s = &mut site.start(config);
    let idle = s.between(Duration::ZERO..=expiry);
    println!("a client is cut off after {idle:?}, and sessions last {expiry:?}");

    s.run_for(idle);
    s.lose("*").from(Party::Client(CALLER));
    s.run_for(TICK);

    let until = World::client(s, CALLER).session_until();
    let relied_on = until.map_or(Duration::ZERO, |until| {
        until.since(s.local_now(Party::Client(CALLER)))
    });
    s.run_for(relied_on);
    assert!(
        expired(s) == 0,
        "the session expired while its client relied on it"
    );

    s.within(expiry, "the session expires", |world| expired(world) > 0);
    s.run_for(expiry / 2);
    let is_told = s
        .client_mut(CALLER)
        .take_events()
        .iter()
        .any(|(_, event)| matches!(event, Notification::ContactLost { .. }));
    assert!(
        is_told,
        "the application was not told that the nodes are silent"
    );
}

/// Clients time out before the leader can order their operations, because its window is full or it
/// missed them. No node may work on those operations afterwards.
pub(super) fn deadlines(site: &mut Site) {
    // A follower sends its first ForwardIds after 25 ms.
    let mut config = site.config(&[3, 5]);
    let timeout = site.between(5 * MS..=20 * MS);
    config.client.timeout = timeout;
    config.node.limits.window_entries_max = site.pick(&[1, 2]);
    let s = &mut site.start(config);
    let leader = s.first_leader();
    let count = s.rng().random_range(4..=8);
    s.run_for(2 * TICK);

    if s.chance(0.5) {
        println!("the leader misses {count} operations of {timeout:?}");
        s.lose("request").to(leader);
    } else {
        println!("slow services delay {count} operations of {timeout:?}");
        for id in s.all() {
            s.host_mut(id).settings_mut().service_time = 3 * timeout;
        }
    }
    burst(s, count);
    s.run_for(timeout + MS);

    let ordered = s.counters(leader).requests_ordered;
    let forward_ids = s.watch("forward_ids");
    s.run_for(30 * TICK);
    let late = s.counters(leader).requests_ordered - ordered;
    assert!(
        late + forward_ids.hits() == 0,
        "{late} entries and {} ForwardIds messages came after the deadline",
        forward_ids.hits()
    );
}

/// An unreplicated node takes several retransmission timeouts to execute a read. The copies that
/// arrive meanwhile must not add work.
pub(super) fn slow_reads(site: &mut Site) {
    let mut config = site.config(&[1]);
    config.node.mode = Mode::Unreplicated;
    config.node.durable = false;
    config.client.fan_out = Route::Sticky;
    let s = &mut site.start(config);
    let time = s.between(30 * MS..=100 * MS);
    let count = s.rng().random_range(1..=4);
    println!("{count} reads take {time:?} each");

    s.host_mut(1).settings_mut().service_time = time;
    s.client(LOADER).begin_many(count, Get(1));
    s.run_for(SECOND);

    // One copy of each read may still be in flight when the reply is sent.
    let executed = s
        .applier(1)
        .map_or(0, |applier| applier.counters().reads_executed);
    assert!(
        executed <= 2 * count as u64,
        "the node executed {executed} reads"
    );
}

/// All nodes restart and replay their logs, without answering any request again. Then one node has
/// to repair a damaged snapshot, since a quiet cluster never takes a regular one to replace it.
pub(super) fn quiet_restart(site: &mut Site) {
    let mut config = site.send_once_config(&[1, 3]);
    config.node.durable = true;
    config.node.timing.scrub_pause = 50 * TICK;
    let s = &mut site.start_busy(config);

    let before = s.client(CALLER).value(Add(1, 0));
    let down = s.between(Duration::ZERO..=SECOND);
    s.run_for(TICK);
    println!("all nodes are down for {down:?}");

    let replies = watch_replies(s);
    s.restart_all(down);
    s.elect();
    s.run_for(2 * TICK);
    assert!(
        replies.hits() == 0,
        "the nodes repeated {} replies",
        replies.hits()
    );

    let after = s.client(CALLER).value(Add(1, 0));
    assert!(
        after == before,
        "a register has {after} instead of {before}"
    );

    let all = s.all();
    let bit = s.rng().random();
    let id = s.pick(&all);
    s.within(SECOND, "a node has executed an entry", |world| {
        world.node(id).is_some_and(|node| node.applied() > 0)
    });
    s.node_mut(id).take_snapshot();
    s.within(SECOND, "a snapshot is taken", |world| {
        world
            .node(id)
            .is_some_and(|node| node.snapshots().count() > 0)
    });

    s.host_mut(id).volume_mut().damage_snapshot(bit);
    println!("a bit flips in the snapshot of n{id}");
    s.within(SECOND, "the snapshot is replaced", |world| {
        !world.host(id).volume().is_damaged()
    });
}
