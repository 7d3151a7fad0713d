//! Exactly-once execution: [`SessionTable`] is the part of the replicated state that records which
//! operations were executed (protocol.md §3.3, §6.8).
//!
//! The table is a function of the log alone. Every replica updates its table for the same entries
//! in the same order, no matter which replica answers them. So all replicas make the same
//! decisions, cache the same replies and expire the same sessions.

mod admission;
mod cache;
mod eviction;
mod lifetime;
mod mixing;
mod ordered_slab;
mod owners;
mod reply_body;
mod snapshot;
#[cfg(test)]
mod tests;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use r2p2::wire::{ReplyStatus, Session};
use r2p2::{Address, Instant, Shares};

use crate::entry::RequestHead;
use crate::id::LogIndex;
use crate::service::{Caller, ClientId, SessionEnd};
pub use admission::{Admission, CachedReply, Lookup, Remembered};
use lifetime::Lifetimes;
pub(crate) use mixing::{mix, mix_bytes};
pub(crate) use ordered_slab::{Key, OrderedSlab};
use owners::Owners;
use reply_body::ReplyBody;
pub use snapshot::SnapshotError;
use window::{Place, Window};

/// Limits of a [`SessionTable`]. They determine replicated state, so the log sets them
/// ([`crate::Settings`]).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionLimits {
    /// Maximum number of sessions, at least 1. One more ends the least recently used session. A
    /// session takes `seq_window / 8` bytes and about 200 more.
    pub sessions_max: usize,
    /// Log time after which an unused session expires.
    pub session_expiry: Duration,
    /// Number of seqs, from the first unacknowledged one on, that a session accepts. At least 1.
    pub seq_window: u64,
    /// Memory for the cached replies of all sessions in bytes. Each reply counts with its body and
    /// [`REPLY_COST`].
    pub cache_bytes_max: usize,
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self {
            sessions_max: 65_536,
            session_expiry: Duration::from_secs(600),
            seq_window: 1024,
            cache_bytes_max: 64 << 20,
        }
    }
}

/// Memory that a cached reply takes beside its body, in bytes.
pub const REPLY_COST: usize = 128;

const _: () = assert!(size_of::<Cached>() + size_of::<(u64, Key)>() + 3 * size_of::<u32>() <= REPLY_COST);

/// Counters of a table. They are not replicated: a table restored from a snapshot starts at 0.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SessionCounters {
    /// Sessions opened.
    pub opened: u64,
    /// Sessions that ended because nothing used them for `session_expiry`.
    pub expired: u64,
    /// Sessions that ended because `sessions_max` was reached.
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
    /// Log time: the latest time of all entries.
    time: Instant,
    by_client: BTreeMap<u64, Key>,
    owners: Owners,
    /// The sessions that the service never sees. They are few, so a request finds out cheaply.
    anonymous: BTreeSet<u64>,
    /// The sessions, least recently used first.
    sessions: OrderedSlab<SessionState>,
    /// The cached replies in log order.
    replies: OrderedSlab<Cached>,
    reply_bytes: Shares,
    lifetimes: Lifetimes,
    /// Sum of the hashes of all sessions, executed seqs and cached replies; see
    /// [`SessionTable::hash`].
    sum: u64,
    counters: SessionCounters,
}

#[derive(Clone, Debug)]
struct SessionState {
    client: u64,
    used_index: LogIndex,
    used_time: Instant,
    /// Number of the key of the client that has opened the session, or 0 without one.
    owner: u32,
    /// Address from which the client has sent its last request.
    address: Address,
    /// When the session was opened.
    opened: Instant,
    /// Expiry time that the client has chosen; zero for that of the cluster.
    own_expiry: Duration,
    window: Window,
    /// Seqs and keys of the cached replies, ordered by seq.
    replies: VecDeque<(u64, Key)>,
    /// Hash of the fields above, except the executed seqs and the replies.
    hash: u64,
}

#[derive(Clone, Debug)]
struct Cached {
    client: u64,
    seq: u64,
    index: LogIndex,
    status: Option<ReplyStatus>,
    body: ReplyBody,
    /// Hash of this reply. It is stored so that a long body is hashed only once.
    hash: u64,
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
            sessions: OrderedSlab::new(),
            replies: OrderedSlab::new(),
            reply_bytes: Shares::default(),
            lifetimes: Lifetimes::default(),
            sum: 0,
            counters: SessionCounters::default(),
        }
    }

    /// Advances log time to the time of an entry, and ends the sessions that have expired by then.
    /// Returns log time, which never decreases, whatever time the entry has.
    ///
    /// [`open`](Self::open) and [`admit`](Self::admit) do this too. Entries without a session need
    /// this call.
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
        while let Some(key) = self.sessions.front() {
            let is_in_use = self.time.since(self.sessions.get(key).used_time) < self.limits.session_expiry;
            if is_in_use || mutated!(SessionsNeverExpire) {
                break;
            }
            self.end(key, SessionEnd::Expired);
            self.counters.expired += 1;
        }
        self.expire_own();
    }

    /// Opens a session and returns its id, which is the index of the entry that requested it. Only
    /// requests with the key `owner` can use it.
    ///
    /// # Panics
    /// If entries arrive out of order.
    pub fn open(&mut self, index: LogIndex, time: Instant, address: Address, owner: u32) -> u64 {
        self.advance(time);
        let newest = self.by_client.last_key_value().map_or(0, |(&client, _)| client);
        assert!(index > newest, "session {index} opened after session {newest}");
        while self.sessions.len() >= self.limits.sessions_max {
            let newest = if mutated!(NewestSessionEvicted) { self.sessions.back() } else { None };
            let Some(dispensable) = newest.or(self.dispensable(owner)) else { break };
            self.end(dispensable, SessionEnd::Evicted);
            self.counters.evicted += 1;
        }
        let window = Window::new(self.limits.seq_window);
        let session = SessionState::new((index, owner), (index, self.time), address, self.time, window);
        self.sum = self.sum.wrapping_add(session.hash);
        self.by_client.insert(index, self.sessions.push_back(session));
        self.owners.insert(owner, index);
        self.counters.opened += 1;
        index
    }

    /// Decides whether to execute the request of the entry at `index`, and updates the session. The
    /// request comes from this address, of a client with the key `owner`. Another client's session
    /// counts as unknown.
    ///
    /// The session counts as used, and everything below its first unacknowledged seq is dropped. A
    /// write that is to be executed counts as executed.
    ///
    /// A read is executed each time it is ordered, until its seq is acknowledged. It has no effect
    /// that could occur twice, and an old answer would not match the state at its new index.
    pub fn admit(
        &mut self,
        request: Session,
        index: LogIndex,
        time: Instant,
        read_only: bool,
        (address, owner): (Address, u32),
    ) -> Admission {
        self.advance(time);
        let Some(key) = self.find(request.client, owner) else {
            return if mutated!(ExpiredExecuted) { Admission::Execute } else { Admission::Expired };
        };
        // This comes first, because a request may be below the first unacknowledged seq that it
        // carries itself.
        self.touch(key, index, request.first_unacked, address);
        let session = self.sessions.get_mut(key);
        match session.window.place(request.seq) {
            Place::Below => Admission::BelowWindow,
            Place::Inside
                if mutated!(WindowOneShort) && request.seq + 1 - session.window.first() == self.limits.seq_window =>
            {
                Admission::AboveWindow
            }
            Place::Above => Admission::AboveWindow,
            Place::Inside if session.window.contains(request.seq) => {
                if mutated!(DuplicatesExecuted) {
                    return Admission::Execute;
                }
                Admission::Duplicate(self.remembered(key, request.seq))
            }
            Place::Inside => {
                if !read_only || mutated!(ReadChangesState) {
                    session.window.insert(request.seq);
                    self.sum = self.sum.wrapping_add(executed_hash(request.client, request.seq));
                }
                Admission::Execute
            }
        }
    }

    /// Returns the state of an operation of a client with the key `owner` at this point of the log,
    /// without changing anything.
    #[must_use]
    pub fn lookup(&self, client: u64, owner: u32, seq: u64) -> Lookup {
        let Some(key) = self.find(client, owner) else { return Lookup::NoSession };
        let window = &self.sessions.get(key).window;
        if window.contains(seq) {
            Lookup::Executed(self.remembered(key, seq))
        } else if window.place(seq) == Place::Below {
            Lookup::BelowWindow
        } else {
            Lookup::NotExecuted
        }
    }

    /// Whether [`admit`](Self::admit) would certainly let the request be executed now.
    pub(crate) fn would_admit(&self, request: Session, owner: u32) -> bool {
        self.find(request.client, owner).is_some_and(|key| {
            let window = &self.sessions.get(key).window;
            let is_inside = request.seq >= request.first_unacked && window.place(request.seq) == Place::Inside;
            is_inside && !window.contains(request.seq)
        })
    }

    /// The sender of a request that the table has admitted, as the service sees it.
    #[inline]
    pub(crate) fn caller(&self, request: &RequestHead) -> Caller {
        let client = request.session.map(|session| session.client).filter(|client| !self.is_anonymous(*client));
        Caller { client: client.map(ClientId), key: request.key }
    }

    /// The sender of a direct read, which has a client only if its key owns its session. Such a
    /// read bypasses `admit`, so the check is needed here: the service may grant access by client
    /// id.
    pub(crate) fn reader(&self, request: &RequestHead) -> Caller {
        let Caller { client, key } = self.caller(request);
        Caller { client: client.filter(|client| self.owner(client.0).map_or(0, |(_, owner)| owner) == key), key }
    }

    /// Whether this session is open, and hidden from the service.
    #[inline]
    pub(crate) fn is_anonymous(&self, client: u64) -> bool {
        self.anonymous.contains(&client) && !mutated!(AnonymousSessionShown)
    }

    /// Hash of everything that determines later decisions, equal on all replicas at equal indices.
    /// It is a sum that every change updates, so this call is cheap.
    #[must_use]
    pub fn hash(&self) -> u64 {
        mix(&[self.sum, self.time.as_nanos(), self.sessions.len() as u64, self.replies.len() as u64])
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
        self.replies.len()
    }

    /// Memory that the cached replies take; at most `cache_bytes_max`.
    #[must_use]
    pub fn cached_bytes(&self) -> usize {
        self.reply_bytes.total()
    }

    /// Log time: the latest time of all entries so far.
    #[must_use]
    pub fn time(&self) -> Instant {
        self.time
    }

    /// Changes the limits. The least recently used sessions and the oldest replies that exceed them
    /// end at once. Another `seq_window` ends all sessions.
    ///
    /// # Panics
    /// If `sessions_max` or `seq_window` is 0.
    pub fn set_limits(&mut self, limits: SessionLimits) {
        assert!(limits.sessions_max >= 1 && limits.seq_window >= 1, "the limits must be at least 1");
        let is_same_window = limits.seq_window == self.limits.seq_window;
        self.limits = limits;
        let sessions_max = if is_same_window { limits.sessions_max } else { 0 };
        while self.sessions.len() > sessions_max {
            let Some(least_recently_used) = self.sessions.front() else { break };
            self.end(least_recently_used, SessionEnd::Evicted);
            self.counters.evicted += 1;
        }
        while self.reply_bytes.total() > limits.cache_bytes_max {
            let Some(oldest) = self.replies.front() else { break };
            self.evict(oldest);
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

    /// Finds the session of a client with the key `owner`.
    fn find(&self, client: u64, owner: u32) -> Option<Key> {
        let key = *self.by_client.get(&client)?;
        (self.sessions.get(key).owner == owner || mutated!(SessionsOfOthersUsed)).then_some(key)
    }

    /// Marks a session as used by the entry at `index`, and drops everything below `first_unacked`.
    fn touch(&mut self, key: Key, index: LogIndex, first_unacked: u64, address: Address) {
        let first_unacked = if mutated!(FenceIgnored) { 0 } else { first_unacked };
        let session = self.sessions.get_mut(key);
        debug_assert!(session.used_index < index, "entry {index} came after entry {}", session.used_index);
        let client = session.client;
        session.used_index = index;
        session.used_time = self.time;
        session.address = address;
        session.window.advance(first_unacked, |seq| {
            self.sum = self.sum.wrapping_sub(executed_hash(client, seq));
        });
        self.sum = self.sum.wrapping_sub(session.hash);
        session.hash = session.hash_now();
        self.sum = self.sum.wrapping_add(session.hash);
        while let Some(&(seq, reply)) = session.replies.front()
            && seq < first_unacked
        {
            session.replies.pop_front();
            let cached = self.replies.remove(reply);
            self.reply_bytes.remove(session.owner, cost(&cached.body));
            self.sum = self.sum.wrapping_sub(cached.hash);
        }
        self.sessions.move_to_back(key);
    }

    /// Removes a session and everything it has executed.
    fn end(&mut self, key: Key, reason: SessionEnd) {
        let session = self.sessions.remove(key);
        if self.anonymous.remove(&session.client) {
            self.sum = self.sum.wrapping_sub(anonymous_hash(session.client));
        } else {
            self.lifetimes.ended.push_back((session.client, reason));
        }
        self.by_client.remove(&session.client);
        self.owners.remove(session.owner, session.client);
        self.sum = self.sum.wrapping_sub(session.hash);
        for seq in session.window.iter() {
            self.sum = self.sum.wrapping_sub(executed_hash(session.client, seq));
        }
        for (_, reply) in session.replies {
            let cached = self.replies.remove(reply);
            self.reply_bytes.remove(session.owner, cost(&cached.body));
            self.sum = self.sum.wrapping_sub(cached.hash);
        }
    }

    /// Computes `sum` from the contents of the table.
    fn sum_from_scratch(&self) -> u64 {
        let sessions = self.sessions.iter().map(|session| {
            let executed = session.window.iter().map(|seq| executed_hash(session.client, seq));
            executed.fold(session.hash_now(), u64::wrapping_add)
        });
        let replies = self.replies.iter().map(|cached| cached.hash);
        let anonymous = self.anonymous.iter().copied().map(anonymous_hash);
        sessions.chain(replies).chain(anonymous).fold(0, u64::wrapping_add)
    }
}

impl SessionState {
    /// `used` is the index and the time of the last use.
    fn new(
        (client, owner): (u64, u32),
        (used_index, used_time): (LogIndex, Instant),
        address: Address,
        opened: Instant,
        window: Window,
    ) -> Self {
        let (own_expiry, replies, hash) = (Duration::ZERO, VecDeque::new(), 0);
        let mut session =
            Self { client, used_index, used_time, owner, address, opened, own_expiry, window, replies, hash };
        session.hash = session.hash_now();
        session
    }

    fn hash_now(&self) -> u64 {
        let address = self.address.word();
        let lifetime = self.opened.as_nanos().rotate_left(16) ^ (self.own_expiry.as_nanos() as u64).rotate_left(40);
        let origin = address ^ lifetime ^ u64::from(self.owner).rotate_left(48);
        mix(&[1, self.client, self.used_index, self.used_time.as_nanos(), self.window.first(), origin])
    }
}

impl Cached {
    fn new(client: u64, seq: u64, index: LogIndex, status: Option<ReplyStatus>, body: &[u8]) -> Self {
        let code = u64::from(snapshot::status_code(status));
        let hash = mix(&[3, client, seq, index, code, mix_bytes(body)]);
        Self { client, seq, index, status, body: ReplyBody::new(body), hash }
    }

    fn reply(&self) -> CachedReply {
        CachedReply { index: self.index, status: self.status, body: self.body.to_bytes() }
    }
}

/// Whether the admission of a request can make the table refuse a later one.
#[inline]
pub(crate) fn excludes(earlier: &Session, later: &Session) -> bool {
    earlier.client == later.client && (earlier.seq == later.seq || earlier.first_unacked > later.seq)
}

fn anonymous_hash(client: u64) -> u64 {
    mix(&[4, client])
}

fn executed_hash(client: u64, seq: u64) -> u64 {
    mix(&[2, client, seq])
}

/// Memory that a cached reply takes, in bytes.
fn cost(body: &[u8]) -> usize {
    body.len() + REPLY_COST
}
