//! Retrieval of missing request bodies from other nodes
//! (docs/internals/protocol/loss.md#missing-body): when to ask, and which node.
//!
//! A body is fetched in pieces, each of which is requested separately. The pieces in flight share
//! one congestion window. Each node has its own timeout, and near nodes are asked first.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use r2p2::congestion::PathDelay;
use r2p2::{Digest, Instant};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::collections::digest_map::{DigestMap, digest_map};
use crate::flow::{FLOW_BYTES_MAX, Flow, Queueing, RoundTrip};
use crate::id::{LogIndex, MemberId};
use crate::log::entry::{HEAD_LEN, RequestHead};
use crate::log::settings::MESSAGE_LEN_MAX;
use crate::message::{Fetch, FetchItem, ITEMS_MAX, PIECE_LEN, Piece};

/// Limits and timeouts of a [`Fetcher`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FetchLimits {
    /// Maximum number of body pieces that are requested at a time, however large the congestion
    /// window is (F in the protocol). Further pieces wait.
    pub in_flight_max: usize,
    /// Maximum number of missing bodies. Further ones are fetched when the leader retransmits their
    /// Append.
    pub wanted_max: usize,
    /// Time for which a node waits for the body of a client request before it asks other nodes for
    /// it. Until then, the client's datagram may still be in a receive queue of this host.
    pub timeout: Duration,
    /// Minimum time to wait for a missing request body before another node is asked for it. The
    /// wait doubles with each attempt, up to `retry_max`.
    pub retry_min: Duration,
    /// Maximum time between two attempts to fetch a short request body from other nodes, unless two
    /// round trips take longer.
    pub retry_max: Duration,
}

impl FetchLimits {
    /// Time until a short missing request body is fetched again, after `earlier` previous attempts.
    /// It doubles with each attempt, up to `retry_max`.
    fn retry(&self, earlier: usize) -> Duration {
        (self.retry_min * (1 << earlier.min(ROUNDS_MAX))).min(self.retry_max)
    }
}

impl Default for FetchLimits {
    fn default() -> Self {
        Self {
            in_flight_max: 4096,
            wanted_max: 4096,
            timeout: Duration::from_micros(200),
            retry_min: Duration::from_millis(2),
            retry_max: Duration::from_millis(50),
        }
    }
}

/// Number of times that a node asks its peers for a piece of a missing request body before it stops
/// trying. Large groups allow more attempts. There is a limit because all nodes that had the body
/// may have failed. If the body is still needed, the leader retransmits the Append and the node
/// asks again.
const ROUNDS_MAX: usize = 8;

/// Time for which a node that lacked a requested body is not asked first. It often lacks the next
/// bodies too.
const PASSED_OVER_FOR: Duration = Duration::from_millis(500);

/// Length in bytes that the congestion window assumes when a request body of unknown length is
/// fetched. The length is unknown if a follower has reported only the request's id, in a ForwardIds
/// message.
const ASSUMED_LEN: usize = 1024;

/// Returns the factor by which timeouts are lengthened when a request body of `len` bytes is
/// fetched from another node. A long body needs more time: the client may still be retransmitting
/// some packets, and the fetched pieces queue up on a slow link.
pub fn slowness(len: usize) -> u32 {
    len.div_ceil(PIECE_LEN).clamp(1, 16) as u32
}

/// The body of a client request that this node lacks and must fetch from another node, and what is
/// known about it.
#[derive(Clone, Copy, Debug)]
pub struct Missing {
    identity: Digest,
    /// Index of the log entry whose request body is missing; 0 if the request has no log entry yet.
    index: LogIndex,
    /// Length of the body in bytes, if it is known.
    len: Option<usize>,
    /// A node that is known to have the body, and is asked first.
    ask_first: Option<MemberId>,
}

impl Missing {
    /// Describes the missing request body of the log entry at `index`.
    pub fn of_entry(head: &RequestHead, index: LogIndex) -> Self {
        Self {
            identity: head.identity,
            index,
            len: Some(head.body_len as usize),
            ask_first: None,
        }
    }

    /// Describes a request body that the leader lacks and has to fetch. The follower `by` has
    /// received the request, and has reported its `identity` to the leader.
    pub fn of_forward_ids(identity: Digest, by: MemberId) -> Self {
        Self {
            identity,
            index: 0,
            len: None,
            ask_first: Some(by),
        }
    }

    /// The hash that identifies the request whose body is missing.
    pub fn identity(&self) -> Digest {
        self.identity
    }
}

/// The outcome of receiving one piece of a request body from another node.
#[derive(PartialEq, Eq, Debug)]
pub enum Fetched {
    /// The received piece of a request body was not asked for, or has arrived before.
    Unwanted,
    /// The piece was accepted, but other pieces of the request body are still missing.
    Part,
    /// The body is complete. The caller must verify it against the request's identity, which is a
    /// keyed hash.
    Whole(Bytes),
}

/// Fetches the request bodies that this node lacks from other nodes, with retries and congestion
/// control.
#[derive(Debug)]
pub struct Fetcher {
    limits: FetchLimits,
    wanted: DigestMap<Wanted>,
    /// Missing request bodies that this node has not asked any other node for yet, by the time at
    /// which it will first ask.
    first: BTreeMap<(Instant, u64), Digest>,
    /// Missing request bodies whose next piece should be fetched now, but must wait because too
    /// many pieces are in flight. They are requested in log order, because no later entry can be
    /// accepted without the earlier body. Other nodes also keep bodies only for a limited time.
    waiting: BTreeMap<(LogIndex, u64), Digest>,
    /// The pieces of request bodies that this node has requested from other nodes and not received
    /// yet.
    questions: BTreeMap<PieceId, Question>,
    /// The pieces in flight, by the time of their next retry. Retries never wait for room in the
    /// window, or else a lost reply could occupy a slot for ever.
    again: BTreeMap<(Instant, u64), PieceId>,
    flow: Flow,
    /// The round-trip estimates for each member that can be asked for bodies.
    sources: BTreeMap<MemberId, Source>,
    ticket: u64,
    rng: SmallRng,
}

/// Identity of a request, and the number of a piece of its body.
type PieceId = (Digest, u32);

#[derive(Debug)]
struct Wanted {
    index: LogIndex,
    /// Time at which this node first asks another node for the missing request body, and a counter
    /// value that breaks ties.
    due: (Instant, u64),
    /// Length of the missing request body in bytes. If this node knows of the request only from a
    /// follower's list of request ids (ForwardIds), it is `None` until the body's first piece
    /// arrives.
    len: Option<usize>,
    ask_first: Option<MemberId>,
    /// The node that has sent the latest piece of this request body, and so has the whole body, and
    /// when that piece arrived.
    holder: Option<(MemberId, Instant)>,
    /// Number of the first piece of the missing request body that this node has not asked any
    /// member for yet.
    next: u32,
    /// The pieces of this missing request body that have arrived so far, keyed by their position in
    /// the body.
    arrived: BTreeMap<u32, Bytes>,
}

/// The state of one body piece in flight: which nodes were asked for it, and when to retry.
#[derive(Debug)]
struct Question {
    /// Time at which this piece of a request body is requested again, and a counter value that
    /// breaks ties between equal times.
    due: (Instant, u64),
    /// Number of bytes that this requested piece of a request body occupies in the congestion
    /// window.
    len: usize,
    /// For each attempt to fetch this piece of a request body: the member that was asked, and when.
    asked: Vec<(MemberId, Instant)>,
    /// Round-trip timeout of the node that was last asked for this piece of a request body. `None`
    /// if that node has answered that it lacks the body, or has sent a later piece.
    timeout: Option<Duration>,
}

/// The round-trip and delay estimates for a member from which bodies are fetched.
#[derive(Debug)]
struct Source {
    round_trip: RoundTrip,
    delay: PathDelay,
    /// Time until which this node asks other members first for missing request bodies, because this
    /// member recently lacked one.
    passed_over_until: Instant,
}

impl Fetcher {
    /// Creates a fetcher with nothing to fetch.
    pub fn new(limits: FetchLimits, seed: u64) -> Self {
        Self {
            limits,
            wanted: digest_map(),
            first: BTreeMap::new(),
            waiting: BTreeMap::new(),
            questions: BTreeMap::new(),
            again: BTreeMap::new(),
            flow: Flow::new(FLOW_BYTES_MAX),
            sources: BTreeMap::new(),
            ticket: 0,
            rng: SmallRng::seed_from_u64(seed),
        }
    }

    /// Records that this node lacks a request body and must fetch it from another node. Returns
    /// false if too many bodies are missing already.
    pub fn want(
        &mut self,
        now: Instant,
        Missing {
            identity,
            index,
            len,
            ask_first,
        }: Missing,
    ) -> bool {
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
        let timeout = len.map_or(Duration::ZERO, |len| self.limits.timeout * slowness(len));
        self.ticket += 1;
        let due = (now + timeout, self.ticket);
        self.first.insert(due, identity);
        self.wanted.insert(
            identity,
            Wanted {
                index,
                due,
                len,
                ask_first,
                holder: None,
                next: 0,
                arrived: BTreeMap::new(),
            },
        );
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
        let Some(wanted) = self.wanted.remove(identity) else {
            return false;
        };
        self.first.remove(&wanted.due);
        self.waiting.remove(&wanted.place());
        for question in
            (0..wanted.next).filter_map(|number| self.questions.remove(&(*identity, number)))
        {
            self.again.remove(&question.due);
            self.flow.forget(question.len);
        }
        true
    }

    /// Handles a body piece from the node `from`, and adapts the congestion window and that node's
    /// timeout. A body that is now complete is no longer fetched.
    pub fn received(&mut self, now: Instant, from: MemberId, piece: Piece) -> Fetched {
        let identity = piece.head.identity;
        let len = piece.head.body_len as usize;
        let Some(wanted) = self.wanted.get(&identity) else {
            return Fetched::Unwanted;
        };
        if piece.is_whole() {
            self.answered(now, from, (identity, 0));
            self.done(&identity);
            return Fetched::Whole(piece.bytes);
        }
        let fits = wanted
            .len
            .map_or(len <= MESSAGE_LEN_MAX, |wanted| wanted == len);
        if !(fits && self.answered(now, from, (identity, piece.number))) {
            return Fetched::Unwanted;
        }
        let Some(wanted) = self.wanted.get_mut(&identity) else {
            return Fetched::Unwanted;
        };
        if wanted.len.replace(len).is_none() {
            self.waiting.insert(wanted.place(), identity);
        }
        wanted.holder = Some((from, now));
        wanted.arrived.insert(piece.number, piece.bytes);
        if wanted.arrived.len() < wanted.pieces() {
            return Fetched::Part;
        }
        let pieces: Vec<&[u8]> = wanted.arrived.values().map(AsRef::as_ref).collect();
        let body = pieces.concat().into();
        self.done(&identity);
        Fetched::Whole(body)
    }

    /// Notes that the node `from` has sent `piece` of a missing request body, and updates the
    /// retransmission timeouts. Returns whether a request for that piece was in flight.
    fn answered(&mut self, now: Instant, from: MemberId, piece: PieceId) -> bool {
        let Some(question) = self.questions.remove(&piece) else {
            return false;
        };
        self.again.remove(&question.due);
        let mut times = question
            .asked
            .iter()
            .filter(|(peer, _)| *peer == from)
            .map(|(_, at)| *at);
        let Some((sent, source)) = times.next().zip(self.sources.get_mut(&from)) else {
            self.flow.forget(question.len);
            return true;
        };
        let was_retransmitted = times.next().is_some();
        source
            .round_trip
            .answered(now.since(sent), was_retransmitted);
        let queue = if was_retransmitted {
            Queueing::Begun
        } else {
            Queueing::observe(&mut source.delay, now, now.since(sent))
        };
        self.flow.arrived(now, sent, question.len, queue);
        // A node answers in order. So earlier pieces that are still missing after a quarter of the
        // round trip are lost, as in RACK (RFC 8985). Their timeout may be 16 times that of a short
        // body.
        let due = now + now.since(sent) / 4;
        for (id, earlier) in self.questions.range_mut((piece.0, 0)..piece) {
            let is_overtaken = earlier
                .asked
                .last()
                .is_some_and(|(peer, at)| *peer == from && *at <= sent);
            if is_overtaken && due < earlier.due.0 {
                self.again.remove(&earlier.due);
                self.ticket += 1;
                // The node has answered, so its timeout need not grow.
                (earlier.due, earlier.timeout) = ((due, self.ticket), None);
                self.again.insert(earlier.due, *id);
                self.flow.lost(now, sent, earlier.len);
            }
        }
        // The path works again, so the other pieces of the body do not wait out the backoff of an
        // outage. They count as asked for twice, which still tells that a reply is ambiguous.
        let slowness = self.wanted.get(&piece.0).map_or(1, Wanted::slowness);
        let timeout = self
            .limits
            .retry(1)
            .saturating_mul(slowness)
            .max(source.round_trip.timeout());
        for (id, other) in self.questions.range_mut((piece.0, 0)..=(piece.0, u32::MAX)) {
            // Fewer requests are usual if the nearest node lacks the body, or the round trip is
            // long.
            let [_, _, _, _, .., (_, last)] = other.asked[..] else {
                continue;
            };
            other.asked.drain(..other.asked.len() - 2);
            self.again.remove(&other.due);
            self.ticket += 1;
            other.due = (other.due.0.min(last + timeout), self.ticket);
            self.again.insert(other.due, *id);
        }
        true
    }

    /// Handles a reply in which the node `from` says that it lacks the body of the request
    /// `identity`. Normally the next node is then asked without waiting for the timeout. Returns
    /// `true` if the fetch is abandoned instead.
    ///
    /// A leader abandons the fetch if `from` is the follower that told it about the request in a
    /// ForwardIds message. Any follower that still has the request will report it again.
    pub fn not_there(&mut self, now: Instant, from: MemberId, identity: &Digest) -> bool {
        let Some(wanted) = self.wanted.get_mut(identity) else {
            return false;
        };
        if wanted.ask_first == Some(from) {
            return self.done(identity);
        }
        wanted.holder.take_if(|(holder, _)| *holder == from);
        if let Some(source) = self.sources.get_mut(&from) {
            source.passed_over_until = now + PASSED_OVER_FOR;
        }
        let is_long = wanted.slowness() > 1;
        for (piece, question) in self
            .questions
            .range_mut((*identity, 0)..=(*identity, u32::MAX))
        {
            if question.asked.last().is_none_or(|(peer, _)| *peer != from)
                || question.timeout.take().is_none()
            {
                continue;
            }
            // Only in the first three rounds. If no node seems to have the body, the retry timeout
            // applies again. No long reply is under way, so it is the timeout of a short body.
            let due = match question.asked.len() {
                1..4 => now,
                rounds if is_long => question.due.0.min(now + self.limits.retry(rounds - 1)),
                _ => continue,
            };
            self.again.remove(&question.due);
            self.ticket += 1;
            question.due = (due, self.ticket);
            self.again.insert(question.due, *piece);
        }
        false
    }

    /// Whether this body is being fetched.
    pub fn wants(&self, identity: &Digest) -> bool {
        self.wanted.contains_key(identity)
    }

    /// Stops fetching all bodies.
    pub fn clear(&mut self) {
        self.flow
            .forget(self.questions.values().map(|question| question.len).sum());
        self.wanted.clear();
        self.first.clear();
        self.waiting.clear();
        self.questions.clear();
        self.again.clear();
    }

    /// Time at which to call [`Fetcher::ask`].
    pub fn next_due(&self) -> Option<Instant> {
        let again = self.again.first_key_value().map(|((at, _), _)| *at);
        let first = self.first.first_key_value().map(|((at, _), _)| *at);
        let waiting = self
            .waiting
            .first_key_value()
            .and_then(|(_, identity)| self.wanted.get(identity));
        let new = first
            .into_iter()
            .chain(waiting.map(|wanted| wanted.due.0))
            .filter(|_| self.has_room());
        again.into_iter().chain(new).min()
    }

    /// Returns the Fetch messages that are due now for missing request bodies, each with the member
    /// of `peers` to send it to.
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
        // All first requests of a round go to the same peer, which makes one Fetch and one reply
        // instead of many.
        let offset = self.draw_near(now, peers);
        while let Some(first) = self
            .first
            .first_entry()
            .filter(|first| first.key().0 <= now)
        {
            let identity = first.remove();
            if let Some(wanted) = self.wanted.get(&identity) {
                self.waiting.insert(wanted.place(), identity);
            }
        }
        while let Some(id @ (identity, piece)) = self.pop_due(now) {
            let Some((wanted, question)) = self
                .wanted
                .get_mut(&identity)
                .zip(self.questions.get_mut(&id))
            else {
                continue;
            };
            let last = question.asked.last().copied();
            if let Some(((peer, sent), timeout)) = last.zip(question.timeout)
                && let Some(source) = self.sources.get_mut(&peer)
            {
                source.round_trip.timed_out(timeout);
                // A timeout from before the first reply may be shorter than the round trip. Taken
                // for a loss, it would end the doubling of the window.
                if source
                    .delay
                    .base()
                    .is_some_and(|base| now.since(sent) > base)
                {
                    self.flow.lost(now, sent, question.len);
                }
            }
            if question.asked.len() >= wanted.rounds_max(peers.len()) {
                self.done(&identity);
                continue;
            }
            // A holder that has sent nothing during a whole timeout may have failed.
            wanted.holder.take_if(|(holder, heard)| {
                last.is_some_and(|(peer, sent)| peer == *holder && *heard <= sent)
            });
            let known = wanted
                .ask_first
                .filter(|_| last.is_none())
                .or(wanted.holder.map(|(holder, _)| holder));
            let peer = match known {
                Some(peer) if peers.contains(&peer) => peer,
                _ => next_peer(peers, offset, last.map(|(peer, _)| peer)),
            };
            let timeout = self
                .sources
                .get(&peer)
                .map_or(self.limits.retry_min, |source| source.round_trip.timeout());
            let retry = self
                .limits
                .retry(question.asked.len())
                .saturating_mul(wanted.slowness())
                .max(timeout);
            question.asked.push((peer, now));
            question.timeout = Some(timeout);
            requests.entry(peer).or_default().push(FetchItem {
                index: wanted.index,
                identity,
                piece,
            });
            let jitter = retry.mul_f64(self.rng.random_range(0.0..0.5));
            self.ticket += 1;
            question.due = (now + retry + jitter, self.ticket);
            self.again.insert(question.due, id);
        }
        let fetches = requests.into_iter().flat_map(|(peer, items)| {
            let chunks: Vec<Vec<FetchItem>> =
                items.chunks(ITEMS_MAX).map(<[FetchItem]>::to_vec).collect();
            chunks.into_iter().map(move |items| (peer, Fetch { items }))
        });
        fetches.collect()
    }

    /// Chooses the peer to ask for a missing request body, and returns its position in `peers`. The
    /// choice is random among the peers with about the lowest round-trip time. It avoids peers that
    /// recently lacked a requested body. Also drops the round-trip estimates of all nodes that are
    /// not in `peers`.
    fn draw_near(&mut self, now: Instant, peers: &[MemberId]) -> usize {
        let FetchLimits {
            retry_min,
            retry_max,
            ..
        } = self.limits;
        self.sources.retain(|member, _| peers.contains(member));
        let new = || Source {
            round_trip: RoundTrip::new(retry_min, retry_min, retry_max),
            delay: PathDelay::default(),
            passed_over_until: Instant::ZERO,
        };
        let rank = |peer: &MemberId| {
            let source = self.sources.entry(*peer).or_insert_with(new);
            (now < source.passed_over_until, source.round_trip.timeout())
        };
        let ranks: Vec<(bool, Duration)> = peers.iter().map(rank).collect();
        let (lacks, least) = ranks.iter().copied().min().unwrap_or_default();
        let near: Vec<usize> = (0..peers.len())
            .filter(|at| ranks[*at] <= (lacks, least + least / 2))
            .collect();
        near[self.rng.random_range(0..near.len())]
    }

    /// Number of request bodies that this node lacks and has to fetch from other nodes.
    pub fn len(&self) -> usize {
        self.wanted.len()
    }

    /// Number of pieces of missing request bodies that this node has asked other nodes for, and not
    /// yet received.
    pub fn in_flight(&self) -> usize {
        self.questions.len()
    }

    /// Whether no body is missing.
    pub fn is_empty(&self) -> bool {
        self.wanted.is_empty()
    }

    /// Checks that each requested piece of a request body belongs to a body that is still missing,
    /// and has a retry timeout.
    pub(crate) fn check(&self) -> Result<(), String> {
        let is_sound = |(id, question): (&PieceId, &Question)| {
            self.wanted.contains_key(&id.0) && self.again.get(&question.due) == Some(id)
        };
        invariant!(
            self.questions.iter().all(is_sound),
            "a piece in flight is not missing, or has no timeout"
        );
        Ok(())
    }

    /// Whether the limit on fetches in flight and the congestion window allow asking for one more
    /// piece of a missing request body.
    fn has_room(&self) -> bool {
        self.questions.len() < self.limits.in_flight_max && self.flow.room() > 0
    }

    /// Returns the next piece to request: one whose timeout has passed, or else a new one.
    fn pop_due(&mut self, now: Instant) -> Option<PieceId> {
        if let Some(again) = self
            .again
            .first_entry()
            .filter(|again| again.key().0 <= now)
        {
            return Some(again.remove());
        }
        let has_room = self.has_room();
        let first = self.waiting.first_entry().filter(|_| has_room)?;
        let identity = *first.get();
        let wanted = self.wanted.get_mut(&identity)?;
        let id = (identity, wanted.next);
        let len = Piece::range(wanted.len.unwrap_or(ASSUMED_LEN), wanted.next).len();
        wanted.next += 1;
        if wanted.next as usize >= wanted.pieces() {
            first.remove();
        }
        let question = Question {
            due: (now, 0),
            len: HEAD_LEN + len,
            asked: Vec::new(),
            timeout: None,
        };
        self.flow.sent(now, question.len);
        self.questions.insert(id, question);
        Some(id)
    }
}

impl Wanted {
    /// Number of pieces of `PIECE_LEN` bytes in which the missing request body is fetched; 1 while
    /// its length is unknown.
    fn pieces(&self) -> usize {
        self.len.unwrap_or(0).div_ceil(PIECE_LEN).max(1)
    }

    /// Returns how often this node asks for a piece of this missing request body before it gives
    /// up. `peers` is the number of nodes that it can ask. The result allows at least one attempt
    /// per peer. If other pieces have arrived, it allows at least three per peer, because giving up
    /// would discard those pieces.
    fn rounds_max(&self, peers: usize) -> usize {
        ROUNDS_MAX.max(peers * if self.arrived.is_empty() { 1 } else { 3 })
    }

    fn slowness(&self) -> u32 {
        slowness(self.len.unwrap_or(0))
    }

    /// Sort key among the bodies that wait to be requested: by log index, and after all others if
    /// the index is unknown.
    fn place(&self) -> (LogIndex, u64) {
        (
            self.index.checked_sub(1).unwrap_or(LogIndex::MAX),
            self.due.1,
        )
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
        assert_eq!(due, Instant::ZERO + FetchLimits::default().timeout);
        let first = fetcher.ask(due, &peers());
        assert_eq!(first.len(), 1);
        assert_eq!(
            first[0].1.items,
            [FetchItem {
                index: 9,
                identity: Digest(1),
                piece: 0
            }]
        );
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
        fetcher.want(Instant::ZERO, missing(1, 9));
        let now = fetcher.next_due().unwrap();
        let first = fetcher.ask(now, &peers())[0].0;
        fetcher.not_there(now, first, &Digest(1));
        assert_ne!(fetcher.ask(now, &peers())[0].0, first);
    }

    #[test]
    fn a_body_of_a_forwarded_id_is_put_together_from_pieces_in_any_order() {
        let mut fetcher = Fetcher::new(FetchLimits::default(), 1);
        let now = Instant::ZERO;
        let peer = peers()[1];
        let body: Bytes = (0..2 * PIECE_LEN + 1).map(|at| (at % 251) as u8).collect();
        let head = RequestHead {
            identity: Digest(1),
            body_len: body.len() as u32,
            ..RequestHead::NONE
        };
        fetcher.want(now, Missing::of_forward_ids(Digest(1), peer));
        let mut exchange = |numbers: &[u32]| {
            let asked = fetcher
                .ask(now, &peers())
                .into_iter()
                .flat_map(|(_, fetch)| fetch.items);
            let results = numbers
                .iter()
                .map(|number| fetcher.received(now, peer, Piece::of(head, &body, *number)));
            (
                asked.map(|item| item.piece).collect::<Vec<_>>(),
                results.collect::<Vec<_>>(),
            )
        };
        assert_eq!(
            exchange(&[1, 0]),
            (vec![0], vec![Fetched::Unwanted, Fetched::Part])
        );
        let results = vec![
            Fetched::Part,
            Fetched::Unwanted,
            Fetched::Unwanted,
            Fetched::Whole(body.clone()),
        ];
        assert_eq!(exchange(&[2, 2, 3, 1]), (vec![1, 2], results));
        assert_eq!((fetcher.len(), fetcher.in_flight()), (0, 0));
    }

    #[test]
    fn an_overtaken_piece_is_asked_for_again_without_its_timeout() {
        let mut fetcher = Fetcher::new(FetchLimits::default(), 1);
        let peer = &peers()[..1];
        let body = Bytes::from(vec![0; 16 * PIECE_LEN]);
        let head = RequestHead {
            identity: Digest(1),
            body_len: body.len() as u32,
            ..RequestHead::NONE
        };
        fetcher.want(Instant::ZERO, Missing::of_entry(&head, 1));
        let asked = fetcher.next_due().unwrap();
        let round_trip = Duration::from_millis(8);
        assert!(fetcher.ask(asked, peer)[0].1.items.len() > 1);
        fetcher.received(asked + round_trip, peer[0], Piece::of(head, &body, 1));
        let mut asks_for_first = |at| {
            let mut items = fetcher
                .ask(at, peer)
                .into_iter()
                .flat_map(|(_, fetch)| fetch.items);
            items.any(|item| item.piece == 0)
        };
        assert_eq!(
            [round_trip, round_trip * 5 / 4].map(|time| asks_for_first(asked + time)),
            [false, true]
        );
    }

    #[test]
    fn the_first_piece_after_an_outage_ends_the_backoff_of_the_others() {
        let mut fetcher = Fetcher::new(FetchLimits::default(), 1);
        let peer = &peers()[..1];
        let body = Bytes::from(vec![0; 16 * PIECE_LEN]);
        let head = RequestHead {
            identity: Digest(1),
            body_len: body.len() as u32,
            ..RequestHead::NONE
        };
        fetcher.want(Instant::ZERO, Missing::of_entry(&head, 1));
        let mut asked = Instant::ZERO;
        while fetcher.questions.is_empty()
            || fetcher
                .questions
                .values()
                .any(|question| question.asked.len() < 6)
        {
            asked = fetcher.next_due().unwrap();
            fetcher.ask(asked, peer);
        }
        fetcher.received(
            asked + Duration::from_millis(1),
            peer[0],
            Piece::of(head, &body, 0),
        );
        let is_soon = |question: &Question| question.due.0 < asked + Duration::from_millis(150);
        assert!(fetcher.in_flight() > 0 && fetcher.questions.values().all(is_soon));
    }

    #[test]
    fn a_long_body_that_one_of_many_peers_has_arrives_although_each_piece_is_lost_once() {
        for holder in 2..10 {
            let mut is_lost: Vec<bool> = (0..64).map(|number| number > 0).collect();
            let reply = |node, number: u32| match node == holder {
                true if std::mem::take(&mut is_lost[number as usize]) => None,
                has_it => Some(has_it),
            };
            assert!(fetch_long_body(reply), "from n{holder}");
        }
    }

    #[test]
    fn the_sender_of_a_piece_is_asked_for_the_others_until_it_falls_silent() {
        let mut senders = Vec::new();
        assert!(fetch_long_body(|node, _| {
            let is_dead = senders.len() >= 40 && node == senders[0];
            senders.extend((!is_dead).then_some(node));
            (!is_dead).then_some(true)
        }));
        senders.dedup();
        assert_eq!(senders.len(), 2, "{senders:?}");
    }

    #[test]
    fn requests_in_flight_at_the_limit_and_one_past_it() {
        let limits = FetchLimits {
            in_flight_max: 2,
            timeout: Duration::ZERO,
            ..FetchLimits::default()
        };
        let mut fetcher = Fetcher::new(limits, 1);
        for id in 1..=3 {
            fetcher.want(Instant::ZERO, missing(id, 0));
        }
        let asked: usize = fetcher
            .ask(Instant::ZERO, &peers())
            .iter()
            .map(|(_, fetch)| fetch.items.len())
            .sum();
        assert_eq!(asked, 2);
        let retry = fetcher
            .next_due()
            .expect("a body in flight is requested again although another waits");
        assert!(retry > Instant::ZERO);
        assert!(!fetcher.ask(retry, &peers()).is_empty());
        fetcher.done(&Digest(1));
        assert_eq!(fetcher.next_due(), Some(Instant::ZERO));
        assert_eq!(fetcher.ask(Instant::ZERO, &peers()).len(), 1);
    }

    /// Entries later in the log cannot be accepted before earlier ones.
    #[test]
    fn bodies_are_requested_in_log_order() {
        let limits = FetchLimits {
            in_flight_max: 1,
            timeout: Duration::ZERO,
            ..FetchLimits::default()
        };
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
        assert_eq!(
            [(); 6].map(|()| next()),
            [Some(3), Some(2), Some(4), Some(1), Some(5), None]
        );
    }

    #[test]
    fn a_body_that_no_node_has_is_given_up() {
        let limits = FetchLimits {
            in_flight_max: 1,
            timeout: Duration::ZERO,
            ..FetchLimits::default()
        };
        let mut fetcher = Fetcher::new(limits, 1);
        fetcher.want(Instant::ZERO, missing(1, 0));
        fetcher.want(Instant::ZERO, missing(2, 0));
        let mut asked = Vec::new();
        while let Some(due) = fetcher.next_due() {
            asked.extend(
                fetcher
                    .ask(due, &peers())
                    .into_iter()
                    .flat_map(|(_, fetch)| fetch.items),
            );
        }
        assert!(fetcher.is_empty());
        for id in [1, 2] {
            let rounds = asked
                .iter()
                .filter(|item| item.identity == Digest(id))
                .count();
            assert_eq!(rounds, ROUNDS_MAX);
        }
    }

    #[test]
    fn missing_bodies_at_the_limit_and_one_past_it() {
        let mut fetcher = Fetcher::new(
            FetchLimits {
                wanted_max: 2,
                ..FetchLimits::default()
            },
            1,
        );
        assert!(fetcher.want(Instant::ZERO, missing(1, 0)));
        assert!(fetcher.want(Instant::ZERO, missing(2, 0)));
        assert!(!fetcher.want(Instant::ZERO, missing(3, 0)));
        assert!(fetcher.want(Instant::ZERO, missing(2, 0)), "already wanted");
    }

    #[test]
    fn the_window_counts_bytes_and_grows_and_the_timeout_follows_the_round_trip() {
        let mut fetcher = Fetcher::new(
            FetchLimits {
                timeout: Duration::ZERO,
                ..FetchLimits::default()
            },
            1,
        );
        (1..200).for_each(|id| {
            _ = fetcher.want(
                Instant::ZERO,
                Missing {
                    len: Some(PIECE_LEN - HEAD_LEN),
                    ..missing(id, id as u64)
                },
            )
        });
        let round_trip = Duration::from_millis(60);
        let peer = peers()[0];
        let flights = [0, 1, 2].map(|round| {
            let now = Instant::ZERO + round_trip * round;
            let items: Vec<FetchItem> = fetcher
                .ask(now, &[peer])
                .into_iter()
                .flat_map(|(_, fetch)| fetch.items)
                .collect();
            assert_eq!(fetcher.next_due() > Some(now + round_trip), round > 0);
            items.iter().for_each(|item| {
                _ = fetcher.received(now + round_trip, peer, whole(item.identity))
            });
            items.len()
        });
        assert_eq!(flights, [16, 32, 64]);
    }

    #[test]
    fn a_distant_peer_is_not_asked_first() {
        let mut fetcher = Fetcher::new(
            FetchLimits {
                timeout: Duration::ZERO,
                ..FetchLimits::default()
            },
            1,
        );
        let [near, far] = peers();
        fetcher.want(Instant::ZERO, Missing::of_forward_ids(Digest(0), far));
        fetcher.ask(Instant::ZERO, &peers());
        let now = Instant::ZERO + Duration::from_millis(60);
        fetcher.received(now, far, whole(Digest(0)));
        for id in 1..20 {
            fetcher.want(now, missing(id, 0));
            assert_eq!(fetcher.ask(now, &peers())[0].0, near);
        }
    }

    /// Fetches a body of 64 pieces from the nodes 2 to 9, and returns whether it has arrived.
    /// `answer` gets a node and the number of a piece. It returns whether the node has it, or
    /// `None` for silence.
    fn fetch_long_body(mut answer: impl FnMut(u16, u32) -> Option<bool>) -> bool {
        let peers: Vec<MemberId> = (2..10)
            .map(|node| MemberId::new(NodeId(node), Incarnation(1)))
            .collect();
        let body = Bytes::from(vec![7; 64 * PIECE_LEN]);
        let head = RequestHead {
            identity: Digest(1),
            body_len: body.len() as u32,
            ..RequestHead::NONE
        };
        let mut fetcher = Fetcher::new(FetchLimits::default(), 1);
        let mut now = Instant::ZERO;
        fetcher.want(now, Missing::of_entry(&head, 1));
        while let Some(due) = fetcher.next_due() {
            now = now.max(due);
            for (peer, fetch) in fetcher.ask(now, &peers) {
                for item in fetch.items {
                    match answer(peer.node().0, item.piece) {
                        Some(true) => {
                            match fetcher.received(now, peer, Piece::of(head, &body, item.piece)) {
                                Fetched::Whole(whole) => return whole == body,
                                Fetched::Part | Fetched::Unwanted => {}
                            }
                        }
                        Some(false) => _ = fetcher.not_there(now, peer, &item.identity),
                        None => {}
                    }
                }
            }
        }
        false
    }

    fn missing(id: u128, index: LogIndex) -> Missing {
        Missing::of_entry(
            &RequestHead {
                identity: Digest(id),
                ..RequestHead::NONE
            },
            index,
        )
    }

    fn whole(identity: Digest) -> Piece {
        Piece::of(
            RequestHead {
                identity,
                ..RequestHead::NONE
            },
            &Bytes::new(),
            0,
        )
    }

    fn peers() -> [MemberId; 2] {
        [2, 3].map(|node| MemberId::new(NodeId(node), Incarnation(1)))
    }
}
