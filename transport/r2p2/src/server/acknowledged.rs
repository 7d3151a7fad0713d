//! Recently acknowledged RPC ids. They prevent a second ACK, which would abort a client of the C
//! implementation.
//!
//! A client that uses an id again must get an ACK too. So an id is forgotten early when its request
//! is complete, and the same host has then completed one with another id.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use crate::reassembly::COPY_AGE_MAX;
use crate::{Address, Instant};

type RpcId = (Address, u16);

/// The RPC ids (client address and request id) for which the server has sent an ACK within the last
/// [`COPY_AGE_MAX`], at most `limit` of them.
#[derive(Debug)]
pub(super) struct Acknowledged {
    limit: usize,
    at: BTreeMap<RpcId, Instant>,
    /// For each client host, the id of the most recent request that the server has both
    /// acknowledged and received in full. Each of these ids is also a key of `at`.
    completed: BTreeMap<IpAddr, RpcId>,
    /// Acknowledged RPC ids with the times of their ACKs, oldest first. An id may occur several
    /// times; only the entry whose time matches that in `at` is valid.
    oldest_first: VecDeque<(Instant, RpcId)>,
}

impl Acknowledged {
    pub(super) const fn new(limit: usize) -> Self {
        Self {
            limit,
            at: BTreeMap::new(),
            completed: BTreeMap::new(),
            oldest_first: VecDeque::new(),
        }
    }

    pub(super) fn is_recent(&self, now: Instant, id: RpcId) -> bool {
        self.at
            .get(&id)
            .is_some_and(|at| now.since(*at) <= COPY_AGE_MAX)
    }

    pub(super) fn insert(&mut self, now: Instant, id: RpcId) {
        self.at.insert(id, now);
        self.forget_completion(id);
        self.oldest_first.push_back((now, id));
        self.forget(now);
    }

    /// Notes that the request with this id is complete, whether it needed an ACK or not.
    #[inline]
    pub(super) fn complete(&mut self, id: RpcId) {
        if self.at.is_empty() {
            return;
        }
        if let Some(earlier) = self
            .completed
            .remove(&id.0.ip())
            .filter(|earlier| *earlier != id)
        {
            self.at.remove(&earlier);
        }
        if self.at.contains_key(&id) {
            self.completed.insert(id.0.ip(), id);
        }
    }

    /// Forgets the ids of acknowledged requests that are too old, and the oldest ones beyond the
    /// limit on their number.
    pub(super) fn forget(&mut self, now: Instant) {
        while let Some((at, id)) = self.oldest_first.front().copied() {
            if self.oldest_first.len() <= self.limit && now.since(at) <= COPY_AGE_MAX {
                return;
            }
            self.oldest_first.pop_front();
            if self.at.get(&id) == Some(&at) {
                self.at.remove(&id);
                self.forget_completion(id);
            }
        }
    }

    /// Checks the invariants of this set of acknowledged request ids. Each id must be queued for
    /// expiry, and each id recorded as completed must be in the set.
    pub(super) fn check(&self) -> Result<(), String> {
        let queued: BTreeMap<RpcId, Instant> = self
            .oldest_first
            .iter()
            .map(|(at, id)| (*id, *at))
            .collect();
        invariant!(
            self.at.iter().all(|(id, at)| queued.get(id) == Some(at)),
            "an acknowledged id never expires"
        );
        invariant!(
            self.completed.values().all(|id| self.at.contains_key(id)),
            "a completed id is not acknowledged"
        );
        Ok(())
    }

    fn forget_completion(&mut self, id: RpcId) {
        if self.completed.get(&id.0.ip()) == Some(&id) {
            self.completed.remove(&id.0.ip());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use super::*;

    const CLIENT: Address = Address::v4(Ipv4Addr::LOCALHOST, 1);

    #[test]
    fn age_at_the_limit_and_one_past_it() {
        let mut acknowledged = Acknowledged::new(8);
        acknowledged.insert(Instant::ZERO, (CLIENT, 1));
        let last = Instant::ZERO + COPY_AGE_MAX;
        acknowledged.forget(last);
        assert!(acknowledged.is_recent(last, (CLIENT, 1)));
        assert!(!acknowledged.is_recent(last, (CLIENT, 2)));
        let past = last + Duration::from_nanos(1);
        assert!(!acknowledged.is_recent(past, (CLIENT, 1)));
        acknowledged.forget(past);
        assert!(acknowledged.at.is_empty() && acknowledged.oldest_first.is_empty());
    }

    #[test]
    fn count_at_the_limit_and_one_past_it() {
        let mut acknowledged = Acknowledged::new(2);
        for rid in 0..2 {
            acknowledged.insert(Instant::ZERO, (CLIENT, rid));
        }
        assert!(acknowledged.is_recent(Instant::ZERO, (CLIENT, 0)));
        acknowledged.insert(Instant::ZERO, (CLIENT, 2));
        assert!(!acknowledged.is_recent(Instant::ZERO, (CLIENT, 0)));
        assert!(acknowledged.is_recent(Instant::ZERO, (CLIENT, 1)));
        assert_eq!(
            (acknowledged.at.len(), acknowledged.oldest_first.len()),
            (2, 2)
        );
    }

    #[test]
    fn an_id_is_free_when_its_request_and_a_later_one_of_its_host_are_complete() {
        let mut acknowledged = Acknowledged::new(8);
        let [first, incomplete, later] = [
            (CLIENT, 1),
            (CLIENT, 2),
            (Address::v4(Ipv4Addr::LOCALHOST, 2), 3),
        ];
        [first, incomplete, later]
            .into_iter()
            .for_each(|id| acknowledged.insert(Instant::ZERO, id));
        acknowledged.complete(first);
        acknowledged.complete((Address::new([10, 0, 0, 1], 1), 4));
        assert!(acknowledged.is_recent(Instant::ZERO, first));
        acknowledged.complete(later);
        assert_eq!(
            [first, incomplete, later].map(|id| acknowledged.is_recent(Instant::ZERO, id)),
            [false, true, true]
        );
        acknowledged.forget(Instant::ZERO + COPY_AGE_MAX * 2);
        assert!(acknowledged.completed.is_empty());
    }

    #[test]
    fn a_second_acknowledgement_extends_the_age_of_an_id() {
        let mut acknowledged = Acknowledged::new(8);
        acknowledged.insert(Instant::ZERO, (CLIENT, 1));
        let later = Instant::ZERO + COPY_AGE_MAX + Duration::from_nanos(1);
        acknowledged.insert(later, (CLIENT, 1));
        assert!(acknowledged.is_recent(later, (CLIENT, 1)));
        assert_eq!(acknowledged.oldest_first.len(), 1);
    }
}
