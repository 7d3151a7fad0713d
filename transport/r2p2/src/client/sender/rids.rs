//! Assignment of rids, the 16-bit ids that requests have on the wire.

use std::collections::VecDeque;

use crate::client::ids::RequestId;

/// The rids (16-bit request ids) in flight, and a counter that cycles through all rids.
///
/// A rid in flight is never assigned again. A free rid is assigned only after the counter has
/// passed all others, so that late replies to its previous use have the longest time to arrive.
#[derive(Debug)]
pub(super) struct Rids {
    /// The highest request id that the client may use on the wire. It is one less than a power of
    /// two.
    last: u16,
    next: u16,
    issued: u64,
    /// The request that uses each rid (16-bit request id on the wire), from the oldest rid in
    /// flight to the one before `next`. `None` for a free rid.
    recent: VecDeque<Option<RequestId>>,
    in_flight: usize,
}

impl Rids {
    /// Creates an allocator that cycles through `count` request ids (rids), beginning with `first`
    /// modulo `count`. `count` must be a power of two.
    pub(super) const fn new(first: u16, count: usize) -> Self {
        let last = (count - 1) as u16;
        Self {
            last,
            next: first & last,
            issued: 0,
            recent: VecDeque::new(),
            in_flight: 0,
        }
    }

    /// Assigns the next free rid (16-bit request id on the wire) to `id`. Returns `None` if all
    /// rids are in flight.
    ///
    /// A wrapping counter proposes the rids, so it skips each long-lived one once per cycle. At
    /// most half of all rids are in flight (`outstanding_max`), so an allocation checks fewer than
    /// two rids on average.
    pub(super) fn allocate(&mut self, id: RequestId) -> Option<u16> {
        let rid = self.take(Some(id))?;
        self.in_flight += 1;
        Some(rid)
    }

    /// Returns the next free 16-bit request id without marking it as in flight, for a packet that
    /// belongs to no request. `None` if all ids are in flight.
    pub(super) fn skip(&mut self) -> Option<u16> {
        let rid = self.take(None);
        self.trim();
        rid
    }

    /// Reassigns `rid`, a 16-bit request id that is in use on the wire, to the request `id`.
    pub(super) fn transfer(&mut self, rid: u16, id: RequestId) {
        self.place(rid)
            .into_iter()
            .for_each(|at| self.recent[at] = Some(id));
    }

    #[inline]
    pub(super) fn release(&mut self, rid: u16) {
        let owner = self.place(rid).and_then(|at| self.recent[at].take());
        self.in_flight -= usize::from(owner.is_some());
        self.trim();
    }

    /// Returns the number of 16-bit wire request ids that are assigned to requests in flight.
    pub(super) const fn len(&self) -> usize {
        self.in_flight
    }

    /// Returns the request in flight that uses the 16-bit wire id `rid`.
    pub(super) fn find(&self, rid: u16) -> Option<RequestId> {
        self.recent[self.place(rid)?]
    }

    /// Returns whether `rid` was ever assigned, in flight or not.
    pub(super) fn was_issued(&self, rid: u16) -> bool {
        rid <= self.last && u64::from(self.age(rid)) < self.issued
    }

    /// Assigns the next free 16-bit wire id to the request `owner`. Returns `None` if all ids are
    /// in flight.
    #[inline]
    fn take(&mut self, owner: Option<RequestId>) -> Option<u16> {
        let count = usize::from(self.last) + 1;
        if self.in_flight == count {
            return None;
        }
        // The counter has come round to the oldest rid in flight, and passes it.
        while self.recent.len() == count {
            self.recent.rotate_left(1);
            self.step();
            self.trim();
        }
        let rid = self.next;
        self.recent.push_back(owner);
        self.step();
        Some(rid)
    }

    /// Drops free ids from the front of the list of recently assigned request ids, up to the oldest
    /// id that is still in flight.
    fn trim(&mut self) {
        while self.recent.front() == Some(&None) {
            self.recent.pop_front();
        }
    }

    /// Returns the age of the request id `rid`: the number of ids that the wrapping id counter has
    /// passed since then.
    const fn age(&self, rid: u16) -> u16 {
        self.next.wrapping_sub(1).wrapping_sub(rid) & self.last
    }

    /// Returns the position of `rid` in `recent`.
    fn place(&self, rid: u16) -> Option<usize> {
        self.recent
            .len()
            .checked_sub(usize::from(self.age(rid)) + 1)
            .filter(|_| rid <= self.last)
    }

    fn step(&mut self) {
        self.next = self.next.wrapping_add(1) & self.last;
        self.issued += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::ids::RIDS;

    const ID: RequestId = RequestId(7);

    #[test]
    fn a_rid_is_reused_only_after_all_others() {
        let mut rids = Rids::new(65_530, RIDS);
        for i in 0..65_536u32 {
            let rid = rids.allocate(ID).unwrap();
            assert_eq!(rid, 65_530u16.wrapping_add(i as u16));
            rids.release(rid);
        }
        assert_eq!(rids.allocate(ID), Some(65_530));
    }

    #[test]
    fn rids_in_flight_are_skipped() {
        let mut rids = Rids::new(0, RIDS);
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
        let mut rids = Rids::new(3, RIDS);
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
        let mut rids = Rids::new(u16::MAX, RIDS);
        assert!(!rids.was_issued(u16::MAX));
        rids.allocate(ID);
        rids.allocate(ID);
        assert!(rids.was_issued(u16::MAX));
        assert!(rids.was_issued(0));
        assert!(!rids.was_issued(1));
    }
}
