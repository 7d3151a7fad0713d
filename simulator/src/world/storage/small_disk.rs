//! A disk with only the minimum space required by docs/internals/protocol/snapshots.md#disk-space.

use std::time::Duration;

use hovercraft_core::Node;
use hovercraft_core::storage::DiskSpace;
use r2p2::Instant;

/// The real minimum, scaled down to match simulated runs.
pub(crate) const SMALL_DISK: DiskSpace = DiskSpace {
    available: 0,
    size: 4 << 20,
};
const MEASURE_INTERVAL: Duration = Duration::from_millis(4);

/// How much space a competing process leaves free.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Squeeze {
    /// It allocates once, leaving this many sixteenths of the [floor](DiskSpace::floor).
    Leaves(u64),
    /// It grows and shrinks so that the node keeps its floor, but is one byte short of any snapshot
    /// it needs. It can only shrink so far, and then the node's WAL grows into the floor.
    Tight,
}

#[derive(Clone, Copy, Debug)]
struct CompetingProcess {
    squeeze: Squeeze,
    until: Instant,
    free_bytes: u64,
    usable_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct SmallDisk {
    competitor: Option<CompetingProcess>,
    /// Size of the largest snapshot or table file on any disk, as last measured.
    largest_state: u64,
    measure_at: Instant,
}

impl SmallDisk {
    pub(super) fn squeeze(&mut self, squeeze: Squeeze, until: Instant, used: u64) {
        let left = match squeeze {
            Squeeze::Leaves(sixteenths) => SMALL_DISK.floor() * sixteenths / 16,
            Squeeze::Tight => SMALL_DISK.floor(),
        };
        self.competitor = Some(CompetingProcess {
            squeeze,
            until,
            free_bytes: left,
            usable_bytes: used + left,
        });
    }

    pub(super) fn is_squeezed(&self) -> bool {
        self.competitor.is_some()
    }

    pub(super) fn end_squeeze(&mut self) {
        self.competitor = None;
    }

    pub(super) fn reclaim(&mut self, bytes: u64) {
        if let Some(other) = &mut self.competitor {
            other.usable_bytes += bytes;
        }
    }

    pub(super) fn set_largest_state(&mut self, bytes: u64) {
        self.largest_state = bytes;
    }

    pub(super) fn force_measurement(&mut self) {
        self.measure_at = Instant::ZERO;
    }

    /// Returns whether a measurement is due.
    ///
    /// If a measurement is due, also schedules the next one and ends any expired squeeze.
    pub(super) fn begin_measurement(&mut self, now: Instant) -> bool {
        if now < self.measure_at {
            return false;
        }
        self.competitor.take_if(|other| now >= other.until);
        self.measure_at = now + MEASURE_INTERVAL;
        true
    }

    /// Total bytes available to `node`, including those it has `used`.
    pub(super) fn usable(&mut self, node: Option<&Node>, used: u64) -> u64 {
        // The sizing formula from docs/operations/capacity.md#disk: three copies of the state, plus
        // the WAL and the reserve.
        let capacity = 3 * self.largest_state + SMALL_DISK.size / 2;
        let Some(other) = &mut self.competitor else {
            return capacity;
        };
        if other.squeeze == Squeeze::Tight {
            other.free_bytes += node
                .map_or(0, Node::snapshot_space_shortfall)
                .saturating_sub(1);
            // If it made way for the WAL until it had nothing left, the operator would have nothing
            // to delete, and only a larger disk would help.
            let kept = self.largest_state + SMALL_DISK.reserve();
            other.usable_bytes = (used + other.free_bytes).min(capacity - kept);
        }
        other.usable_bytes.min(capacity)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_squeeze_makes_the_disk_larger() {
        let whole = SmallDisk::default().usable(None, 0);
        let tight = whole - SMALL_DISK.reserve();
        for (squeeze, usable) in [(Squeeze::Tight, tight), (Squeeze::Leaves(16), whole)] {
            let mut disk = SmallDisk::default();
            disk.squeeze(squeeze, Instant::FAR_FUTURE, whole - 1);
            assert_eq!(disk.usable(None, whole - 1), usable);
        }
    }

    #[test]
    fn a_tight_squeeze_keeps_enough_for_a_restart() {
        let mut disk = SmallDisk::default();
        let whole = disk.usable(None, 0);
        disk.squeeze(Squeeze::Tight, Instant::FAR_FUTURE, 0);
        assert_eq!(disk.usable(None, 1000), 1000 + SMALL_DISK.floor());
        assert_eq!(disk.usable(None, whole), whole - SMALL_DISK.reserve());
    }
}
