//! Bit rot, and restoring data that no member can supply. See docs/internals/protocol/repair.md.

use std::collections::BTreeSet;
use std::time::Duration;

use hovercraft_core::LogIndex;
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::World;

/// How long damaged nodes get to recover unaided after the last fault, before the simulator
/// restores their data.
pub const UNAIDED_RECOVERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Injects bit rot, either now on node `id`, or when nodes next restart or receive a snapshot.
/// Returns `None` if there was nothing to damage.
pub(super) fn flip_bit(world: &mut World, id: u16, rng: &mut SmallRng) -> Option<()> {
    if rng.random_bool(0.6) {
        for id in 1..=world.hosts() {
            if rng.random_bool(0.7) {
                world.host_mut(id).volume_mut().corrupt_before_start();
            }
        }
        if rng.random_bool(0.5) {
            world
                .host_mut(id)
                .volume_mut()
                .corrupt_after_start(rng.random());
        } else {
            for id in 1..=world.hosts() {
                world.host_mut(id).volume_mut().corrupt_next_received();
            }
        }
        return Some(());
    }

    // Spare the entries that exist only in the WAL, unless the node has already replayed them.
    let last_damageable = world
        .node(id)
        .map(|node| node.applied().max(node.consensus().log().first() - 1))?;
    let volume = world.host_mut(id).volume_mut();
    let base = volume.stored()?.log.base().0;
    let is_damaged = if last_damageable > base && rng.random_bool(0.5) {
        volume.damage_record(rng.random_range(base + 1..=last_damageable))
    } else {
        volume.damage_snapshot(rng.random())
    };
    is_damaged.then_some(())
}

/// Flips a bit in the WAL batch that holds entry `index` of node `id`, and returns whether it did.
/// Like [`flip_bit`], it spares an entry that the node has yet to execute.
pub(super) fn flip_record(world: &mut World, id: u16, index: LogIndex) -> bool {
    let is_applied = world.node(id).is_some_and(|node| node.applied() >= index);
    let volume = world.host_mut(id).volume_mut();
    let is_in_wal = volume.stored().is_some_and(|it| it.log.base().0 < index);
    is_applied && is_in_wal && volume.damage_record(index)
}

/// Restores and restarts each damaged node whose data no member can supply, because the protocol
/// would wait forever.
///
/// Nodes in `affected` have lasting faults and don't count as sources, although a majority may need
/// one of them.
pub fn return_lost_data(world: &mut World, affected: &BTreeSet<u16>) {
    let mut stuck_nodes = world.running();
    stuck_nodes
        .retain(|id| world.leader().is_none() && has_unrecoverable_damage(world, *id, affected));

    for id in stuck_nodes {
        world.node_mut(id).kill();
        world.host_mut(id).volume_mut().repair_at_next_start();
        world.node_mut(id).start();
    }
}

/// Returns whether node `id` has damaged data that no running node outside `affected` can supply.
fn has_unrecoverable_damage(world: &World, id: u16, affected: &BTreeSet<u16>) -> bool {
    let Some(node) = world.node(id) else {
        return false;
    };
    let Some(index) = node.damaged_at() else {
        return false;
    };

    let log = world.host(id).volume().stored().map(|stored| &stored.log);
    let term = log.and_then(|log| log.term_at(index));
    let needs_snapshot = log.is_some_and(|log| index <= log.base().0);

    let can_send = |other: u16| {
        let Some(peer) = world
            .node(other)
            .filter(|peer| node.membership().get(peer.me()).is_some())
        else {
            return false;
        };

        let has_entry = world.host(other).volume().intact_term_at(index) == term;
        let has_snapshot = || {
            peer.snapshots().any(|info| info.index >= index)
                || world.host(other).volume().checkpoint() >= Some(index)
        };
        let can_repair_from_log = has_entry && (!needs_snapshot || peer.damaged_at().is_none());
        peer.stale_store().is_none() && (has_snapshot() || can_repair_from_log)
    };

    !world
        .running()
        .into_iter()
        .any(|other| other != id && !affected.contains(&other) && can_send(other))
}
