//! The size of a drive that has no more room than the documents demand (protocol.md §7.19).
//!
//! The file system only reports that size, and refuses no write for it. So a node that fills its disk
//! fails a check, and does not merely stop.

use std::time::Duration;

use hovercraft_core::Node;
use hovercraft_core::storage::DiskSpace;
use r2p2::Instant;

/// The disk size in bytes that the file system reports. It determines the floor, the free space
/// that a node keeps, which must exceed a burst of writes in randomised runs.
const SIZE: u64 = 4 << 20;
/// Time between two measurements of a node's free disk space.
const MEASURED_EVERY: Duration = Duration::from_millis(4);

/// How much room another program leaves on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Squeeze {
    /// The other program takes space once, and leaves this many sixteenths of the floor (the space
    /// that a node keeps free).
    Leaves(u64),
    /// The other program's usage grows and shrinks, so that the node lacks only one byte for a
    /// snapshot that it needs.
    Tight,
}

/// Simulates a disk with no more space than the documentation demands, of which another program may
/// take a part. See the [module](self).
#[derive(Debug, Default)]
pub(super) struct SmallDisk {
    /// While another program takes disk space: how it does so, the time at which it stops, and the
    /// bytes that the node may use meanwhile.
    squeeze: Option<(Squeeze, Instant, u64)>,
    /// Free space in bytes that the other program leaves under `Squeeze::Tight`.
    tight: u64,
    /// Length in bytes of the longest snapshot or table file on any disk, at the last measurement.
    state: u64,
    measure_at: Instant,
}

impl SmallDisk {
    /// Lets another program take disk space until the time `until`. `used` is the bytes that the
    /// node uses now.
    pub(super) fn squeeze(&mut self, squeeze: Squeeze, until: Instant, used: u64) {
        let floor = DiskSpace { available: 0, size: SIZE }.floor();
        self.tight = if let Squeeze::Leaves(sixteenths) = squeeze { floor * sixteenths / 16 } else { floor * 3 / 2 };
        self.squeeze = Some((squeeze, until, used + self.tight));
    }

    /// Takes `bytes` from the other program, because the node's files have grown by that much
    /// without a write: a power loss has undone a removal, or a copy has replaced them.
    ///
    /// A real file system reuses the blocks of a file only when its removal is durable. So a file
    /// that returns always has its room, and the node has filled nothing.
    pub(super) fn give_back(&mut self, bytes: u64) {
        if let Some((_, _, usable)) = &mut self.squeeze {
            *usable += bytes;
        }
    }

    /// Records the length in bytes of the longest snapshot or table file on any disk.
    pub(super) fn set_state(&mut self, bytes: u64) {
        self.state = bytes;
    }

    /// Whether the node should measure its disk now.
    pub(super) fn is_due(&mut self, now: Instant) -> bool {
        self.squeeze.take_if(|(_, until, _)| now >= *until);
        let is_due = now >= self.measure_at;
        self.measure_at = if is_due { now + MEASURED_EVERY } else { self.measure_at };
        is_due
    }

    /// Returns the size of the disk, and the total bytes that `node` may use; it now uses `used`
    /// bytes. Unless another program takes space, the total is three times its state, plus eight
    /// journal segments, plus four times the free-space floor.
    pub(super) fn limits(&mut self, node: Option<&Node>, used: u64, segment: u64) -> (u64, u64) {
        let whole = 3 * self.state + 8 * segment + 4 * DiskSpace { available: 0, size: SIZE }.floor();
        let usable = match self.squeeze {
            None => whole,
            Some((Squeeze::Leaves(_), _, usable)) => usable,
            Some((Squeeze::Tight, ..)) => {
                self.tight += node.map_or(0, Node::missing_for_snapshot).saturating_sub(1);
                used + self.tight
            }
        };
        // Another program cannot add room. Otherwise the disk would shrink when that program ends.
        (SIZE, usable.min(whole))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_squeeze_makes_the_disk_larger() {
        let whole = SmallDisk::default().limits(None, 0, 4096);
        for squeeze in [Squeeze::Tight, Squeeze::Leaves(16)] {
            let mut disk = SmallDisk::default();
            disk.squeeze(squeeze, Instant::FAR_FUTURE, whole.1 - 1);
            assert_eq!(disk.limits(None, whole.1 - 1, 4096), whole);
        }
    }
}
