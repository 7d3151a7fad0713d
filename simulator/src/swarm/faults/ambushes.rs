//! Aims faults at [critical moments](super::moments), as FoundationDB's `BUGGIFY` does. See
//! docs/internals/simulation/faults.md#ambushes.
//!
//! Verifying a snapshot takes a millisecond, so a fault at a random time almost never hits it. An
//! *ambush* picks a moment, waits for it, and then *strikes* with a few faults. If the moment
//! hasn't come when the scheduled faults end, the ambush brings it about with *lead-up* faults.
//! Both are ordinary faults, which the injector starts and ends as usual.

use std::time::Duration;

use hovercraft_core::{LogIndex, MemberId};
use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::moments::{CriticalMoment, MOMENTS, SWITCH_MOMENTS};
use crate::World;
use crate::event::EventKind;
use crate::swarm::options::{FAULTS_PER_KIND_MAX, Fault, FaultId, FaultKind, Options};

/// How long an ambush waits for the moment that it has prepared. This is enough for an election
/// timeout, a compaction and a transfer.
const PATIENCE_TICKS: u32 = 120;

/// How long an ambush waits for a new format after the scheduled faults, while the operator
/// upgrades the remaining nodes.
const SWITCH_PATIENCE_TICKS: u32 = 300;

/// How long an ambush waits to strike the same node again.
const FOLLOW_UP_TICKS: u32 = 30;

/// Upper bounds on the duration of a strike, from less than a sync to an election timeout.
const STRIKE_TICKS: [u32; 4] = [1, 4, 15, 45];

/// The duration of a strike that needs time to take effect.
const SLOW_STRIKE_TICKS: u32 = 45;

/// Faults that can strike at any moment, with their weights. The rare ones are those that a run
/// also has at random times.
const STRIKES: &[(FaultKind, u32)] = &[
    (FaultKind::Cut, 6),
    (FaultKind::Reboot, 4),
    (FaultKind::FileCrash, 4),
    (FaultKind::DiskHang, 4),
    (FaultKind::SnapshotHang, 4),
    (FaultKind::ServiceHang, 4),
    (FaultKind::Echo, 4),
    (FaultKind::Election, 4),
    (FaultKind::Refusal, 6),
    (FaultKind::Pause, 3),
    (FaultKind::Snapshot, 3),
    (FaultKind::RecordRot, 2),
    (FaultKind::Lag, 2),
    (FaultKind::Straggler, 2),
    (FaultKind::Filter, 2),
    (FaultKind::Crash, 1),
    (FaultKind::Blackout, 1),
    (FaultKind::FailedSync, 1),
    (FaultKind::DiskFull, 1),
    (FaultKind::SnapshotStoreFull, 1),
    (FaultKind::BitRot, 1),
    (FaultKind::Break, 1),
    (FaultKind::Jump, 1),
    (FaultKind::Move, 1),
    (FaultKind::AggCrash, 1),
    (FaultKind::Transfer, 1),
    (FaultKind::Leave, 1),
    (FaultKind::Setting, 1),
    (FaultKind::LateCommand, 1),
];

/// An instruction from an ambush to the injector.
#[derive(Clone, Copy, Debug)]
pub(super) enum Order {
    /// Start a fault on this node.
    Start(Fault, u16),
    /// End a fault at this time, if it lasts until then.
    End(FaultId, Instant),
    /// Give the leader and the clients something to do, since few moments come in an idle cluster.
    Stir,
}

#[derive(Debug, Default)]
pub(super) struct Ambushes {
    waiting: Vec<Ambush>,
    /// Set once the scheduled faults are over. Before that, they would spoil most lead-ups.
    may_lead_up: bool,
    recovery: Option<Recovery>,
    /// When the last strike ends.
    strikes_end: Instant,
    has_awaited_switch: bool,
}

/// The wait for a healthy cluster that precedes each lead-up.
#[derive(Debug)]
struct Recovery {
    deadline: Instant,
    /// The end of the first leader's log, which all running members must execute.
    target: Option<LogIndex>,
}

#[derive(Debug)]
struct Ambush {
    id: FaultId,
    rng: SmallRng,
    moment: &'static CriticalMoment,
    /// Empty once the lead-up has started or become unnecessary.
    planned_lead_up: &'static [FaultKind],
    active_lead_up: Vec<FaultId>,
    watches: Vec<Watch>,
    /// Set by a lead-up, a strike or a pending switch. Without it, the ambush waits as long as the
    /// fault phase lasts.
    deadline: Option<Instant>,
    fault_count: u32,
}

/// One moment on one node.
#[derive(Debug)]
struct Watch {
    moment: &'static CriticalMoment,
    node: u16,
    last_reading: Option<u64>,
}

impl Ambushes {
    /// Registers the counters, so that a report also lists the moments that were never hit.
    pub(super) fn new(world: &mut World) -> Self {
        for moment in MOMENTS.iter().chain(SWITCH_MOMENTS) {
            world.tally_mut().register(moment.counter());
        }
        Self::default()
    }

    /// Plans the ambush `fault`, unless the run has no moment to wait for.
    ///
    /// If the cluster has yet to switch formats, `switch_after` is the end of the scheduled faults.
    pub(super) fn add(
        &mut self,
        options: &Options,
        world: &World,
        fault: Fault,
        switch_after: Option<Instant>,
    ) {
        let mut rng = SmallRng::seed_from_u64(fault.seed);
        let switch_after = switch_after.filter(|_| !self.has_awaited_switch);
        self.has_awaited_switch |= switch_after.is_some();
        let moments = match switch_after {
            Some(_) => SWITCH_MOMENTS.iter().collect(),
            None => possible_moments(options),
        };
        let Ok(&moment) = moments.choose_weighted(&mut rng, |moment| moment.weight()) else {
            return;
        };
        let mut ambush = Ambush {
            id: fault.id,
            planned_lead_up: moment.pick_lead_up(options, &mut rng),
            rng,
            moment,
            active_lead_up: Vec::new(),
            watches: Vec::new(),
            deadline: switch_after.map(|end| end + options.cluster.tick * SWITCH_PATIENCE_TICKS),
            fault_count: 0,
        };
        // A second fault in the lead-up changes what the moment is like, so it's worth waiting for.
        if ambush.planned_lead_up.len() < 2 {
            ambush.watch_all_nodes(world);
        }
        self.waiting.push(ambush);
    }

    /// Returns how long the fault phase must last for the ambushes to finish.
    pub(super) fn end(&self) -> Instant {
        let is_busy =
            |ambush: &Ambush| ambush.deadline.is_some() || !ambush.planned_lead_up.is_empty();
        if self.waiting.iter().any(is_busy) {
            Instant::FAR_FUTURE
        } else {
            self.strikes_end
        }
    }

    /// Lets the lead-ups begin, and returns `false` if that isn't news.
    pub(super) fn allow_lead_ups(&mut self) -> bool {
        !std::mem::replace(&mut self.may_lead_up, true)
    }

    pub(super) fn heal(&mut self) {
        self.waiting.clear();
        self.may_lead_up = true;
    }

    /// Strikes where a moment has come, and starts the next lead-up when it's due. Call this after
    /// every step of the world, because some moments end with the next one.
    pub(super) fn poll(&mut self, options: &Options, world: &mut World) -> Vec<Order> {
        let mut orders = Vec::new();
        self.waiting
            .retain_mut(|ambush| ambush.poll(options, world, &mut orders));
        for order in &orders {
            if let Order::Start(strike, _) = order {
                self.strikes_end = self.strikes_end.max(world.now() + strike.lasts);
            }
        }

        // Lead-ups take turns, because two at once would often cost the group its majority.
        let is_quiet = self.may_lead_up
            && world.now() >= self.strikes_end
            && self.waiting.iter().all(|it| it.active_lead_up.is_empty());
        let mut waiting = self.waiting.iter_mut();
        let next = waiting.find(|ambush| !ambush.planned_lead_up.is_empty());
        let Some(next) = next.filter(|_| is_quiet) else {
            self.recovery = None;
            return orders;
        };

        let recovery = self.recovery.get_or_insert(Recovery {
            deadline: world.now() + options.cluster.tick * PATIENCE_TICKS,
            target: None,
        });
        if recovery.is_complete(world) {
            next.lead_up(options, world, &mut orders);
        } else if world.now() >= recovery.deadline {
            // The cluster may be stuck. More faults could free it, and so hide the bug.
            self.waiting.clear();
        }
        orders
    }
}

impl Recovery {
    fn is_complete(&mut self, world: &World) -> bool {
        let Some(leader) = world.nodes().leading_node() else {
            return false;
        };
        let last = leader.consensus().log().last();
        let target = last.min(*self.target.get_or_insert(last));
        let mut members = leader.membership().members.keys();
        leader.cluster().is_complete()
            && members.all(|id| {
                world
                    .node(id.node().0)
                    .is_none_or(|node| node.applied() >= target)
            })
    }
}

impl Ambush {
    fn watch_all_nodes(&mut self, world: &World) {
        self.watches = (1..=world.hosts())
            .map(|node| Watch::new(self.moment, node, world))
            .collect();
    }

    fn lead_up(&mut self, options: &Options, world: &World, orders: &mut Vec<Order>) {
        let tick = options.cluster.tick;
        let lead_up = std::mem::take(&mut self.planned_lead_up);
        let (Some(leader), Some(members)) = (world.leader(), world.nodes().members()) else {
            return;
        };
        let has = |kind| lead_up.contains(&kind);

        // An election replaces the old leader's entries, so that's where a disk should hang. But a
        // leader whose disk hangs can't store its successor's term, and so gets no snapshot.
        let is_for_leader = has(FaultKind::Election)
            || has(FaultKind::Tail)
            || !has(FaultKind::DiskHang) && self.rng.random_bool(0.3);
        let mut followers = world.running();
        followers.retain(|id| *id != leader);
        let follower = followers.choose(&mut self.rng).filter(|_| !is_for_leader);
        let node = *follower.unwrap_or(&leader);

        let needs_spare = has(FaultKind::Election) || has(FaultKind::Lag) || has(FaultKind::Tail);
        let is_left = |id: MemberId| id.node().0 != node && world.node(id.node().0).is_some();
        if needs_spare && !members.is_quorum(is_left) {
            return;
        }

        self.deadline = Some(world.now() + tick * PATIENCE_TICKS);
        self.watch_all_nodes(world);
        if has(FaultKind::Lag) {
            // The node should lose contact while it's in the middle of something.
            orders.push(Order::Stir);
        }
        for &kind in lead_up {
            let ticks = match kind {
                // The moment only comes when these end.
                FaultKind::Reboot | FaultKind::RecordRot | FaultKind::Cut => {
                    self.rng.random_range(1..=15)
                }
                _ => PATIENCE_TICKS,
            };
            let fault = self.new_fault(kind, tick * ticks, world);
            self.active_lead_up.push(fault.id);
            orders.push(Order::Start(fault, node));
        }
        // These operations run under the faults, so that the node has something to catch up on.
        orders.push(Order::Stir);
    }

    /// Strikes if a moment has come, and returns whether the ambush keeps waiting.
    fn poll(&mut self, options: &Options, world: &mut World, orders: &mut Vec<Order>) -> bool {
        let mut sighting = None;
        for watch in &mut self.watches {
            if watch.has_come(world) && self.rng.random_bool(watch.moment.odds()) {
                sighting = Some((watch.moment, watch.node));
            }
        }
        let Some((moment, node)) = sighting else {
            return self.deadline.is_none_or(|deadline| world.now() < deadline);
        };

        world.tally_mut().count(moment.counter());
        let favorites: Vec<_> = moment.favorites().iter().map(|kind| (*kind, 1)).collect();
        for number in 0..self.rng.random_range(1..=3) {
            let is_favorite = self.rng.random_bool(if number == 0 { 0.8 } else { 0.3 });
            let candidates = if is_favorite { &favorites } else { STRIKES };
            self.strike(candidates, moment, node, options, world, orders);
        }
        self.planned_lead_up = &[];
        for id in std::mem::take(&mut self.active_lead_up) {
            let overlap = self.random_duration(options);
            orders.push(Order::End(id, world.now() + overlap));
        }
        orders.push(Order::Stir);

        // The node's way out of one fault is full of further moments.
        self.watches = possible_moments(options)
            .into_iter()
            .filter(|_| self.rng.random())
            .map(|moment| Watch::new(moment, node, world))
            .collect();
        self.deadline = Some(world.now() + options.cluster.tick * FOLLOW_UP_TICKS);
        self.rng.random_bool(0.4)
    }

    fn strike(
        &mut self,
        candidates: &[(FaultKind, u32)],
        moment: &CriticalMoment,
        node: u16,
        options: &Options,
        world: &mut World,
        orders: &mut Vec<Order>,
    ) {
        let mut candidates = candidates.to_vec();
        candidates.retain(|(kind, _)| options.may_aim(*kind));
        let Ok(&(kind, _)) = candidates.choose_weighted(&mut self.rng, |(_, weight)| *weight)
        else {
            return;
        };

        // The node depends on its leader as much as on itself.
        let leader = world.leader().filter(|_| self.rng.random_ratio(1, 6));
        let target = leader.unwrap_or(node);
        let lasts = match kind {
            FaultKind::Election | FaultKind::Lag | FaultKind::Refusal => {
                options.cluster.tick * SLOW_STRIKE_TICKS
            }
            _ => self.random_duration(options),
        };

        world.record(EventKind::Ambush {
            id: node,
            moment: moment.description(),
            number: self.id.number,
            fault: kind.name(),
            target,
        });
        orders.push(Order::Start(self.new_fault(kind, lasts, world), target));
    }

    fn random_duration(&mut self, options: &Options) -> Duration {
        let ticks = STRIKE_TICKS[self.rng.random_range(0..STRIKE_TICKS.len())];
        (options.cluster.tick * ticks).mul_f64(self.rng.random_range(0.1..1.0))
    }

    fn new_fault(&mut self, kind: FaultKind, lasts: Duration, world: &World) -> Fault {
        self.fault_count += 1;
        Fault {
            // No scheduled fault has such a high number.
            id: FaultId {
                kind,
                number: self.id.number * FAULTS_PER_KIND_MAX + self.fault_count,
            },
            at: world.now().since(Instant::ZERO),
            lasts,
            seed: self.rng.random(),
        }
    }
}

impl Watch {
    fn new(moment: &'static CriticalMoment, node: u16, world: &World) -> Self {
        Self {
            moment,
            node,
            last_reading: moment.measure(world.host(node)),
        }
    }

    fn has_come(&mut self, world: &World) -> bool {
        let reading = self.moment.measure(world.host(self.node));
        let last_reading = std::mem::replace(&mut self.last_reading, reading);
        last_reading.is_some() && reading > last_reading
    }
}

fn possible_moments(options: &Options) -> Vec<&'static CriticalMoment> {
    MOMENTS
        .iter()
        .filter(|moment| moment.is_possible(options))
        .collect()
}
