//! Services that give other replies than their peers, or than they did before a restart (protocol.md
//! §7.13).

use std::time::Duration;

use hovercraft_core::admin::Overview;
use hovercraft_core::node::StopReason;
use hovercraft_core::{LogIndex, NodeId};
use rand::Rng;
use rand::seq::SliceRandom;

use super::cluster::{Broken, Cluster, LOADER, MS, Result, SECOND, Site, TICK, forbid, require, status};
use super::service::FRAGILE;
use simulator::registers::Request::{Add, Get};
use simulator::{Party, World};

/// Time in which idle replicas compare their last state and store its hash: two periods of 250 ms,
/// an election timeout of 400 ms, and a margin.
const STORED_WITHIN: Duration = Duration::from_millis(1_100);
/// Time in which replicas agree again. A dispute takes 2 s, and two repairs of a node are 10 s apart.
const AGREED_WITHIN: Duration = Duration::from_secs(25);

/// Starts a cluster whose replicas may differ, with or without a state hash.
fn start<'a>(site: &'a mut Site, sizes: &[u16], is_durable: bool) -> Result<&'a mut Cluster> {
    let (mut config, has_hash) = (site.config(sizes), site.rng().random_bool(0.4));
    (config.node.durable, config.node.timing.tick) = (is_durable, 4 * TICK);
    config.node.limits.window_entries_max = site.pick(&[2, 4]);
    config.node.limits.snapshots.retry_after = 100 * MS;
    let c = site.launch(config, has_hash);
    c.note(format!("the service has a state hash: {has_hash}"));
    c.all().into_iter().for_each(|id| c.excuse_state(id));
    c.open()?;
    Ok(c)
}

/// Checks that all nodes become ready, with a state that a quorum has confirmed.
fn agree(c: &mut Cluster) -> Result {
    let end = c.now() + AGREED_WITHIN;
    let is_sound = |c: &Cluster, id| {
        status(c, id).is_some_and(|of| of.unready().is_none() && of.disputed_at.is_none() && of.confirmed == of.last)
    };
    while let Some(id) = c.all().into_iter().find(|id| !is_sound(c, *id)) {
        require(c.node(id).is_some(), || format!("n{id} does not run; it has stopped for {:?}", c.host(id).stopped()))?;
        require(c.now() < end && c.violation().is_none(), || format!("n{id} is not sound after {AGREED_WITHIN:?}"))?;
        c.run_for(100 * MS);
    }
    Ok(())
}

/// The programs that all nodes get in a restart.
#[derive(Clone, Copy, Debug)]
struct Build {
    /// Number of the program, whose version is one more.
    program: usize,
    /// Amount that the build adds to each addition to [`FRAGILE`].
    surplus: u64,
}

/// Restarts all nodes with a build. Each accepts the changed replies at its index, if it has one.
fn restart(c: &mut Cluster, build: Build, accepted: &[LogIndex]) {
    c.note(format!("all restart with {build:?} and accept {accepted:?}"));
    c.bugs().set_surplus(build.surplus);
    for id in c.all() {
        let settings = c.host_mut(id).settings_mut();
        // The first build has the number 1.
        (settings.program, settings.build) = (build.program, build.surplus + 1);
        settings.accept_changed_replies = accepted.get(usize::from(id - 1)).copied();
    }
    c.restart_all(Duration::ZERO);
}

/// Checks that all nodes stop for changed replies, and that no client gets an answer until then.
/// Meanwhile an operator asks for snapshots. Returns the index that each node names.
fn stop(c: &mut Cluster) -> Result<Vec<LogIndex>> {
    let (end, answers) = (c.now() + 10 * SECOND, c.watch_answers());
    while !c.running().is_empty() {
        forbid(c.now() >= end || c.violation().is_some(), || format!("nodes {:?} keep running", c.running()))?;
        c.run_for(100 * MS);
        c.running().into_iter().for_each(|id| _ = c.take_snapshot(id));
        forbid(answers.hits() > 0, || "a node answers from a state that it has not verified".to_owned())?;
    }
    let named = |id| match c.host(id).stopped() {
        Some(StopReason::ChangedReplies(changed)) if changed.is_by_upgrade() => Ok(changed.index()),
        other => Err(Broken(format!("n{id} has stopped for {other:?}"))),
    };
    c.all().into_iter().map(named).collect()
}

/// All nodes restart with a build that executes some stored writes differently. They must stop before
/// that has any effect. Then the operator goes back, and no reply has changed. Or the operator accepts
/// the change, which ends with equal states, lasts, and hides no later change.
pub(super) fn changed_program(site: &mut Site) -> Result {
    let c = start(site, &[1, 3, 3, 3], true)?;
    let (goes_back, mut value) = (c.chance(0.5), 0);
    // Nodes that replay from different snapshots get different states.
    for id in c.all() {
        if c.chance(0.9) {
            // An idle follower learns of the last commit by a heartbeat.
            c.run_for(10 * TICK);
            c.take_snapshot(id);
            c.run_for(4 * TICK);
        }
        value = c.call(Add(FRAGILE, 1))?;
    }
    let lost = c.lose("response").to(Party::Client(LOADER));
    if goes_back {
        c.client(LOADER).begin(Add(FRAGILE, 1));
        c.run_for(TICK);
        // The replay lasts until the nodes have a leader.
        let (count, delay) = (c.rng().random_range(16..=32), c.between(100 * MS..=200 * MS));
        (0..count).try_for_each(|_| c.call(Add(1, 1)).map(drop))?;
        c.run_for(STORED_WITHIN);
        c.all().into_iter().for_each(|id| c.host_mut(id).settings_mut().service_delay = delay);
    } else {
        c.run_for(STORED_WITHIN);
    }
    let changed = Build { program: usize::from(goes_back && c.chance(0.7)), surplus: 1 };
    restart(c, changed, &[]);
    c.stop(&lost);
    let indices = stop(c)?;
    c.all().into_iter().for_each(|id| c.host_mut(id).settings_mut().service_delay = Duration::ZERO);
    if goes_back {
        restart(c, Build { program: 0, surplus: 0 }, &[]);
        agree(c)?;
        let got = [c.answer(LOADER, 10 * SECOND)?, c.call(Get(FRAGILE))?];
        return forbid(got != [value + 1; 2], || format!("a register with {} is reported as {got:?}", value + 1));
    }
    restart(c, changed, &indices);
    agree(c)?;
    let accepted = c.call(Get(FRAGILE))?;
    c.run_for(STORED_WITHIN);
    restart(c, changed, &[]);
    agree(c)?;
    let kept = c.call(Add(FRAGILE, 1))? - 2;
    forbid(kept != accepted, || format!("a register has {kept} instead of {accepted}"))?;
    c.run_for(STORED_WITHIN);
    restart(c, Build { surplus: 2, ..changed }, &indices);
    stop(c).map(drop)
}

/// Checks that a replica which differs from a majority with another program keeps its state, and
/// that no node may stop meanwhile. Then the operator decides for the majority, or goes back.
fn hold(c: &mut Cluster, held: u16, sound: u16) -> Result {
    c.note(format!("n{sound} takes over while the repair of n{held} is held"));
    _ = c.request_transfer(Some(sound));
    c.load(10 * MS, 2 * SECOND);
    forbid(c.counters(held).states_repaired > 0, || "another program has overwritten a state".to_owned())?;
    let members = c.node(sound).map(|node| node.members_report());
    let statuses = c.all().into_iter().filter_map(|id| status(c, id)).collect();
    let overview = members.map(|members| Overview::new(members, statuses));
    let may_stop = |id: &u16| overview.as_ref().is_some_and(|all| all.without(NodeId(*id)).objections.is_empty());
    let stoppable = c.all().into_iter().find(may_stop);
    forbid(stoppable.is_some(), || format!("node {stoppable:?} may stop while a repair is held"))?;
    if c.chance(0.5) {
        c.accept_state_of_leader(held);
    } else {
        c.restart_with(held, 0);
    }
    Ok(())
}

/// A bug damages a minority of the replicas, of which one may run the next version. One wrong reply
/// shows the damage. These replicas notice it, and then serve neither clients nor peers, however long
/// their repair takes or is held. No other replica gives up its state.
pub(super) fn diverged_replicas(site: &mut Site) -> Result {
    let is_durable = site.rng().random_bool(0.8);
    let c = start(site, &[3, 5, 5, 5], is_durable)?;
    let mut damaged = c.all();
    damaged.shuffle(c.rng());
    let sound = damaged.split_off(damaged.len() / 2);
    let is_upgraded = is_durable && c.chance(0.4);
    if is_upgraded {
        c.note(format!("n{} runs the next version", damaged[0]));
        c.restart_with(damaged[0], 1);
        agree(c)?;
    }
    c.note(format!("nodes {damaged:?} are damaged"));
    // A client keeps asking for a reply that the replicas have in their caches.
    let unanswered = c.lose("response").to(Party::Client(LOADER));
    c.burst(1);
    c.run_for(TICK);
    let hashes = c.lose("state_hash");
    damaged.iter().for_each(|id| c.bugs().damage(*id));
    // The last write removes the wrong reply from the caches.
    [1, FRAGILE, 1].into_iter().try_for_each(|register| c.call(Add(register, 0)).map(drop))?;
    c.run_for(12 * TICK);
    c.take_snapshot(damaged[0]);
    c.run_for(4 * TICK);

    let (transfers, fetches) = (c.lose("timeout_now"), c.lose("snapshot_fetch"));
    c.stop(&hashes);
    let knows = |world: &World, id: &u16| world.node(*id).is_some_and(|node| node.diverged_at().is_some());
    c.within(2 * SECOND, "the replicas notice their damage", |world| damaged.iter().all(|id| knows(world, id)))?;
    [unanswered, fetches].iter().for_each(|rule| c.stop(rule));
    let mut delays = vec![transfers];
    delays.extend(sound.iter().map(|id| c.lose("snapshot_fetch").to(*id)));
    let answers = sound.iter().fold(c.watch_answers(), |rule, id| rule.not_from(*id));
    let chunks = c.watch("snapshot_chunk");
    c.run_for(SECOND);
    forbid(answers.hits() > 0, || "a diverged replica answers a client".to_owned())?;
    forbid(chunks.hits() > 0, || "a diverged replica serves its snapshot".to_owned())?;
    delays.iter().for_each(|rule| c.stop(rule));
    if is_upgraded {
        hold(c, damaged[0], sound[0])?;
    }
    agree(c)?;
    let wronged = sound.iter().find(|id| c.counters(**id).states_diverged > 0);
    forbid(wronged.is_some(), || format!("the sound replica {wronged:?} gives up its state"))?;
    let value = c.call(Add(FRAGILE, 0))?;
    forbid(value != 0, || format!("a register has {value} after the repair"))
}
