//! Deduplication of sessionless requests before they are ordered.
//!
//! Every node remembers the sessionless writes that have been ordered, so that neither this leader
//! nor the next orders a late copy (docs/reference/glossary.md "identity",
//! docs/internals/protocol/sessions.md). This never influences the execution of entries. A client
//! that needs exactly-once semantics uses a session.
//!
//! A copy cannot be told from a new request with the same RPC id and body, and a new request that
//! is taken for a copy gets no reply. So a read, which may be executed twice, is never remembered.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use r2p2::{Address, Digest, Instant};

use crate::collections::digest_map::{DigestMap, digest_map};
use crate::log::entry::Entry;

/// Time for which a follower remembers a read whose log entry has arrived before the client's own
/// datagram. If the datagram arrives within this time, it counts as a duplicate and not as a new
/// request.
const OVERTAKEN_FOR: Duration = Duration::from_millis(100);
/// Maximum number of remembered reads whose log entry arrived before the client's datagram. Beyond
/// it the oldest is forgotten, and that read may be executed again.
const OVERTAKEN_MAX: usize = 4096;

/// Limits on how long, and how many, writes without a session are remembered for deduplication.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionlessDedupLimits {
    /// Deduplication forgets a write after this many newer requests from the same IP address (R in
    /// the protocol). The limit is below 65 536, where the client's 16-bit request id wraps around.
    /// The count includes reads, and requests from other ports, because R2P2's C client numbers
    /// them all with one counter.
    pub newer_max: u64,
    /// Time after which deduplication forgets a write (T in the protocol). It exceeds the time for
    /// which a node keeps a received request that has no log entry. So a late duplicate among those
    /// requests is still recognised.
    pub age_max: Duration,
    /// Maximum number of writes remembered in total.
    pub count_max: usize,
}

impl Default for SessionlessDedupLimits {
    fn default() -> Self {
        Self {
            newer_max: 16_384,
            age_max: Duration::from_secs(6),
            count_max: 1 << 20,
        }
    }
}

/// Filter for duplicate writes from clients without a session. It remembers such writes that have
/// recently got a log entry.
#[derive(Debug)]
pub struct SessionlessDedup {
    limits: SessionlessDedupLimits,
    /// Maps the digest of each remembered write to its sequence number among all requests from its
    /// client's IP address.
    known: DigestMap<u64>,
    oldest_first: VecDeque<(Instant, Address, Digest, u64)>,
    /// Request counts for each client host that has a remembered write.
    hosts: BTreeMap<IpAddr, Host>,
    /// Sessionless reads whose log entry reached this node before the client's own datagram did, by
    /// digest, with the entry's arrival time.
    overtaken: DigestMap<Instant>,
    overtaken_oldest_first: VecDeque<(Instant, Digest)>,
}

#[derive(Debug, Default)]
struct Host {
    requests: u64,
    remembered: usize,
}

impl SessionlessDedup {
    /// Creates an empty deduplication table.
    pub fn new(limits: SessionlessDedupLimits) -> Self {
        Self {
            limits,
            known: digest_map(),
            oldest_first: VecDeque::new(),
            hosts: BTreeMap::new(),
            overtaken: digest_map(),
            overtaken_oldest_first: VecDeque::new(),
        }
    }

    /// Notes that a request without a session has got the log entry `entry`. A write is remembered;
    /// a read is only counted.
    pub fn ordered(&mut self, now: Instant, entry: &Entry) {
        if !entry.read_only {
            self.remember(now, entry.request.client, entry.request.identity);
        } else if let Some(host) = self.hosts.get_mut(&entry.request.client.ip()) {
            host.requests += 1;
        }
    }

    /// Records that the write with the hash `identity` from `client` has got a log entry, so that
    /// duplicates of it can be recognised.
    pub fn remember(&mut self, now: Instant, client: Address, identity: Digest) {
        let host = self.hosts.entry(client.ip()).or_default();
        host.requests += 1;
        host.remembered += 1;
        let number = host.requests;
        self.known.insert(identity, number);
        self.oldest_first.push_back((now, client, identity, number));
        self.forget(now);
    }

    /// Whether the request with the hash `identity` is a duplicate of a recent write by `client`
    /// that already has a log entry.
    pub fn knows(&mut self, now: Instant, client: Address, identity: &Digest) -> bool {
        self.forget(now);
        !mutated!(PlainCopyOrdered)
            && self.known.get(identity).is_some_and(|number| {
                guard!(
                    "sessionless-copy-already-ordered",
                    self.is_recent(client, *number)
                )
            })
    }

    /// Notes that this follower has received a read's log entry before the client's own datagram
    /// with that read. The late datagram then counts as a duplicate. Otherwise the follower would
    /// take it for a new request, and make the leader order the read again.
    pub fn expect_copy(&mut self, now: Instant, identity: Digest) {
        if self.overtaken_oldest_first.len() == OVERTAKEN_MAX
            && let Some((at, oldest)) = self.overtaken_oldest_first.pop_front()
            && self.overtaken.get(&oldest) == Some(&at)
        {
            self.overtaken.remove(&oldest);
        }
        self.overtaken.insert(identity, now);
        self.overtaken_oldest_first.push_back((now, identity));
    }

    /// Whether this request is a read whose log entry reached this follower before the client's own
    /// datagram, as noted by [`Self::expect_copy`]. Returns true at most once for each noted read.
    pub fn take_expected(&mut self, now: Instant, identity: &Digest) -> bool {
        self.overtaken
            .remove(identity)
            .is_some_and(|at| now.since(at) < OVERTAKEN_FOR)
    }

    /// Forgets a request whose log entry another leader has overwritten, so that a retransmission
    /// is no longer treated as a duplicate.
    pub fn withdraw(&mut self, identity: &Digest) {
        self.known.remove(identity);
    }

    /// Iterates over at most `count` of the newest writes that are remembered for deduplication,
    /// oldest first. Each item is the client's address, the hash that identifies the request, and
    /// the write's age at `now`.
    pub fn newest(
        &self,
        now: Instant,
        count: usize,
    ) -> impl Iterator<Item = (Address, Digest, Duration)> {
        let skipped = self.oldest_first.len().saturating_sub(count);
        let newest = self.oldest_first.iter().skip(skipped);
        let known = newest.filter(|(_, client, identity, number)| {
            self.known.get(identity) == Some(number) && self.is_recent(*client, *number)
        });
        known.map(move |(at, client, identity, _)| (*client, *identity, now.since(*at)))
    }

    /// Number of writes remembered.
    pub fn len(&self) -> usize {
        self.oldest_first.len()
    }

    /// Whether no write is remembered.
    pub fn is_empty(&self) -> bool {
        self.oldest_first.is_empty()
    }

    /// Whether a request is so recent that the client cannot have reused its 16-bit request id.
    /// `number` is the request's position in the count of requests from the client's IP address.
    fn is_recent(&self, client: Address, number: u64) -> bool {
        self.hosts
            .get(&client.ip())
            .is_some_and(|host| host.requests - number < self.limits.newer_max)
    }

    fn forget(&mut self, now: Instant) {
        while let Some((at, client, identity, number)) = self.oldest_first.front().copied() {
            if self.oldest_first.len() <= self.limits.count_max
                && now.since(at) < self.limits.age_max
            {
                return;
            }
            self.oldest_first.pop_front();
            if self.known.get(&identity) == Some(&number) {
                self.known.remove(&identity);
            }
            if let Some(host) = self.hosts.get_mut(&client.ip()) {
                host.remembered -= 1;
                if host.remembered == 0 {
                    self.hosts.remove(&client.ip());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const CLIENT: Address = Address::v4(Ipv4Addr::LOCALHOST, 1);

    #[test]
    fn newer_requests_at_the_limit_and_one_past_it() {
        let mut memory = SessionlessDedup::new(SessionlessDedupLimits {
            newer_max: 3,
            ..SessionlessDedupLimits::default()
        });
        for id in 1..=3 {
            memory.remember(Instant::ZERO, CLIENT, Digest(id));
        }
        assert!(memory.knows(Instant::ZERO, CLIENT, &Digest(1)));
        memory.remember(Instant::ZERO, CLIENT, Digest(4));
        assert!(!memory.knows(Instant::ZERO, CLIENT, &Digest(1)));
        assert!(memory.knows(Instant::ZERO, CLIENT, &Digest(2)));
    }

    #[test]
    fn another_hosts_requests_do_not_count() {
        let mut memory = SessionlessDedup::new(SessionlessDedupLimits {
            newer_max: 3,
            ..SessionlessDedupLimits::default()
        });
        memory.remember(Instant::ZERO, CLIENT, Digest(1));
        for id in 2..=9 {
            memory.remember(Instant::ZERO, Address::new([10, 0, 0, 2], 1), Digest(id));
        }
        assert!(memory.knows(Instant::ZERO, CLIENT, &Digest(1)));
    }

    #[test]
    fn age_at_the_limit_and_just_before() {
        let mut memory = SessionlessDedup::new(SessionlessDedupLimits {
            age_max: Duration::from_nanos(10),
            ..SessionlessDedupLimits::default()
        });
        memory.remember(Instant::ZERO, CLIENT, Digest(1));
        assert!(memory.knows(Instant::from_nanos(9), CLIENT, &Digest(1)));
        assert!(!memory.knows(Instant::from_nanos(10), CLIENT, &Digest(1)));
        assert!(memory.is_empty());
        assert!(memory.hosts.is_empty());
    }

    #[test]
    fn a_withdrawn_request_can_be_ordered_again() {
        let mut memory = SessionlessDedup::new(SessionlessDedupLimits::default());
        memory.remember(Instant::ZERO, CLIENT, Digest(1));
        memory.withdraw(&Digest(1));
        assert!(!memory.knows(Instant::ZERO, CLIENT, &Digest(1)));
        memory.remember(Instant::ZERO, CLIENT, Digest(1));
        assert!(memory.knows(Instant::ZERO, CLIENT, &Digest(1)));
    }

    #[test]
    fn the_newest_requests_are_listed_with_their_age() {
        let mut memory = SessionlessDedup::new(SessionlessDedupLimits::default());
        for id in 1..=4 {
            memory.remember(Instant::from_nanos(id), CLIENT, Digest(id.into()));
        }
        memory.withdraw(&Digest(3));
        let listed: Vec<_> = memory.newest(Instant::from_nanos(10), 3).collect();
        let age = Duration::from_nanos;
        assert_eq!(
            listed,
            [(CLIENT, Digest(2), age(8)), (CLIENT, Digest(4), age(6))]
        );
    }

    #[test]
    fn one_copy_of_an_overtaken_read_is_expected_within_the_limits() {
        let mut memory = SessionlessDedup::new(SessionlessDedupLimits::default());
        (0..=OVERTAKEN_MAX as u128).for_each(|id| memory.expect_copy(Instant::ZERO, Digest(id)));
        assert_eq!(
            [0, 1, 1].map(|id| memory.take_expected(Instant::ZERO, &Digest(id))),
            [false, true, false]
        );
        assert!(!memory.take_expected(Instant::ZERO + OVERTAKEN_FOR, &Digest(2)));
    }

    #[test]
    fn memory_is_bounded() {
        let mut memory = SessionlessDedup::new(SessionlessDedupLimits {
            count_max: 5,
            ..SessionlessDedupLimits::default()
        });
        for id in 0..100 {
            memory.remember(Instant::ZERO, CLIENT, Digest(id));
        }
        assert_eq!(memory.len(), 5);
    }
}
