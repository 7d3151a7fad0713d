//! A disk with no more space than the documentation demands
//! (docs/internals/protocol/snapshots.md#disk-space).

use std::time::Duration;

use hovercraft_core::Node;
use hovercraft_core::storage::DiskSpace;
use r2p2::Instant;

/// The disk that the file system reports. It is scaled down from the real minimum, like the runs.
pub(crate) const SMALL_DISK: DiskSpace = DiskSpace {
    available: 0,
    size: 4 << 20,
};
/// Time between two measurements of a node's free disk space.
const MEASURED_EVERY: Duration = Duration::from_millis(4);

/// How much space another process leaves on a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Squeeze {
    /// It takes space once, and leaves this many sixteenths of the [floor](DiskSpace::floor).
    Leaves(u64),
    /// It grows and shrinks, so that the node keeps its floor but is one byte short of any snapshot
    /// that it needs.
    Tight,
}

#[derive(Clone, Copy, Debug)]
struct OtherProcess {
    squeeze: Squeeze,
    until: Instant,
    /// Free bytes that it has left.
    left: u64,
    /// Bytes that the node may use in total.
    usable: u64,
}

/// The capacity of a small disk, of which another process may take a part.
#[derive(Debug, Default)]
pub(super) struct SmallDisk {
    other: Option<OtherProcess>,
    /// Size of the largest snapshot or table file on any disk, at the last measurement.
    state: u64,
    measure_at: Instant,
}

impl SmallDisk {
    /// Lets another process take space until the given time. The node's files have `used` bytes.
    pub(super) fn squeeze(&mut self, squeeze: Squeeze, until: Instant, used: u64) {
        let left = match squeeze {
            Squeeze::Leaves(sixteenths) => SMALL_DISK.floor() * sixteenths / 16,
            Squeeze::Tight => SMALL_DISK.floor(),
        };
        self.other = Some(OtherProcess {
            squeeze,
            until,
            left,
            usable: used + left,
        });
    }

    pub(super) fn is_squeezed(&self) -> bool {
        self.other.is_some()
    }

    pub(super) fn end_squeeze(&mut self) {
        self.other = None;
    }

    /// Takes `bytes` from the other process.
    pub(super) fn give_back(&mut self, bytes: u64) {
        if let Some(other) = &mut self.other {
            other.usable += bytes;
        }
    }

    pub(super) fn set_state(&mut self, bytes: u64) {
        self.state = bytes;
    }

    /// Makes a measurement due, because a new process starts with one.
    pub(super) fn measure_now(&mut self) {
        self.measure_at = Instant::ZERO;
    }

    /// Whether the node should measure its disk now.
    pub(super) fn is_due(&mut self, now: Instant) -> bool {
        if now < self.measure_at {
            return false;
        }
        self.other.take_if(|other| now >= other.until);
        self.measure_at = now + MEASURED_EVERY;
        true
    }

    /// Returns the bytes that `node` may use in total, of which it has `used` some.
    pub(super) fn usable(&mut self, node: Option<&Node>, used: u64) -> u64 {
        // The sizing formula of docs/guide/tables.md: three copies of the state, the WAL and the
        // reserve.
        let whole = 3 * self.state + SMALL_DISK.size / 2;
        let Some(other) = &mut self.other else {
            return whole;
        };
        if other.squeeze == Squeeze::Tight {
            other.left += node.map_or(0, Node::missing_for_snapshot).saturating_sub(1);
            other.usable = used + other.left;
        }
        other.usable.min(whole)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_squeeze_makes_the_disk_larger() {
        let whole = SmallDisk::default().usable(None, 0);
        for squeeze in [Squeeze::Tight, Squeeze::Leaves(16)] {
            let mut disk = SmallDisk::default();
            disk.squeeze(squeeze, Instant::FAR_FUTURE, whole - 1);
            assert_eq!(disk.usable(None, whole - 1), whole);
        }
    }
}
