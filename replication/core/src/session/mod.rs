//! Exactly-once execution: [`SessionTable`] is the part of the replicated state that records which
//! operations were executed (docs/internals/protocol/sessions.md,
//! docs/internals/protocol/invariants.md#at-most-once).
//!
//! The table is a function of the log alone. Every replica updates its table for the same entries
//! in the same order, no matter which replica answers them. So all replicas make the same
//! decisions, cache the same replies and expire the same sessions.

mod admission;
mod cache;
mod compatibility;
pub(crate) mod fields;
mod own_expiries;
mod owners;
mod snapshot_error;
#[cfg(test)]
mod tests;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Write};
use std::time::Duration;

use r2p2::wire::{ReplyStatus, Session, SessionTerms};
use r2p2::{Address, Handle, Instant, OrderedSlab};

use crate::id::LogIndex;
use crate::log::entry::RequestHead;
pub use crate::log::settings::{REPLY_COST, SessionLimits};
use crate::mixing::mix;
use crate::service::{Caller, ClientId, Descriptor, SessionEnd};
pub use admission::{Admission, CachedReply, Lookup, Remembered};
use cache::{ReplyCache, Written, cost};
use compatibility::Change;
pub(crate) use compatibility::Compatibility;
use fields::{FieldReader, write_u64s};
use own_expiries::OwnExpiries;
use owners::Owners;
pub use snapshot_error::SnapshotError;
use window::{Place, Window};

/// Maximum number of sessions or cached replies that are examined, oldest first, to choose one for
/// eviction.
const LOOKED_AT_MAX: usize = 64;

/// Version of the format of [`SessionTable::snapshot`].
const FORMAT: u16 = 3;

/// Counters of a session table. They are not replicated: a session table restored from a snapshot
/// starts at 0.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SessionCounters {
    /// Sessions opened.
    pub opened: u64,
    /// Sessions that ended because nothing used them for `session_expiry`, or for their own expiry
    /// time.
    pub expired: u64,
    /// Sessions that ended because `sessions_max` was reached, or because `seq_window` was changed.
    pub evicted: u64,
    /// Replies evicted or not cached because of `cache_bytes_max`.
    pub replies_evicted: u64,
}

/// The sessions of a group, with the operations that each has executed and the cached replies.
///
/// Every replica calls [`advance`](Self::advance), [`open`](Self::open), [`admit`](Self::admit) and
/// [`record`](Self::record) for every entry in log order, no matter which replica answers.
///
/// A session's id is the index of the log entry that opened it, so no id is ever used twice. The
/// table keeps nothing of an expired session: a request is recognised as expired because its
/// session is not in the table.
#[derive(Clone, Debug)]
pub struct SessionTable {
    limits: SessionLimits,
    /// The highest timestamp of all log entries so far, by which sessions expire.
    time: Instant,
    by_client: BTreeMap<u64, Handle>,
    owners: Owners,
    /// Ids of the anonymous client sessions, which only deduplicate requests and are hidden from
    /// the service. The set is small, so a lookup for each request is cheap.
    anonymous: BTreeSet<u64>,
    /// The sessions, least recently used first.
    sessions: OrderedSlab<SessionState>,
    cache: ReplyCache,
    own_expiries: OwnExpiries,
    /// The sessions that have ended and that [`SessionTable::take_ended`] has yet to return.
    /// Sessions hidden from the service are left out.
    ended: VecDeque<(u64, SessionEnd)>,
    /// Sum of the hashes of all sessions, and of the sequence numbers of their executed operations;
    /// see [`SessionTable::hash`].
    sum: u64,
    counters: SessionCounters,
}

/// An open session.
#[derive(Clone, Debug)]
struct SessionState {
    /// Id of the session: the index of the entry that opened it.
    client: u64,
    /// Index of the last entry that used the session.
    used_index: LogIndex,
    /// Timestamp that the leader has written into the last log entry that used the session.
    used_time: Instant,
    /// Id of the credential (client key) with which the client has opened the session, or 0 if it
    /// used none.
    owner: u32,
    /// Address from which the client has sent its last request.
    address: Address,
    /// Time at which the session was opened, on the clock of the log entries' timestamps.
    opened: Instant,
    /// Session timeout that the client has chosen, or zero if the cluster's session timeout
    /// applies.
    own_expiry: Duration,
    window: Window,
    /// The sequence numbers in `window` whose requests were refused. They are recorded here because
    /// a refusal may be evicted from the reply cache, and the client must not then mistake it for
    /// an executed write. Most sessions never need this field.
    refused: Option<Box<Window>>,
    /// The buffers that hold this session's cached replies, as (first sequence number in the
    /// buffer, handle), sorted by that number. The sequence numbers in two buffers may interleave.
    runs: VecDeque<(u64, Handle)>,
    /// Hash of this session's state. It leaves out the executed sequence numbers, the cached
    /// replies and the field `compatibility`.
    hash: u64,
    /// Whether the client is compatible with the service version that the cluster runs. This value
    /// is excluded from the session's `hash` field, to avoid hashing it again for each request.
    compatibility: Compatibility,
}

impl SessionTable {
    /// Creates an empty table.
    ///
    /// # Panics
    /// If `sessions_max` or `seq_window` is 0.
    #[must_use]
    pub fn new(limits: SessionLimits) -> Self {
        assert!(limits.sessions_max >= 1, "sessions_max must be at least 1");
        assert!(limits.seq_window >= 1, "seq_window must be at least 1");
        Self {
            limits,
            time: Instant::ZERO,
            by_client: BTreeMap::new(),
            owners: Owners::default(),
            anonymous: BTreeSet::new(),
            sessions: OrderedSlab::default(),
            cache: ReplyCache::default(),
            own_expiries: OwnExpiries::default(),
            ended: VecDeque::new(),
            sum: 0,
            counters: SessionCounters::default(),
        }
    }

    /// Advances the session table's clock to `time`, the timestamp of a log entry, and ends the
    /// sessions that have expired by then. Returns the clock's new value. The clock never goes
    /// back, even if `time` is earlier.
    ///
    /// [`open`](Self::open) and [`admit`](Self::admit) do this too, so only entries without a
    /// session need this call.
    #[inline]
    pub fn advance(&mut self, time: Instant) -> Instant {
        // The entries of a batch have the same time.
        if time > self.time {
            self.time = time;
            self.expire();
        }
        self.time
    }

    /// Ends the sessions that have expired.
    fn expire(&mut self) {
        // Log time never decreases, so the least recently used session is the first to expire,
        // except for those with an expiry time of their own.
        while let Some(handle) = self.sessions.front() {
            let is_in_use =
                self.time.since(self.sessions.get(handle).used_time) < self.limits.session_expiry;
            if is_in_use {
                break;
            }
            self.end(handle, SessionEnd::Expired);
            self.counters.expired += 1;
        }
        if self.own_expiries.may_be_due(self.time) {
            for client in self.own_expiries.take_expired(self.time, |client| {
                own_end(&self.by_client, &self.sessions, client)
            }) {
                self.end(self.by_client[&client], SessionEnd::Expired);
                self.counters.expired += 1;
            }
        }
    }

    /// Opens a client session and returns its id, which is the `index` of the log entry that
    /// requested it. Only requests authenticated with the key whose id is `owner` can use the
    /// session.
    ///
    /// # Panics
    /// If entries arrive out of order.
    pub fn open(&mut self, index: LogIndex, time: Instant, address: Address, owner: u32) -> u64 {
        self.advance(time);
        let newest = self
            .by_client
            .last_key_value()
            .map_or(0, |(&client, _)| client);
        assert!(
            index > newest,
            "session {index} opened after session {newest}"
        );
        while self.sessions.len() >= self.limits.sessions_max {
            let Some(victim) = self.victim(owner) else {
                break;
            };
            self.end(victim, SessionEnd::Evicted);
            self.counters.evicted += 1;
        }
        let window = Window::new(self.limits.seq_window);
        let session = SessionState::new(
            (index, owner),
            (index, self.time),
            address,
            self.time,
            window,
        );
        self.sum = self.sum.wrapping_add(session.hash);
        self.by_client
            .insert(index, self.sessions.push_back(session));
        self.owners.insert(owner, index);
        self.counters.opened += 1;
        index
    }

    /// Like [`Self::open`], with the client's own `terms`. The session expires when it is unused
    /// for the time in `terms` (at least 100 ms), or for the cluster's expiry time if that is
    /// shorter. A time of zero stands for the cluster's expiry time.
    pub fn open_with_terms(
        &mut self,
        index: LogIndex,
        time: Instant,
        (address, owner): (Address, u32),
        terms: SessionTerms,
    ) -> u64 {
        let client = self.open(index, time, address, owner);
        if !terms.expiry.is_zero() && !mutated!(OwnExpiryIgnored) {
            self.set_own_expiry(client, terms.expiry.max(SessionTerms::EXPIRY_MIN));
        }
        if terms.is_anonymous {
            self.anonymous.insert(client);
            self.sum = self.sum.wrapping_add(anonymous_hash(client));
        }
        client
    }

    /// Sets whether the client of an open session is compatible with the service version that the
    /// cluster currently runs.
    pub(crate) fn set_compatibility(&mut self, client: u64, compatibility: Compatibility) {
        let session = self.sessions.get_mut(self.by_client[&client]);
        self.sum = self
            .sum
            .wrapping_sub(session.compatibility.hash(client))
            .wrapping_add(compatibility.hash(client));
        session.compatibility = compatibility;
    }

    /// Whether the client of a session is compatible with the service version in force. Returns the
    /// default value if the session is not open.
    pub(crate) fn compatibility(&self, client: u64) -> Compatibility {
        self.by_client
            .get(&client)
            .map_or_else(Compatibility::default, |handle| {
                self.sessions.get(*handle).compatibility
            })
    }

    /// Rechecks whether each client's message types are compatible with the service, when the
    /// service version changes from `former` to `new`. Ends a session if its client's compatibility
    /// cannot be determined. Returns the ids of the sessions whose clients have become compatible
    /// for the first time, oldest first.
    pub(crate) fn change_version(&mut self, former: &Descriptor, new: &Descriptor) -> Vec<u64> {
        let change = Change::between(former, new);
        let mut fit_at_last = Vec::new();
        // Many clients run the same program, and comparing a fingerprint takes time.
        let mut judged = BTreeMap::new();
        for (client, handle) in self.by_client.clone() {
            let before = self.sessions.get(handle).compatibility;
            match *judged
                .entry(before)
                .or_insert_with(|| before.after(change, new))
            {
                Some(compatibility) => {
                    self.set_compatibility(client, compatibility);
                    fit_at_last
                        .extend((before.is_hidden() && compatibility.fits()).then_some(client));
                }
                None => self.end(handle, SessionEnd::Evicted),
            }
        }
        fit_at_last
    }

    /// Sets the expiry time that the client of an open session has chosen.
    fn set_own_expiry(&mut self, client: u64, own_expiry: Duration) {
        let session = self.sessions.get_mut(self.by_client[&client]);
        session.own_expiry = own_expiry;
        session.rehash(&mut self.sum);
        self.own_expiries
            .insert(client, session.used_time + own_expiry);
        self.own_expiries.prune(self.sessions.len(), |client| {
            own_end(&self.by_client, &self.sessions, client)
        });
    }

    /// Chooses the session to evict when the table is full and a client with the credential `owner`
    /// opens a new session.
    ///
    /// The victim belongs to a credential with the most sessions, preferably `owner`. So a client
    /// cannot push out the sessions of a credential with fewer sessions by opening its own
    /// (docs/internals/protocol/keys.md). The search takes the least recently used such session. If
    /// there is none among the first `LOOKED_AT_MAX` sessions, it takes the credential's oldest
    /// one.
    fn victim(&self, owner: u32) -> Option<Handle> {
        let (most, oldest) = self.owners.most()?;
        if self.owners.count(owner) >= most {
            // The new session would make this owner the one with the most.
            let own = self
                .sessions
                .iter()
                .take(LOOKED_AT_MAX)
                .find(|session| session.owner == owner);
            let own = own
                .map(|session| session.client)
                .or_else(|| self.owners.first(owner))?;
            return self.by_client.get(&own).copied();
        }
        let mut oldest_uses = self.sessions.iter().take(LOOKED_AT_MAX);
        let found = oldest_uses.find(|session| self.owners.count(session.owner) == most);
        self.by_client
            .get(&found.map_or(oldest, |session| session.client))
            .copied()
    }

    /// Decides whether to execute the request in the log entry at `index`, whose timestamp is
    /// `time`, and updates the client's session. `sender` is the client's address and the id of its
    /// credential. A session that was opened with another credential counts as unknown.
    ///
    /// The session is kept alive, and forgets all operations below the client's first
    /// unacknowledged sequence number. An admitted write is recorded as executed at once.
    ///
    /// A read (`read_only`) is executed each time it appears in the log, until the client
    /// acknowledges its sequence number. A read has no effect that could occur twice, and an old
    /// reply would not match the state at the new index.
    pub fn admit(
        &mut self,
        request: Session,
        index: LogIndex,
        time: Instant,
        read_only: bool,
        sender: (Address, u32),
    ) -> Admission {
        self.advance(time);
        self.enter(request, index, sender)
            .map_or(Admission::Expired, |session| {
                self.admit_in(session, request.seq, read_only)
            })
    }

    /// Performs the steps of [`admit`](Self::admit) that are needed only once per log entry. It
    /// marks the client's session as used, and forgets the sequence numbers that the client has
    /// acknowledged. Returns the session, or `None` if it is unknown.
    ///
    /// Call this before admitting the entry's operations, because a request may acknowledge its own
    /// sequence number.
    pub(crate) fn enter(
        &mut self,
        request: Session,
        index: LogIndex,
        (address, owner): (Address, u32),
    ) -> Option<Handle> {
        self.find(request.client, owner)
            .inspect(|handle| self.touch(*handle, index, request.first_unacked, address))
    }

    /// Decides whether an operation in the log entry being applied is executed, treated as a
    /// duplicate, or refused. `seq` is its sequence number, and `handle` is the client's session as
    /// returned by `enter` for that entry. An executed operation is recorded for duplicate
    /// detection unless it is `read_only`.
    #[inline(always)]
    pub(crate) fn admit_in(&mut self, handle: Handle, seq: u64, read_only: bool) -> Admission {
        let session = self.sessions.get_mut(handle);
        match session.window.place(seq) {
            Place::Below => {
                guard!("seq-below-window");
                Admission::BelowWindow
            }
            Place::Above => {
                guard!("seq-above-window");
                Admission::AboveWindow
            }
            Place::Inside if guard!("write-already-executed", session.window.contains(seq)) => {
                Admission::Duplicate(self.remembered(handle, seq))
            }
            Place::Inside => {
                // The bytes of a client that does not fit may be a write in its own version.
                let fits = !guard!("request-of-unfit-client", !session.compatibility.fits());
                if !read_only || !fits || mutated!(ReadChangesState) {
                    session.window.insert(seq);
                    self.sum = self.sum.wrapping_add(executed_hash(session.client, seq));
                }
                if fits {
                    Admission::Execute
                } else {
                    Admission::Refuse
                }
            }
        }
    }

    /// Caches the reply (`status` and `body`) to the write `seq` of session `client`, which was
    /// executed at log index `index`. If the cache is full, it evicts the oldest replies of the
    /// client credentials that occupy a large share of it.
    ///
    /// Returns a hash of the reply and `index`, so that the caller need not hash the body again.
    /// Returns `None` if the reply was not cached.
    ///
    /// # Panics
    /// If this write is not the last operation that the table has admitted for execution.
    pub fn record(
        &mut self,
        client: u64,
        seq: u64,
        index: LogIndex,
        status: Option<ReplyStatus>,
        body: &[u8],
    ) -> Option<u64> {
        // `admit` has moved the session of the write to the end.
        let handle = self
            .sessions
            .back()
            .expect("a reply is recorded right after the write was admitted");
        assert_eq!(
            self.sessions.get(handle).client,
            client,
            "({client}, {seq}) has not been admitted"
        );
        self.record_in(handle, (seq, index), status, body)
    }

    /// Caches the reply to a write like [`record`](Self::record), but in the session `handle` that
    /// `enter` has already looked up.
    #[inline(always)]
    pub(crate) fn record_in(
        &mut self,
        handle: Handle,
        (seq, index): (u64, LogIndex),
        status: Option<ReplyStatus>,
        body: &[u8],
    ) -> Option<u64> {
        let session = self.sessions.get(handle);
        let client = session.client;
        verify!(
            session.window.contains(seq),
            "({client}, {seq}) has not been admitted"
        );
        verify!(
            session.cached(seq, &self.cache).is_none(),
            "the reply to ({client}, {seq}) is recorded once"
        );
        let owner = session.owner;
        if status == Some(ReplyStatus::Refused) {
            self.sessions
                .get_mut(handle)
                .note_refused(seq, self.limits.seq_window);
            self.sum = self.sum.wrapping_add(refused_hash(client, seq));
        }
        if self.cache.bytes() + cost(body) > self.limits.cache_bytes_max {
            self.make_room(owner, cost(body))?;
        }
        Some(self.keep_reply(
            (handle, owner),
            Written {
                client,
                seq,
                index,
                status,
            },
            body,
        ))
    }

    /// Evicts cached replies until a new reply of `cost` bytes fits. `owner` identifies the
    /// credential of the client that gets the new reply, and influences which replies are evicted.
    /// Returns `None` if the new reply must not be cached.
    #[cold]
    fn make_room(&mut self, owner: u32, cost: usize) -> Option<()> {
        while self.cache.bytes() + cost > self.limits.cache_bytes_max {
            self.counters.replies_evicted += 1;
            self.evict_reply(
                self.cache
                    .victim(owner)
                    .filter(|_| cost <= self.limits.cache_bytes_max)?,
            );
        }
        Some(())
    }

    /// Caches `body`, the reply to `write`, for answering retransmissions. Returns the hash of the
    /// reply. The write must come later in the log than all writes with cached replies, in any
    /// session.
    #[inline(always)]
    fn keep_reply(&mut self, (session, owner): (Handle, u32), write: Written, body: &[u8]) -> u64 {
        let (hash, new) = self.cache.push(write, owner, body);
        if let Some(run) = new {
            self.sessions.get_mut(session).list(write.seq, run);
        }
        hash
    }

    /// Evicts the first reply of `run`, a buffer of cached replies. Its write still counts as
    /// executed.
    fn evict_reply(&mut self, run: Handle) {
        let (Written { client, seq, .. }, _) =
            self.cache.replies_of(run).next().expect("no run is empty");
        let session = self.sessions.get_mut(self.by_client[&client]);
        let place = session
            .runs
            .binary_search_by_key(&seq, |(first, _)| *first)
            .expect("a session lists its runs");
        session.trim(place, seq, &mut self.cache);
    }

    /// Looks up the cached reply to the write `seq`, which the session `handle` has already
    /// processed. Without a cached reply, the result says whether the write was refused or its
    /// reply is gone.
    #[cold]
    fn remembered(&self, handle: Handle, seq: u64) -> Remembered {
        let session = self.sessions.get(handle);
        let is_refused = session
            .refused
            .as_ref()
            .is_some_and(|refused| refused.contains(seq));
        let gone = if is_refused {
            Remembered::Refused
        } else {
            Remembered::Gone
        };
        session
            .cached(seq, &self.cache)
            .map_or(gone, Remembered::Reply)
    }

    /// Marks a session as used by the entry at `index`, which contains no request. Returns whether
    /// the session is open.
    pub fn keep_alive(
        &mut self,
        (client, owner): (u64, u32),
        index: LogIndex,
        address: Address,
    ) -> bool {
        let Some(handle) = self.find(client, owner) else {
            return false;
        };
        if !mutated!(KeepAliveIgnored) {
            self.touch(handle, index, 0, address);
        }
        true
    }

    /// Ends a session at its client's request. Returns whether it was open.
    pub fn close(&mut self, client: u64, reason: SessionEnd) -> bool {
        let Some(&handle) = self.by_client.get(&client) else {
            return false;
        };
        self.end(handle, reason);
        true
    }

    /// Ends all sessions, in the order in which they were opened.
    pub fn end_all(&mut self) {
        while let Some((_, &handle)) = self.by_client.first_key_value() {
            self.end(handle, SessionEnd::Evicted);
        }
    }

    /// Ends all sessions of the clients that authenticated with the key whose id is `owner`, oldest
    /// session first.
    pub fn revoke(&mut self, owner: u32) {
        while let Some(client) = self.owners.first(owner) {
            self.end(self.by_client[&client], SessionEnd::Evicted);
        }
    }

    /// Takes the next session that has ended, with the reason. Sessions hidden from the service are
    /// not reported.
    pub fn take_ended(&mut self) -> Option<(u64, SessionEnd)> {
        self.ended.pop_front()
    }

    /// Whether [`Self::take_ended`] has a session to return.
    pub fn has_ended(&self) -> bool {
        !self.ended.is_empty()
    }

    /// Returns the address from which the client of an open session was last heard, in a request or
    /// a keep-alive, and the id of that client's authentication key.
    pub fn owner(&self, client: u64) -> Option<(Address, u32)> {
        let session = self.sessions.get(*self.by_client.get(&client)?);
        Some((session.address, session.owner))
    }

    /// Returns the earliest time at which a session expires unless its client uses it again. The
    /// time is on the clock that timestamps log entries.
    pub fn next_expiry(&mut self) -> Option<Instant> {
        let own = self
            .own_expiries
            .next(|client| own_end(&self.by_client, &self.sessions, client));
        let oldest = self
            .sessions
            .front()
            .map(|handle| self.sessions.get(handle).used_time + self.limits.session_expiry);
        own.into_iter().chain(oldest).min()
    }

    /// Looks up whether the operation `seq` of the session `client` has been executed so far,
    /// without changing anything. `owner` is the id of the credential with which the client has
    /// authenticated.
    #[must_use]
    pub fn lookup(&self, client: u64, owner: u32, seq: u64) -> Lookup {
        let Some(handle) = self.find(client, owner) else {
            return Lookup::NoSession;
        };
        let window = &self.sessions.get(handle).window;
        if window.contains(seq) {
            Lookup::Executed(self.remembered(handle, seq))
        } else if window.place(seq) == Place::Below {
            Lookup::BelowWindow
        } else {
            Lookup::NotExecuted
        }
    }

    /// Whether [`admit`](Self::admit) would certainly let the request be executed now.
    pub(crate) fn would_admit(&self, request: Session, owner: u32) -> bool {
        self.find(request.client, owner).is_some_and(|handle| {
            let SessionState {
                window,
                compatibility,
                ..
            } = self.sessions.get(handle);
            let is_inside =
                request.seq >= request.first_unacked && window.place(request.seq) == Place::Inside;
            is_inside && !window.contains(request.seq) && compatibility.fits()
        })
    }

    /// Returns the sender's identity as it is presented to the service: its session id, the number
    /// of its authentication key, and whether it has operator rights. The session table must
    /// already have accepted `request`.
    #[inline]
    pub(crate) fn caller(&self, request: &RequestHead) -> Caller {
        let client = request
            .session
            .map(|session| session.client)
            .filter(|client| !self.is_anonymous(*client));
        // Only a cluster without keys gives a session to a client that has none.
        let is_operator = request.operates || (request.key == 0 && request.session.is_some());
        Caller {
            client: client.map(ClientId),
            key: request.key,
            is_operator,
        }
    }

    /// Whether the session of `request` allows it to be executed as a read without a log entry.
    /// Such a read bypasses `admit`, so the session is checked here. It must be open, because the
    /// service may grant access by client id. Its client's types must also be compatible with this
    /// service.
    ///
    /// The result is also false if the session has already recorded this operation. An earlier
    /// service version may have refused it as incompatible, and that refusal remains the reply.
    pub(crate) fn may_read_directly(&self, request: &RequestHead) -> bool {
        let Some(Session { client, seq, .. }) = request.session else {
            return true;
        };
        self.find(client, request.key)
            .map(|handle| self.sessions.get(handle))
            .is_some_and(|session| {
                session.compatibility.fits()
                    && !guard!("direct-read-of-executed-seq", session.window.contains(seq))
            })
    }

    /// Whether the session `client` is open and anonymous: its client has asked that the replicated
    /// service not be told about the session.
    #[inline]
    pub(crate) fn is_anonymous(&self, client: u64) -> bool {
        self.anonymous.contains(&client) && !mutated!(AnonymousSessionShown)
    }

    /// Whether the replicated service has not been told about the open session `client`. That is so
    /// if the client asked to stay anonymous, or if its message types have never been compatible
    /// with the running service version.
    pub(crate) fn is_hidden(&self, client: u64) -> bool {
        self.is_anonymous(client) || self.compatibility(client).is_hidden()
    }

    /// Returns a hash of all session state that affects how later requests are handled. Replicas at
    /// the same log index have the same hash. It is maintained incrementally as a sum, so this call
    /// is cheap.
    #[must_use]
    pub fn hash(&self) -> u64 {
        mix(&[
            self.sum.wrapping_add(self.cache.sum()),
            self.time.as_nanos(),
            self.sessions.len() as u64,
            self.cache.len() as u64,
        ])
    }

    /// Number of open sessions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Whether no session is open.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Number of cached replies.
    #[must_use]
    pub fn cached_replies(&self) -> usize {
        self.cache.len()
    }

    /// Memory that the cached replies take; at most `cache_bytes_max`.
    #[must_use]
    pub fn cached_bytes(&self) -> usize {
        self.cache.bytes()
    }

    /// Returns the highest timestamp of all log entries applied so far. Sessions expire by this
    /// clock.
    #[must_use]
    pub fn time(&self) -> Instant {
        self.time
    }

    /// Changes the limits of the session table. The least recently used sessions and the oldest
    /// cached replies that exceed them are evicted at once. A change of `seq_window` ends all
    /// sessions.
    ///
    /// # Panics
    /// If `sessions_max` or `seq_window` is 0.
    pub fn set_limits(&mut self, limits: SessionLimits) {
        assert!(
            limits.sessions_max >= 1 && limits.seq_window >= 1,
            "the limits must be at least 1"
        );
        let is_same_window = limits.seq_window == self.limits.seq_window;
        self.limits = limits;
        guard!(
            "sessions-outlive-window-change",
            !is_same_window && !self.is_empty()
        );
        let sessions_max = if is_same_window {
            limits.sessions_max
        } else {
            0
        };
        while self.sessions.len() > sessions_max {
            let Some(least_recently_used) = self.sessions.front() else {
                break;
            };
            self.end(least_recently_used, SessionEnd::Evicted);
            self.counters.evicted += 1;
        }
        while self.cache.bytes() > limits.cache_bytes_max {
            let Some(oldest) = self.cache.oldest() else {
                break;
            };
            self.evict_reply(oldest);
            self.counters.replies_evicted += 1;
        }
        self.expire();
    }

    /// Limits of the table.
    #[must_use]
    pub fn limits(&self) -> &SessionLimits {
        &self.limits
    }

    /// Counters of the table.
    #[must_use]
    pub fn counters(&self) -> &SessionCounters {
        &self.counters
    }

    /// Finds the session with the id `client`. Returns `None` unless it belongs to the client
    /// authentication key with the number `owner`.
    fn find(&self, client: u64, owner: u32) -> Option<Handle> {
        let handle = *self.by_client.get(&client)?;
        (!guard!(
            "session-of-other-key",
            self.sessions.get(handle).owner != owner
        ) || mutated!(SessionsOfOthersUsed))
        .then_some(handle)
    }

    /// Marks a session as used by the entry at `index`. Forgets its executed operations and cached
    /// replies with sequence numbers below `first_unacked`.
    fn touch(&mut self, handle: Handle, index: LogIndex, first_unacked: u64, address: Address) {
        let session = self.sessions.get_mut(handle);
        verify!(
            session.used_index <= index,
            "entry {index} does not precede entry {}",
            session.used_index
        );
        let client = session.client;
        session.used_index = index;
        session.used_time = self.time;
        session.address = address;
        session.window.advance(first_unacked, |seq| {
            self.sum = self.sum.wrapping_sub(executed_hash(client, seq));
        });
        if let Some(refused) = &mut session.refused {
            refused.advance(first_unacked, |seq| {
                self.sum = self.sum.wrapping_sub(refused_hash(client, seq))
            });
        }
        session.rehash(&mut self.sum);
        while session
            .runs
            .front()
            .is_some_and(|(first, _)| *first < first_unacked)
        {
            session.trim(0, first_unacked - 1, &mut self.cache);
        }
        self.sessions.move_to_back(handle);
    }

    /// Removes a session and everything it has executed.
    fn end(&mut self, handle: Handle, reason: SessionEnd) {
        let session = self.sessions.remove(handle);
        if self.anonymous.remove(&session.client) {
            self.sum = self.sum.wrapping_sub(anonymous_hash(session.client));
        } else if !session.compatibility.is_hidden() {
            self.ended.push_back((session.client, reason));
        }
        self.by_client.remove(&session.client);
        self.owners.remove(session.owner, session.client);
        self.sum = self
            .sum
            .wrapping_sub(session.hash)
            .wrapping_sub(session.compatibility.hash(session.client));
        self.sum = self.sum.wrapping_sub(session.hash_of_seqs());
        for (_, run) in session.runs {
            self.cache.trim(run, u64::MAX);
        }
    }

    /// Encodes the table. [`SessionTable::restore`] returns a table that behaves the same.
    ///
    /// Equal tables give equal bytes, whatever their history. Numbers are in network byte order,
    /// and of type u64 unless stated otherwise.
    ///
    /// 1. Head: format version u16, log time.
    /// 2. Sessions: their number; each session, least recently used first: client id, key of its
    ///    owner u32, address of the client (16 bytes as in an entry) and port u16, time of opening,
    ///    last index, last time, its [`SessionTerms`], the verdict on its client u8, the
    ///    fingerprint of that client, first unacknowledged seq, number of executed seqs, the
    ///    executed seqs, and likewise those of them that were refused.
    /// 3. Replies: their number; each reply in log order: client id, seq, index, status u8, length
    ///    of the body, the body.
    /// 4. Tail: [`SessionTable::hash`].
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        let mut to = Vec::new();
        self.write(&mut to).expect("a vector accepts every write");
        to
    }

    /// Streams the bytes of [`SessionTable::snapshot`].
    pub(crate) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&FORMAT.to_be_bytes())?;
        write_u64s(to, [self.time.as_nanos(), self.sessions.len() as u64])?;
        for session in self.sessions.iter() {
            write_u64s(to, [session.client])?;
            to.write_all(&session.owner.to_be_bytes())?;
            to.write_all(&session.address.to_bytes())?;
            let is_anonymous = self.anonymous.contains(&session.client);
            let terms = SessionTerms {
                expiry: session.own_expiry,
                is_anonymous,
            }
            .to_word();
            write_u64s(
                to,
                [
                    session.opened.as_nanos(),
                    session.used_index,
                    session.used_time.as_nanos(),
                    terms,
                ],
            )?;
            session.compatibility.write(to)?;

            write_u64s(to, [session.window.first(), session.window.len()])?;
            write_u64s(to, session.window.iter())?;
            write_u64s(to, [session.refused().count() as u64])?;
            write_u64s(to, session.refused())?;
        }
        self.cache.write(to)?;
        write_u64s(to, [self.hash()])
    }

    /// Decodes a table from the bytes of [`SessionTable::snapshot`], which need not be trusted.
    /// `limits` are the limits that were in force when the snapshot was taken.
    ///
    /// # Errors
    /// See [`SnapshotError`].
    ///
    /// # Panics
    /// If `sessions_max` or `seq_window` is 0.
    pub fn restore(limits: SessionLimits, mut from: &[u8]) -> Result<Self, SnapshotError> {
        let len = from.len() as u64;
        Self::read(limits, &mut FieldReader::new(&mut from, len))
    }

    /// Like [`SessionTable::restore`], but from a stream.
    pub(crate) fn read(
        limits: SessionLimits,
        from: &mut FieldReader<'_>,
    ) -> Result<Self, SnapshotError> {
        let version = from.u16()?;
        if version != FORMAT {
            return Err(SnapshotError::Version {
                found: version,
                expected: FORMAT,
            });
        }
        let mut table = Self::new(limits);
        table.time = Instant::from_nanos(from.u64()?);
        let mut newest = (0, Instant::ZERO);
        for _ in 0..from.u64()? {
            newest = table.restore_session(from, newest)?;
        }
        let mut newest = 0;
        let mut restored = BTreeSet::new();
        for _ in 0..from.u64()? {
            newest = table.restore_reply(from, newest, &mut restored)?;
        }
        // The hash detects all remaining inconsistencies.
        table.sum = table.sum_from_scratch();
        if from.u64()? != table.hash() {
            return Err(SnapshotError::Damaged(
                "the session table has another hash than when it was saved",
            ));
        }
        if !from.is_at_end() {
            return Err(SnapshotError::Damaged(
                "there are bytes after the session table",
            ));
        }
        Ok(table)
    }

    /// Decodes and adds a session, and returns the index and the time of its last use. These must
    /// not precede `newest`, the last use of the previous session in the snapshot.
    fn restore_session(
        &mut self,
        from: &mut FieldReader<'_>,
        newest: (LogIndex, Instant),
    ) -> Result<(LogIndex, Instant), SnapshotError> {
        let client = from.u64()?;
        let owner = from.u32()?;
        let address = Address::v6(from.array()?.into(), from.u16()?);
        let opened = Instant::from_nanos(from.u64()?);
        let used = (from.u64()?, Instant::from_nanos(from.u64()?));
        let SessionTerms {
            expiry: own_expiry,
            is_anonymous,
        } = SessionTerms::from_word(from.u64()?);
        let compatibility = Compatibility::parse(from)?;
        if opened > used.1 {
            return Err(SnapshotError::Damaged(
                "a session was used before it was opened",
            ));
        }
        if client == 0
            || used.0 < client
            || used.0 < newest.0
            || used.1 < newest.1
            || used.1 > self.time
        {
            return Err(SnapshotError::Damaged(
                "a session's last use is out of order",
            ));
        }
        if self.sessions.len() >= self.limits.sessions_max {
            return Err(SnapshotError::Damaged(
                "there are more sessions than sessions_max",
            ));
        }
        let mut window = Window::new(self.limits.seq_window);
        window.advance(from.u64()?, |_| ());
        let mut above = None;
        for _ in 0..from.u64()? {
            let seq = from.u64()?;
            if above.is_some_and(|above| seq <= above) || window.place(seq) != Place::Inside {
                return Err(SnapshotError::Damaged(
                    "an executed seq is out of order or outside the window",
                ));
            }
            window.insert(seq);
            above = Some(seq);
        }
        let mut session = SessionState {
            compatibility,
            ..SessionState::new((client, owner), used, address, opened, window)
        };
        let mut above = None;
        for _ in 0..from.u64()? {
            let seq = from.u64()?;
            if above.replace(seq).is_some_and(|above| seq <= above) || !session.window.contains(seq)
            {
                return Err(SnapshotError::Damaged(
                    "a refused seq is out of order or was not admitted",
                ));
            }
            session.note_refused(seq, self.limits.seq_window);
        }
        if self
            .by_client
            .insert(client, self.sessions.push_back(session))
            .is_some()
        {
            return Err(SnapshotError::Damaged("a session occurs twice"));
        }
        self.owners.insert(owner, client);
        if !own_expiry.is_zero() {
            self.set_own_expiry(client, own_expiry);
        }
        if is_anonymous {
            self.anonymous.insert(client);
        }
        Ok(used)
    }

    /// Decodes and caches one reply of a snapshot, and returns the index of its entry. That index
    /// must be at least `newest`, the index of the previous reply. `restored` has the session and
    /// seq of all earlier replies, to detect duplicates.
    fn restore_reply(
        &mut self,
        from: &mut FieldReader<'_>,
        newest: LogIndex,
        restored: &mut BTreeSet<(u64, u64)>,
    ) -> Result<LogIndex, SnapshotError> {
        let (
            write @ Written {
                client, seq, index, ..
            },
            body,
        ) = cache::parse_reply(from)?;
        if index < newest.max(1) {
            return Err(SnapshotError::Damaged("a reply is out of order"));
        }
        if self.cache.bytes() + cost(&body) > self.limits.cache_bytes_max {
            return Err(SnapshotError::Damaged("the replies exceed cache_bytes_max"));
        }
        let handle = self.by_client.get(&client).copied();
        let Some(handle) = handle.filter(|&handle| self.sessions.get(handle).window.contains(seq))
        else {
            return Err(SnapshotError::Damaged(
                "a reply belongs to a write that was not executed",
            ));
        };
        let session = self.sessions.get(handle);
        if !restored.insert((client, seq)) {
            return Err(SnapshotError::Damaged("a write has two replies"));
        }
        self.keep_reply((handle, session.owner), write, &body);
        Ok(index)
    }

    /// Checks the invariants of the session table. The sessions and their cached replies must be
    /// within the limits. The lookup structures and the incrementally updated hash must match the
    /// stored sessions.
    ///
    /// # Errors
    /// The first violated invariant.
    pub fn check(&self) -> Result<(), String> {
        self.cache.check()?;
        let fits = self.len() <= self.limits.sessions_max
            && self.cached_bytes() <= self.limits.cache_bytes_max;
        invariant!(
            fits,
            "the sessions and their cached replies are within the limits"
        );
        let is_indexed =
            |(client, handle): (&u64, &Handle)| self.sessions.get(*handle).client == *client;
        let are_indexed =
            self.by_client.len() == self.len() && self.by_client.iter().all(is_indexed);
        invariant!(are_indexed, "each session is found by its id");
        let is_ordered = self
            .sessions
            .iter()
            .map(|session| session.used_time)
            .is_sorted();
        invariant!(is_ordered, "the sessions are ordered by their last use");
        let replies = self.sessions.iter().flat_map(|of| {
            let replies = of
                .runs
                .iter()
                .flat_map(|(_, run)| self.cache.replies_of(*run));
            replies.filter(|(write, _)| of.window.contains(write.seq))
        });
        let is_owned = replies.count() == self.cache.len();
        invariant!(
            is_owned,
            "each cached reply belongs to an executed, unacknowledged write of an open session"
        );
        invariant!(
            self.sum == self.sum_from_scratch(),
            "the hash of the session table is that of its contents"
        );
        self.owners.check(self.len())?;
        invariant!(
            self.anonymous
                .iter()
                .all(|id| self.by_client.contains_key(id)),
            "anonymous sessions are open"
        );
        self.own_expiries.check(
            self.by_client
                .keys()
                .filter_map(|id| Some((*id, own_end(&self.by_client, &self.sessions, *id)?))),
        )?;
        self.sessions
            .iter()
            .try_for_each(|session| self.check_session(session))
    }

    fn check_session(&self, session: &SessionState) -> Result<(), String> {
        let SessionState {
            client,
            owner,
            window,
            refused,
            runs,
            ..
        } = session;
        window.check()?;
        invariant!(
            self.owners.contains(*owner, *client),
            "session {client} counts for its client key"
        );
        invariant!(
            session.refused().all(|seq| window.contains(seq)),
            "only admitted seqs are refused"
        );
        invariant!(
            runs.iter().is_sorted_by(|a, b| a.0 < b.0),
            "the runs of a session are ordered by seq"
        );
        for &(first, run) in runs {
            let mut writes = self
                .cache
                .replies_of(run)
                .map(|(write, _)| write)
                .peekable();
            let found = (
                writes.peek().map(|write| (write.client, write.seq)),
                self.cache.owner_of(run),
            );
            invariant!(
                found == (Some((*client, first)), *owner),
                "a session lists its own replies"
            );
            for Written { seq, status, .. } in writes {
                let is_refused = refused
                    .as_ref()
                    .is_some_and(|refused| refused.contains(seq));
                invariant!(
                    is_refused == (status == Some(ReplyStatus::Refused)),
                    "a refusal outlasts its reply"
                );
            }
        }
        Ok(())
    }

    /// Recomputes the field `sum`, the sum of the hashes of all sessions and executed operations,
    /// from the contents of the session table.
    fn sum_from_scratch(&self) -> u64 {
        let sessions = self.sessions.iter().map(|session| {
            session
                .hash_now()
                .wrapping_add(session.hash_of_seqs())
                .wrapping_add(session.compatibility.hash(session.client))
        });
        let anonymous = self.anonymous.iter().copied().map(anonymous_hash);
        sessions.chain(anonymous).fold(0, u64::wrapping_add)
    }
}

impl SessionState {
    /// Creates the state of a new session, which has no cached replies and uses the cluster's
    /// default expiry time. `client` is the session's id, and `owner` identifies the credential
    /// that opened it. `used_index` and `used_time` describe the last log entry that used the
    /// session.
    fn new(
        (client, owner): (u64, u32),
        (used_index, used_time): (LogIndex, Instant),
        address: Address,
        opened: Instant,
        window: Window,
    ) -> Self {
        let own_expiry = Duration::ZERO;
        let runs = VecDeque::new();
        let hash = 0;
        let compatibility = Compatibility::default();
        let mut session = Self {
            client,
            used_index,
            used_time,
            owner,
            address,
            opened,
            own_expiry,
            window,
            refused: None,
            runs,
            hash,
            compatibility,
        };
        session.hash = session.hash_now();
        session
    }

    /// Marks the operation with the sequence number `seq` as refused, after the session has
    /// admitted it. `width` is the size of the session's sliding window of sequence numbers.
    #[cold]
    fn note_refused(&mut self, seq: u64, width: u64) {
        let refused = self
            .refused
            .get_or_insert_with(|| Box::new(Window::new(width)));
        refused.advance(self.window.first(), |_| ());
        refused.insert(seq);
    }

    /// The sequence numbers of this session's requests that are recorded as refused, in ascending
    /// order.
    fn refused(&self) -> impl Iterator<Item = u64> {
        self.refused.iter().flat_map(|refused| refused.iter())
    }

    /// Hashes each sequence number that this session records as executed or refused, and returns
    /// the sum of these hashes.
    fn hash_of_seqs(&self) -> u64 {
        let executed = self
            .window
            .iter()
            .map(|seq| executed_hash(self.client, seq));
        executed
            .chain(self.refused().map(|seq| refused_hash(self.client, seq)))
            .fold(0, u64::wrapping_add)
    }

    /// Returns the cached reply to the write `seq`, or `None` if it is not cached. For an evicted
    /// reply, the search visits all of this session's earlier reply buffers, of which there are
    /// fewer than `seq_window`.
    fn cached(&self, seq: u64, cache: &ReplyCache) -> Option<CachedReply> {
        let earlier = self
            .runs
            .range(..self.runs.partition_point(|(first, _)| *first <= seq));
        earlier.rev().find_map(|(_, run)| cache.get(*run, seq))
    }

    /// Adds a buffer of cached replies (`run`) to this session's list, which is sorted by sequence
    /// number. `first` is the sequence number of the buffer's first reply.
    fn list(&mut self, first: u64, run: Handle) {
        // A session's operations are mostly ordered by seq, so the place is nearly always the last
        // one.
        if self.runs.back().is_none_or(|(last, _)| *last < first) {
            self.runs.push_back((first, run));
        } else {
            self.runs.insert(
                self.runs.partition_point(|(other, _)| *other < first),
                (first, run),
            );
        }
    }

    /// Removes the cached replies with sequence numbers up to `seq` from `runs[place]`. A run is a
    /// buffer with this session's replies for one log entry.
    #[inline]
    fn trim(&mut self, place: usize, seq: u64, cache: &mut ReplyCache) {
        let removed = if place == 0 {
            self.runs.pop_front()
        } else {
            self.runs.remove(place)
        };
        if let Some((first, run)) = removed.and_then(|(_, run)| Some((cache.trim(run, seq)?, run)))
        {
            self.list(first, run);
        }
    }

    /// Recomputes this session's `hash` after its fields have changed, and updates `sum`, the sum
    /// of the hashes of all sessions.
    fn rehash(&mut self, sum: &mut u64) {
        let before = self.hash;
        self.hash = self.hash_now();
        *sum = sum.wrapping_sub(before).wrapping_add(self.hash);
    }

    fn hash_now(&self) -> u64 {
        let address = self.address.word();
        let lifetime = self.opened.as_nanos().rotate_left(16)
            ^ (self.own_expiry.as_nanos() as u64).rotate_left(40);
        let origin = address ^ lifetime ^ u64::from(self.owner).rotate_left(48);
        mix(&[
            1,
            self.client,
            self.used_index,
            self.used_time.as_nanos(),
            self.window.first(),
            origin,
        ])
    }
}

/// Returns when the session `client` expires unless it is used again, on the clock with which the
/// leader timestamps log entries. `None` if the session has ended, or uses the cluster's default
/// timeout instead of its own.
fn own_end(
    by_client: &BTreeMap<u64, Handle>,
    sessions: &OrderedSlab<SessionState>,
    client: u64,
) -> Option<Instant> {
    let session = sessions.get(*by_client.get(&client)?);
    (!session.own_expiry.is_zero()).then(|| session.used_time + session.own_expiry)
}

/// Returns whether executing the request `earlier` can prevent `later` from being executed. This is
/// so if both belong to the same session, and `earlier` either has the same sequence number or
/// acknowledges `later` as finished.
#[inline]
pub(crate) fn excludes(earlier: &Session, later: &Session) -> bool {
    earlier.client == later.client
        && (earlier.seq == later.seq || earlier.first_unacked > later.seq)
}

fn anonymous_hash(client: u64) -> u64 {
    mix(&[4, client])
}

fn refused_hash(client: u64, seq: u64) -> u64 {
    mix(&[8, client, seq])
}

#[inline]
fn executed_hash(client: u64, seq: u64) -> u64 {
    mix(&[2, client, seq])
}
