//! Simulates how a supervisor and an operator respond when another process fills a node's disk. See
//! docs/internals/protocol/snapshots.md#disk-space.
//!
//! The supervisor restarts nodes that ran out of space, and the operator frees space on nodes that
//! report a shortage. In some cases, docs/reference/fault-model.md promises that the cluster makes
//! progress without help. To test that promise, the operator then waits until the clients have been
//! served.

use std::collections::BTreeSet;
use std::time::Duration;

use hovercraft_core::node::StopReason;
use hovercraft_core::storage::StorageError;
use hovercraft_core::{MemberId, Node};
use r2p2::Instant;

use super::membership::Operator;
use crate::{Party, World};

const RESTART_INTERVAL: Duration = Duration::from_millis(100);

/// Restarts nodes that ran out of disk space, as systemd would.
#[derive(Debug, Default)]
pub(crate) struct Supervisor {
    restart_at: Instant,
}

impl Supervisor {
    pub(crate) fn act(&mut self, world: &mut World, operator: &Operator) {
        if !world.config().storage.is_small || world.now() < self.restart_at {
            return;
        }

        self.restart_at = world.now() + RESTART_INTERVAL;
        for id in 1..=world.hosts() {
            if has_exited_on_full_disk(world, id) && !world.host(id).is_starting() {
                world.tally_mut().count("restarts_for_space");
                operator.restart(world, id);
            }
        }
    }
}

/// Frees space on nodes that report a shortage, unless the cluster should make progress regardless.
pub(crate) fn free_space_if_needed(
    world: &mut World,
    affected: &BTreeSet<u16>,
    are_clients_served: bool,
) {
    for id in 1..=world.hosts() {
        let needs_space = world.host(id).volume().is_squeezed()
            && (has_exited_on_full_disk(world, id) || reports_shortage(world, id));
        if needs_space && (are_clients_served || !is_progress_promised(world, affected)) {
            world.tally_mut().count("disks_freed_by_operator");
            world.host_mut(id).volume_mut().free_space();
        }
    }
}

pub(crate) fn unfinished(world: &World, operator: &Operator) -> Option<String> {
    let id = (1..=world.hosts())
        .find(|id| has_exited_on_full_disk(world, *id) && operator.may_restart(world, *id))?;
    Some(format!("n{id} ran out of disk space and exited"))
}

/// Whether a majority of every known membership is running with intact state and enough space.
fn is_progress_promised(world: &World, affected: &BTreeSet<u16>) -> bool {
    let is_healthy = |member: MemberId| {
        let id = member.node().0;
        let is_running = world
            .node(id)
            .is_some_and(|node| node.me() == member && has_intact_state(node));
        is_running
            && world
                .applier(id)
                .is_some_and(|applier| applier.halted().is_none())
            && !affected.contains(&id)
            && !reports_shortage(world, id)
    };

    let mut nodes = (1..=world.hosts()).filter_map(|id| world.node(id));
    world.checkers().newest_membership().is_quorum(is_healthy)
        && nodes.all(|node| node.membership().is_quorum(is_healthy))
}

fn has_intact_state(node: &Node) -> bool {
    node.damaged_at().is_none() && node.diverged_at().is_none() && node.stale_store().is_none()
}

fn has_exited_on_full_disk(world: &World, id: u16) -> bool {
    matches!(
        world.host(id).stopped(),
        Some(StopReason::Storage(StorageError::Full(_)))
    )
}

fn reports_shortage(world: &World, id: u16) -> bool {
    world.node(id).is_some_and(|node| {
        node.status(world.local_now(Party::Node(id)))
            .missing_space
            .is_some()
    })
}
