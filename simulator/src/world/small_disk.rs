//! The size of a drive that has no more room than the documents demand (protocol.md §7.19).
//!
//! The file system only reports that size, and refuses no write for it. So a node that fills its disk
//! fails a check, and does not merely stop.

use std::time::Duration;

use hovercraft_core::Node;
use hovercraft_core::storage::Room;
use r2p2::Instant;

/// The size that the file system reports. It sets the floor, which must exceed a burst of the swarm.
const SIZE: u64 = 4 << 20;
/// Time between two measurements of a node.
const MEASURED_EVERY: Duration = Duration::from_millis(4);

/// How much room another program leaves on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Squeeze {
    /// It takes all but so many sixteenths of the floor, once.
    Leaves(u64),
    /// It grows and shrinks, so that the node lacks only one byte for a snapshot that it needs.
    Tight,
}

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct SmallDisk {
    /// The squeeze and its end, and the bytes that the node may use meanwhile.
    squeeze: Option<(Squeeze, Instant, u64)>,
    /// The free room of a tight disk.
    tight: u64,
    measure_at: Instant,
}

impl SmallDisk {
    /// Lets another program take room `until` then from a node that has `used` so many bytes.
    pub(super) fn squeeze(&mut self, squeeze: Squeeze, until: Instant, used: u64) {
        let floor = Room { available: 0, size: SIZE }.floor();
        self.tight = if let Squeeze::Leaves(sixteenths) = squeeze { floor * sixteenths / 16 } else { floor * 3 / 2 };
        self.squeeze = Some((squeeze, until, used + self.tight));
    }

    /// Whether the node should measure its disk now.
    pub(super) fn is_due(&mut self, now: Instant) -> bool {
        self.squeeze.take_if(|(_, until, _)| now >= *until);
        let is_due = now >= self.measure_at;
        self.measure_at = if is_due { now + MEASURED_EVERY } else { self.measure_at };
        is_due
    }

    /// Returns the size of the disk, and the bytes that a `node` which has `used` so many may use in all.
    /// Without a squeeze these are three times its `state`, eight segments, and the reserve.
    pub(super) fn limits(&mut self, node: Option<&Node>, used: u64, (state, segment): (u64, u64)) -> (u64, u64) {
        let usable = match self.squeeze {
            None => 3 * state + 8 * segment + 4 * Room { available: 0, size: SIZE }.floor(),
            Some((Squeeze::Leaves(_), _, usable)) => usable,
            Some((Squeeze::Tight, ..)) => {
                self.tight += node.map_or(0, Node::missing_for_snapshot).saturating_sub(1);
                used + self.tight
            }
        };
        (SIZE, usable)
    }
}
