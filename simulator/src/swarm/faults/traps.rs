//! Crashes a durable node between two file operations.
//!
//! Starting a log segment or storing a snapshot takes only a few file operations, so a crash at a
//! random time rarely interrupts either. A *trap* aims the crash instead. It fires after a given
//! number of file operations, or when the node takes or installs a snapshot.

use std::time::Duration;

use r2p2::Instant;
use rand::Rng;
use rand::rngs::SmallRng;

use crate::swarm::operators::membership::Operator;
use crate::swarm::options::RETAINED_MAX;
use crate::world::DiskTrap;
use crate::{Party, World};

const FILE_OPERATIONS_MAX: u32 = 60;

/// How long install crashes outlast the other faults, since most lagging nodes only receive their
/// snapshot then.
const INSTALL_CRASH_EXTENSION: Duration = Duration::from_millis(300);

#[derive(Debug, Default)]
pub(super) struct Traps {
    /// Until this time, lagging nodes are forced to install a snapshot, and crash doing so.
    install_crashes_until: Option<Instant>,
}

impl Traps {
    pub(super) fn crash_soon(id: u16, world: &mut World, rng: &mut SmallRng) {
        let trap = if rng.random_bool(0.3) {
            DiskTrap::CrashAtTake
        } else {
            DiskTrap::Crash(rng.random_range(0..FILE_OPERATIONS_MAX))
        };
        world.host_mut(id).volume_mut().set_trap(trap);
        if trap == DiskTrap::CrashAtTake && !world.host(id).is_paused() {
            world.node_mut(id).take_snapshot();
        }
    }

    /// Makes every node crash when it installs a snapshot. Returns the links to block so that node
    /// `id` falls behind first.
    pub(super) fn arm_install_crashes(
        &mut self,
        id: u16,
        world: &mut World,
    ) -> Vec<(Party, Party)> {
        self.arm_until(Instant::FAR_FUTURE, world);
        let others = (1..=world.hosts())
            .filter(|other| *other != id)
            .map(Party::Node);
        let others = others.chain((0..world.config().aggregators).map(Party::Aggregator));
        others
            .flat_map(|other| [(Party::Node(id), other), (other, Party::Node(id))])
            .collect()
    }

    pub(super) fn heal(&mut self, world: &mut World) {
        if self.install_crashes_until.is_some() {
            self.arm_until(world.now() + INSTALL_CRASH_EXTENSION, world);
        }
    }

    pub(super) fn unfinished(&self) -> Option<String> {
        self.install_crashes_until
            .map(|_| "nodes still crash when they install a snapshot".to_owned())
    }

    /// Restarts trapped nodes, and makes the leader snapshot so that a lagging node can't catch up
    /// from the WAL.
    pub(super) fn act(&mut self, world: &mut World, operator: &Operator) {
        for id in 1..=world.hosts() {
            if world.host_mut(id).volume_mut().take_trapped() {
                operator.restart(world, id);
            }
        }

        if self
            .install_crashes_until
            .is_some_and(|until| until <= world.now())
        {
            self.install_crashes_until = None;
            for id in 1..=world.hosts() {
                world.host_mut(id).disarm_faults();
            }
        }

        if self.install_crashes_until.is_some()
            && let Some(leader) = leader_with_needed_wal(world)
        {
            world.node_mut(leader).take_snapshot();
        }
    }

    fn arm_until(&mut self, until: Instant, world: &mut World) {
        self.install_crashes_until = Some(until);
        for id in 1..=world.hosts() {
            world.host_mut(id).volume_mut().crash_at_install();
        }
    }
}

/// Returns the leader if some node is missing entries that the leader only has in its WAL.
fn leader_with_needed_wal(world: &World) -> Option<u16> {
    let leader = world.leader()?;
    let log = |id| world.host(id).volume().stored().map(|stored| &stored.log);
    let base = log(leader)?.base().0;
    let applied = world.node(leader)?.applied();
    let only_in_wal = base..applied.saturating_sub(RETAINED_MAX as u64);

    let is_needed = (1..=world.hosts())
        .filter_map(log)
        .any(|log| only_in_wal.contains(&log.last()));
    is_needed.then_some(leader)
}
