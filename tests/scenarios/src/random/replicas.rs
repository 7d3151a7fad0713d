//! Services that reply differently from their peers, or from how they did before a restart.
//!
//! See docs/internals/protocol/divergence.md#replicas-that-differ.

use std::time::Duration;

use hovercraft_admin::operator::Overview;
use hovercraft_core::node::StopReason;
use hovercraft_core::{LogIndex, NodeId};
use rand::RngExt;
use rand::seq::SliceRandom;

use super::load::{CALLER, LOADER, burst, load, status, watch_replies};
use super::service::{Bugs, FRAGILE};
use super::site::{Site, TICK, open};
use crate::common::{MS, SECOND};
use lab::Scenario;
use simulator::registers::Request::{Add, Get};
use simulator::{Party, World};

/// Time for idle replicas to compare their last state and store its hash: two 250 ms periods, a 400
/// ms election timeout, and a margin.
const STORED_WITHIN: Duration = Duration::from_millis(1_100);
/// Time for replicas to agree again. A dispute takes 2 s, and a node waits 10 s between repairs.
const AGREED_WITHIN: Duration = Duration::from_secs(25);

/// Starts a cluster whose replicas may differ, with or without a state hash.
fn start(site: &mut Site, sizes: &[u16], is_durable: bool) -> Scenario {
    let mut config = site.config(sizes);
    let has_hash = site.rng().random_bool(0.4);
    config.node.durable = is_durable;
    config.node.timing.tick = 4 * TICK;
    config.node.limits.window_entries_max = site.pick(&[2, 4]);
    config.node.limits.snapshots.retry_after = 100 * MS;

    let mut s = site.launch(config, has_hash);
    println!("the service has a state hash: {has_hash}");
    for id in s.all() {
        s.node_mut(id).exempt_state();
    }
    open(&mut s);
    s
}

/// Waits until all nodes are ready, with a state that a quorum has confirmed.
fn agree(s: &mut Scenario) {
    let end = s.now() + AGREED_WITHIN;
    let is_sound = |s: &Scenario, id| {
        status(s, id).is_some_and(|of| {
            of.unready().is_none() && of.disputed_at.is_none() && of.confirmed == of.last
        })
    };

    while let Some(id) = s.all().into_iter().find(|id| !is_sound(s, *id)) {
        assert!(
            s.node(id).is_some(),
            "n{id} is not running; it stopped because of {:?}",
            s.host(id).stopped()
        );
        assert!(s.now() < end, "n{id} is not sound after {AGREED_WITHIN:?}");
        s.run_for(100 * MS);
    }
}

/// The build that all nodes restart with.
#[derive(Clone, Copy, Debug)]
struct Build {
    /// Index of the binary, which is its version minus one.
    program: usize,
    /// Extra amount added to each addition to [`FRAGILE`].
    surplus: u64,
}

/// Restarts all nodes with `build`. Each accepts changed replies at its index in `accepted`, if
/// any.
fn restart(s: &mut Scenario, bugs: &Bugs, build: Build, accepted: &[LogIndex]) {
    println!("all restart with {build:?} and accept {accepted:?}");
    bugs.set_surplus(build.surplus);
    for id in s.all() {
        let settings = s.host_mut(id).settings_mut();
        // Build ids start at 1.
        settings.program = build.program;
        settings.build = build.surplus + 1;
        settings.accept_changed_replies = accepted.get(usize::from(id - 1)).copied();
    }

    s.restart_all(Duration::ZERO);
}

/// Asserts that all nodes stop because of changed replies without answering any client, even though
/// an operator keeps asking for snapshots. Returns the index that each node reports.
fn stop(s: &mut Scenario) -> Vec<LogIndex> {
    let end = s.now() + 10 * SECOND;
    let replies = watch_replies(s);
    while !s.running().is_empty() {
        assert!(s.now() < end, "nodes {:?} keep running", s.running());
        s.run_for(100 * MS);
        for id in s.running() {
            _ = s.node_mut(id).take_snapshot();
        }
        assert!(
            replies.hits() == 0,
            "a node replied from a state that it has not verified"
        );
    }

    let named = |id| match s.host(id).stopped() {
        Some(StopReason::ChangedReplies(changed)) if changed.is_by_upgrade() => changed.index(),
        other => panic!("n{id} stopped because of {other:?}"),
    };
    s.all().into_iter().map(named).collect()
}

/// All nodes restart with a build that executes some stored writes differently, and must stop
/// before that has any effect.
///
/// If the operator then rolls back, no reply has changed. If the operator accepts the change
/// instead, the replicas end up equal, the decision is permanent, and it hides no later change.
pub(super) fn changed_program(site: &mut Site) {
    let s = &mut start(site, &[1, 3, 3, 3], true);
    let goes_back = s.chance(0.5);
    let mut value = 0;

    // Nodes that replay from different snapshots end up with different states.
    for id in s.all() {
        if s.chance(0.9) {
            // An idle follower only learns of the last commit from a heartbeat.
            s.run_for(10 * TICK);
            s.node_mut(id).take_snapshot();
            s.run_for(4 * TICK);
        }
        value = s.client(CALLER).value(Add(FRAGILE, 1));
    }

    let lost = s.lose("response").to(Party::Client(LOADER));
    if goes_back {
        s.client(LOADER).begin(Add(FRAGILE, 1));
        s.run_for(TICK);
        // Make the replay last until the nodes have a leader.
        let count = s.rng().random_range(16..=32);
        let delay = s.between(100 * MS..=200 * MS);
        for _ in 0..count {
            s.client(CALLER).value(Add(1, 1));
        }
        s.run_for(STORED_WITHIN);
        for id in s.all() {
            s.host_mut(id).settings_mut().service_delay = delay;
        }
    } else {
        s.run_for(STORED_WITHIN);
    }

    let changed = Build {
        program: usize::from(goes_back && s.chance(0.7)),
        surplus: 1,
    };
    restart(s, site.bugs(), changed, &[]);
    s.stop(&lost);
    let indices = stop(s);

    for id in s.all() {
        s.host_mut(id).settings_mut().service_delay = Duration::ZERO;
    }

    if goes_back {
        restart(
            s,
            site.bugs(),
            Build {
                program: 0,
                surplus: 0,
            },
            &[],
        );
        agree(s);
        let got = [
            s.client(LOADER).answer_within(10 * SECOND),
            s.client(CALLER).value(Get(FRAGILE)),
        ];
        assert!(
            got == [value + 1; 2],
            "a register with {} is reported as {got:?}",
            value + 1
        );
        return;
    }

    restart(s, site.bugs(), changed, &indices);
    agree(s);
    let accepted = s.client(CALLER).value(Get(FRAGILE));
    s.run_for(STORED_WITHIN);

    restart(s, site.bugs(), changed, &[]);
    agree(s);
    let kept = s.client(CALLER).value(Add(FRAGILE, 1)) - 2;
    assert!(
        kept == accepted,
        "a register has {kept} instead of {accepted}"
    );

    s.run_for(STORED_WITHIN);
    restart(
        s,
        site.bugs(),
        Build {
            surplus: 2,
            ..changed
        },
        &indices,
    );
    stop(s);
}

/// Asserts that a replica keeps its state if it differs from a majority that runs another build,
/// and that no node may be stopped meanwhile. The operator then sides with the majority, or rolls
/// back.
fn hold(s: &mut Scenario, held: u16, sound: u16) {
    println!("n{sound} takes over while the repair of n{held} is held");
    _ = s.cluster_mut().request_transfer(Some(sound));
    load(s, 10 * MS, 2 * SECOND);
    assert!(
        s.counters(held).states_repaired == 0,
        "a state was overwritten by another build"
    );

    let members = s.node(sound).map(|node| node.members_report());
    let statuses = s.all().into_iter().filter_map(|id| status(s, id)).collect();
    let overview = members.map(|members| Overview::new(members, statuses));
    let may_stop = |id: &u16| {
        overview
            .as_ref()
            .is_some_and(|all| all.stop_verdict(NodeId(*id)).reasons.is_empty())
    };
    let stoppable = s.all().into_iter().find(may_stop);
    assert!(
        stoppable.is_none(),
        "node {stoppable:?} may stop while a repair is held"
    );

    if s.chance(0.5) {
        s.node_mut(held).accept_state_of_leader();
    } else {
        s.node_mut(held).restart_with(0);
    }
}

/// A bug corrupts a minority of the replicas, one of which may run the next version, and a single
/// wrong reply reveals it.
///
/// Those replicas must notice, and serve neither clients nor peers for as long as their repair
/// takes or is held. No other replica may discard its state.
pub(super) fn diverged_replicas(site: &mut Site) {
    let is_durable = site.rng().random_bool(0.8);
    let s = &mut start(site, &[3, 5, 5, 5], is_durable);
    let mut damaged = s.all();
    damaged.shuffle(s.rng());
    let sound = damaged.split_off(damaged.len() / 2);

    let is_upgraded = is_durable && s.chance(0.4);
    if is_upgraded {
        println!("n{} runs the next version", damaged[0]);
        s.node_mut(damaged[0]).restart_with(1);
        agree(s);
    }

    println!("nodes {damaged:?} are damaged");
    // A client keeps asking for a reply that the replicas have cached.
    let unanswered = s.lose("response").to(Party::Client(LOADER));
    burst(s, 1);
    s.run_for(TICK);

    let hashes = s.lose("state_hash");
    for id in &damaged {
        site.bugs().damage(*id);
    }
    // The last write evicts the wrong reply from the caches.
    for register in [1, FRAGILE, 1] {
        s.client(CALLER).value(Add(register, 0));
    }
    s.run_for(12 * TICK);
    s.node_mut(damaged[0]).take_snapshot();
    s.run_for(4 * TICK);

    let transfers = s.lose("timeout_now");
    let fetches = s.lose("snapshot_fetch");
    s.stop(&hashes);
    let knows = |world: &World, id: &u16| {
        world
            .node(*id)
            .is_some_and(|node| node.diverged_at().is_some())
    };
    s.within(2 * SECOND, "the replicas notice their damage", |world| {
        damaged.iter().all(|id| knows(world, id))
    });

    s.stop(&unanswered);
    s.stop(&fetches);
    let mut delays = vec![transfers];
    delays.extend(sound.iter().map(|id| s.lose("snapshot_fetch").to(*id)));
    let replies = sound
        .iter()
        .fold(watch_replies(s), |rule, id| rule.not_from(*id));
    let chunks = s.watch("snapshot_chunk");
    s.run_for(SECOND);
    assert!(replies.hits() == 0, "a diverged replica answered a client");
    assert!(chunks.hits() == 0, "a diverged replica served its snapshot");

    for rule in &delays {
        s.stop(rule);
    }
    if is_upgraded {
        hold(s, damaged[0], sound[0]);
    }
    agree(s);

    let wronged = sound.iter().find(|id| s.counters(**id).states_diverged > 0);
    assert!(
        wronged.is_none(),
        "the sound replica {wronged:?} discarded its state"
    );
    let value = s.client(CALLER).value(Add(FRAGILE, 0));
    assert!(value == 0, "a register has {value} after the repair");
}
