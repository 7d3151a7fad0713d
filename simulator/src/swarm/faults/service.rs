//! Service faults: a write that panics on every replica, and corruption of one replica's state. See
//! docs/internals/protocol/divergence.md.

use std::collections::BTreeSet;

use hovercraft_core::MemberId;
use hovercraft_core::applier::Applier;

use crate::World;
use crate::swarm::options::Options;
use crate::swarm::service::observed::Observed;

#[derive(Debug, Default)]
pub(super) struct ServiceFaults {
    /// The node whose state was corrupted. There's at most one per run, because a replica waits 10
    /// s between repairs.
    damaged: Option<u16>,
}

impl ServiceFaults {
    pub(super) fn damage(&mut self, world: &World, id: u16) {
        if self.damaged.is_none()
            && let Some(service) = world.applier(id).and_then(Observed::of)
        {
            service.set_next_write_damages(true);
            self.damaged = Some(id);
        }
    }

    pub(super) fn heal(&self, world: &World) {
        if let Some(service) = self
            .damaged
            .and_then(|id| world.applier(id))
            .and_then(Observed::of)
        {
            service.set_next_write_damages(false);
        }
    }

    /// Skips an entry on which the service panicked, and resolves divergence in the leader's favor.
    pub(super) fn act(&self, options: &Options, world: &mut World) {
        if options.panics()
            && let Some(halt) = world
                .leader()
                .and_then(|id| world.applier(id))
                .and_then(Applier::halt)
            && halt.failure.is_none()
        {
            // Only format 1 needs an operator.
            // The leader refuses until every member has reported that it hasn't applied the entry.
            _ = world
                .cluster_mut()
                .command(|node, now| node.skip_entry(now, halt.index, halt.position));
        }

        // A dispute also arises while the hashes of a majority are only late. The runbook says to
        // wait for those, because they could outvote the leader after the others have deferred.
        if self.damaged.is_some() && replicas_differ(world) && !has_majority(world) {
            // A no-op unless the node reports a dispute.
            for id in world.running() {
                world.node_mut(id).accept_state_of_leader();
            }
        }
    }

    pub(super) fn unfinished(&self, world: &World) -> Option<String> {
        let id = self.damaged?;
        let is_diverged = |id: u16| {
            world
                .node(id)
                .is_some_and(|node| node.diverged_at().is_some())
        };

        if !replicas_differ(world) && !world.running().into_iter().any(is_diverged) {
            return None;
        }
        Some(format!(
            "the replicas have not repaired the damaged state of n{id}"
        ))
    }
}

fn replicas_differ(world: &World) -> bool {
    let states: BTreeSet<bool> = (1..=world.hosts())
        .filter_map(|id| world.applier(id))
        .map(Observed::is_damaged)
        .collect();
    states.len() > 1
}

/// Whether a quorum of the replicas has the same state.
fn has_majority(world: &World) -> bool {
    // There may be no leader to ask.
    let members = world.checkers().newest_membership();
    let is_damaged = |id: MemberId| world.applier(id.node().0).map(Observed::is_damaged);
    [false, true]
        .into_iter()
        .any(|state| members.is_quorum(|id| is_damaged(id) == Some(state)))
}
