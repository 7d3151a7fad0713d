//! Retrieval of missing request bodies from other nodes (protocol.md §7.1): when to ask, and which
//! node.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::{Digest, Instant};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::collections::digest_map::{DigestMap, digest_map};
use crate::id::{LogIndex, MemberId};
use crate::message::{Fetch, FetchItem};

/// Limits and timeouts of a [`Fetcher`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FetchLimits {
    /// F: maximum number of bodies requested at a time. Further ones wait.
    pub in_flight_max: usize,
    /// Maximum number of missing bodies. Further ones are fetched when the leader retransmits their
    /// Append.
    pub wanted_max: usize,
    /// Time before a body counts as missing. Its datagram may still be in a receive queue of this
    /// host.
    pub patience: Duration,
    /// Time before another node is asked. It doubles with each request, up to `retry_max`.
    pub retry_min: Duration,
    /// Maximum time between two requests for one body.
    pub retry_max: Duration,
}

impl Default for FetchLimits {
    fn default() -> Self {
        Self {
            in_flight_max: 256,
            wanted_max: 4096,
            patience: Duration::from_micros(200),
            retry_min: Duration::from_millis(2),
            retry_max: Duration::from_millis(50),
        }
    }
}

/// Number of requests for a body before the fetcher gives up, because all nodes that had the body
/// may have failed. If the body is still needed, the leader retransmits the Append and it is
/// requested again.
const ROUNDS_MAX: u32 = 8;

/// Maximum number of items per Fetch, so that it fits a datagram.
const ITEMS_PER_FETCH: usize = 50;

/// The bodies that this node needs and does not have.
#[derive(Debug)]
pub struct Fetcher {
    limits: FetchLimits,
    wanted: DigestMap<Wanted>,
    /// Bodies not requested yet, by the time of their first request.
    first: BTreeMap<(Instant, u64), Digest>,
    /// Bodies whose first request is due but waits for others in flight. The first in the log is
    /// requested first: no entry after it can be accepted, and other nodes keep bodies only for a
    /// limited time.
    waiting: BTreeMap<(LogIndex, u64), Digest>,
    /// Bodies in flight, by the time of their next request. These never wait for room, otherwise a
    /// lost answer could occupy a place in flight for ever.
    again: BTreeMap<(Instant, u64), Digest>,
    ticket: u64,
    rng: SmallRng,
}

#[derive(Debug)]
struct Wanted {
    index: LogIndex,
    /// Time of the next request, and a number that orders equal times.
    due: (Instant, u64),
    asked: u32,
    ask_first: Option<MemberId>,
    last_asked: Option<MemberId>,
}

impl Fetcher {
    /// Creates a fetcher with nothing to fetch.
    pub fn new(limits: FetchLimits, seed: u64) -> Self {
        Self {
            limits,
            wanted: digest_map(),
            first: BTreeMap::new(),
            waiting: BTreeMap::new(),
            again: BTreeMap::new(),
            ticket: 0,
            rng: SmallRng::seed_from_u64(seed),
        }
    }

    /// Records that the body of `identity` is missing. Returns false if too many are missing
    /// already.
    ///
    /// `index` is the position of its entry in the log (0 if unknown), and `ask_first` a node known
    /// to have the body.
    pub fn want(&mut self, now: Instant, identity: Digest, index: LogIndex, ask_first: Option<MemberId>) -> bool {
        if let Some(wanted) = self.wanted.get_mut(&identity) {
            let waits = self.waiting.remove(&wanted.place()).is_some();
            wanted.index = wanted.index.max(index);
            if waits {
                self.waiting.insert(wanted.place(), identity);
            }
            return true;
        }
        if self.wanted.len() >= self.limits.wanted_max {
            return false;
        }
        let patience = if ask_first.is_some() { Duration::ZERO } else { self.limits.patience };
        self.ticket += 1;
        let due = (now + patience, self.ticket);
        self.first.insert(due, identity);
        self.wanted.insert(identity, Wanted { index, due, asked: 0, ask_first, last_asked: None });
        true
    }

    /// Stops fetching a body, because it has arrived or is not needed any longer. Returns whether
    /// it was wanted.
    pub fn done(&mut self, identity: &Digest) -> bool {
        // Called for every request, and a body is hardly ever missing. This check saves the hash
        // lookup.
        if self.wanted.is_empty() {
            return false;
        }
        let Some(wanted) = self.wanted.remove(identity) else { return false };
        self.first.remove(&wanted.due);
        self.waiting.remove(&wanted.place());
        self.again.remove(&wanted.due);
        true
    }

    /// Handles the answer that a node does not have the body: the next node is asked without
    /// waiting for the timeout.
    pub fn not_there(&mut self, now: Instant, identity: &Digest) {
        // Only in the first three rounds. If no node seems to have the body, the retry timeout
        // applies again.
        if let Some(wanted) = self.wanted.get_mut(identity)
            && (1..4).contains(&wanted.asked)
        {
            self.again.remove(&wanted.due);
            self.ticket += 1;
            wanted.due = (now, self.ticket);
            self.again.insert(wanted.due, *identity);
        }
    }

    /// Handles the answer that `by` lacks a body. Stops fetching it if the Hint came from `by`. A
    /// follower that still has the request sends another Hint.
    pub fn withdraw(&mut self, by: MemberId, identity: &Digest) {
        if self.wanted.get(identity).is_some_and(|wanted| wanted.ask_first == Some(by)) {
            self.done(identity);
        }
    }

    /// Whether this body is being fetched.
    pub fn wants(&self, identity: &Digest) -> bool {
        self.wanted.contains_key(identity)
    }

    /// Stops fetching all bodies.
    pub fn clear(&mut self) {
        self.wanted.clear();
        self.first.clear();
        self.waiting.clear();
        self.again.clear();
    }

    /// Time at which to call [`Fetcher::ask`].
    pub fn next_due(&self) -> Option<Instant> {
        let again = self.again.first_key_value().map(|((at, _), _)| *at);
        let first = self.first.first_key_value().map(|((at, _), _)| *at);
        let waiting = self.waiting.first_key_value().and_then(|(_, identity)| self.wanted.get(identity));
        let new = first.into_iter().chain(waiting.map(|wanted| wanted.due.0)).filter(|_| self.has_room());
        again.into_iter().chain(new).min()
    }

    /// Returns the requests to send now, each with the peer to ask.
    pub fn ask(&mut self, now: Instant, peers: &[MemberId]) -> Vec<(MemberId, Fetch)> {
        let mut requests: BTreeMap<MemberId, Vec<FetchItem>> = BTreeMap::new();
        if peers.is_empty() {
            // If a body is still needed later, the caller reports it as missing again.
            self.clear();
            return Vec::new();
        }
        // All first requests of a round go to the same peer, which makes one Fetch and one answer
        // instead of many.
        let offset = self.rng.random_range(0..peers.len());
        while let Some(first) = self.first.first_entry().filter(|first| first.key().0 <= now) {
            let identity = first.remove();
            if let Some(wanted) = self.wanted.get(&identity) {
                self.waiting.insert(wanted.place(), identity);
            }
        }
        while let Some(identity) = self.pop_due(now) {
            let Some(wanted) = self.wanted.get_mut(&identity) else { continue };
            if wanted.asked == ROUNDS_MAX {
                self.wanted.remove(&identity);
                continue;
            }
            let peer = match wanted.ask_first.filter(|_| wanted.asked == 0) {
                Some(peer) if peers.contains(&peer) => peer,
                _ => next_peer(peers, offset, wanted.last_asked),
            };
            wanted.asked += 1;
            wanted.last_asked = Some(peer);
            requests.entry(peer).or_default().push(FetchItem { index: wanted.index, identity });
            let retry = (self.limits.retry_min * 2u32.pow(wanted.asked.min(6) - 1)).min(self.limits.retry_max);
            let jitter = retry.mul_f64(self.rng.random_range(0.0..0.5));
            self.ticket += 1;
            wanted.due = (now + retry + jitter, self.ticket);
            self.again.insert(wanted.due, identity);
        }
        let fetches = requests.into_iter().flat_map(|(peer, items)| {
            let chunks: Vec<Vec<FetchItem>> = items.chunks(ITEMS_PER_FETCH).map(<[FetchItem]>::to_vec).collect();
            chunks.into_iter().map(move |items| (peer, Fetch { items }))
        });
        fetches.collect()
    }

    /// Number of missing bodies.
    pub fn len(&self) -> usize {
        self.wanted.len()
    }

    /// Number of bodies requested and not yet received.
    pub fn in_flight(&self) -> usize {
        self.again.len()
    }

    /// Whether no body is missing.
    pub fn is_empty(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Whether one more body may be requested.
    fn has_room(&self) -> bool {
        self.again.len() < self.limits.in_flight_max
    }

    fn pop_due(&mut self, now: Instant) -> Option<Digest> {
        if let Some(again) = self.again.first_entry().filter(|again| again.key().0 <= now) {
            return Some(again.remove());
        }
        if self.has_room() { self.waiting.pop_first().map(|(_, identity)| identity) } else { None }
    }
}

impl Wanted {
    /// Position among the waiting bodies: by log index, and after all others if the index is
    /// unknown.
    fn place(&self) -> (LogIndex, u64) {
        (self.index.checked_sub(1).unwrap_or(LogIndex::MAX), self.due.1)
    }
}

fn next_peer(peers: &[MemberId], offset: usize, last: Option<MemberId>) -> MemberId {
    let at = match last.and_then(|last| peers.iter().position(|peer| *peer == last)) {
        Some(last) => last + 1,
        None => offset,
    };
    peers[at % peers.len()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, NodeId};

    /// All other nodes have left the group.
    #[test]
    fn without_peers_nothing_is_fetched() {
        let mut fetcher = Fetcher::new(FetchLimits::default(), 1);
        assert!(fetcher.want(Instant::ZERO, Digest(1), 0, None));
        assert!(fetcher.next_due().is_some());
        assert!(fetcher.ask(Instant::FAR_FUTURE, &[]).is_empty());
        assert_eq!((fetcher.next_due(), fetcher.len()), (None, 0));
    }

    #[test]
    fn asks_a_peer_after_a_delay_and_then_another_peer() {
        let mut fetcher = Fetcher::new(FetchLimits::default(), 1);
        assert!(fetcher.want(Instant::ZERO, Digest(1), 9, None));
        assert!(fetcher.ask(Instant::ZERO, &peers()).is_empty());
        let due = fetcher.next_due().unwrap();
        assert_eq!(due, Instant::ZERO + FetchLimits::default().patience);
        let first = fetcher.ask(due, &peers());
        assert_eq!(first.len(), 1);
        assert_eq!(first[0].1.items, [FetchItem { index: 9, identity: Digest(1) }]);
        let due = fetcher.next_due().unwrap();
        let second = fetcher.ask(due, &peers());
        assert_ne!(first[0].0, second[0].0);
        assert!(fetcher.done(&Digest(1)));
        assert_eq!(fetcher.next_due(), None);
        assert!(fetcher.is_empty());
    }

    #[test]
    fn a_negative_answer_makes_it_ask_the_next_peer_at_once() {
        let mut fetcher = Fetcher::new(FetchLimits::default(), 1);
        fetcher.want(Instant::ZERO, Digest(1), 9, Some(peers()[1]));
        let first = fetcher.ask(Instant::ZERO, &peers());
        assert_eq!(first[0].0, peers()[1]);
        fetcher.not_there(Instant::ZERO, &Digest(1));
        let second = fetcher.ask(Instant::ZERO, &peers());
        assert_eq!(second[0].0, peers()[0]);
    }

    #[test]
    fn requests_in_flight_at_the_limit_and_one_past_it() {
        let limits = FetchLimits { in_flight_max: 2, patience: Duration::ZERO, ..FetchLimits::default() };
        let mut fetcher = Fetcher::new(limits, 1);
        for id in 1..=3 {
            fetcher.want(Instant::ZERO, Digest(id), 0, None);
        }
        let asked: usize = fetcher.ask(Instant::ZERO, &peers()).iter().map(|(_, fetch)| fetch.items.len()).sum();
        assert_eq!(asked, 2);
        let retry = fetcher.next_due().expect("a body in flight is requested again although another waits");
        assert!(retry > Instant::ZERO);
        assert!(!fetcher.ask(retry, &peers()).is_empty());
        fetcher.done(&Digest(1));
        assert_eq!(fetcher.next_due(), Some(Instant::ZERO));
        assert_eq!(fetcher.ask(Instant::ZERO, &peers()).len(), 1);
    }

    /// Entries later in the log cannot be accepted before earlier ones.
    #[test]
    fn bodies_are_requested_in_log_order() {
        let limits = FetchLimits { in_flight_max: 1, patience: Duration::ZERO, ..FetchLimits::default() };
        let mut fetcher = Fetcher::new(limits, 1);
        for (id, index) in [(1, 0), (5, 0), (2, 8), (3, 7), (4, 9)] {
            fetcher.want(Instant::ZERO, Digest(id), index, None);
        }
        let mut next = || {
            let fetches = fetcher.ask(Instant::ZERO, &peers());
            let asked = fetches.first()?.1.items[0].identity;
            // The index of a waiting body becomes known.
            if asked == Digest(3) {
                fetcher.want(Instant::ZERO, Digest(1), 10, None);
            }
            fetcher.done(&asked);
            Some(asked.0)
        };
        assert_eq!([(); 6].map(|()| next()), [Some(3), Some(2), Some(4), Some(1), Some(5), None]);
    }

    #[test]
    fn a_body_that_no_node_has_is_given_up() {
        let limits = FetchLimits { in_flight_max: 1, patience: Duration::ZERO, ..FetchLimits::default() };
        let mut fetcher = Fetcher::new(limits, 1);
        fetcher.want(Instant::ZERO, Digest(1), 0, None);
        fetcher.want(Instant::ZERO, Digest(2), 0, None);
        let mut asked = Vec::new();
        while let Some(due) = fetcher.next_due() {
            asked.extend(fetcher.ask(due, &peers()).into_iter().flat_map(|(_, fetch)| fetch.items));
        }
        assert!(fetcher.is_empty());
        for id in [1, 2] {
            let rounds = asked.iter().filter(|item| item.identity == Digest(id)).count();
            assert_eq!(rounds, ROUNDS_MAX as usize);
        }
    }

    #[test]
    fn missing_bodies_at_the_limit_and_one_past_it() {
        let mut fetcher = Fetcher::new(FetchLimits { wanted_max: 2, ..FetchLimits::default() }, 1);
        assert!(fetcher.want(Instant::ZERO, Digest(1), 0, None));
        assert!(fetcher.want(Instant::ZERO, Digest(2), 0, None));
        assert!(!fetcher.want(Instant::ZERO, Digest(3), 0, None));
        assert!(fetcher.want(Instant::ZERO, Digest(2), 0, None), "already wanted");
    }

    fn peers() -> [MemberId; 2] {
        [2, 3].map(|node| MemberId::new(NodeId(node), Incarnation(1)))
    }
}
