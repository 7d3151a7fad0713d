//! The unordered set: requests that a node has received and that have no log entry yet
//! (docs/reference/glossary.md). It is bounded in count, bytes and age.

use std::time::Duration;

use bytes::Bytes;
use r2p2::{Digest, Handle, Instant, OrderedSlab, Shares};

use crate::collections::digest_map::{DigestMap, digest_map};
use crate::id::Term;
use crate::log::entry::RequestHead;

/// Maximum number of times that a follower sends the same leader the body of a request that the
/// leader has missed (docs/internals/protocol/loss.md#missing-body). After that, the follower stops
/// reporting the request to that leader. The second copy makes up for a lost datagram, so that the
/// client need not wait for its timeout.
const SENT_MAX: u8 = 2;

/// Time for which a node still keeps a request that has no log entry, after the client has given up
/// on it. The log entry may still be in flight. So may a follower's message (ForwardIds) that tells
/// the leader of the request.
const GIVEN_UP_KEPT: Duration = Duration::from_millis(100);

/// Limits of an [`UnorderedSet`], which holds the client requests that a node has received and that
/// have no log entry yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnorderedLimits {
    /// Maximum number of requests.
    pub count_max: usize,
    /// Maximum total size in bytes of the bodies of the requests that have no log entry yet.
    pub bytes_max: usize,
    /// Maximum time for which a node keeps a request that has no log entry. It exceeds the sum of
    /// the longest wait in the leader's queue and two retransmission timeouts
    /// (docs/internals/protocol/loss.md#missing-body).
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

/// The timing of a request's arrival at a node. All times are on the clock of that node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Arrival {
    /// Time at which the request's first packet arrived in a socket.
    pub began: Instant,
    /// Time since which the request has been complete and waiting for the node to handle it.
    pub queued: Instant,
    /// Time by which the request's client has certainly given up, or [`Instant::FAR_FUTURE`].
    pub deadline: Instant,
    /// Whether the request's client has recently seen congestion in the network.
    pub is_link_full: bool,
}

impl Arrival {
    /// Creates the arrival record of a request that this node got at `now`, but not directly from
    /// the client. Such a request has no deadline.
    pub const fn at(now: Instant) -> Self {
        Self {
            began: now,
            queued: now,
            deadline: Instant::FAR_FUTURE,
            is_link_full: false,
        }
    }
}

/// A request that has no log entry yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Waiting {
    /// The request without its body.
    pub head: RequestHead,
    /// The request's body.
    pub body: Bytes,
    /// Time at which this node stored the request among those that wait for a log entry.
    pub at: Instant,
    /// The arrival times and the deadline of the request's first copy.
    pub arrival: Arrival,
    /// Serial number that the request got when it entered the set of requests without a log entry.
    /// A request that is removed and inserted again gets a new number.
    pub stay: u64,
    /// Whether a leader has already assigned the request a log entry. Either this node has fetched
    /// the body to append that entry, or the entry names the request by another hash, as can happen
    /// behind NAT.
    pub is_ordered: bool,
    /// Whether a retransmission of the request has arrived.
    pub is_retransmitted: bool,
    /// Whether this node has received, but not yet accepted, an Append with a log entry for this
    /// request. The request is then executed even if its client has given up.
    is_named: bool,
    /// Number of times that this node has forwarded the request's body to the leader since it last
    /// received the request from the client.
    sent: u8,
    /// Raft term to which the counter `sent` applies. That counter says how often this node has
    /// sent the request's body to the leader, and restarts when the term changes.
    sent_in: Term,
}

impl Waiting {
    /// Whether the leader of `term` has already fetched this request's body from this node the
    /// maximum number of times. If so, it is pointless to tell that leader again (in a ForwardIds
    /// message) that the request still lacks a log entry.
    pub fn is_delivered(&self, term: Term) -> bool {
        self.sent_in == term && self.sent >= SENT_MAX
    }
}

/// The client requests that this node has received and that the leader has not ordered yet, so that
/// no log entry refers to them.
#[derive(Debug)]
pub struct UnorderedSet {
    limits: UnorderedLimits,
    /// The requests, oldest first.
    waiting: OrderedSlab<Waiting>,
    by_identity: DigestMap<Handle>,
    counts: Shares,
    bytes: Shares,
    stays: u64,
}

/// Error: the set of requests that wait for a log entry has no room for another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Full;

impl UnorderedSet {
    /// Creates an empty set for received requests that have no log entry yet.
    pub fn new(limits: UnorderedLimits) -> Self {
        Self {
            limits,
            waiting: OrderedSlab::default(),
            by_identity: digest_map(),
            counts: Shares::default(),
            bytes: Shares::default(),
            stays: 0,
        }
    }

    /// Adds a request that is not in the set yet, and returns the serial number of this insertion
    /// (`Waiting::stay`).
    ///
    /// # Errors
    ///
    /// [`Full`] if the set would exceed its limit on requests or bytes, or the part of it allowed
    /// for the client's authentication key. The set is then unchanged.
    pub fn insert(
        &mut self,
        now: Instant,
        arrival: Arrival,
        head: &RequestHead,
        body: Bytes,
    ) -> Result<u64, Full> {
        if !self.counts.admits(head.key, 1, self.limits.count_max)
            || !self
                .bytes
                .admits(head.key, body.len(), self.limits.bytes_max)
        {
            return Err(Full);
        }
        let waiting = self.begin_stay(now, arrival, head, body);
        let replaced = self
            .by_identity
            .insert(head.identity, self.waiting.push_back(waiting));
        verify!(
            replaced.is_none(),
            "the caller has checked that the request is not in the set"
        );
        Ok(self.stays)
    }

    /// Puts a request back among those waiting for a log entry, because another leader has
    /// overwritten its entry (docs/internals/protocol/elections.md#leader-dies). `at` is its
    /// original arrival time, so it is older than most other waiting requests.
    ///
    /// This ignores the set's size limits. The leader's limit on unapplied entries already bounds
    /// the number of requests that can be put back.
    pub fn put_back(&mut self, at: Instant, head: RequestHead, body: Bytes) {
        if !self.contains(&head.identity) {
            let waiting = self.begin_stay(at, Arrival::at(at), &head, body);
            self.by_identity
                .insert(head.identity, self.waiting.push_front(waiting));
        }
    }

    /// Adds a request for which a received Append is already waiting in the follower's reorder
    /// buffer. This set's size limits do not apply, because that buffer already bounds the number
    /// of such requests.
    pub fn insert_needed(&mut self, now: Instant, head: RequestHead, body: Bytes) {
        if !self.contains(&head.identity) {
            let waiting = Waiting {
                is_ordered: true,
                ..self.begin_stay(now, Arrival::at(now), &head, body)
            };
            self.by_identity
                .insert(head.identity, self.waiting.push_back(waiting));
        }
    }

    /// Creates the record of a request that enters this set of requests without a log entry. Gives
    /// it a new serial number, and counts it against the limits on requests and bytes.
    #[inline(always)]
    fn begin_stay(
        &mut self,
        at: Instant,
        arrival: Arrival,
        head: &RequestHead,
        body: Bytes,
    ) -> Waiting {
        self.stays += 1;
        self.counts.add(head.key, 1);
        self.bytes.add(head.key, body.len());
        let stay = self.stays;
        Waiting {
            head: *head,
            body,
            at,
            arrival,
            stay,
            is_ordered: false,
            is_retransmitted: false,
            is_named: false,
            sent: 0,
            sent_in: 0,
        }
    }

    /// Records `copy`, a retransmission of a request that is still waiting for a log entry. Updates
    /// the stored request with the copy's client address and first unacknowledged sequence number.
    /// Since the first transmission, the client may have moved, or given up other operations.
    pub fn note_copy(&mut self, copy: &RequestHead) {
        let Some(Waiting {
            head,
            sent,
            is_retransmitted,
            ..
        }) = self.get_mut(&copy.identity)
        else {
            return;
        };
        // The client still has no reply, so the leader must learn of this copy too.
        (*sent, *is_retransmitted) = (0, true);
        // The client may have moved.
        head.client = copy.client;
        if let (Some(known), Some(copy)) = (&mut head.session, copy.session) {
            known.first_unacked = known.first_unacked.max(copy.first_unacked);
        }
    }

    /// Marks the stored request with the hash `identity` as needed by an Append that this node has
    /// received but not yet added to its log. Does nothing if no such request is stored.
    pub fn note_named(&mut self, identity: &Digest) {
        self.get_mut(identity)
            .into_iter()
            .for_each(|waiting| waiting.is_named = true);
    }

    /// Notes that this node has sent the body of a request to the leader of `term`.
    pub fn note_sent(&mut self, identity: &Digest, term: Term) {
        let Some(waiting) = self.get_mut(identity) else {
            return;
        };
        waiting.sent = if waiting.sent_in == term {
            waiting.sent.saturating_add(1)
        } else {
            1
        };
        waiting.sent_in = term;
    }

    /// Whether the request is in the set.
    pub fn contains(&self, identity: &Digest) -> bool {
        self.by_identity.contains_key(identity)
    }

    /// Returns the request with the hash `identity`, if it is among the requests that wait for a
    /// log entry.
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

    /// Removes and returns the request, because it has a log entry now.
    #[inline(always)]
    pub fn take(&mut self, identity: &Digest) -> Option<Waiting> {
        let handle = self.by_identity.remove(identity)?;
        let Waiting { head, body, .. } = self.waiting.get(handle);
        self.counts.remove(head.key, 1);
        self.bytes.remove(head.key, body.len());
        Some(self.waiting.remove(handle))
    }

    /// Records that the request stored under the hash `identity` has got a log entry under a
    /// different hash. That can happen behind NAT
    /// (docs/internals/protocol/networks.md#clients-behind-nat). Returns the request as it was
    /// stored before this call.
    ///
    /// A request with an empty body is removed. Any other request is kept and marked as having an
    /// entry, because a later entry may refer to it by `identity`. It also stays in the leader's
    /// queue of requests that await an entry. Otherwise the leader would ignore all its
    /// retransmissions without ever appending it to the log.
    pub fn settle(&mut self, identity: &Digest) -> Option<Waiting> {
        let waiting = self.get_mut(identity)?;
        if waiting.body.is_empty() {
            return self.take(identity);
        }
        let before = waiting.clone();
        (waiting.is_ordered, waiting.is_named) = (true, true);
        Some(before)
    }

    /// Removes requests older than the limit. Returns how many.
    pub fn expire(&mut self, now: Instant) -> usize {
        self.expire_older(now, self.limits.age_max)
    }

    /// Removes waiting requests, oldest first, while they are older than `age_max` or abandoned. A
    /// request is abandoned `GIVEN_UP_KEPT` after its client has given up, unless a received entry
    /// names it. Returns the number removed.
    ///
    /// Without this, a burst of abandoned requests would fill the set of requests that wait for a
    /// log entry. Followers would then have to fetch every request body for 3 s.
    pub fn expire_older(&mut self, now: Instant, age_max: Duration) -> usize {
        let mut expired = 0;
        while let Some(oldest) = self.oldest() {
            let is_wanted = now < oldest.arrival.deadline + GIVEN_UP_KEPT || oldest.is_named;
            if now.since(oldest.at) < age_max && is_wanted {
                break;
            }
            let identity = oldest.head.identity;
            self.take(&identity);
            expired += 1;
        }
        expired
    }

    /// The oldest request.
    pub fn oldest(&self) -> Option<&Waiting> {
        self.in_arrival_order().next()
    }

    /// All requests, oldest first.
    pub fn in_arrival_order(&self) -> impl Iterator<Item = &Waiting> {
        self.waiting.iter()
    }

    /// Number of requests that this node has received and that have no log entry yet.
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Total size in bytes of the bodies of the requests that have no log entry yet.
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
            [deadline, deadline + GIVEN_UP_KEPT].map(|now| set.expire(now)),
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
        set.put_back(first.at, first.head, first.body);
        assert_eq!(order(&set), [1, 2, 3, 4, 5]);
        set.take(&Digest(2));
        insert(&mut set, 2, 6).unwrap();
        assert_eq!(order(&set), [1, 3, 4, 5, 2]);
    }

    #[test]
    fn a_request_with_an_entry_under_another_identity_keeps_its_stay() {
        let mut set = UnorderedSet::new(UnorderedLimits::default());
        insert(&mut set, 1, 0).unwrap();
        let before = set.settle(&Digest(1)).unwrap();
        let after = set.get(&Digest(1)).unwrap();
        assert!(after.stay == before.stay && after.is_ordered);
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
