//! Makes a deposed leader install a snapshot that ends in the middle of its *tail*, the uncommitted
//! entries that it appended while it was isolated.
//!
//! Ordinary traffic can't produce this situation. The clients would retransmit every request in the
//! tail to the new leader, so the new leader's snapshot would end after the tail. This fault
//! therefore keeps the clients cut off, and makes the new leader append just a few settings entries
//! instead.

use hovercraft_core::LogIndex;

use crate::World;
use crate::swarm::operators::settings;

/// The entries that an isolated node appends or misses.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tail {
    node: u16,
    /// The first index after the start of the isolation.
    first: LogIndex,
}

impl Tail {
    pub(super) fn begin(world: &World, node: u16) -> Option<Self> {
        Some(Self {
            node,
            first: world.node(node)?.consensus().log().last() + 1,
        })
    }

    /// Nudges the new leader towards compacting its log past the tail's first index. Returns `true`
    /// once it has, so that only a snapshot can replace the tail.
    pub(super) fn compact_successor(self, world: &mut World) -> bool {
        let Some(successor) = world.leader().filter(|id| *id != self.node) else {
            return false;
        };
        let Some(log) = world.node(successor).map(|node| node.consensus().log()) else {
            return false;
        };
        // The node may still have received the first entry, if that was already in flight.
        let needed = self.first + 1;
        if log.oldest() > needed {
            return true;
        }

        // The entry has to leave both memory and the WAL.
        if log.first() > needed {
            world.node_mut(successor).take_snapshot();
        }
        // After a checkpoint, the WAL only lets go of the entry once it has grown further.
        settings::change_seed(world);
        false
    }
}
