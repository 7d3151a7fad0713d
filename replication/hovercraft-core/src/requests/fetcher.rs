//! Retrieval of missing request bodies from other nodes (protocol.md §7.1): when to ask, and which
//! node.
//!
//! The bodies in flight share one window. Each node has its own timeout, and near nodes are asked
//! first.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::congestion::PathDelay;
use r2p2::{Digest, Instant};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::collections::digest_map::{DigestMap, digest_map};
use crate::flow::{FLOW_BYTES_MAX, Flow, Queueing, RoundTrip};
use crate::id::{LogIndex, MemberId};
use crate::log::entry::{HEAD_LEN, RequestHead};
use crate::message::{Fetch, FetchItem};

/// Limits and timeouts of a [`Fetcher`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FetchLimits {
    /// F: maximum number of bodies requested at a time, however large the window is. Further ones
    /// wait.
    pub in_flight_max: usize,
    /// Maximum number of missing bodies. Further ones are fetched when the leader retransmits their
    /// Append.
    pub wanted_max: usize,
    /// Time before a body counts as missing. Its datagram may still be in a receive queue of this
    /// host.
    pub patience: Duration,
    /// Minimum time before another node is asked. It doubles with each request, up to `retry_max`.
    pub retry_min: Duration,
    /// Maximum time between two requests for a short body, unless two round trips take longer.
    pub retry_max: Duration,
}

impl FetchLimits {
    /// Time between two requests for a short body, after so many `earlier` ones.
    fn retry(&self, earlier: usize) -> Duration {
        (self.retry_min * (1 << earlier)).min(self.retry_max)
    }
}

impl Default for FetchLimits {
    fn default() -> Self {
        Self {
            in_flight_max: 4096,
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
const ROUNDS_MAX: usize = 8;

/// Maximum number of items per Fetch, so that it fits a datagram.
const ITEMS_PER_FETCH: usize = 50;

/// Length in bytes that the window assumes for a body that is known only by a Hint.
const HINTED_LEN: usize = 1024;

/// Returns the factor by which the waits for a body of `len` bytes are longer. Its client may be
/// repeating a few packets, and a needless copy would occupy a narrow link for long.
pub fn slowness(len: usize) -> u32 {
    len.div_ceil(4096).clamp(1, 16) as u32
}

/// A body that this node needs, and what is known about it.
#[derive(Clone, Copy, Debug)]
pub struct Missing {
    identity: Digest,
    /// Index of its entry; 0 if there is none.
    index: LogIndex,
    /// Number of bytes that it takes in an answer.
    len: usize,
    /// A node that is known to have it.
    ask_first: Option<MemberId>,
}

impl Missing {
    /// The body of the entry at `index`.
    pub fn of_entry(head: &RequestHead, index: LogIndex) -> Self {
        Self { identity: head.identity, index, len: HEAD_LEN + head.body_len as usize, ask_first: None }
    }

    /// The body of a request at which the follower `by` has hinted.
    pub fn of_hint(identity: Digest, by: MemberId) -> Self {
        Self { identity, index: 0, len: HINTED_LEN, ask_first: Some(by) }
    }

    /// Identity of the request.
    pub fn identity(&self) -> Digest {
        self.identity
    }
}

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
    flow: Flow,
    /// The members that were asked.
    sources: BTreeMap<MemberId, Source>,
    ticket: u64,
    rng: SmallRng,
}

#[derive(Debug)]
struct Wanted {
    index: LogIndex,
    /// Time of the next request, and a number that orders equal times.
    due: (Instant, u64),
    len: usize,
    ask_first: Option<MemberId>,
    /// The node that each request went to, and its time.
    asked: Vec<(MemberId, Instant)>,
    /// Timeout of the node that was asked last; `None` if it has answered that it lacks the body.
    timeout: Option<Duration>,
}

/// The path to a member.
#[derive(Debug)]
struct Source {
    round_trip: RoundTrip,
    delay: PathDelay,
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
            flow: Flow::new(FLOW_BYTES_MAX),
            sources: BTreeMap::new(),
            ticket: 0,
            rng: SmallRng::seed_from_u64(seed),
        }
    }

    /// Records that a body is missing. Returns false if too many are missing already.
    pub fn want(&mut self, now: Instant, Missing { identity, index, len, ask_first }: Missing) -> bool {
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
        let patience = if ask_first.is_some() { Duration::ZERO } else { self.limits.patience * slowness(len) };
        self.ticket += 1;
        let due = (now + patience, self.ticket);
        self.first.insert(due, identity);
        self.wanted.insert(identity, Wanted { index, due, len, ask_first, asked: Vec::new(), timeout: None });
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
        let Some(wanted) = self.remove(identity) else { return false };
        self.flow.forget(wanted.len_in_flight());
        true
    }

    /// Stops fetching a body that the node `from` has sent, and adapts the window and that node's
    /// timeout. Returns whether the body was wanted.
    pub fn received(&mut self, now: Instant, from: MemberId, identity: &Digest) -> bool {
        let Some(wanted) = self.remove(identity) else { return false };
        let mut times = wanted.asked.iter().filter(|(peer, _)| *peer == from).map(|(_, at)| *at);
        let Some((sent, source)) = times.next().zip(self.sources.get_mut(&from)) else {
            self.flow.forget(wanted.len_in_flight());
            return true;
        };
        let was_repeated = times.next().is_some();
        source.round_trip.answered(now.since(sent), was_repeated);
        let queue =
            if was_repeated { Queueing::Begun } else { Queueing::observe(&mut source.delay, now, now.since(sent)) };
        self.flow.arrived(now, sent, wanted.len, queue);
        true
    }

    fn remove(&mut self, identity: &Digest) -> Option<Wanted> {
        let wanted = self.wanted.remove(identity)?;
        self.first.remove(&wanted.due);
        self.waiting.remove(&wanted.place());
        self.again.remove(&wanted.due);
        Some(wanted)
    }

    /// Handles the answer that a node does not have the body: the next node is asked without
    /// waiting for the timeout.
    pub fn not_there(&mut self, now: Instant, identity: &Digest) {
        let Some(wanted) = self.wanted.get_mut(identity) else { return };
        wanted.timeout = None;
        // Only in the first three rounds. If no node seems to have the body, the retry timeout
        // applies again. No long answer is under way, so it is the timeout of a short body.
        let due = match wanted.asked.len() {
            1..4 => now,
            rounds @ 4.. if slowness(wanted.len) > 1 && !mutated!(AbsentBodyAwaited) => {
                wanted.due.0.min(now + self.limits.retry(rounds - 1))
            }
            _ => return,
        };
        self.again.remove(&wanted.due);
        self.ticket += 1;
        wanted.due = (due, self.ticket);
        self.again.insert(wanted.due, *identity);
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
    #[expect(clippy::disallowed_methods, reason = "a sum does not depend on the order")]
    pub fn clear(&mut self) {
        self.flow.forget(self.wanted.values().map(Wanted::len_in_flight).sum());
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
        if self.wanted.is_empty() {
            return Vec::new();
        }
        // All first requests of a round go to the same peer, which makes one Fetch and one answer
        // instead of many.
        let offset = self.draw_near(peers);
        while let Some(first) = self.first.first_entry().filter(|first| first.key().0 <= now) {
            let identity = first.remove();
            if let Some(wanted) = self.wanted.get(&identity) {
                self.waiting.insert(wanted.place(), identity);
            }
        }
        while let Some(identity) = self.pop_due(now) {
            let Some(wanted) = self.wanted.get_mut(&identity) else { continue };
            let last = wanted.asked.last().copied();
            if let Some(((peer, sent), timeout)) = last.zip(wanted.timeout) {
                self.flow.lost(now, sent, wanted.len);
                self.sources.entry(peer).and_modify(|source| _ = source.round_trip.timed_out(timeout));
            }
            if wanted.asked.len() == ROUNDS_MAX {
                self.done(&identity);
                continue;
            }
            let peer = match wanted.ask_first.filter(|_| last.is_none()) {
                Some(peer) if peers.contains(&peer) => peer,
                _ => next_peer(peers, offset, last.map(|(peer, _)| peer)),
            };
            if last.is_none() {
                self.flow.sent(now, wanted.len);
            }
            let timeout = self.sources.get(&peer).map_or(self.limits.retry_min, |source| source.round_trip.timeout());
            let retry = self.limits.retry(wanted.asked.len()).saturating_mul(slowness(wanted.len)).max(timeout);
            wanted.asked.push((peer, now));
            wanted.timeout = Some(timeout);
            requests.entry(peer).or_default().push(FetchItem { index: wanted.index, identity });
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

    /// Returns the position of a random peer among those that answer about as soon as the nearest.
    /// Forgets the paths to all nodes but `peers`.
    fn draw_near(&mut self, peers: &[MemberId]) -> usize {
        let FetchLimits { retry_min, retry_max, .. } = self.limits;
        self.sources.retain(|member, _| peers.contains(member));
        let new =
            || Source { round_trip: RoundTrip::new(retry_min, retry_min, retry_max), delay: PathDelay::default() };
        let timeouts: Vec<Duration> =
            peers.iter().map(|peer| self.sources.entry(*peer).or_insert_with(new).round_trip.timeout()).collect();
        let least = timeouts.iter().copied().min().unwrap_or_default();
        let near: Vec<usize> = (0..peers.len()).filter(|at| timeouts[*at] <= least + least / 2).collect();
        near[self.rng.random_range(0..near.len())]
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
        self.again.len() < self.limits.in_flight_max && self.flow.room() > 0
    }

    fn pop_due(&mut self, now: Instant) -> Option<Digest> {
        if let Some(again) = self.again.first_entry().filter(|again| again.key().0 <= now) {
            return Some(again.remove());
        }
        if self.has_room() { self.waiting.pop_first().map(|(_, identity)| identity) } else { None }
    }
}

impl Wanted {
    /// Number of bytes that the body takes in the window now.
    fn len_in_flight(&self) -> usize {
        if self.asked.is_empty() { 0 } else { self.len }
    }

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
        assert!(fetcher.want(Instant::ZERO, missing(1, 0)));
        assert!(fetcher.next_due().is_some());
        assert!(fetcher.ask(Instant::FAR_FUTURE, &[]).is_empty());
        assert_eq!((fetcher.next_due(), fetcher.len()), (None, 0));
    }

    #[test]
    fn asks_a_peer_after_a_delay_and_then_another_peer() {
        let mut fetcher = Fetcher::new(FetchLimits::default(), 1);
        assert!(fetcher.want(Instant::ZERO, missing(1, 9)));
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
        fetcher.want(Instant::ZERO, Missing::of_hint(Digest(1), peers()[1]));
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
            fetcher.want(Instant::ZERO, missing(id, 0));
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
            fetcher.want(Instant::ZERO, missing(id, index));
        }
        let mut next = || {
            let fetches = fetcher.ask(Instant::ZERO, &peers());
            let asked = fetches.first()?.1.items[0].identity;
            // The index of a waiting body becomes known.
            if asked == Digest(3) {
                fetcher.want(Instant::ZERO, missing(1, 10));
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
        fetcher.want(Instant::ZERO, missing(1, 0));
        fetcher.want(Instant::ZERO, missing(2, 0));
        let mut asked = Vec::new();
        while let Some(due) = fetcher.next_due() {
            asked.extend(fetcher.ask(due, &peers()).into_iter().flat_map(|(_, fetch)| fetch.items));
        }
        assert!(fetcher.is_empty());
        for id in [1, 2] {
            let rounds = asked.iter().filter(|item| item.identity == Digest(id)).count();
            assert_eq!(rounds, ROUNDS_MAX);
        }
    }

    #[test]
    fn missing_bodies_at_the_limit_and_one_past_it() {
        let mut fetcher = Fetcher::new(FetchLimits { wanted_max: 2, ..FetchLimits::default() }, 1);
        assert!(fetcher.want(Instant::ZERO, missing(1, 0)));
        assert!(fetcher.want(Instant::ZERO, missing(2, 0)));
        assert!(!fetcher.want(Instant::ZERO, missing(3, 0)));
        assert!(fetcher.want(Instant::ZERO, missing(2, 0)), "already wanted");
    }

    #[test]
    fn the_window_counts_bytes_and_grows_and_the_timeout_follows_the_round_trip() {
        let mut fetcher = Fetcher::new(FetchLimits { patience: Duration::ZERO, ..FetchLimits::default() }, 1);
        (1..100).for_each(|id| _ = fetcher.want(Instant::ZERO, Missing { len: 16 << 10, ..missing(id, id as u64) }));
        let (round_trip, peer) = (Duration::from_millis(60), peers()[0]);
        let flights = [0, 1, 2].map(|round| {
            let now = Instant::ZERO + round_trip * round;
            let items: Vec<FetchItem> =
                fetcher.ask(now, &[peer]).into_iter().flat_map(|(_, fetch)| fetch.items).collect();
            assert_eq!(fetcher.next_due() > Some(now + round_trip), round > 0);
            items.iter().filter(|item| fetcher.received(now + round_trip, peer, &item.identity)).count()
        });
        assert_eq!(flights, [4, 8, 16]);
    }

    #[test]
    fn a_distant_peer_is_not_asked_first() {
        let mut fetcher = Fetcher::new(FetchLimits { patience: Duration::ZERO, ..FetchLimits::default() }, 1);
        let [near, far] = peers();
        fetcher.want(Instant::ZERO, Missing::of_hint(Digest(0), far));
        fetcher.ask(Instant::ZERO, &peers());
        let now = Instant::ZERO + Duration::from_millis(60);
        fetcher.received(now, far, &Digest(0));
        for id in 1..20 {
            fetcher.want(now, missing(id, 0));
            assert_eq!(fetcher.ask(now, &peers())[0].0, near);
        }
    }

    fn missing(id: u128, index: LogIndex) -> Missing {
        Missing::of_entry(&RequestHead { identity: Digest(id), ..RequestHead::NONE }, index)
    }

    fn peers() -> [MemberId; 2] {
        [2, 3].map(|node| MemberId::new(NodeId(node), Incarnation(1)))
    }
}
