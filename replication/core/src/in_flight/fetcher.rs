//! Decides when to fetch missing request bodies, and from which peer.
//!
//! Bodies are fetched in separately requested pieces, which share one congestion window. A reply
//! that is merely late may be in a link's queue, where a second copy would make all others later
//! still. So a piece counts as lost only once a later request has been answered, and a timeout
//! repeats a single piece, the *probe*, to get such an answer. See
//! docs/internals/protocol/loss.md#missing-body.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use r2p2::congestion::PathDelay;
use r2p2::{Digest, Instant};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::collections::digest_map::{DigestMap, digest_map};
use crate::flow::{FLOW_BYTES_MAX, Flow, Queueing, RoundTrip};
use crate::id::{LogIndex, MemberId};
use crate::log::entry::{HEAD_LEN, RequestHead};
use crate::log::settings::MESSAGE_LEN_MAX;
use crate::message::{Fetch, FetchItem, ITEMS_MAX, PIECE_LEN, Piece};

/// Limits and timeouts of a [`Fetcher`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FetchLimits {
    /// Maximum number of pieces in flight regardless of the congestion window (F in the protocol).
    pub in_flight_max: usize,
    /// Maximum number of missing bodies. Any others are fetched after the leader retransmits their
    /// Append.
    pub wanted_max: usize,
    /// Delay before the first fetch, since the client's datagram may still be in a receive queue.
    pub timeout: Duration,
    /// Initial retry interval, which doubles with each attempt.
    pub retry_min: Duration,
    /// Maximum retry interval, unless two round trips take longer.
    pub retry_max: Duration,
}

impl FetchLimits {
    fn backoff(&self, attempts: usize) -> Duration {
        (self.retry_min * (1 << attempts.min(ATTEMPTS_MAX))).min(self.retry_max)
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

/// Attempts per piece before we give up (more in large groups), since every node that had the body
/// may have failed. The leader's retransmitted Append restarts the fetch if necessary.
const ATTEMPTS_MAX: usize = 8;

/// Minimum time before we give up on a small body. The first timeouts may be far shorter than the
/// round trip, so attempts alone prove little.
const ABANDON_AFTER: Duration = Duration::from_millis(200);

/// Attempts after which a negative reply moves on to the next peer without delay. Beyond that,
/// probably no peer has the body.
const IMMEDIATE_RETRIES_MAX: usize = 3;

const TIMEOUT_FACTOR_MAX: usize = 16;

/// How long to deprioritize a peer that was silent or missing a body, as it often won't deliver the
/// next ones either.
const DEPRIORITIZE_DURATION: Duration = Duration::from_millis(500);

/// Bytes charged to the congestion window for a body known only from ForwardIds.
const ASSUMED_LEN: usize = 1024;

/// Timeout multiplier for a body of `len` bytes. Large bodies need longer because the client may
/// still be retransmitting, and pieces queue up on slow links.
pub fn timeout_factor(len: usize) -> u32 {
    len.div_ceil(PIECE_LEN).clamp(1, TIMEOUT_FACTOR_MAX) as u32
}

/// A body that needs to be fetched.
#[derive(Clone, Copy, Debug)]
pub struct Missing {
    identity: Digest,
    /// 0 if the request has no log entry yet.
    index: LogIndex,
    len: Option<usize>,
    /// A peer that is known to have the body.
    ask_first: Option<MemberId>,
}

impl Missing {
    /// The body of the entry at `index`.
    pub fn from_entry(head: &RequestHead, index: LogIndex) -> Self {
        Self {
            identity: head.identity,
            index,
            len: Some(head.body_len as usize),
            ask_first: None,
        }
    }

    /// A body that follower `follower` has reported to the leader in ForwardIds.
    pub fn from_forward_ids(identity: Digest, follower: MemberId) -> Self {
        Self {
            identity,
            index: 0,
            len: None,
            ask_first: Some(follower),
        }
    }

    /// The request's identity.
    pub fn identity(&self) -> Digest {
        self.identity
    }
}

/// The outcome of receiving a piece.
#[derive(PartialEq, Eq, Debug)]
pub enum Fetched {
    /// The piece was unsolicited or a duplicate.
    Unwanted,
    /// More pieces are missing.
    Part,
    /// The body is complete. The caller must verify it against the request's identity.
    Whole(Bytes),
}

/// Fetches missing bodies from peers, with retries and congestion control.
#[derive(Debug)]
pub struct Fetcher {
    limits: FetchLimits,
    pending: DigestMap<PendingBody>,
    delayed: BTreeMap<Deadline, Digest>,
    /// Bodies waiting for window space, in log order, because a missing body blocks all later
    /// entries and peers only keep bodies for a limited time.
    waiting: BTreeMap<Priority, Digest>,
    in_flight: BTreeMap<PieceId, PieceRequest>,
    /// Pieces that were overtaken, refused or chosen as a probe. They keep their place in the
    /// window. Every other piece in `in_flight` is in the queue of a [`PeerPath`].
    retries: BTreeMap<Deadline, PieceId>,
    flow: Flow,
    paths: BTreeMap<MemberId, PeerPath>,
    tickets: Tickets,
    rng: SmallRng,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct PieceId {
    identity: Digest,
    number: u32,
}

impl PieceId {
    fn new(identity: Digest, number: u32) -> Self {
        Self { identity, number }
    }

    fn all_of(identity: Digest) -> RangeInclusive<Self> {
        Self::new(identity, 0)..=Self::new(identity, u32::MAX)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Deadline {
    at: Instant,
    ticket: u64,
}

/// Orders attempts, and makes deadlines unique so that they can serve as map keys.
#[derive(Debug, Default)]
struct Tickets(u64);

impl Tickets {
    fn take(&mut self) -> u64 {
        self.0 += 1;
        self.0
    }

    fn deadline(&mut self, at: Instant) -> Deadline {
        Deadline {
            at,
            ticket: self.take(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Priority {
    log_position: LogIndex,
    ticket: u64,
}

#[derive(Debug)]
struct PendingBody {
    index: LogIndex,
    first_attempt_due: Deadline,
    /// For a body known only from ForwardIds, `None` until the first piece arrives.
    len: Option<usize>,
    ask_first: Option<MemberId>,
    holder: Option<Holder>,
    next_piece: u32,
    received_pieces: BTreeMap<u32, Bytes>,
}

/// The peer that sent the latest piece, and so must have the whole body.
#[derive(Clone, Copy, Debug)]
struct Holder {
    peer: MemberId,
    last_heard_at: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    peer: MemberId,
    sent_at: Instant,
    ticket: u64,
}

#[derive(Debug)]
struct PieceRequest {
    /// `None` while we wait for the reply to the last attempt.
    retry_due: Option<Deadline>,
    /// Bytes charged to the congestion window.
    len: usize,
    attempts: Vec<Attempt>,
    /// Whether the last attempt got a negative reply, which is no sign of congestion.
    is_refused: bool,
}

#[derive(Debug)]
struct PeerPath {
    round_trip: RoundTrip,
    delay: PathDelay,
    deprioritized_until: Instant,
    /// The pieces that we expect from this peer, by ticket, which is the order of its replies.
    queue: BTreeMap<u64, PieceId>,
    timer_started_at: Instant,
    /// Scaled to the size of the body that was requested last.
    timeout_min: Duration,
    /// The newest attempt that this peer has certainly answered.
    answered: u64,
    /// Earlier attempts had been overtaken before the last timeout, so no reply is theirs.
    lost_before: u64,
    /// Earlier attempts have timed out, and the peer has been silent since.
    overdue_before: u64,
}

impl PeerPath {
    fn new(limits: &FetchLimits) -> Self {
        Self {
            round_trip: RoundTrip::new(limits.retry_min, limits.retry_min, limits.retry_max),
            delay: PathDelay::default(),
            deprioritized_until: Instant::ZERO,
            queue: BTreeMap::new(),
            timer_started_at: Instant::ZERO,
            timeout_min: limits.retry_min,
            answered: 0,
            lost_before: 0,
            overdue_before: 0,
        }
    }

    fn timeout(&self) -> Duration {
        self.round_trip.timeout().max(self.timeout_min)
    }

    fn probe_due(&self) -> Option<Instant> {
        (!self.queue.is_empty()).then(|| self.timer_started_at + self.timeout())
    }
}

impl Fetcher {
    /// Creates an idle fetcher.
    pub fn new(limits: FetchLimits, seed: u64) -> Self {
        Self {
            limits,
            pending: digest_map(),
            delayed: BTreeMap::new(),
            waiting: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            retries: BTreeMap::new(),
            flow: Flow::new(FLOW_BYTES_MAX),
            paths: BTreeMap::new(),
            tickets: Tickets::default(),
            rng: SmallRng::seed_from_u64(seed),
        }
    }

    /// Schedules a fetch. Returns `false` if too many bodies are already missing.
    pub fn schedule(&mut self, now: Instant, missing: Missing) -> bool {
        let Missing {
            identity,
            index,
            len,
            ask_first,
        } = missing;

        if let Some(wanted) = self.pending.get_mut(&identity) {
            let was_waiting = self.waiting.remove(&wanted.priority()).is_some();
            wanted.index = wanted.index.max(index);
            if was_waiting {
                self.waiting.insert(wanted.priority(), identity);
            }
            return true;
        }
        if self.pending.len() >= self.limits.wanted_max {
            return false;
        }

        let delay = len.map_or(Duration::ZERO, |len| {
            self.limits.timeout * timeout_factor(len)
        });
        let due = self.tickets.deadline(now + delay);
        self.delayed.insert(due, identity);

        let wanted = PendingBody {
            index,
            first_attempt_due: due,
            len,
            ask_first,
            holder: None,
            next_piece: 0,
            received_pieces: BTreeMap::new(),
        };
        self.pending.insert(identity, wanted);
        true
    }

    /// Stops fetching a body. Returns whether it was being fetched.
    pub fn remove(&mut self, identity: &Digest) -> bool {
        // Fast path: this runs for every request, and bodies are rarely missing.
        if self.pending.is_empty() {
            return false;
        }
        let Some(wanted) = self.pending.remove(identity) else {
            return false;
        };

        self.delayed.remove(&wanted.first_attempt_due);
        self.waiting.remove(&wanted.priority());
        for number in 0..wanted.next_piece {
            if let Some(request) = self.take_request(PieceId::new(*identity, number)) {
                self.flow.release(request.len);
            }
        }
        true
    }

    /// Removes a request with its retry or its place in a queue. It still occupies the window.
    fn take_request(&mut self, id: PieceId) -> Option<PieceRequest> {
        let request = self.in_flight.remove(&id)?;
        if let Some(due) = request.retry_due {
            self.retries.remove(&due);
        } else if let Some(last) = request.attempts.last()
            && let Some(path) = self.paths.get_mut(&last.peer)
        {
            path.queue.remove(&last.ticket);
        }
        Some(request)
    }

    fn schedule_retry(&mut self, id: PieceId, at: Instant) {
        if let Some(mut request) = self.take_request(id) {
            let due = self.tickets.deadline(at);
            request.retry_due = Some(due);
            self.retries.insert(due, id);
            self.in_flight.insert(id, request);
        }
    }

    /// Handles a piece from a peer, updating the congestion window and the peer's timeout.
    pub fn handle_piece(&mut self, now: Instant, from: MemberId, piece: Piece) -> Fetched {
        let identity = piece.head.identity;
        let len = piece.head.body_len as usize;
        let id = PieceId::new(identity, piece.number);
        if !self.in_flight.contains_key(&id) {
            // The link is busy with replies to earlier requests, so ours may be queued behind them.
            self.restart_timers_after(now, 0);
        }
        let Some(wanted) = self.pending.get(&identity) else {
            return Fetched::Unwanted;
        };

        if piece.is_whole() {
            self.complete_request(now, from, id);
            self.remove(&identity);
            return Fetched::Whole(piece.bytes);
        }

        let is_len_valid = match wanted.len {
            Some(expected_len) => len == expected_len,
            None => len <= MESSAGE_LEN_MAX,
        };
        if !is_len_valid || !self.complete_request(now, from, id) {
            return Fetched::Unwanted;
        }

        let Some(wanted) = self.pending.get_mut(&identity) else {
            return Fetched::Unwanted;
        };
        let was_len_unknown = wanted.len.replace(len).is_none();
        if was_len_unknown {
            self.waiting.insert(wanted.priority(), identity);
        }

        wanted.holder = Some(Holder {
            peer: from,
            last_heard_at: now,
        });
        wanted.received_pieces.insert(piece.number, piece.bytes);
        if wanted.received_pieces.len() < wanted.piece_count() {
            return Fetched::Part;
        }

        let pieces: Vec<&[u8]> = wanted.received_pieces.values().map(AsRef::as_ref).collect();
        let body = pieces.concat().into();
        self.remove(&identity);
        Fetched::Whole(body)
    }

    /// Retires the request for `piece`, and feeds its round trip into the congestion window and the
    /// peer's timeout.
    ///
    /// Returns `false` if `piece` wasn't in flight.
    fn complete_request(&mut self, now: Instant, from: MemberId, piece: PieceId) -> bool {
        let Some(request) = self.take_request(piece) else {
            return false;
        };

        // The reply doesn't say which attempt it answers, so assume the earliest possible one. A
        // later one would make the pieces that are still queued look overtaken.
        let lost_before = self.paths.get(&from).map_or(0, |path| path.lost_before);
        let mut attempts = request
            .attempts
            .iter()
            .filter(|attempt| attempt.peer == from && attempt.ticket >= lost_before);
        let (Some(&attempt), Some(source)) = (attempts.next(), self.paths.get_mut(&from)) else {
            self.flow.release(request.len);
            return true;
        };

        let rtt = now.since(attempt.sent_at);
        let was_retransmitted = attempts.next().is_some();
        source.round_trip.on_reply(rtt, was_retransmitted);
        let queueing = if was_retransmitted {
            Queueing::Building
        } else {
            Queueing::observe(&mut source.delay, now, rtt)
        };
        self.flow
            .on_delivered(now, attempt.sent_at, request.len, queueing);

        // As in RACK (RFC 8985), allow a quarter of a round trip for reordering. The timeout caps
        // that, because a round trip that spans a pause of this process can be hours long.
        let smoothed = source.round_trip.smoothed().unwrap_or(rtt);
        let reordering = rtt.min(smoothed).min(source.timeout()) / 4;
        self.retry_overtaken(attempt, now + reordering.max(self.limits.timeout));
        self.restart_timers_after(now, attempt.ticket);
        true
    }

    /// Schedules retries for the pieces that the reply to `answered` has overtaken.
    fn retry_overtaken(&mut self, answered: Attempt, at: Instant) {
        let mut overtaken = Vec::new();
        for (peer, path) in &mut self.paths {
            let end = if *peer == answered.peer {
                path.answered = path.answered.max(answered.ticket);
                path.overdue_before = 0;
                answered.ticket
            } else {
                // Another peer may just be further away, so it must have timed out as well.
                answered.ticket.min(path.overdue_before)
            };
            overtaken.extend(path.queue.range(..end).map(|(_, id)| *id));
        }

        for id in overtaken {
            self.schedule_retry(id, at);
        }
    }

    /// Restarts the timeout of each peer whose replies may have been queued behind the one for
    /// `ticket`. All peers share our link.
    fn restart_timers_after(&mut self, now: Instant, ticket: u64) {
        for path in self.paths.values_mut() {
            if path.queue.range(..ticket).next().is_none() {
                path.timer_started_at = now;
            }
        }
    }

    /// Schedules a probe for each peer that has timed out. The probe is the piece that it was asked
    /// for last, because a reply to any request for that piece overtakes all the others.
    fn schedule_probes(&mut self, now: Instant) {
        let mut probes = Vec::new();
        for path in self.paths.values_mut() {
            if path.probe_due().is_some_and(|due| due <= now)
                && let Some((&ticket, &id)) = path.queue.last_key_value()
            {
                let waited = path.timeout();
                path.round_trip.on_timeout(waited);
                path.timer_started_at = now;
                path.overdue_before = ticket;
                // The backoff is capped, so a dead peer could look nearer than a live one.
                if waited >= self.limits.retry_max {
                    path.deprioritized_until = now + DEPRIORITIZE_DURATION;
                }
                probes.push(id);
            }
        }

        for id in probes {
            self.schedule_retry(id, now);
            for path in self.paths.values_mut() {
                path.lost_before = path.answered;
            }
        }
    }

    /// Handles a negative reply, normally by moving on to the next peer immediately.
    ///
    /// Returns `true` if the fetch is abandoned instead, because `from` is the follower that
    /// reported the request in ForwardIds. Any follower that still has it will report it again.
    pub fn handle_not_found(&mut self, now: Instant, from: MemberId, identity: &Digest) -> bool {
        let Some(wanted) = self.pending.get_mut(identity) else {
            return false;
        };
        if wanted.ask_first == Some(from) {
            return self.remove(identity);
        }

        wanted.holder.take_if(|holder| holder.peer == from);
        if let Some(source) = self.paths.get_mut(&from) {
            source.deprioritized_until = now + DEPRIORITIZE_DURATION;
        }

        let mut refused = Vec::new();
        for (id, request) in self.in_flight.range_mut(PieceId::all_of(*identity)) {
            if let Some(&last) = request.attempts.last()
                && last.peer == from
                && !request.is_refused
            {
                request.is_refused = true;
                refused.push((*id, last, request.attempts.len()));
            }
        }

        // Peers report missing bodies ahead of the pieces in the same message, so wait for those.
        let attempts = refused.iter().map(|(_, last, _)| *last);
        if let Some(earliest) = attempts.min_by_key(|attempt| attempt.ticket) {
            self.retry_overtaken(earliest, now + self.limits.retry_min);
        }
        for (id, _, attempts) in refused {
            let due = match attempts {
                1..=IMMEDIATE_RETRIES_MAX => now,
                _ => now + self.limits.backoff(attempts - 1),
            };
            self.schedule_retry(id, due);
        }
        false
    }

    /// Whether this body is being fetched.
    pub fn is_fetching(&self, identity: &Digest) -> bool {
        self.pending.contains_key(identity)
    }

    /// Stops fetching all bodies.
    pub fn clear(&mut self) {
        let in_flight_bytes = self.in_flight.values().map(|request| request.len).sum();
        self.flow.release(in_flight_bytes);

        self.pending.clear();
        self.delayed.clear();
        self.waiting.clear();
        self.in_flight.clear();
        self.retries.clear();
        for path in self.paths.values_mut() {
            path.queue.clear();
        }
    }

    /// When to call [`Fetcher::poll_fetches`] next.
    pub fn next_due(&self) -> Option<Instant> {
        if self.pending.is_empty() {
            return None;
        }

        let retry = self.retries.first_key_value().map(|(due, _)| due.at);
        let probes = self.paths.values().filter_map(PeerPath::probe_due);
        let retry = probes.chain(retry).min();
        let delayed = self.delayed.first_key_value().map(|(due, _)| due.at);
        let waiting = self
            .waiting
            .first_key_value()
            .and_then(|(_, identity)| self.pending.get(identity))
            .map(|wanted| wanted.first_attempt_due.at);

        // First attempts need space in the window, but retries already have theirs.
        let first_attempt = delayed.into_iter().chain(waiting).min();
        match first_attempt {
            Some(due) if self.can_request() => Some(retry.map_or(due, |retry| retry.min(due))),
            _ => retry,
        }
    }

    /// Returns the Fetch messages to send now, each with its destination.
    pub fn poll_fetches(&mut self, now: Instant, peers: &[MemberId]) -> Vec<(MemberId, Fetch)> {
        if peers.is_empty() {
            // The caller will report any body that it still needs as missing again.
            self.clear();
            return Vec::new();
        }
        if self.pending.is_empty() {
            return Vec::new();
        }

        self.forget_former_peers(now, peers);
        self.schedule_probes(now);

        // Send all first attempts to the same peer, so they share one Fetch and one reply.
        let preferred = self.pick_nearby_peer(now, peers);

        while let Some(entry) = self.delayed.first_entry()
            && entry.key().at <= now
        {
            let identity = entry.remove();
            if let Some(wanted) = self.pending.get(&identity) {
                self.waiting.insert(wanted.priority(), identity);
            }
        }

        let mut items_by_peer: BTreeMap<MemberId, Vec<FetchItem>> = BTreeMap::new();
        while let Some(id) = self.pop_due(now) {
            if let Some((peer, item)) = self.start_attempt(now, id, peers, preferred) {
                items_by_peer.entry(peer).or_default().push(item);
            }
        }

        let mut fetches = Vec::new();
        for (peer, items) in items_by_peer {
            for chunk in items.chunks(ITEMS_MAX) {
                let items = chunk.to_vec();
                fetches.push((peer, Fetch { items }));
            }
        }
        fetches
    }

    fn forget_former_peers(&mut self, now: Instant, peers: &[MemberId]) {
        let mut orphans = Vec::new();
        self.paths.retain(|member, path| {
            let is_peer = peers.contains(member);
            if !is_peer {
                orphans.extend(path.queue.values().copied());
            }
            is_peer
        });
        for id in orphans {
            self.schedule_retry(id, now);
        }
    }

    /// Abandons the whole body and returns `None` if the piece has run out of attempts.
    fn start_attempt(
        &mut self,
        now: Instant,
        id: PieceId,
        peers: &[MemberId],
        preferred: usize,
    ) -> Option<(MemberId, FetchItem)> {
        let wanted = self.pending.get_mut(&id.identity)?;
        let request = self.in_flight.get_mut(&id)?;
        let last = request.attempts.last().copied();

        if let Some(last) = last
            && !request.is_refused
            && let Some(source) = self.paths.get(&last.peer)
        {
            // Before the first reply, the timeout may be shorter than the round trip. Treating that
            // as a loss would end slow start.
            let base_rtt = source.delay.base();
            if base_rtt.is_some_and(|rtt| now.since(last.sent_at) > rtt) {
                self.flow.on_lost(now, last.sent_at, request.len);
            }
        }

        if request.attempts.len() >= wanted.attempts_max(peers.len())
            && now.since(request.attempts[0].sent_at) >= ABANDON_AFTER * wanted.timeout_factor()
        {
            self.remove(&id.identity);
            return None;
        }

        if let Some(last) = last {
            // A holder that stayed silent for a whole timeout may have failed.
            wanted
                .holder
                .take_if(|holder| holder.peer == last.peer && holder.last_heard_at <= last.sent_at);
        }
        let reporter = wanted.ask_first.filter(|_| last.is_none());
        let holder = wanted.holder.map(|holder| holder.peer);
        let peer = match reporter.or(holder) {
            Some(peer) if peers.contains(&peer) => peer,
            _ => next_peer(peers, preferred, last.map(|last| last.peer)),
        };

        let ticket = self.tickets.take();
        request.attempts.push(Attempt {
            peer,
            sent_at: now,
            ticket,
        });
        request.retry_due = None;
        request.is_refused = false;

        let path = self
            .paths
            .entry(peer)
            .or_insert_with(|| PeerPath::new(&self.limits));
        if path.queue.is_empty() {
            path.timer_started_at = now;
        }
        path.timeout_min = self.limits.retry_min * wanted.timeout_factor();
        path.queue.insert(ticket, id);

        let item = FetchItem {
            index: wanted.index,
            identity: id.identity,
            piece: id.number,
        };
        Some((peer, item))
    }

    /// Returns the position in `peers` of a random nearby peer, avoiding any that were recently
    /// missing a body or silent.
    fn pick_nearby_peer(&mut self, now: Instant, peers: &[MemberId]) -> usize {
        let new_source = || PeerPath::new(&self.limits);
        let rank = |peer: &MemberId| {
            let source = self.paths.entry(*peer).or_insert_with(new_source);
            (
                now < source.deprioritized_until,
                source.round_trip.timeout(),
            )
        };
        let ranks: Vec<_> = peers.iter().map(rank).collect();

        // A peer is nearby if its timeout is within 50% of the best one's.
        let (is_passed_over, lowest_timeout) = ranks.iter().copied().min().unwrap_or_default();
        let cutoff = (is_passed_over, lowest_timeout + lowest_timeout / 2);
        let nearby: Vec<usize> = (0..peers.len()).filter(|i| ranks[*i] <= cutoff).collect();
        nearby[self.rng.random_range(0..nearby.len())]
    }

    /// Number of missing bodies.
    pub fn len(&self) -> usize {
        self.pending.len()
    }

    /// Number of pieces in flight.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Whether no body is missing.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let is_sound = |(id, request): (&PieceId, &PieceRequest)| {
            let timed = match request.retry_due {
                Some(due) => self.retries.get(&due),
                None => request
                    .attempts
                    .last()
                    .and_then(|last| self.paths.get(&last.peer)?.queue.get(&last.ticket)),
            };
            self.pending.contains_key(&id.identity) && timed == Some(id)
        };
        invariant!(
            self.in_flight.iter().all(is_sound),
            "a piece in flight is not missing, or has no timeout"
        );
        let queued: usize = self.paths.values().map(|path| path.queue.len()).sum();
        invariant!(
            queued + self.retries.len() == self.in_flight.len(),
            "a piece that is not in flight has a timeout"
        );
        Ok(())
    }

    fn can_request(&self) -> bool {
        self.in_flight.len() < self.limits.in_flight_max && self.flow.available() > 0
    }

    /// Returns the next piece to request.
    ///
    /// Retries come before new pieces.
    fn pop_due(&mut self, now: Instant) -> Option<PieceId> {
        if let Some(retry) = self.retries.first_entry()
            && retry.key().at <= now
        {
            return Some(retry.remove());
        }
        if !self.can_request() {
            return None;
        }

        let first = self.waiting.first_entry()?;
        let identity = *first.get();
        let wanted = self.pending.get_mut(&identity)?;
        let id = PieceId::new(identity, wanted.next_piece);
        let len = Piece::range(wanted.len.unwrap_or(ASSUMED_LEN), wanted.next_piece).len();
        wanted.next_piece += 1;
        if wanted.next_piece as usize >= wanted.piece_count() {
            first.remove();
        }

        let request = PieceRequest {
            retry_due: None,
            len: HEAD_LEN + len,
            attempts: Vec::new(),
            is_refused: false,
        };
        self.flow.on_sent(now, request.len);
        self.in_flight.insert(id, request);
        Some(id)
    }
}

impl PendingBody {
    /// 1 while the length is unknown.
    fn piece_count(&self) -> usize {
        self.len.unwrap_or(0).div_ceil(PIECE_LEN).max(1)
    }

    /// Attempts allowed per piece. We try harder once other pieces have arrived, because giving up
    /// would discard them.
    fn attempts_max(&self, peers: usize) -> usize {
        let per_peer = if self.received_pieces.is_empty() {
            1
        } else {
            3
        };
        ATTEMPTS_MAX.max(peers * per_peer)
    }

    fn timeout_factor(&self) -> u32 {
        timeout_factor(self.len.unwrap_or(0))
    }

    /// Bodies without an entry (index 0) come last.
    fn priority(&self) -> Priority {
        Priority {
            log_position: self.index.checked_sub(1).unwrap_or(LogIndex::MAX),
            ticket: self.first_attempt_due.ticket,
        }
    }
}

fn next_peer(peers: &[MemberId], preferred: usize, last: Option<MemberId>) -> MemberId {
    let position = match last.and_then(|last| peers.iter().position(|peer| *peer == last)) {
        Some(last) => last + 1,
        None => preferred,
    };
    peers[position % peers.len()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Incarnation, NodeId};

    /// All other nodes have left the group.
    #[test]
    fn without_peers_nothing_is_fetched() {
        let mut fetcher = Fetcher::new(FetchLimits::default(), 1);
        assert!(fetcher.schedule(Instant::ZERO, missing(1, 0)));
        assert!(fetcher.next_due().is_some());
        assert!(fetcher.poll_fetches(Instant::FAR_FUTURE, &[]).is_empty());
        assert_eq!((fetcher.next_due(), fetcher.len()), (None, 0));
    }

    #[test]
    fn asks_a_peer_after_a_delay_and_then_another_peer() {
        let mut fetcher = Fetcher::new(FetchLimits::default(), 1);
        assert!(fetcher.schedule(Instant::ZERO, missing(1, 9)));
        assert!(fetcher.poll_fetches(Instant::ZERO, &peers()).is_empty());

        let due = fetcher.next_due().unwrap();
        assert_eq!(due, Instant::ZERO + FetchLimits::default().timeout);
        let first = fetcher.poll_fetches(due, &peers());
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
        let second = fetcher.poll_fetches(due, &peers());
        assert_ne!(first[0].0, second[0].0);

        assert!(fetcher.remove(&Digest(1)));
        assert_eq!(fetcher.next_due(), None);
        assert!(fetcher.is_empty());
    }

    #[test]
    fn a_negative_answer_makes_it_ask_the_next_peer_immediately() {
        let mut fetcher = Fetcher::new(FetchLimits::default(), 1);
        fetcher.schedule(Instant::ZERO, missing(1, 9));
        let now = fetcher.next_due().unwrap();
        let first = fetcher.poll_fetches(now, &peers())[0].0;
        fetcher.handle_not_found(now, first, &Digest(1));
        assert_ne!(fetcher.poll_fetches(now, &peers())[0].0, first);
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
        fetcher.schedule(now, Missing::from_forward_ids(Digest(1), peer));

        let mut exchange = |numbers: &[u32]| {
            let asked = fetcher
                .poll_fetches(now, &peers())
                .into_iter()
                .flat_map(|(_, fetch)| fetch.items);
            let results = numbers.iter().map(|number| {
                fetcher.handle_piece(now, peer, Piece::from_body(head, &body, *number))
            });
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
        assert_overtaken_piece_waits(Duration::from_millis(8), Duration::from_millis(2));
    }

    #[test]
    fn a_reply_from_before_a_long_pause_does_not_stall_the_pieces_that_it_overtakes() {
        assert_overtaken_piece_waits(Duration::from_secs(3600), Duration::from_millis(500));
    }

    #[track_caller]
    fn assert_overtaken_piece_waits(round_trip: Duration, wait_max: Duration) {
        let mut fetcher = Fetcher::new(FetchLimits::default(), 1);
        let peer = &peers()[..1];
        let body = Bytes::from(vec![0; 16 * PIECE_LEN]);
        let head = RequestHead {
            identity: Digest(1),
            body_len: body.len() as u32,
            ..RequestHead::NONE
        };
        fetcher.schedule(Instant::ZERO, Missing::from_entry(&head, 1));

        let asked = fetcher.next_due().unwrap();
        assert!(fetcher.poll_fetches(asked, peer)[0].1.items.len() > 1);
        fetcher.handle_piece(
            asked + round_trip,
            peer[0],
            Piece::from_body(head, &body, 1),
        );

        let mut asks_for_first = |at| {
            let mut items = fetcher
                .poll_fetches(at, peer)
                .into_iter()
                .flat_map(|(_, fetch)| fetch.items);
            items.any(|item| item.piece == 0)
        };
        assert_eq!(
            [round_trip, round_trip + wait_max].map(|time| asks_for_first(asked + time)),
            [false, true]
        );
    }

    #[test]
    fn timeouts_repeat_one_piece_and_its_arrival_repeats_the_others() {
        let mut fetcher = Fetcher::new(FetchLimits::default(), 1);
        let peer = &peers()[..1];
        let body = Bytes::from(vec![0; 16 * PIECE_LEN]);
        let head = RequestHead {
            identity: Digest(1),
            body_len: body.len() as u32,
            ..RequestHead::NONE
        };
        fetcher.schedule(Instant::ZERO, Missing::from_entry(&head, 1));

        let poll = |fetcher: &mut Fetcher| {
            let now = fetcher.next_due().unwrap();
            let fetches = fetcher.poll_fetches(now, peer);
            let pieces: Vec<u32> = fetches[0].1.items.iter().map(|item| item.piece).collect();
            (now, pieces)
        };
        assert_eq!(poll(&mut fetcher).1, Vec::from_iter(0..16));
        let probes = [(); 6].map(|()| poll(&mut fetcher));
        assert!(
            probes.iter().all(|(_, pieces)| pieces == &[15]),
            "{probes:?}"
        );

        fetcher.handle_piece(probes[5].0, peer[0], Piece::from_body(head, &body, 15));
        assert_eq!(poll(&mut fetcher).1, Vec::from_iter(0..15));
        assert_eq!(fetcher.check(), Ok(()));
    }

    #[test]
    fn a_long_body_that_one_of_many_peers_has_arrives_although_each_piece_is_lost_once() {
        for holder in 2..10 {
            let mut is_lost: Vec<bool> = (0..64).map(|number| number > 0).collect();
            let reply = |node, number: u32| {
                let has_body = node == holder;
                if has_body && std::mem::take(&mut is_lost[number as usize]) {
                    return None;
                }
                Some(has_body)
            };
            assert!(fetch_long_body(reply), "from n{holder}");
        }
    }

    #[test]
    fn the_sender_of_a_piece_is_asked_for_the_others_until_it_falls_silent() {
        let mut senders = Vec::new();
        assert!(fetch_long_body(|node, _| {
            let is_dead = senders.len() >= 40 && node == senders[0];
            if is_dead {
                return None;
            }
            senders.push(node);
            Some(true)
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
            fetcher.schedule(Instant::ZERO, missing(id, 0));
        }

        let asked: usize = fetcher
            .poll_fetches(Instant::ZERO, &peers())
            .iter()
            .map(|(_, fetch)| fetch.items.len())
            .sum();
        assert_eq!(asked, 2);

        let retry = fetcher
            .next_due()
            .expect("a body in flight is requested again although another waits");
        assert!(retry > Instant::ZERO);
        assert!(!fetcher.poll_fetches(retry, &peers()).is_empty());

        fetcher.remove(&Digest(1));
        assert_eq!(fetcher.next_due(), Some(Instant::ZERO));
        assert_eq!(fetcher.poll_fetches(Instant::ZERO, &peers()).len(), 1);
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
            fetcher.schedule(Instant::ZERO, missing(id, index));
        }

        let mut next = || {
            let fetches = fetcher.poll_fetches(Instant::ZERO, &peers());
            let asked = fetches.first()?.1.items[0].identity;
            // The index of a waiting body becomes known.
            if asked == Digest(3) {
                fetcher.schedule(Instant::ZERO, missing(1, 10));
            }
            fetcher.remove(&asked);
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
        fetcher.schedule(Instant::ZERO, missing(1, 0));
        fetcher.schedule(Instant::ZERO, missing(2, 0));

        let mut asked = Vec::new();
        while let Some(due) = fetcher.next_due() {
            asked.extend(
                fetcher
                    .poll_fetches(due, &peers())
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
            assert!(
                (ATTEMPTS_MAX..2 * ATTEMPTS_MAX).contains(&rounds),
                "{rounds}"
            );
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
        assert!(fetcher.schedule(Instant::ZERO, missing(1, 0)));
        assert!(fetcher.schedule(Instant::ZERO, missing(2, 0)));
        assert!(!fetcher.schedule(Instant::ZERO, missing(3, 0)));
        assert!(
            fetcher.schedule(Instant::ZERO, missing(2, 0)),
            "already wanted"
        );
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
        for id in 1..200 {
            let body = Missing {
                len: Some(PIECE_LEN - HEAD_LEN),
                ..missing(id, id as u64)
            };
            fetcher.schedule(Instant::ZERO, body);
        }

        let round_trip = Duration::from_millis(60);
        let peer = peers()[0];
        let flights = [0, 1, 2].map(|round| {
            let now = Instant::ZERO + round_trip * round;
            let items: Vec<FetchItem> = fetcher
                .poll_fetches(now, &[peer])
                .into_iter()
                .flat_map(|(_, fetch)| fetch.items)
                .collect();
            assert_eq!(fetcher.next_due() > Some(now + round_trip), round > 0);
            for item in &items {
                fetcher.handle_piece(now + round_trip, peer, whole(item.identity));
            }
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

        fetcher.schedule(Instant::ZERO, Missing::from_forward_ids(Digest(0), far));
        fetcher.poll_fetches(Instant::ZERO, &peers());
        let now = Instant::ZERO + Duration::from_millis(60);
        fetcher.handle_piece(now, far, whole(Digest(0)));

        for id in 1..20 {
            fetcher.schedule(now, missing(id, 0));
            assert_eq!(fetcher.poll_fetches(now, &peers())[0].0, near);
        }
    }

    /// Fetches a 64-piece body from nodes 2 to 9 and returns whether it arrived. Given a node and a
    /// piece number, `answer` returns whether the node has the piece, or `None` for no reply.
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
        fetcher.schedule(now, Missing::from_entry(&head, 1));

        while let Some(due) = fetcher.next_due() {
            now = now.max(due);
            for (peer, fetch) in fetcher.poll_fetches(now, &peers) {
                for item in fetch.items {
                    match answer(peer.node().0, item.piece) {
                        Some(true) => {
                            match fetcher.handle_piece(
                                now,
                                peer,
                                Piece::from_body(head, &body, item.piece),
                            ) {
                                Fetched::Whole(whole) => return whole == body,
                                Fetched::Part | Fetched::Unwanted => {}
                            }
                        }
                        Some(false) => _ = fetcher.handle_not_found(now, peer, &item.identity),
                        None => {}
                    }
                }
            }
        }
        false
    }

    fn missing(id: u128, index: LogIndex) -> Missing {
        Missing::from_entry(
            &RequestHead {
                identity: Digest(id),
                ..RequestHead::NONE
            },
            index,
        )
    }

    fn whole(identity: Digest) -> Piece {
        Piece::from_body(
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
