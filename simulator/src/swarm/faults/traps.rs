//! Crashes that strike a durable node between two changes of its files.
//!
//! A crash at a random time rarely falls into the few changes that begin a segment or store a
//! snapshot. A trap counts changes, or waits for a snapshot.

use std::time::Duration;

use r2p2::Instant;
use rand::Rng;
use rand::rngs::SmallRng;

use crate::swarm::operators::membership::Operator;
use crate::swarm::options::RETAINED_MAX;
use crate::world::DiskTrap;
use crate::{Party, World};

/// Exclusive upper bound on the number of changes after which a node crashes.
const CHANGES_MAX: u32 = 60;

/// Time after the end of the other faults during which nodes still crash when they install a
/// snapshot. Most nodes that have fallen behind receive their snapshot only then.
const INSTALLS_WITHIN: Duration = Duration::from_millis(300);

/// The faults of a run that crash a node at a specific change of its files.
#[derive(Debug, Default)]
pub(super) struct Traps {
    /// Time until which lagging nodes are forced to install a snapshot, and crash while they do.
    /// `None` if no such fault is active.
    leaves_behind_until: Option<Instant>,
}

impl Traps {
    /// Lets a node crash after a few changes, or at its next snapshot.
    pub(super) fn crash_soon(id: u16, world: &mut World, rng: &mut SmallRng) {
        let trap = if rng.random_bool(0.3) {
            DiskTrap::CrashAtTake
        } else {
            DiskTrap::Crash(rng.random_range(0..CHANGES_MAX))
        };
        world.host_mut(id).volume_mut().set_trap(trap);
        if trap == DiskTrap::CrashAtTake && !world.host(id).is_paused() {
            world.node_mut(id).take_snapshot();
        }
    }

    /// Makes all nodes crash when they install a snapshot, and makes node `id` the first to fall
    /// behind. Returns the (sender, receiver) pairs to block for that.
    pub(super) fn leave_behind(&mut self, id: u16, world: &mut World) -> Vec<(Party, Party)> {
        self.arm_until(Instant::FAR_FUTURE, world);
        let others = (1..=world.hosts())
            .filter(|other| *other != id)
            .map(Party::Node);
        let others = others.chain((0..world.config().aggregators).map(Party::Aggregator));
        others
            .flat_map(|other| [(Party::Node(id), other), (other, Party::Node(id))])
            .collect()
    }

    /// Ends the fault phase. If nodes crash when they install a snapshot, they keep doing so for
    /// `INSTALLS_WITHIN`.
    pub(super) fn heal(&mut self, world: &mut World) {
        if self.leaves_behind_until.is_some() {
            self.arm_until(world.now() + INSTALLS_WITHIN, world);
        }
    }

    /// Returns a description if nodes may still crash when they install a snapshot.
    pub(super) fn unfinished(&self) -> Option<String> {
        self.leaves_behind_until
            .map(|_| "nodes still crash when they install a snapshot".to_owned())
    }

    /// Restarts the nodes that a planned crash has killed. Also makes the leader take a snapshot
    /// while a node lags, so that this node cannot catch up from the journal.
    pub(super) fn act(&mut self, world: &mut World, operator: &Operator) {
        for id in 1..=world.hosts() {
            if world.host_mut(id).volume_mut().take_trapped() {
                operator.restart(world, id);
            }
        }
        if self
            .leaves_behind_until
            .take_if(|until| *until <= world.now())
            .is_some()
        {
            (1..=world.hosts()).for_each(|id| world.host_mut(id).spare());
        }
        if let Some(leader) = self
            .leaves_behind_until
            .and_then(|_| leader_with_needed_journal(world))
        {
            world.node_mut(leader).take_snapshot();
        }
    }

    fn arm_until(&mut self, until: Instant, world: &mut World) {
        self.leaves_behind_until = Some(until);
        (1..=world.hosts()).for_each(|id| world.host_mut(id).volume_mut().crash_at_install());
    }
}

/// Returns the leader, if some node could catch up only from the leader's journal.
fn leader_with_needed_journal(world: &World) -> Option<u16> {
    let leader = world.leader()?;
    let log = |id| world.host(id).volume().stored().map(|stored| &stored.log);
    let only_in_journal = log(leader)?.base().0
        ..world
            .node(leader)?
            .applied()
            .saturating_sub(RETAINED_MAX as u64);
    (1..=world.hosts())
        .filter_map(log)
        .any(|log| only_in_journal.contains(&log.last()))
        .then_some(leader)
}
