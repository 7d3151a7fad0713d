use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use crate::reassembly::COPY_AGE_MAX;
use crate::{Address, Instant};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct RpcId {
    client: Address,
    rid: u16,
}

impl RpcId {
    pub(super) const fn new(client: Address, rid: u16) -> Self {
        Self { client, rid }
    }
}

/// RPC ids acknowledged within [`COPY_AGE_MAX`], tracked because a second ACK would abort a C
/// client.
///
/// A reused id needs its own ACK, so an id is released early once its request and a later one from
/// the same host are complete.
#[derive(Debug)]
pub(super) struct Acknowledged {
    limit: usize,
    acked_at: BTreeMap<RpcId, Instant>,
    /// Each host's most recently completed id. Always a key of `acked_at`.
    completed: BTreeMap<IpAddr, RpcId>,
    /// Entries whose time differs from `acked_at` are stale.
    expiry_queue: VecDeque<SentAck>,
}

#[derive(Clone, Copy, Debug)]
struct SentAck {
    at: Instant,
    id: RpcId,
}

impl Acknowledged {
    pub(super) const fn new(limit: usize) -> Self {
        Self {
            limit,
            acked_at: BTreeMap::new(),
            completed: BTreeMap::new(),
            expiry_queue: VecDeque::new(),
        }
    }

    pub(super) fn is_recent(&self, now: Instant, id: RpcId) -> bool {
        self.acked_at
            .get(&id)
            .is_some_and(|at| now.since(*at) <= COPY_AGE_MAX)
    }

    pub(super) fn insert(&mut self, now: Instant, id: RpcId) {
        self.acked_at.insert(id, now);
        self.clear_completion(id);
        self.expiry_queue.push_back(SentAck { at: now, id });
        self.expire(now);
    }

    /// Records a completed request, and releases the id that its host completed before it.
    #[inline]
    pub(super) fn complete(&mut self, id: RpcId) {
        if self.acked_at.is_empty() {
            return;
        }

        let host = id.client.ip();
        if let Some(earlier) = self.completed.remove(&host)
            && earlier != id
        {
            self.acked_at.remove(&earlier);
        }
        if self.acked_at.contains_key(&id) {
            self.completed.insert(host, id);
        }
    }

    pub(super) fn expire(&mut self, now: Instant) {
        while let Some(SentAck { at, id }) = self.expiry_queue.front().copied() {
            if self.expiry_queue.len() <= self.limit && now.since(at) <= COPY_AGE_MAX {
                return;
            }
            self.expiry_queue.pop_front();
            if self.acked_at.get(&id) == Some(&at) {
                self.acked_at.remove(&id);
                self.clear_completion(id);
            }
        }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let queued: BTreeMap<RpcId, Instant> = self
            .expiry_queue
            .iter()
            .map(|ack| (ack.id, ack.at))
            .collect();

        invariant!(
            self.acked_at
                .iter()
                .all(|(id, at)| queued.get(id) == Some(at)),
            "an acknowledged id never expires"
        );
        invariant!(
            self.completed
                .values()
                .all(|id| self.acked_at.contains_key(id)),
            "a completed id is not acknowledged"
        );
        Ok(())
    }

    fn clear_completion(&mut self, id: RpcId) {
        let host = id.client.ip();
        if self.completed.get(&host) == Some(&id) {
            self.completed.remove(&host);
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
        acknowledged.insert(Instant::ZERO, RpcId::new(CLIENT, 1));
        let last = Instant::ZERO + COPY_AGE_MAX;
        acknowledged.expire(last);
        assert!(acknowledged.is_recent(last, RpcId::new(CLIENT, 1)));
        assert!(!acknowledged.is_recent(last, RpcId::new(CLIENT, 2)));
        let past = last + Duration::from_nanos(1);
        assert!(!acknowledged.is_recent(past, RpcId::new(CLIENT, 1)));
        acknowledged.expire(past);
        assert!(acknowledged.acked_at.is_empty() && acknowledged.expiry_queue.is_empty());
    }

    #[test]
    fn count_at_the_limit_and_one_past_it() {
        let mut acknowledged = Acknowledged::new(2);
        for rid in 0..2 {
            acknowledged.insert(Instant::ZERO, RpcId::new(CLIENT, rid));
        }
        assert!(acknowledged.is_recent(Instant::ZERO, RpcId::new(CLIENT, 0)));
        acknowledged.insert(Instant::ZERO, RpcId::new(CLIENT, 2));
        assert!(!acknowledged.is_recent(Instant::ZERO, RpcId::new(CLIENT, 0)));
        assert!(acknowledged.is_recent(Instant::ZERO, RpcId::new(CLIENT, 1)));
        assert_eq!(
            (acknowledged.acked_at.len(), acknowledged.expiry_queue.len()),
            (2, 2)
        );
    }

    #[test]
    fn an_id_is_free_when_its_request_and_a_later_one_of_its_host_are_complete() {
        let mut acknowledged = Acknowledged::new(8);
        let first = RpcId::new(CLIENT, 1);
        let incomplete = RpcId::new(CLIENT, 2);
        let later = RpcId::new(Address::v4(Ipv4Addr::LOCALHOST, 2), 3);
        for id in [first, incomplete, later] {
            acknowledged.insert(Instant::ZERO, id);
        }

        acknowledged.complete(first);
        acknowledged.complete(RpcId::new(Address::new([10, 0, 0, 1], 1), 4));
        assert!(acknowledged.is_recent(Instant::ZERO, first));

        acknowledged.complete(later);
        assert_eq!(
            [first, incomplete, later].map(|id| acknowledged.is_recent(Instant::ZERO, id)),
            [false, true, true]
        );
        acknowledged.expire(Instant::ZERO + COPY_AGE_MAX * 2);
        assert!(acknowledged.completed.is_empty());
    }

    #[test]
    fn a_second_acknowledgement_extends_the_age_of_an_id() {
        let mut acknowledged = Acknowledged::new(8);
        acknowledged.insert(Instant::ZERO, RpcId::new(CLIENT, 1));
        let later = Instant::ZERO + COPY_AGE_MAX + Duration::from_nanos(1);
        acknowledged.insert(later, RpcId::new(CLIENT, 1));
        assert!(acknowledged.is_recent(later, RpcId::new(CLIENT, 1)));
        assert_eq!(acknowledged.expiry_queue.len(), 1);
    }
}
