use std::collections::BTreeMap;

use r2p2::Instant;

use crate::id::{LogIndex, MemberId};
use crate::storage::DiskSpace;

/// Decides what fits on the disk. Space is unlimited until the first measurement.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    space: Option<DiskSpace>,
    requested_holds: BTreeMap<MemberId, Hold>,
    /// The lowest granted hold, cached for the write path.
    held_after: Option<LogIndex>,
    refusal: Option<Refusal>,
}

/// A member's request to keep the log entries after an index.
#[derive(Clone, Copy, Debug)]
struct Hold {
    after: LogIndex,
    until: Instant,
}

/// A period in which nothing is kept for peers or backups, after space ran out. An immediate retry
/// would use up the freed space and fail again.
#[derive(Clone, Copy, Debug)]
struct Refusal {
    missing_bytes: u64,
    until: Instant,
}

impl Disk {
    pub(super) fn set_space(&mut self, space: DiskSpace) {
        self.space = Some(space);
    }

    pub(super) fn available(&self) -> u64 {
        self.space.map_or(u64::MAX, |space| space.available)
    }

    pub(crate) fn shortfall_above_floor(&self, bytes: u64) -> u64 {
        self.space.map_or(0, |space| space.shortfall_for(bytes))
    }

    pub(super) fn shortfall_above_reserve(&self, bytes: u64) -> u64 {
        self.space
            .map_or(0, |space| space.reserve_shortfall_for(bytes))
    }

    /// Returns the bytes that must be freed to keep anything for peers or backups.
    pub(crate) fn shortfall_for_readers(&self) -> u64 {
        let refused = self.refusal.map_or(0, |refusal| refusal.missing_bytes);
        self.shortfall_above_reserve(0).max(refused)
    }

    pub(super) fn refuse_holds(&mut self, missing_bytes: u64, until: Instant) {
        self.refusal = Some(Refusal {
            missing_bytes,
            until,
        });
        self.held_after = None;
    }

    /// The index after which all entries are kept for other members.
    #[inline]
    pub(crate) fn held_after(&self) -> Option<LogIndex> {
        self.held_after
    }

    pub(crate) fn requested_holds(&self) -> impl Iterator<Item = (MemberId, LogIndex)> {
        self.requested_holds
            .iter()
            .map(|(member, hold)| (*member, hold.after))
    }

    pub(super) fn set_hold(&mut self, member: MemberId, after: Option<LogIndex>, until: Instant) {
        match after {
            Some(after) => self.requested_holds.insert(member, Hold { after, until }),
            None => self.requested_holds.remove(&member),
        };
        self.grant_holds();
    }

    pub(super) fn tick(&mut self, now: Instant) {
        self.requested_holds.retain(|_, hold| now < hold.until);
        self.refusal.take_if(|refusal| now >= refusal.until);
        self.grant_holds();
    }

    fn grant_holds(&mut self) {
        self.held_after = match self.shortfall_for_readers() {
            0 => self.requested_holds.values().map(|hold| hold.after).min(),
            _ => None,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::{at, member};

    #[test]
    fn a_hold_lasts_until_it_expires_except_during_a_refusal() {
        let mut disk = Disk::default();
        disk.set_hold(member(2), Some(7), at(30));
        assert_eq!(disk.held_after(), Some(7));

        disk.refuse_holds(100, at(15));
        assert_eq!(disk.shortfall_for_readers(), 100);
        for (millis, held) in [(14, None), (15, Some(7)), (30, None)] {
            disk.tick(at(millis));
            assert_eq!(disk.held_after(), held);
        }
    }

    #[test]
    fn no_hold_is_granted_below_the_reserve() {
        let empty = DiskSpace {
            available: 0,
            size: DiskSpace::SIZE_MIN,
        };
        for (available, held) in [(empty.reserve(), Some(7)), (empty.reserve() - 1, None)] {
            let mut disk = Disk::default();
            disk.set_space(DiskSpace { available, ..empty });
            disk.set_hold(member(2), Some(7), at(30));
            assert_eq!(disk.held_after(), held);
        }
    }
}
