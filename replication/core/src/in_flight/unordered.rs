//! The unordered set, bounded by count, size and age. See
//! docs/internals/protocol/loss.md#missing-body.

use std::time::Duration;

use bytes::Bytes;
use r2p2::wire::Retry;
use r2p2::{Digest, Handle, Instant, OrderedSlab, Shares};

use crate::collections::digest_map::{DigestMap, digest_map};
use crate::id::Term;
use crate::log::entry::RequestHead;

/// How many times a follower sends a body to one leader before it stops reporting the request. The
/// second copy covers a lost datagram without waiting for the client's timeout.
const SENDS_MAX: u8 = 2;

/// Grace period after the client's deadline, because the request's entry or a ForwardIds for it may
/// still be in flight.
const DEADLINE_GRACE: Duration = Duration::from_millis(100);

/// Multiple of the age limit for which a fetched body may wait for those of earlier entries. It
/// can't wait forever, because its own entry may have been dropped.
const NEEDED_AGE_FACTOR: u32 = 10;

/// Limits of an [`UnorderedSet`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnorderedLimits {
    /// Maximum number of requests.
    pub count_max: usize,
    /// Maximum total size of the bodies, in bytes.
    pub bytes_max: usize,
    /// Maximum age of a request. Exceeds the longest wait in the leader's queue plus two
    /// retransmission timeouts.
    pub age_max: Duration,
}

impl Default for UnorderedLimits {
    fn default() -> Self {
        Self {
            count_max: 65_536,
            bytes_max: 64 << 20,
            age_max: Duration::from_secs(3),
        }
    }
}

/// When a request arrived, by the receiving node's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Arrival {
    /// When the first packet reached the socket.
    pub began_at: Instant,
    /// When the request became complete.
    pub queued_at: Instant,
    /// When the client will have given up at the latest, or [`Instant::FAR_FUTURE`].
    pub deadline: Instant,
    /// Whether the client has recently seen network congestion.
    pub is_link_full: bool,
    /// Set if the client has timed out on an earlier copy.
    pub retry: Option<Retry>,
}

impl Arrival {
    /// An arrival without a deadline, for a request that didn't come directly from its client.
    pub const fn at(now: Instant) -> Self {
        Self {
            began_at: now,
            queued_at: now,
            deadline: Instant::FAR_FUTURE,
            is_link_full: false,
            retry: None,
        }
    }
}

/// A request in the unordered set.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Waiting {
    /// The request's metadata.
    pub head: RequestHead,
    /// The request's body.
    pub body: Bytes,
    /// When the request entered the set.
    pub inserted_at: Instant,
    /// Timing of the first copy.
    pub arrival: Arrival,
    /// Serial number of this insertion. Reinserting the request gives it a new one.
    pub serial: u64,
    /// Whether the request already has an entry: either we fetched the body for it, or the entry
    /// uses a different identity, as can happen behind NAT.
    pub is_ordered: bool,
    /// Whether a retransmission of the request has arrived.
    pub is_retransmitted: bool,
    is_referenced: bool,
    /// Whether another node sent us the body for a buffered Append.
    is_needed: bool,
    /// Times we've sent the body to the leader of term `send_term` since the client's last copy.
    send_count: u8,
    send_term: Term,
}

impl Waiting {
    /// Whether the leader of `term` has fetched the body so often that reporting it again is
    /// pointless.
    pub fn is_delivered(&self, term: Term) -> bool {
        self.send_term == term && self.send_count >= SENDS_MAX
    }

    fn has_expired(&self, now: Instant, age_max: Duration) -> bool {
        let is_wanted = now < self.arrival.deadline + DEADLINE_GRACE || self.is_referenced;
        now.since(self.inserted_at) >= age_max || !is_wanted
    }
}

/// Received requests that no log entry refers to yet.
#[derive(Debug)]
pub struct UnorderedSet {
    limits: UnorderedLimits,
    /// Oldest first.
    waiting: OrderedSlab<Waiting>,
    by_identity: DigestMap<Handle>,
    counts: Shares,
    bytes: Shares,
    last_serial: u64,
}

/// The unordered set is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Full;

impl UnorderedSet {
    /// Creates an empty set.
    pub fn new(limits: UnorderedLimits) -> Self {
        Self {
            limits,
            waiting: OrderedSlab::default(),
            by_identity: digest_map(),
            counts: Shares::default(),
            bytes: Shares::default(),
            last_serial: 0,
        }
    }

    /// Inserts a request that isn't in the set yet, and returns its [`Waiting::serial`].
    ///
    /// Fails if this would exceed a limit, or the client key's share of one.
    pub fn insert(
        &mut self,
        now: Instant,
        arrival: Arrival,
        head: &RequestHead,
        body: Bytes,
    ) -> Result<u64, Full> {
        let fits = self.counts.admits(head.key, 1, self.limits.count_max)
            && self
                .bytes
                .admits(head.key, body.len(), self.limits.bytes_max);
        if !fits {
            return Err(Full);
        }

        let waiting = self.admit(now, arrival, head, body);
        let handle = self.waiting.push_back(waiting);
        let replaced = self.by_identity.insert(head.identity, handle);
        verify!(
            replaced.is_none(),
            "the caller has checked that the request is not in the set"
        );
        Ok(self.last_serial)
    }

    /// Reinserts a request at the front after its entry was overwritten. Bypasses the limits, since
    /// the leader's window already bounds such requests.
    pub fn put_back(&mut self, arrived_at: Instant, head: RequestHead, body: Bytes) {
        if self.contains(&head.identity) {
            return;
        }

        let waiting = self.admit(arrived_at, Arrival::at(arrived_at), &head, body);
        let handle = self.waiting.push_front(waiting);
        self.by_identity.insert(head.identity, handle);
    }

    /// Inserts a request that a buffered Append is waiting for. Bypasses the limits, since the
    /// reorder buffer already bounds such requests.
    pub fn insert_needed(&mut self, now: Instant, head: RequestHead, body: Bytes) {
        if self.contains(&head.identity) {
            return;
        }

        let waiting = Waiting {
            is_ordered: true,
            is_needed: true,
            ..self.admit(now, Arrival::at(now), &head, body)
        };
        let handle = self.waiting.push_back(waiting);
        self.by_identity.insert(head.identity, handle);
    }

    #[inline(always)]
    fn admit(
        &mut self,
        inserted_at: Instant,
        arrival: Arrival,
        head: &RequestHead,
        body: Bytes,
    ) -> Waiting {
        self.last_serial += 1;
        self.counts.add(head.key, 1);
        self.bytes.add(head.key, body.len());

        Waiting {
            head: *head,
            body,
            inserted_at,
            arrival,
            serial: self.last_serial,
            is_ordered: false,
            is_retransmitted: false,
            is_referenced: false,
            is_needed: false,
            send_count: 0,
            send_term: 0,
        }
    }

    /// Updates a stored request from its retransmission.
    pub fn record_retransmission(&mut self, copy: &RequestHead) {
        let Some(waiting) = self.get_mut(&copy.identity) else {
            return;
        };

        // The client is still waiting for a reply, so report the request to the leader again.
        waiting.send_count = 0;
        waiting.is_retransmitted = true;

        // Since the first copy, the client may have moved or given up on other operations.
        waiting.head.client = copy.client;
        if let Some(stored) = &mut waiting.head.session
            && let Some(latest) = copy.session
        {
            stored.first_unacked = stored.first_unacked.max(latest.first_unacked);
        }
    }

    /// Marks the request, if present, as referenced by a pending Append.
    pub fn mark_referenced(&mut self, identity: &Digest) {
        if let Some(waiting) = self.get_mut(identity) {
            waiting.is_referenced = true;
        }
    }

    /// Records that the body was sent to the leader of `term`.
    pub fn record_sent(&mut self, identity: &Digest, term: Term) {
        let Some(waiting) = self.get_mut(identity) else {
            return;
        };

        waiting.send_count = if waiting.send_term == term {
            waiting.send_count.saturating_add(1)
        } else {
            1
        };
        waiting.send_term = term;
    }

    /// Whether the request is in the set.
    pub fn contains(&self, identity: &Digest) -> bool {
        self.by_identity.contains_key(identity)
    }

    /// Looks up a request.
    #[inline]
    pub fn get(&self, identity: &Digest) -> Option<&Waiting> {
        self.by_identity
            .get(identity)
            .map(|handle| self.waiting.get(*handle))
    }

    fn get_mut(&mut self, identity: &Digest) -> Option<&mut Waiting> {
        self.by_identity
            .get(identity)
            .map(|handle| self.waiting.get_mut(*handle))
    }

    /// Removes and returns a request.
    #[inline(always)]
    pub fn take(&mut self, identity: &Digest) -> Option<Waiting> {
        let handle = self.by_identity.remove(identity)?;
        let Waiting { head, body, .. } = self.waiting.get(handle);
        self.counts.remove(head.key, 1);
        self.bytes.remove(head.key, body.len());
        Some(self.waiting.remove(handle))
    }

    /// Records that the request was ordered under a different identity, and returns its previous
    /// state. See docs/internals/protocol/networks.md#clients-behind-nat.
    ///
    /// Unless its body is empty, the request is kept because a later entry may still refer to
    /// `identity`. It also stays in the leader's queue; otherwise the leader would ignore its
    /// retransmissions without ever ordering it.
    pub fn mark_ordered(&mut self, identity: &Digest) -> Option<Waiting> {
        let waiting = self.get_mut(identity)?;
        if waiting.body.is_empty() {
            return self.take(identity);
        }

        let previous = waiting.clone();
        waiting.is_ordered = true;
        waiting.is_referenced = true;
        Some(previous)
    }

    /// Calls [`Self::expire_older`] with the configured age limit.
    pub fn expire(&mut self, now: Instant) -> usize {
        self.expire_older(now, self.limits.age_max)
    }

    /// Like [`Self::expire`], but gives the bodies from [`Self::insert_needed`] more time.
    pub fn expire_unneeded(&mut self, now: Instant) -> usize {
        let age_max = self.limits.age_max;
        self.evict_expired(now, age_max, age_max.saturating_mul(NEEDED_AGE_FACTOR))
    }

    /// Evicts requests from the front while they are older than `age_max` or abandoned by their
    /// client. Returns the number evicted.
    ///
    /// A burst of abandoned requests would otherwise fill the set and force followers to fetch
    /// every body for 3 s.
    pub fn expire_older(&mut self, now: Instant, age_max: Duration) -> usize {
        self.evict_expired(now, age_max, age_max)
    }

    fn evict_expired(&mut self, now: Instant, age_max: Duration, needed_max: Duration) -> usize {
        let expired: Vec<Digest> = self
            .in_arrival_order()
            .take_while(|waiting| waiting.has_expired(now, age_max))
            .filter(|waiting| !waiting.is_needed || waiting.has_expired(now, needed_max))
            .map(|waiting| waiting.head.identity)
            .collect();
        for identity in &expired {
            self.take(identity);
        }
        expired.len()
    }

    /// All requests, oldest first.
    pub fn in_arrival_order(&self) -> impl Iterator<Item = &Waiting> {
        self.waiting.iter()
    }

    /// Number of requests.
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Total size of the bodies, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.total()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_at_the_limit_and_one_past_it() {
        let mut set = UnorderedSet::new(UnorderedLimits {
            count_max: 2,
            ..UnorderedLimits::default()
        });
        assert_eq!(insert(&mut set, 1, 0), Ok(()));
        assert_eq!(insert(&mut set, 2, 0), Ok(()));
        assert_eq!(insert(&mut set, 3, 0), Err(Full));
        set.take(&Digest(1));
        assert_eq!(insert(&mut set, 3, 0), Ok(()));
    }

    #[test]
    fn bytes_at_the_limit_and_one_past_it() {
        let mut set = UnorderedSet::new(UnorderedLimits {
            bytes_max: 8,
            ..UnorderedLimits::default()
        });
        assert_eq!(insert(&mut set, 1, 0), Ok(()));
        assert_eq!(insert(&mut set, 2, 0), Ok(()));
        assert_eq!(set.bytes(), 8);
        assert_eq!(insert(&mut set, 3, 0), Err(Full));
    }

    #[test]
    fn age_at_the_limit_and_just_before() {
        let mut set = UnorderedSet::new(UnorderedLimits {
            age_max: Duration::from_nanos(10),
            ..Default::default()
        });
        insert(&mut set, 1, 0).unwrap();
        insert(&mut set, 2, 5).unwrap();

        assert_eq!(set.expire(Instant::from_nanos(9)), 0);
        assert_eq!(set.expire(Instant::from_nanos(10)), 1);
        assert!(set.contains(&Digest(2)));
    }

    #[test]
    fn a_needed_body_outlives_later_requests_for_a_limited_time() {
        let mut set = UnorderedSet::new(UnorderedLimits {
            age_max: Duration::from_nanos(10),
            ..Default::default()
        });
        set.insert_needed(Instant::ZERO, RequestHead::NONE, Bytes::new());
        insert(&mut set, 1, 5).unwrap();

        assert_eq!(
            [14, 15, 99, 100].map(|nanos| set.expire_unneeded(Instant::from_nanos(nanos))),
            [0, 1, 0, 1]
        );
    }

    #[test]
    fn a_request_that_was_given_up_leaves_early() {
        let mut set = UnorderedSet::new(UnorderedLimits::default());
        let deadline = Instant::from_nanos(7);
        let arrival = Arrival {
            deadline,
            ..Arrival::at(Instant::ZERO)
        };
        set.insert(Instant::ZERO, arrival, &RequestHead::NONE, Bytes::new())
            .unwrap();

        assert_eq!(
            [deadline, deadline + DEADLINE_GRACE].map(|now| set.expire(now)),
            [0, 1]
        );
    }

    #[test]
    fn a_returned_request_keeps_its_place_in_the_arrival_order() {
        let mut set = UnorderedSet::new(UnorderedLimits::default());
        for id in 1..=4 {
            insert(&mut set, id, id as u64).unwrap();
        }

        let first = set.take(&Digest(1)).unwrap();
        insert(&mut set, 5, 5).unwrap();
        set.put_back(first.inserted_at, first.head, first.body);
        assert_eq!(order(&set), [1, 2, 3, 4, 5]);

        set.take(&Digest(2));
        insert(&mut set, 2, 6).unwrap();
        assert_eq!(order(&set), [1, 3, 4, 5, 2]);
    }

    #[test]
    fn a_request_with_an_entry_under_another_identity_keeps_its_stay() {
        let mut set = UnorderedSet::new(UnorderedLimits::default());
        insert(&mut set, 1, 0).unwrap();
        let before = set.mark_ordered(&Digest(1)).unwrap();
        let after = set.get(&Digest(1)).unwrap();
        assert!(after.serial == before.serial && after.is_ordered);
    }

    fn insert(set: &mut UnorderedSet, id: u128, at: u64) -> Result<(), Full> {
        let head = RequestHead {
            identity: Digest(id),
            body_len: 4,
            ..RequestHead::NONE
        };
        set.insert(
            Instant::from_nanos(at),
            Arrival::at(Instant::from_nanos(at)),
            &head,
            Bytes::from_static(b"body"),
        )
        .map(|_| ())
    }

    fn order(set: &UnorderedSet) -> Vec<u128> {
        set.in_arrival_order()
            .map(|waiting| waiting.head.identity.0)
            .collect()
    }
}
