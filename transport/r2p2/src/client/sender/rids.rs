use std::collections::VecDeque;

use crate::client::ids::RequestId;

/// Cycles through all rids, skipping those in flight, so that late replies can drain before a rid
/// is reused.
#[derive(Debug)]
pub(super) struct Rids {
    mask: u16,
    next: u16,
    issued: u64,
    /// Owner of each rid from the oldest in flight up to `next`, or `None` if it is free.
    recent: VecDeque<Option<RequestId>>,
    in_flight: usize,
}

impl Rids {
    /// `count` must be a power of two.
    pub(super) const fn new(first: u16, count: usize) -> Self {
        let last = (count - 1) as u16;
        Self {
            mask: last,
            next: first & last,
            issued: 0,
            recent: VecDeque::new(),
            in_flight: 0,
        }
    }

    /// Assigns the next free rid to `id`, or returns `None` if all are in flight.
    ///
    /// At most half of the rids are in flight, so this checks fewer than two on average.
    pub(super) fn allocate(&mut self, id: RequestId) -> Option<u16> {
        let rid = self.take_next(Some(id))?;
        self.in_flight += 1;
        Some(rid)
    }

    /// Returns the next free rid without marking it as in flight.
    pub(super) fn skip(&mut self) -> Option<u16> {
        let rid = self.take_next(None);
        self.trim_free_prefix();
        rid
    }

    pub(super) fn transfer(&mut self, rid: u16, id: RequestId) {
        if let Some(index) = self.index_of(rid) {
            self.recent[index] = Some(id);
        }
    }

    #[inline]
    pub(super) fn release(&mut self, rid: u16) {
        if let Some(index) = self.index_of(rid)
            && self.recent[index].take().is_some()
        {
            self.in_flight -= 1;
        }
        self.trim_free_prefix();
    }

    pub(super) const fn len(&self) -> usize {
        self.in_flight
    }

    pub(super) fn find(&self, rid: u16) -> Option<RequestId> {
        self.recent[self.index_of(rid)?]
    }

    pub(super) fn was_issued(&self, rid: u16) -> bool {
        rid <= self.mask && u64::from(self.age(rid)) < self.issued
    }

    /// Advances to the next free rid and records its `owner`.
    #[inline]
    fn take_next(&mut self, owner: Option<RequestId>) -> Option<u16> {
        let count = usize::from(self.mask) + 1;
        if self.in_flight == count {
            return None;
        }

        // We've wrapped around to the oldest rid in flight, so skip it.
        while self.recent.len() == count {
            self.recent.rotate_left(1);
            self.advance();
            self.trim_free_prefix();
        }

        let rid = self.next;
        self.recent.push_back(owner);
        self.advance();
        Some(rid)
    }

    fn trim_free_prefix(&mut self) {
        while self.recent.front() == Some(&None) {
            self.recent.pop_front();
        }
    }

    const fn age(&self, rid: u16) -> u16 {
        self.next.wrapping_sub(1).wrapping_sub(rid) & self.mask
    }

    fn index_of(&self, rid: u16) -> Option<usize> {
        if rid > self.mask {
            return None;
        }
        self.recent
            .len()
            .checked_sub(usize::from(self.age(rid)) + 1)
    }

    fn advance(&mut self) {
        self.next = self.next.wrapping_add(1) & self.mask;
        self.issued += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ids::RID_COUNT_MAX;

    const ID: RequestId = RequestId(7);

    #[test]
    fn a_rid_is_reused_only_after_all_others() {
        let mut rids = Rids::new(65_530, RID_COUNT_MAX);
        for i in 0..65_536u32 {
            let rid = rids.allocate(ID).unwrap();
            assert_eq!(rid, 65_530u16.wrapping_add(i as u16));
            rids.release(rid);
        }
        assert_eq!(rids.allocate(ID), Some(65_530));
    }

    #[test]
    fn rids_in_flight_are_skipped() {
        let mut rids = Rids::new(0, RID_COUNT_MAX);
        let kept: Vec<u16> = (0..1000)
            .map(|i| rids.allocate(RequestId(i)).unwrap())
            .collect();
        for _ in 0..200_000 {
            let rid = rids.allocate(ID).unwrap();
            assert!(!kept.contains(&rid));
            rids.release(rid);
        }
        assert_eq!(rids.find(999), Some(RequestId(999)));
        rids.release(999);
        assert_eq!(rids.find(999), None);
    }

    #[test]
    fn allocation_fails_if_all_rids_are_in_flight() {
        let mut rids = Rids::new(3, RID_COUNT_MAX);
        for _ in 0..65_536u32 {
            assert!(rids.allocate(ID).is_some());
        }
        assert_eq!(rids.allocate(ID), None);
        rids.release(9);
        assert_eq!(rids.allocate(ID), Some(9));
    }

    #[test]
    fn fewer_rids_recur_sooner_and_no_other_rid_is_found() {
        let mut rids = Rids::new(7, 4);
        assert_eq!(
            [(); 5].map(|()| rids.allocate(ID)),
            [Some(3), Some(0), Some(1), Some(2), None]
        );
        assert_eq!([rids.find(3), rids.find(7)], [Some(ID), None]);
    }

    #[test]
    fn remembers_which_rids_were_issued() {
        let mut rids = Rids::new(u16::MAX, RID_COUNT_MAX);
        assert!(!rids.was_issued(u16::MAX));
        rids.allocate(ID);
        rids.allocate(ID);
        assert!(rids.was_issued(u16::MAX));
        assert!(rids.was_issued(0));
        assert!(!rids.was_issued(1));
    }
}
