//! Best-effort deduplication of sessionless requests before they are ordered.
//!
//! A client without a session sends no sequence numbers by which to recognize a duplicate. Instead,
//! every node remembers the sessionless writes that were ordered recently, so that neither the
//! current leader nor its successor orders a late copy again. Duplicates that do reach the log are
//! executed, so exactly-once semantics still require a session
//! (docs/internals/protocol/sessions.md).
//!
//! A new request with the same RPC id and body looks like a duplicate and gets no reply. Reads are
//! safe to execute twice, so they aren't remembered.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use r2p2::{Address, Digest, Instant};

use crate::collections::digest_map::{DigestMap, digest_map};
use crate::log::entry::Entry;

/// How long a follower expects the client's datagram for a read whose entry arrived first.
const LATE_COPY_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of such reads. An evicted one may be executed again.
const LATE_COPIES_MAX: usize = 4096;

/// Limits of a [`SessionlessDedup`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionlessDedupLimits {
    /// A write is forgotten after this many newer requests from the same IP address (R in the
    /// protocol), before the 16-bit `rid` can wrap. Reads and other ports count too, because R2P2's
    /// C client uses one counter for all of them.
    pub newer_max: u64,
    /// How long a write is remembered (T in the protocol). This exceeds the unordered set's age
    /// limit, so that duplicates waiting there are still recognized.
    pub age_max: Duration,
    /// Maximum number of remembered writes.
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

/// Recognizes duplicates of recently ordered sessionless writes.
#[derive(Debug)]
pub struct SessionlessDedup {
    limits: SessionlessDedupLimits,
    /// Maps each write to its position among its host's requests.
    write_numbers: DigestMap<u64>,
    oldest_first: VecDeque<OrderedWrite>,
    hosts: BTreeMap<IpAddr, Host>,
    expected_copies: DigestMap<Instant>,
    expected_oldest_first: VecDeque<ExpectedCopy>,
}

#[derive(Clone, Copy, Debug)]
struct OrderedWrite {
    ordered_at: Instant,
    client: Address,
    identity: Digest,
    number: u64,
}

#[derive(Debug)]
struct ExpectedCopy {
    ordered_at: Instant,
    identity: Digest,
}

#[derive(Debug, Default)]
struct Host {
    requests: u64,
    remembered: usize,
}

impl SessionlessDedup {
    /// Creates an empty table.
    pub fn new(limits: SessionlessDedupLimits) -> Self {
        Self {
            limits,
            write_numbers: digest_map(),
            oldest_first: VecDeque::new(),
            hosts: BTreeMap::new(),
            expected_copies: digest_map(),
            expected_oldest_first: VecDeque::new(),
        }
    }

    /// Records a newly ordered sessionless request. Reads are only counted.
    pub fn record_ordered(&mut self, now: Instant, entry: &Entry) {
        if !entry.read_only {
            self.remember(now, entry.request.client, entry.request.identity);
        } else if let Some(host) = self.hosts.get_mut(&entry.request.client.ip()) {
            host.requests += 1;
        }
    }

    /// Records a newly ordered write.
    pub fn remember(&mut self, now: Instant, client: Address, identity: Digest) {
        let host = self.hosts.entry(client.ip()).or_default();
        host.requests += 1;
        host.remembered += 1;

        let number = host.requests;
        self.write_numbers.insert(identity, number);
        self.oldest_first.push_back(OrderedWrite {
            ordered_at: now,
            client,
            identity,
            number,
        });
        self.evict(now);
    }

    /// Whether the request duplicates a recently ordered write.
    pub fn is_duplicate(&mut self, now: Instant, client: Address, identity: &Digest) -> bool {
        self.evict(now);
        if mutated!(PlainCopyOrdered) {
            return false;
        }

        let Some(&number) = self.write_numbers.get(identity) else {
            return false;
        };
        let is_recent = self.is_recent(client, number);
        guard!("sessionless-copy-already-ordered", is_recent)
    }

    /// Records a read whose entry arrived before the client's datagram, so that a follower doesn't
    /// treat the late datagram as new and have it ordered again.
    pub fn expect_copy(&mut self, now: Instant, identity: Digest) {
        // Evict the oldest read, but keep its map entry if it was recorded again since.
        if self.expected_oldest_first.len() == LATE_COPIES_MAX
            && let Some(oldest) = self.expected_oldest_first.pop_front()
            && self.expected_copies.get(&oldest.identity) == Some(&oldest.ordered_at)
        {
            self.expected_copies.remove(&oldest.identity);
        }

        self.expected_copies.insert(identity, now);
        self.expected_oldest_first.push_back(ExpectedCopy {
            ordered_at: now,
            identity,
        });
    }

    /// Consumes a matching [`Self::expect_copy`], and returns whether there was one.
    pub fn take_expected(&mut self, now: Instant, identity: &Digest) -> bool {
        self.expected_copies
            .remove(identity)
            .is_some_and(|recorded_at| now.since(recorded_at) < LATE_COPY_TIMEOUT)
    }

    /// Forgets a request whose entry was overwritten, so that it can be ordered again.
    pub fn withdraw(&mut self, identity: &Digest) {
        self.write_numbers.remove(identity);
    }

    /// Iterates over the client, identity and age of up to `count` of the newest writes, oldest
    /// first.
    pub fn newest(
        &self,
        now: Instant,
        count: usize,
    ) -> impl Iterator<Item = (Address, Digest, Duration)> {
        let skipped = self.oldest_first.len().saturating_sub(count);
        self.oldest_first
            .iter()
            .skip(skipped)
            .filter(|write| {
                self.write_numbers.get(&write.identity) == Some(&write.number)
                    && self.is_recent(write.client, write.number)
            })
            .map(move |write| (write.client, write.identity, now.since(write.ordered_at)))
    }

    /// Number of writes remembered.
    pub fn len(&self) -> usize {
        self.oldest_first.len()
    }

    /// Whether no write is remembered.
    pub fn is_empty(&self) -> bool {
        self.oldest_first.is_empty()
    }

    /// Whether the host's `number`th request is too recent for its `rid` to have been reused.
    fn is_recent(&self, client: Address, number: u64) -> bool {
        self.hosts
            .get(&client.ip())
            .is_some_and(|host| host.requests - number < self.limits.newer_max)
    }

    /// Forgets the oldest writes until the count and age limits are met.
    fn evict(&mut self, now: Instant) {
        while let Some(&write) = self.oldest_first.front() {
            let is_within_limits = self.oldest_first.len() <= self.limits.count_max
                && now.since(write.ordered_at) < self.limits.age_max;
            if is_within_limits {
                return;
            }

            self.oldest_first.pop_front();
            if self.write_numbers.get(&write.identity) == Some(&write.number) {
                self.write_numbers.remove(&write.identity);
            }

            let ip = write.client.ip();
            if let Some(host) = self.hosts.get_mut(&ip) {
                host.remembered -= 1;
                if host.remembered == 0 {
                    self.hosts.remove(&ip);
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
        let mut dedup = SessionlessDedup::new(SessionlessDedupLimits {
            newer_max: 3,
            ..SessionlessDedupLimits::default()
        });
        for id in 1..=3 {
            dedup.remember(Instant::ZERO, CLIENT, Digest(id));
        }
        assert!(dedup.is_duplicate(Instant::ZERO, CLIENT, &Digest(1)));
        dedup.remember(Instant::ZERO, CLIENT, Digest(4));
        assert!(!dedup.is_duplicate(Instant::ZERO, CLIENT, &Digest(1)));
        assert!(dedup.is_duplicate(Instant::ZERO, CLIENT, &Digest(2)));
    }

    #[test]
    fn another_hosts_requests_do_not_count() {
        let mut dedup = SessionlessDedup::new(SessionlessDedupLimits {
            newer_max: 3,
            ..SessionlessDedupLimits::default()
        });
        dedup.remember(Instant::ZERO, CLIENT, Digest(1));
        for id in 2..=9 {
            dedup.remember(Instant::ZERO, Address::new([10, 0, 0, 2], 1), Digest(id));
        }
        assert!(dedup.is_duplicate(Instant::ZERO, CLIENT, &Digest(1)));
    }

    #[test]
    fn age_at_the_limit_and_just_before() {
        let mut dedup = SessionlessDedup::new(SessionlessDedupLimits {
            age_max: Duration::from_nanos(10),
            ..SessionlessDedupLimits::default()
        });
        dedup.remember(Instant::ZERO, CLIENT, Digest(1));
        assert!(dedup.is_duplicate(Instant::from_nanos(9), CLIENT, &Digest(1)));
        assert!(!dedup.is_duplicate(Instant::from_nanos(10), CLIENT, &Digest(1)));
        assert!(dedup.is_empty());
        assert!(dedup.hosts.is_empty());
    }

    #[test]
    fn a_withdrawn_request_can_be_ordered_again() {
        let mut dedup = SessionlessDedup::new(SessionlessDedupLimits::default());
        dedup.remember(Instant::ZERO, CLIENT, Digest(1));
        dedup.withdraw(&Digest(1));
        assert!(!dedup.is_duplicate(Instant::ZERO, CLIENT, &Digest(1)));
        dedup.remember(Instant::ZERO, CLIENT, Digest(1));
        assert!(dedup.is_duplicate(Instant::ZERO, CLIENT, &Digest(1)));
    }

    #[test]
    fn the_newest_requests_are_listed_with_their_age() {
        let mut dedup = SessionlessDedup::new(SessionlessDedupLimits::default());
        for id in 1..=4 {
            dedup.remember(Instant::from_nanos(id), CLIENT, Digest(id.into()));
        }
        dedup.withdraw(&Digest(3));
        let listed: Vec<_> = dedup.newest(Instant::from_nanos(10), 3).collect();
        let age = Duration::from_nanos;
        assert_eq!(
            listed,
            [(CLIENT, Digest(2), age(8)), (CLIENT, Digest(4), age(6))]
        );
    }

    #[test]
    fn one_copy_of_an_overtaken_read_is_expected_within_the_limits() {
        let mut dedup = SessionlessDedup::new(SessionlessDedupLimits::default());
        for id in 0..=LATE_COPIES_MAX as u128 {
            dedup.expect_copy(Instant::ZERO, Digest(id));
        }
        assert_eq!(
            [0, 1, 1].map(|id| dedup.take_expected(Instant::ZERO, &Digest(id))),
            [false, true, false]
        );
        assert!(!dedup.take_expected(Instant::ZERO + LATE_COPY_TIMEOUT, &Digest(2)));
    }

    #[test]
    fn memory_is_bounded() {
        let mut dedup = SessionlessDedup::new(SessionlessDedupLimits {
            count_max: 5,
            ..SessionlessDedupLimits::default()
        });
        for id in 0..100 {
            dedup.remember(Instant::ZERO, CLIENT, Digest(id));
        }
        assert_eq!(dedup.len(), 5);
    }
}
