//! Makes a deposed leader install a snapshot that ends within its divergent tail.
//!
//! Clients cannot cause that: they retransmit every request of the tail to the next leader, whose
//! snapshot then ends after the tail. So they stay cut off, and that leader appends a few settings
//! entries instead.

use hovercraft_core::LogIndex;

use crate::World;
use crate::swarm::operators::settings;

/// The uncommitted entries of a leader that is cut off.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tail {
    pub(super) leader: u16,
    /// Index of the first entry that the leader appends after it was cut off.
    first: LogIndex,
}

impl Tail {
    /// Returns the tail that the current leader is about to append, if there is a leader.
    pub(super) fn begin(world: &World) -> Option<Self> {
        let leader = world.leader()?;
        Some(Self {
            leader,
            first: world.node(leader)?.consensus().log().last() + 1,
        })
    }

    /// Takes one step towards a new leader that has compacted the entry at which the tail starts.
    /// Returns whether there is such a leader, so that only a snapshot can replace the tail.
    pub(super) fn compact_successor(self, world: &mut World) -> bool {
        let Some(successor) = world.leader().filter(|id| *id != self.leader) else {
            return false;
        };
        let Some(log) = world.node(successor).map(|node| node.consensus().log()) else {
            return false;
        };
        if log.oldest() > self.first {
            return true;
        }

        // An entry must leave both the memory and the WAL.
        if log.first() > self.first {
            world.node_mut(successor).take_snapshot();
        } else {
            settings::change_seed(world);
        }
        false
    }
}
