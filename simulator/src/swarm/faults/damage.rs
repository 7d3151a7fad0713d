//! Flips bits on disks, and restores lost data that no member of the cluster can supply
//! (docs/internals/protocol/restart.md).

use std::collections::BTreeSet;
use std::time::Duration;

use rand::Rng;
use rand::rngs::SmallRng;

use crate::World;

/// Time after the last fault during which nodes with damaged disks must recover on their own,
/// before the simulator restores their lost data.
pub(crate) const HELP_AFTER: Duration = Duration::from_millis(500);

/// Flips a bit on the disk of the running node `id`, or on any number of disks at their next start
/// and in their next received snapshot. Returns `None` if no bit could be flipped.
pub(super) fn flip_bit(world: &mut World, id: u16, rng: &mut SmallRng) -> Option<()> {
    if rng.random_bool(0.6) {
        for id in (1..=world.hosts()).filter(|_| rng.random_bool(0.7)) {
            world.host_mut(id).volume_mut().rot_while_stopped();
        }
        if rng.random_bool(0.5) {
            world
                .host_mut(id)
                .volume_mut()
                .rot_after_start(rng.random());
        } else {
            (1..=world.hosts()).for_each(|id| world.host_mut(id).volume_mut().rot_at_seal());
        }
        return Some(());
    }
    // The node may have yet to replay the entries that only its journal has.
    let last = world
        .node(id)
        .map(|node| node.applied().max(node.consensus().log().first() - 1))?;
    let volume = world.host_mut(id).volume_mut();
    let base = volume.stored()?.log.base().0;
    if last > base && rng.random_bool(0.5) {
        volume
            .damage_record(rng.random_range(base + 1..=last))
            .then_some(())
    } else {
        volume.damage_snapshot(rng.random()).then_some(())
    }
}

/// Restores the lost data of each damaged node and restarts it, if no member can send that data. It
/// does so only while there is no leader. The protocol would otherwise wait for ever. Nodes in
/// `affected` have lasting faults and do not count as senders, although a majority may need one of
/// them.
pub(crate) fn return_lost_data(world: &mut World, affected: &BTreeSet<u16>) {
    let waiting = |id: &u16| world.leader().is_none() && is_lost(world, *id, affected);
    for id in world
        .running()
        .into_iter()
        .filter(waiting)
        .collect::<Vec<_>>()
    {
        world.node_mut(id).kill();
        world.host_mut(id).volume_mut().return_lost_data();
        world.node_mut(id).start();
    }
}

fn is_lost(world: &World, id: u16, affected: &BTreeSet<u16>) -> bool {
    let Some((node, index)) = world
        .node(id)
        .and_then(|node| Some((node, node.damaged_at()?)))
    else {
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
        peer.stale_store().is_none()
            && (peer.snapshots().any(|info| info.index >= index)
                || world.host(other).volume().checkpoint() >= Some(index)
                || has_entry && (!needs_snapshot || peer.damaged_at().is_none()))
    };
    !world
        .running()
        .into_iter()
        .any(|other| other != id && !affected.contains(&other) && can_send(other))
}
