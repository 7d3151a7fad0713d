//! Faults of the service, and the operator who deals with them.
//!
//! - A write panics on every replica. The operator skips its entry
//!   (docs/internals/protocol/divergence.md#panics).
//! - The state of one replica is damaged. The replicas must find that, and repair it. If snapshots
//!   have spread the damage to half of them, the operator chooses the leader's state
//!   (docs/internals/protocol/divergence.md#replicas-that-differ).

use std::collections::BTreeSet;

use hovercraft_core::applier::Applier;

use crate::World;
use crate::swarm::options::Options;
use crate::swarm::service::observed::Observed;

/// The faults of the service in one run.
#[derive(Debug, Default)]
pub(super) struct ServiceFaults {
    /// The node whose state was to be damaged. A run has only one, because a replica waits 10 s
    /// before it repairs its state again.
    damaged: Option<u16>,
}

impl ServiceFaults {
    /// Lets the next write damage the state of a node, unless the run has had such a fault.
    pub(super) fn damage(&mut self, world: &World, id: u16) {
        if let (None, Some(service)) = (self.damaged, world.applier(id).and_then(Observed::of)) {
            service.set_next_write_damages(true);
            self.damaged = Some(id);
        }
    }

    /// Ends the fault phase. No later write damages a state.
    pub(super) fn heal(&self, world: &World) {
        if let Some(service) = self
            .damaged
            .and_then(|id| world.applier(id))
            .and_then(Observed::of)
        {
            service.set_next_write_damages(false);
        }
    }

    /// Gives the operator commands that are needed: skips the entry on which the service has
    /// panicked, or resolves differing states in favour of the leader.
    pub(super) fn act(&self, options: &Options, world: &mut World) {
        if options.panics()
            && let Some(halt) = world
                .leader()
                .and_then(|id| world.applier(id))
                .and_then(Applier::halt)
        {
            // The leader refuses until all members have reported that they lack the entry.
            _ = world
                .cluster_mut()
                .command(|node, now| node.skip_entry(now, halt.index, halt.position));
        }
        if self.damaged.is_some() && states(world).len() > 1 {
            // A node ignores the command unless it reports a dispute.
            world
                .running()
                .into_iter()
                .for_each(|id| world.node_mut(id).accept_state_of_leader());
        }
    }

    /// Describes a repair that is not finished, if any.
    pub(super) fn unfinished(&self, world: &World) -> Option<String> {
        let id = self.damaged?;
        let is_diverged = |id: u16| {
            world
                .node(id)
                .is_some_and(|node| node.diverged_at().is_some())
        };
        (states(world).len() > 1 || world.running().into_iter().any(is_diverged))
            .then(|| format!("the replicas have not repaired the damaged state of n{id}"))
    }
}

/// Returns the set of `is_damaged` values of the running replicas. It has two elements if some
/// states are damaged and others are not.
fn states(world: &World) -> BTreeSet<bool> {
    (1..=world.hosts())
        .filter_map(|id| world.applier(id))
        .map(Observed::is_damaged)
        .collect()
}
