//! Aims faults at [critical moments](super::moments), as FoundationDB's `BUGGIFY` does. See
//! docs/internals/simulation/faults.md#ambushes.
//!
//! Verifying a snapshot takes a millisecond, so a fault at a random time almost never hits it. An
//! *ambush* picks a moment, brings it about with *lead-up* faults, and then *strikes* with a few
//! more. Both are ordinary faults, which the injector starts and ends as usual.

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::moments::{CriticalMoment, MOMENTS};
use crate::World;
use crate::event::EventKind;
use crate::swarm::options::{FAULTS_PER_KIND_MAX, Fault, FaultId, FaultKind, Options};

/// How long an ambush waits for the moment that it has prepared. This is enough for an election
/// timeout, a compaction and a transfer.
const PATIENCE_TICKS: u32 = 90;

/// How long an ambush waits to strike the same node again.
const FOLLOW_UP_TICKS: u32 = 30;

/// Upper bounds on the duration of a strike, from less than a sync to an election timeout.
const STRIKE_TICKS: [u32; 4] = [1, 4, 15, 45];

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
    (FaultKind::Refusal, 3),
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

/// What the injector has to do for an ambush.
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
    /// Lead-ups take turns, because two at once would often cost the group its majority.
    queued: VecDeque<Fault>,
    waiting: Vec<Ambush>,
    /// When the last strike ends.
    strikes_end: Instant,
}

#[derive(Debug)]
struct Ambush {
    id: FaultId,
    rng: SmallRng,
    watches: Vec<Watch>,
    lead_up: Vec<FaultId>,
    /// `None` if the ambush only waits for as long as the fault phase lasts anyway.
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
        for moment in MOMENTS {
            world.tally_mut().register(moment.counter());
        }
        Self::default()
    }

    pub(super) fn enqueue(&mut self, fault: Fault) {
        self.queued.push_back(fault);
    }

    /// Returns how long the fault phase must last for the ambushes to finish.
    pub(super) fn end(&self) -> Instant {
        let has_deadline = |ambush: &Ambush| ambush.deadline.is_some();
        if !self.queued.is_empty() || self.waiting.iter().any(has_deadline) {
            Instant::FAR_FUTURE
        } else {
            self.strikes_end
        }
    }

    pub(super) fn heal(&mut self) {
        *self = Self::default();
    }

    /// Strikes where a moment has come, and prepares the next ambush. Call this after every step of
    /// the world, because some moments end with the next one.
    pub(super) fn poll(&mut self, options: &Options, world: &mut World) -> Vec<Order> {
        let mut orders = Vec::new();
        self.waiting
            .retain_mut(|ambush| ambush.poll(options, world, &mut orders));
        for order in &orders {
            if let Order::Start(strike, _) = order {
                self.strikes_end = self.strikes_end.max(world.now() + strike.lasts);
            }
        }

        if self.waiting.iter().all(|ambush| ambush.lead_up.is_empty())
            && let Some(fault) = self.queued.pop_front()
        {
            self.waiting
                .extend(Ambush::prepare(fault, options, world, &mut orders));
        }
        orders
    }
}

impl Ambush {
    /// Picks a moment and orders its lead-up. Returns `None` if the run has no moment to wait for.
    fn prepare(
        fault: Fault,
        options: &Options,
        world: &World,
        orders: &mut Vec<Order>,
    ) -> Option<Self> {
        let mut rng = SmallRng::seed_from_u64(fault.seed);
        let moment = *possible_moments(options).choose(&mut rng)?;
        let lead_up = moment.pick_lead_up(options, &mut rng);
        let any_node = *world.running().choose(&mut rng)?;
        // These faults leave their mark on the leader, so a thread that hangs must be its thread.
        let is_for_leader = lead_up.contains(&FaultKind::Election) || rng.random_bool(0.4);
        let node = world.leader().filter(|_| is_for_leader).unwrap_or(any_node);

        let tick = options.cluster.tick;
        let mut ambush = Self {
            id: fault.id,
            rng,
            watches: (1..=world.hosts())
                .map(|node| Watch::new(moment, node, world))
                .collect(),
            lead_up: Vec::new(),
            deadline: (!lead_up.is_empty()).then(|| world.now() + tick * PATIENCE_TICKS),
            fault_count: 0,
        };
        for &kind in lead_up {
            let ticks = match kind {
                // The moment only comes when these end.
                FaultKind::Reboot | FaultKind::RecordRot | FaultKind::Cut => {
                    ambush.rng.random_range(1..=15)
                }
                _ => PATIENCE_TICKS,
            };
            let fault = ambush.new_fault(kind, tick * ticks, world);
            ambush.lead_up.push(fault.id);
            orders.push(Order::Start(fault, node));
        }
        orders.push(Order::Stir);
        Some(ambush)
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
        for _ in 0..self.rng.random_range(1..=3) {
            self.strike(moment, node, options, world, orders);
        }
        for id in std::mem::take(&mut self.lead_up) {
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
        moment: &CriticalMoment,
        node: u16,
        options: &Options,
        world: &mut World,
        orders: &mut Vec<Order>,
    ) -> Option<()> {
        let mut candidates: Vec<_> = if self.rng.random() {
            moment.favorites().iter().map(|kind| (*kind, 1)).collect()
        } else {
            STRIKES.to_vec()
        };
        candidates.retain(|(kind, _)| options.may_aim(*kind));
        let (kind, _) = *candidates
            .choose_weighted(&mut self.rng, |(_, weight)| *weight)
            .ok()?;

        // The node depends on its leader as much as on itself.
        let leader = world.leader().filter(|_| self.rng.random_ratio(1, 6));
        let target = leader.unwrap_or(node);
        let lasts = match kind {
            // These need time to take effect.
            FaultKind::Election | FaultKind::Lag => options.cluster.tick * PATIENCE_TICKS / 2,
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
        Some(())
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
