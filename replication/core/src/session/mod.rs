//! Exactly-once execution of client operations.
//!
//! The [`SessionTable`] depends only on the log, regardless of who replies, so all replicas make
//! the same decisions, cache the same replies and expire the same sessions. See
//! docs/internals/protocol/sessions.md.

mod admission;
mod cache;
mod compatibility;
mod custom_expiries;
pub(crate) mod fields;
mod owners;
mod sender;
mod snapshot_error;
#[cfg(test)]
mod tests;
mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, Write};
use std::time::Duration;

use r2p2::wire::{KeyEpochs, ReplyStatus, Session, SessionTerms};
use r2p2::{Address, Handle, Instant, OrderedSlab};

use crate::id::LogIndex;
use crate::log::entry::{Entry, RequestHead};
pub use crate::log::settings::{REPLY_OVERHEAD, SessionLimits};
use crate::mixing::mix;
use crate::service::{Caller, ClientId, Descriptor, SessionEnd};
pub use admission::{Admission, CachedReply, Lookup, Remembered};
use cache::{ExecutedWrite, ReplyCache, charged_bytes};
use compatibility::Change;
pub(crate) use compatibility::Compatibility;
use custom_expiries::CustomExpiries;
use fields::{FieldReader, write_u64s};
use owners::Owners;
pub use sender::Sender;
pub use snapshot_error::SnapshotError;
use window::{SeqPosition, Window};

const EVICTION_SCAN_MAX: usize = 64;

const FORMAT: u16 = 4;
/// Found in backups. A session has a 32-bit key number and no epoch.
const FORMAT_WITH_SHORT_KEYS: u16 = 3;

const SESSION_HASH_TAG: u64 = 1;
const EXECUTED_HASH_TAG: u64 = 2;
const ANONYMOUS_HASH_TAG: u64 = 4;
const REFUSED_HASH_TAG: u64 = 8;

/// Session table counters. They aren't replicated, and restart from 0 after a restore.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SessionCounters {
    /// Sessions opened.
    pub opened: u64,
    /// Sessions that expired from disuse.
    pub expired: u64,
    /// Sessions evicted because of `sessions_max` or a change of `seq_window`.
    pub evicted: u64,
    /// Replies evicted or not cached because of `cache_bytes_max`.
    pub replies_evicted: u64,
}

/// A group's sessions, with their executed operations and cached replies.
///
/// Every replica must call [`advance`](Self::advance), [`open`](Self::open), [`admit`](Self::admit)
/// and [`record`](Self::record) in log order, whether or not it is the replier.
///
/// A session's id is the index of the entry that opened it, so ids are never reused and nothing
/// needs to be remembered about expired sessions.
#[derive(Clone, Debug)]
pub struct SessionTable {
    limits: SessionLimits,
    time: Instant,
    by_client: BTreeMap<u64, Handle>,
    owners: Owners,
    /// Sessions hidden from the service. Small enough to check on every request.
    anonymous: BTreeSet<u64>,
    /// Least recently used first.
    sessions: OrderedSlab<SessionState>,
    cache: ReplyCache,
    custom_expiries: CustomExpiries,
    ended: VecDeque<(u64, SessionEnd)>,
    hash_sum: u64,
    counters: SessionCounters,
}

#[derive(Clone, Debug)]
struct SessionState {
    /// The session id.
    client: u64,
    last_used_index: LogIndex,
    last_used_at: Instant,
    /// The key number of the client that opened the session.
    owner: u64,
    /// Like `address`, this follows the latest use, so that the session survives a key rotation.
    key_epoch: u8,
    address: Address,
    opened_at: Instant,
    /// The client's own timeout, or zero to use the cluster's.
    custom_timeout: Duration,
    window: Window,
    /// The refused seqs in `window`, so that a refusal evicted from the cache isn't mistaken for an
    /// executed write. Rarely needed.
    refused: Option<Box<Window>>,
    /// Sorted by `first_seq`. The seqs of two runs may interleave.
    runs: VecDeque<RunRef>,
    /// Excludes the executed seqs, the cached replies and `compatibility`.
    hash: u64,
    /// Hashed separately, to avoid rehashing it on every request.
    compatibility: Compatibility,
}

#[derive(Clone, Copy, Debug)]
struct RunRef {
    first_seq: u64,
    handle: Handle,
}

#[derive(Clone, Copy, Debug)]
struct LastUse {
    index: LogIndex,
    time: Instant,
}

impl SessionTable {
    /// Creates an empty table. Panics if `sessions_max` or `seq_window` is 0.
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
            custom_expiries: CustomExpiries::default(),
            ended: VecDeque::new(),
            hash_sum: 0,
            counters: SessionCounters::default(),
        }
    }

    /// Advances the log time, expiring sessions, and returns it. It never goes backwards.
    #[inline]
    pub fn advance(&mut self, time: Instant) -> Instant {
        // Entries in a batch share a timestamp.
        if time > self.time {
            self.time = time;
            self.expire();
        }
        self.time
    }

    fn expire(&mut self) {
        // Apart from those with their own timeout, sessions expire in LRU order.
        while let Some(handle) = self.sessions.front() {
            let idle_time = self.time.since(self.sessions.get(handle).last_used_at);
            if idle_time < self.limits.session_expiry {
                break;
            }
            self.remove_session(handle, SessionEnd::Expired);
            self.counters.expired += 1;
        }

        if self.custom_expiries.may_be_due(self.time) {
            let expiry_of = |client| custom_expiry(&self.by_client, &self.sessions, client);
            for client in self.custom_expiries.take_expired(self.time, expiry_of) {
                self.remove_session(self.by_client[&client], SessionEnd::Expired);
                self.counters.expired += 1;
            }
        }
    }

    /// Opens a session that only the key number of `sender` may use, and returns its id, which is
    /// `index`. Panics if entries arrive out of order.
    pub fn open(&mut self, index: LogIndex, time: Instant, sender: Sender) -> u64 {
        let owner = sender.key();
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
            let Some(victim) = self.eviction_victim(owner) else {
                break;
            };
            self.remove_session(victim, SessionEnd::Evicted);
            self.counters.evicted += 1;
        }

        let window = Window::new(self.limits.seq_window);
        let used = LastUse {
            index,
            time: self.time,
        };
        let session = SessionState::new(index, sender, used, self.time, window);
        self.hash_sum = self.hash_sum.wrapping_add(session.hash);
        self.by_client
            .insert(index, self.sessions.push_back(session));
        self.owners.insert(owner, index);
        self.counters.opened += 1;
        index
    }

    /// Like [`Self::open`], with the client's own `terms`.
    ///
    /// A nonzero expiry in `terms` is raised to at least 100 ms, and can only shorten the
    /// cluster's.
    pub fn open_with_terms(
        &mut self,
        index: LogIndex,
        time: Instant,
        sender: Sender,
        terms: SessionTerms,
    ) -> u64 {
        let client = self.open(index, time, sender);
        if !terms.expiry.is_zero() && !mutated!(OwnExpiryIgnored) {
            self.set_custom_timeout(client, terms.expiry.max(SessionTerms::EXPIRY_MIN));
        }
        if terms.is_anonymous {
            self.anonymous.insert(client);
            self.hash_sum = self.hash_sum.wrapping_add(anonymous_hash(client));
        }
        client
    }

    pub(crate) fn set_compatibility(&mut self, client: u64, compatibility: Compatibility) {
        let session = self.sessions.get_mut(self.by_client[&client]);
        self.hash_sum = self
            .hash_sum
            .wrapping_sub(session.compatibility.hash(client))
            .wrapping_add(compatibility.hash(client));
        session.compatibility = compatibility;
    }

    pub(crate) fn compatibility(&self, client: u64) -> Compatibility {
        match self.by_client.get(&client) {
            Some(handle) => self.sessions.get(*handle).compatibility,
            None => Compatibility::default(),
        }
    }

    /// Rechecks each client against the `new` version, closing sessions whose compatibility can't
    /// be determined. Returns the newly compatible ones, oldest first.
    pub(crate) fn change_version(&mut self, previous: &Descriptor, new: &Descriptor) -> Vec<u64> {
        let change = Change::between(previous, new);
        let mut newly_compatible = Vec::new();
        // Memoized, because many clients run the same build and comparing fingerprints is slow.
        let mut verdicts = BTreeMap::new();

        for (client, handle) in self.by_client.clone() {
            let before = self.sessions.get(handle).compatibility;
            let after = *verdicts
                .entry(before)
                .or_insert_with(|| before.after_upgrade(change, [previous, new]));
            let Some(compatibility) = after else {
                self.remove_session(handle, SessionEnd::Evicted);
                continue;
            };

            self.set_compatibility(client, compatibility);
            if before.is_hidden() && compatibility.is_compatible() {
                newly_compatible.push(client);
            }
        }
        newly_compatible
    }

    fn set_custom_timeout(&mut self, client: u64, own_expiry: Duration) {
        let session = self.sessions.get_mut(self.by_client[&client]);
        session.custom_timeout = own_expiry;
        session.rehash(&mut self.hash_sum);

        self.custom_expiries
            .insert(client, session.last_used_at + own_expiry);
        self.custom_expiries.prune(self.sessions.len(), |client| {
            custom_expiry(&self.by_client, &self.sessions, client)
        });
    }

    /// Chooses a session to evict to make room for one from `owner`.
    ///
    /// The victim comes from a key with the most sessions, preferably `owner`, so that no key can
    /// push out one that has fewer. It is that key's least recently used session, or its oldest if
    /// the bounded search finds none.
    fn eviction_victim(&self, owner: u64) -> Option<Handle> {
        let (highest_count, fallback) = self.owners.busiest()?;
        let mut candidates = self.sessions.iter().take(EVICTION_SCAN_MAX);

        let client = if self.owners.count(owner) >= highest_count {
            // The new session would put this key in the lead.
            match candidates.find(|session| session.owner == owner) {
                Some(session) => session.client,
                None => self.owners.oldest_session(owner)?,
            }
        } else {
            candidates
                .find(|session| self.owners.count(session.owner) == highest_count)
                .map_or(fallback, |session| session.client)
        };
        self.by_client.get(&client).copied()
    }

    /// Decides whether to execute the request in entry `index`, and updates its session.
    ///
    /// The session is kept alive and forgets the operations that the client has acknowledged.
    /// The session of another key number is treated as unknown.
    ///
    /// An admitted write is immediately recorded as executed. A read runs each time it appears in
    /// the log until it is acknowledged, because it has no effects and an old reply would be stale.
    pub fn admit(
        &mut self,
        request: Session,
        index: LogIndex,
        time: Instant,
        read_only: bool,
        sender: Sender,
    ) -> Admission {
        self.advance(time);
        match self.enter(request, index, sender) {
            Some(session) => self.admit_in(session, request.seq, read_only),
            None => Admission::Expired,
        }
    }

    /// The per-entry half of [`admit`](Self::admit). Must run first, because a request may
    /// acknowledge its own seq.
    pub(crate) fn enter(
        &mut self,
        request: Session,
        index: LogIndex,
        sender: Sender,
    ) -> Option<Handle> {
        let handle = self.find(request.client, sender.key())?;
        self.touch(handle, index, request.first_unacked, sender);
        Some(handle)
    }

    /// The per-operation half of [`admit`](Self::admit).
    #[inline(always)]
    pub(crate) fn admit_in(&mut self, handle: Handle, seq: u64, read_only: bool) -> Admission {
        let session = self.sessions.get_mut(handle);
        match session.window.locate(seq) {
            SeqPosition::Below => {
                guard!("seq-below-window");
                Admission::BelowWindow
            }
            SeqPosition::Above => {
                guard!("seq-above-window");
                Admission::AboveWindow
            }
            SeqPosition::Inside
                if guard!("write-already-executed", session.window.contains(seq)) =>
            {
                Admission::Duplicate(self.remembered_outcome(handle, seq))
            }
            SeqPosition::Inside => {
                // What looks like a read may be a write in an incompatible client's version.
                let is_compatible = !guard!(
                    "request-of-unfit-client",
                    !session.compatibility.is_compatible()
                );
                if !read_only || !is_compatible || mutated!(ReadChangesState) {
                    session.window.insert(seq);
                    self.hash_sum = self
                        .hash_sum
                        .wrapping_add(executed_hash(session.client, seq));
                }
                if is_compatible {
                    Admission::Execute
                } else {
                    Admission::Refuse
                }
            }
        }
    }

    /// Caches the reply to a write executed at `index`, evicting older replies if necessary.
    ///
    /// Must directly follow the write's admission. Returns the reply's hash if it was cached.
    pub fn record(
        &mut self,
        client: u64,
        seq: u64,
        index: LogIndex,
        status: Option<ReplyStatus>,
        body: &[u8],
    ) -> Option<u64> {
        // `admit` moved the session to the back.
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

    /// Like [`record`](Self::record), for a session that has already been looked up.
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
            session.cached_reply(seq, &self.cache).is_none(),
            "the reply to ({client}, {seq}) is recorded once"
        );

        let owner = session.owner;
        if status == Some(ReplyStatus::Refused) {
            self.sessions
                .get_mut(handle)
                .mark_refused(seq, self.limits.seq_window);
            self.hash_sum = self.hash_sum.wrapping_add(refused_hash(client, seq));
        }

        let is_full = self.cache.bytes() + charged_bytes(body) > self.limits.cache_bytes_max;
        if is_full && !self.evict_for(owner, charged_bytes(body)) {
            return None;
        }

        let write = ExecutedWrite {
            client,
            seq,
            index,
            status,
        };
        Some(self.cache_reply((handle, owner), write, body))
    }

    /// Evicts replies to fit `cost` more bytes for `owner`.
    ///
    /// Returns `false` if the new reply, of `cost` bytes, should be dropped instead.
    #[cold]
    fn evict_for(&mut self, owner: u64, cost: usize) -> bool {
        while self.cache.bytes() + cost > self.limits.cache_bytes_max {
            self.counters.replies_evicted += 1;
            match self.cache.eviction_victim(owner) {
                Some(run) if cost <= self.limits.cache_bytes_max => self.evict_reply(run),
                _ => return false,
            }
        }
        true
    }

    /// Returns the reply's hash. Replies must be added in log order.
    #[inline(always)]
    fn cache_reply(
        &mut self,
        (session, owner): (Handle, u64),
        write: ExecutedWrite,
        body: &[u8],
    ) -> u64 {
        let (hash, new_run) = self.cache.push(write, owner, body);
        if let Some(run) = new_run {
            self.sessions.get_mut(session).insert_run(write.seq, run);
        }
        hash
    }

    /// Evicts the first reply in `run`. Its write still counts as executed.
    fn evict_reply(&mut self, run: Handle) {
        let (ExecutedWrite { client, seq, .. }, _) =
            self.cache.replies_of(run).next().expect("no run is empty");
        let session = self.sessions.get_mut(self.by_client[&client]);
        let position = session
            .runs
            .binary_search_by_key(&seq, |run| run.first_seq)
            .expect("a session lists its runs");
        session.trim(position, seq, &mut self.cache);
    }

    #[cold]
    fn remembered_outcome(&self, handle: Handle, seq: u64) -> Remembered {
        let session = self.sessions.get(handle);
        if let Some(reply) = session.cached_reply(seq, &self.cache) {
            Remembered::Reply(reply)
        } else if session.is_refused(seq) {
            Remembered::Refused
        } else {
            Remembered::Gone
        }
    }

    /// Marks a session as used by the tick entry at `index`. Returns whether it is open.
    pub fn keep_alive(&mut self, client: u64, index: LogIndex, sender: Sender) -> bool {
        let Some(handle) = self.find(client, sender.key()) else {
            return false;
        };
        if !mutated!(KeepAliveIgnored) {
            // Unlike a request, an update can take the session back to the previous epoch, in case
            // the client was given its old key file again.
            self.sessions.get_mut(handle).key_epoch = sender.key_epoch();
            // A `first_unacked` of 0 acknowledges nothing.
            self.touch(handle, index, 0, sender);
        }
        true
    }

    /// Closes a session at its client's request. Returns whether it was open.
    pub fn close(&mut self, client: u64, reason: SessionEnd) -> bool {
        let Some(&handle) = self.by_client.get(&client) else {
            return false;
        };
        self.remove_session(handle, reason);
        true
    }

    /// Evicts all sessions, oldest first, because a new timeline starts.
    pub fn end_all(&mut self) {
        // The timeline's step in log time has just expired these. Their clients weren't silent, and
        // the reason that a service sees shouldn't depend on the age of the backup.
        for (_, reason) in &mut self.ended {
            *reason = SessionEnd::Evicted;
        }
        while let Some((_, &handle)) = self.by_client.first_key_value() {
            self.remove_session(handle, SessionEnd::Evicted);
        }
    }

    /// Closes all sessions of client key `owner`, oldest first.
    pub fn revoke(&mut self, owner: u64) {
        while let Some(client) = self.owners.oldest_session(owner) {
            self.remove_session(self.by_client[&client], SessionEnd::Evicted);
        }
    }

    /// Pops the next closed session and the reason. Hidden sessions aren't reported.
    pub fn take_ended(&mut self) -> Option<(u64, SessionEnd)> {
        self.ended.pop_front()
    }

    /// Whether [`Self::take_ended`] has a session to return.
    pub fn has_ended(&self) -> bool {
        !self.ended.is_empty()
    }

    /// The client of an open session, with the address and epoch that it last used.
    pub fn owner(&self, client: u64) -> Option<Sender> {
        let session = self.sessions.get(*self.by_client.get(&client)?);
        Some(Sender::new(
            session.address,
            session.owner,
            session.key_epoch,
        ))
    }

    /// The log time at which the next session expires, unless it is used again.
    pub fn next_expiry(&mut self) -> Option<Instant> {
        let custom_expiry = self
            .custom_expiries
            .next_expiry(|client| custom_expiry(&self.by_client, &self.sessions, client));
        let default_expiry = self
            .sessions
            .front()
            .map(|handle| self.sessions.get(handle).last_used_at + self.limits.session_expiry);
        custom_expiry.into_iter().chain(default_expiry).min()
    }

    /// Looks up an operation on behalf of client key `owner`, without modifying the table.
    #[must_use]
    pub fn lookup(&self, client: u64, owner: u64, seq: u64) -> Lookup {
        let Some(handle) = self.find(client, owner) else {
            return Lookup::NoSession;
        };
        let window = &self.sessions.get(handle).window;
        if window.contains(seq) {
            Lookup::Executed(self.remembered_outcome(handle, seq))
        } else if window.locate(seq) == SeqPosition::Below {
            Lookup::BelowWindow
        } else {
            Lookup::NotExecuted
        }
    }

    /// Whether `entry` has no predecessor, or one that has been executed or never will be.
    #[inline]
    pub(crate) fn is_in_order(&self, entry: &Entry) -> bool {
        entry.predecessor().is_none()
            || (entry.request.session)
                .and_then(|session| self.find(session.client, entry.request.key))
                .is_some_and(|handle| !self.is_early(handle, entry))
    }

    /// The opposite of [`is_in_order`](Self::is_in_order), for a known session.
    #[inline]
    pub(crate) fn is_early(&self, handle: Handle, entry: &Entry) -> bool {
        let (Some(session), Some(predecessor)) = (entry.request.session, entry.predecessor())
        else {
            return false;
        };
        let SessionState {
            window,
            compatibility,
            ..
        } = self.sessions.get(handle);
        // A read needn't wait, unless its refusal would be recorded, and let its successor pass.
        let is_recorded = !entry.read_only || !compatibility.is_compatible();
        // A write that has been executed may still get its cached reply.
        is_recorded
            && predecessor >= window.first().max(session.first_unacked)
            && !window.contains(predecessor)
            && !window.contains(session.seq)
            && !mutated!(OrderIgnored)
    }

    pub(crate) fn would_admit(&self, request: Session, owner: u64) -> bool {
        let Some(handle) = self.find(request.client, owner) else {
            return false;
        };

        let session = self.sessions.get(handle);
        request.seq >= request.first_unacked
            && session.window.locate(request.seq) == SeqPosition::Inside
            && !session.window.contains(request.seq)
            && session.compatibility.is_compatible()
    }

    #[inline]
    pub(crate) fn caller(&self, request: &RequestHead) -> Caller {
        let client = request
            .session
            .map(|session| session.client)
            .filter(|client| !self.is_anonymous(*client));
        // A keyless client only gets a session in a cluster without keys.
        let is_operator =
            request.credential.is_operator() || (request.key == 0 && request.session.is_some());
        Caller {
            client: client.map(ClientId),
            key: request.key,
            is_operator,
        }
    }

    /// Whether a direct read, which bypasses [`admit`](Self::admit), may execute.
    ///
    /// The session must be compatible, and open because the service may authorize by client id. It
    /// must not have recorded this seq, since a refusal by an earlier version still stands.
    pub(crate) fn may_read_directly(&self, request: &RequestHead) -> bool {
        let Some(Session { client, seq, .. }) = request.session else {
            return true;
        };
        let Some(handle) = self.find(client, request.key) else {
            return false;
        };

        let session = self.sessions.get(handle);
        // A key of another epoch may be revoked in an entry that the node didn't have yet when it
        // accepted the read. In the log, the leader checks that.
        session.key_epoch == request.credential.epoch()
            && session.compatibility.is_compatible()
            && !guard!("direct-read-of-executed-seq", session.window.contains(seq))
    }

    #[inline]
    pub(crate) fn is_anonymous(&self, client: u64) -> bool {
        self.anonymous.contains(&client) && !mutated!(AnonymousSessionShown)
    }

    /// Whether the service is unaware of the session, because it is anonymous or has never been
    /// compatible.
    pub(crate) fn is_hidden(&self, client: u64) -> bool {
        self.is_anonymous(client) || self.compatibility(client).is_hidden()
    }

    /// Hash of all state that affects later requests. Maintained incrementally, so it is cheap.
    #[must_use]
    pub fn hash(&self) -> u64 {
        mix(&[
            self.hash_sum.wrapping_add(self.cache.hash_sum()),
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

    /// Memory used by cached replies, at most `cache_bytes_max`.
    #[must_use]
    pub fn cached_bytes(&self) -> usize {
        self.cache.bytes()
    }

    /// The highest log time seen so far.
    #[must_use]
    pub fn time(&self) -> Instant {
        self.time
    }

    /// Changes the limits, which must be nonzero, and evicts any excess. Changing `seq_window`
    /// closes all sessions.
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
            self.remove_session(least_recently_used, SessionEnd::Evicted);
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

    /// The current limits.
    #[must_use]
    pub fn limits(&self) -> &SessionLimits {
        &self.limits
    }

    /// The table's counters.
    #[must_use]
    pub fn counters(&self) -> &SessionCounters {
        &self.counters
    }

    fn find(&self, client: u64, owner: u64) -> Option<Handle> {
        let handle = *self.by_client.get(&client)?;
        let has_other_owner = self.sessions.get(handle).owner != owner;
        if guard!("session-of-other-key", has_other_owner) && !mutated!(SessionsOfOthersUsed) {
            return None;
        }
        Some(handle)
    }

    /// Marks a session as used, and forgets its operations below `first_unacked`.
    #[inline(always)]
    fn touch(&mut self, handle: Handle, index: LogIndex, first_unacked: u64, sender: Sender) {
        let session = self.sessions.get_mut(handle);
        verify!(
            session.last_used_index <= index,
            "entry {index} does not precede entry {}",
            session.last_used_index
        );

        let client = session.client;
        session.last_used_index = index;
        session.last_used_at = self.time;
        session.address = sender.address();
        // A request can reach the log after the client has moved on to its next key. Going back
        // would leave the client unable to open its events.
        let epoch = sender.key_epoch();
        if epoch != session.key_epoch && epoch % KeyEpochs::LAST + 1 != session.key_epoch {
            session.key_epoch = epoch;
        }

        session.window.advance(first_unacked, |seq| {
            self.hash_sum = self.hash_sum.wrapping_sub(executed_hash(client, seq));
        });
        if let Some(refused) = &mut session.refused {
            refused.advance(first_unacked, |seq| {
                self.hash_sum = self.hash_sum.wrapping_sub(refused_hash(client, seq))
            });
        }
        session.rehash(&mut self.hash_sum);

        while let Some(oldest) = session.runs.front()
            && oldest.first_seq < first_unacked
        {
            session.trim(0, first_unacked - 1, &mut self.cache);
        }
        self.sessions.move_to_back(handle);
    }

    /// Removes a session and its cached replies, and queues the notification for the service.
    fn remove_session(&mut self, handle: Handle, reason: SessionEnd) {
        let session = self.sessions.remove(handle);
        if self.anonymous.remove(&session.client) {
            self.hash_sum = self.hash_sum.wrapping_sub(anonymous_hash(session.client));
        } else if !session.compatibility.is_hidden() {
            self.ended.push_back((session.client, reason));
        }

        self.by_client.remove(&session.client);
        self.owners.remove(session.owner, session.client);
        self.hash_sum = self
            .hash_sum
            .wrapping_sub(session.hash)
            .wrapping_sub(session.compatibility.hash(session.client))
            .wrapping_sub(session.seqs_hash());

        for run in session.runs {
            self.cache.trim(run.handle, u64::MAX);
        }
    }

    /// Encodes the table for [`SessionTable::restore`].
    ///
    /// Equal tables produce equal bytes, whatever their history. Integers are big-endian, and u64
    /// unless noted. Each list is preceded by its length.
    ///
    /// 1. Format version (u16) and log time.
    /// 2. Sessions in LRU order: id, key number, key epoch (u8), address (16 bytes) and port (u16),
    ///    opening time, last index, last time, [`SessionTerms`], compatibility verdict (u8) and
    ///    fingerprint, first unacknowledged seq, executed seqs, refused seqs.
    /// 3. Replies in log order: session id, seq, index, status (u8), body length, body.
    /// 4. [`SessionTable::hash`].
    #[must_use]
    pub fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.write(&mut bytes)
            .expect("a vector accepts every write");
        bytes
    }

    pub(crate) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&FORMAT.to_be_bytes())?;
        write_u64s(to, [self.time.as_nanos(), self.sessions.len() as u64])?;

        for session in self.sessions.iter() {
            write_u64s(to, [session.client, session.owner])?;
            to.write_all(&[session.key_epoch])?;
            to.write_all(&session.address.to_bytes())?;

            let terms = SessionTerms {
                expiry: session.custom_timeout,
                is_anonymous: self.anonymous.contains(&session.client),
            };
            write_u64s(to, [session.opened_at.as_nanos(), session.last_used_index])?;
            write_u64s(to, [session.last_used_at.as_nanos(), terms.to_word()])?;
            session.compatibility.write(to)?;

            write_u64s(to, [session.window.first(), session.window.len()])?;
            write_u64s(to, session.window.iter())?;
            write_u64s(to, [session.refused().count() as u64])?;
            write_u64s(to, session.refused())?;
        }

        self.cache.write(to)?;
        write_u64s(to, [self.hash()])
    }

    /// Decodes and validates an untrusted [`SessionTable::snapshot`] taken under `limits`.
    pub fn restore(limits: SessionLimits, mut from: &[u8]) -> Result<Self, SnapshotError> {
        let len = from.len() as u64;
        Self::read(limits, &mut FieldReader::new(&mut from, len))
    }

    pub(crate) fn read(
        limits: SessionLimits,
        from: &mut FieldReader<'_>,
    ) -> Result<Self, SnapshotError> {
        let version = from.u16()?;
        if version != FORMAT && version != FORMAT_WITH_SHORT_KEYS {
            return Err(SnapshotError::Version {
                found: version,
                expected: FORMAT,
            });
        }

        let mut table = Self::new(limits);
        table.time = Instant::from_nanos(from.u64()?);
        let mut last_use = LastUse {
            index: 0,
            time: Instant::ZERO,
        };
        for _ in 0..from.u64()? {
            last_use = table.restore_session(from, version, last_use)?;
        }

        let mut last_index = 0;
        let mut restored = BTreeSet::new();
        for _ in 0..from.u64()? {
            last_index = table.restore_reply(from, last_index, &mut restored)?;
        }

        table.hash_sum = table.recompute_hash_sum();
        if from.u64()? != table.hash() {
            return Err(SnapshotError::Damaged(
                "the session table does not match its saved hash",
            ));
        }
        if !from.is_at_end() {
            return Err(SnapshotError::Damaged(
                "there are bytes after the session table",
            ));
        }
        Ok(table)
    }

    /// Decodes and adds a session.
    ///
    /// Returns the session's last use, which must not precede `previous`.
    fn restore_session(
        &mut self,
        from: &mut FieldReader<'_>,
        version: u16,
        previous: LastUse,
    ) -> Result<LastUse, SnapshotError> {
        let client = from.u64()?;
        let (owner, [key_epoch]) = match version {
            // These values leave the hash as it was saved.
            FORMAT_WITH_SHORT_KEYS => (from.u32()?.into(), [0]),
            _ => (from.u64()?, from.array()?),
        };
        let address = Address::v6(from.array()?.into(), from.u16()?);
        let sender = Sender::new(address, owner, key_epoch);
        let opened = Instant::from_nanos(from.u64()?);
        let used = LastUse {
            index: from.u64()?,
            time: Instant::from_nanos(from.u64()?),
        };
        let SessionTerms {
            expiry: own_expiry,
            is_anonymous,
        } = SessionTerms::from_word(from.u64()?);
        let compatibility = Compatibility::parse(from)?;

        if opened > used.time {
            return Err(SnapshotError::Damaged(
                "a session was used before it was opened",
            ));
        }
        let is_index_valid = client != 0 && used.index >= client && used.index >= previous.index;
        let is_time_valid = (previous.time..=self.time).contains(&used.time);
        if !is_index_valid || !is_time_valid {
            return Err(SnapshotError::Damaged(
                "a session's last use is out of order",
            ));
        }
        if self.sessions.len() >= self.limits.sessions_max {
            return Err(SnapshotError::Damaged(
                "there are more sessions than sessions_max",
            ));
        }

        let window = read_window(from, self.limits.seq_window)?;
        let mut session = SessionState {
            compatibility,
            ..SessionState::new(client, sender, used, opened, window)
        };
        session.read_refused(from, self.limits.seq_window)?;

        let handle = self.sessions.push_back(session);
        if self.by_client.insert(client, handle).is_some() {
            return Err(SnapshotError::Damaged("a session occurs twice"));
        }
        self.owners.insert(owner, client);
        if !own_expiry.is_zero() {
            self.set_custom_timeout(client, own_expiry);
        }
        if is_anonymous {
            self.anonymous.insert(client);
        }
        Ok(used)
    }

    /// Returns the reply's index. `restored` detects duplicates.
    fn restore_reply(
        &mut self,
        from: &mut FieldReader<'_>,
        previous_index: LogIndex,
        restored: &mut BTreeSet<(u64, u64)>,
    ) -> Result<LogIndex, SnapshotError> {
        let (write, body) = cache::parse_reply(from)?;
        let ExecutedWrite {
            client, seq, index, ..
        } = write;
        if index < previous_index.max(1) {
            return Err(SnapshotError::Damaged("a reply is out of order"));
        }
        if self.cache.bytes() + charged_bytes(&body) > self.limits.cache_bytes_max {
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

        self.cache_reply((handle, session.owner), write, &body);
        Ok(index)
    }

    /// Checks the limits, indices and incremental hash, returning the first violated invariant.
    pub fn check(&self) -> Result<(), String> {
        self.cache.check()?;
        let is_within_limits = self.len() <= self.limits.sessions_max
            && self.cached_bytes() <= self.limits.cache_bytes_max;
        invariant!(
            is_within_limits,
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
            .map(|session| session.last_used_at)
            .is_sorted();
        invariant!(is_ordered, "the sessions are ordered by their last use");

        let replies = self.sessions.iter().flat_map(|session| {
            session
                .runs
                .iter()
                .flat_map(|run| self.cache.replies_of(run.handle))
                .filter(|(write, _)| session.window.contains(write.seq))
        });
        let is_owned = replies.count() == self.cache.len();
        invariant!(
            is_owned,
            "each cached reply belongs to an executed, unacknowledged write of an open session"
        );

        invariant!(
            self.hash_sum == self.recompute_hash_sum(),
            "the hash of the session table is that of its contents"
        );
        self.owners.check(self.len())?;
        invariant!(
            self.anonymous
                .iter()
                .all(|id| self.by_client.contains_key(id)),
            "anonymous sessions are open"
        );

        let own_deadlines = self
            .by_client
            .keys()
            .filter_map(|id| Some((*id, custom_expiry(&self.by_client, &self.sessions, *id)?)));
        self.custom_expiries.check(own_deadlines)?;
        self.sessions
            .iter()
            .try_for_each(|session| self.check_session(session))
    }

    fn check_session(&self, session: &SessionState) -> Result<(), String> {
        let SessionState {
            client,
            owner,
            window,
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
            runs.iter().is_sorted_by(|a, b| a.first_seq < b.first_seq),
            "the runs of a session are ordered by seq"
        );

        for &RunRef {
            first_seq,
            handle: run,
        } in runs
        {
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
                found == (Some((*client, first_seq)), *owner),
                "a session lists its own replies"
            );
            for ExecutedWrite { seq, status, .. } in writes {
                invariant!(
                    session.is_refused(seq) == (status == Some(ReplyStatus::Refused)),
                    "a refusal outlasts its reply"
                );
            }
        }
        Ok(())
    }

    fn recompute_hash_sum(&self) -> u64 {
        let sessions = self.sessions.iter().map(|session| {
            session
                .compute_hash()
                .wrapping_add(session.seqs_hash())
                .wrapping_add(session.compatibility.hash(session.client))
        });
        let anonymous = self.anonymous.iter().copied().map(anonymous_hash);
        sessions.chain(anonymous).fold(0, u64::wrapping_add)
    }
}

impl SessionState {
    fn new(client: u64, sender: Sender, used: LastUse, opened: Instant, window: Window) -> Self {
        let mut session = Self {
            client,
            last_used_index: used.index,
            last_used_at: used.time,
            owner: sender.key(),
            key_epoch: sender.key_epoch(),
            address: sender.address(),
            opened_at: opened,
            custom_timeout: Duration::ZERO,
            window,
            refused: None,
            runs: VecDeque::new(),
            hash: 0,
            compatibility: Compatibility::default(),
        };
        session.hash = session.compute_hash();
        session
    }

    #[cold]
    fn mark_refused(&mut self, seq: u64, width: u64) {
        let refused = self
            .refused
            .get_or_insert_with(|| Box::new(Window::new(width)));
        refused.advance(self.window.first(), |_| ());
        refused.insert(seq);
    }

    fn read_refused(
        &mut self,
        from: &mut FieldReader<'_>,
        width: u64,
    ) -> Result<(), SnapshotError> {
        let mut previous = None;
        for _ in 0..from.u64()? {
            let seq = from.u64()?;
            if previous.is_some_and(|previous| seq <= previous) || !self.window.contains(seq) {
                return Err(SnapshotError::Damaged(
                    "a refused seq is out of order or was not admitted",
                ));
            }
            self.mark_refused(seq, width);
            previous = Some(seq);
        }
        Ok(())
    }

    fn is_refused(&self, seq: u64) -> bool {
        self.refused
            .as_ref()
            .is_some_and(|refused| refused.contains(seq))
    }

    fn refused(&self) -> impl Iterator<Item = u64> {
        self.refused.iter().flat_map(|refused| refused.iter())
    }

    fn seqs_hash(&self) -> u64 {
        let executed = self
            .window
            .iter()
            .map(|seq| executed_hash(self.client, seq));
        executed
            .chain(self.refused().map(|seq| refused_hash(self.client, seq)))
            .fold(0, u64::wrapping_add)
    }

    /// Looks up the cached reply to `seq`.
    ///
    /// A miss scans fewer than `seq_window` runs.
    fn cached_reply(&self, seq: u64, cache: &ReplyCache) -> Option<CachedReply> {
        let end = self.runs.partition_point(|run| run.first_seq <= seq);
        self.runs
            .range(..end)
            .rev()
            .find_map(|run| cache.get(run.handle, seq))
    }

    fn insert_run(&mut self, first_seq: u64, handle: Handle) {
        let run = RunRef { first_seq, handle };
        // Fast path: operations nearly always arrive in seq order.
        if self
            .runs
            .back()
            .is_none_or(|last| last.first_seq < first_seq)
        {
            self.runs.push_back(run);
        } else {
            let position = self
                .runs
                .partition_point(|other| other.first_seq < first_seq);
            self.runs.insert(position, run);
        }
    }

    /// Removes the replies up to and including `seq` from `runs[position]`.
    #[inline]
    fn trim(&mut self, position: usize, seq: u64, cache: &mut ReplyCache) {
        let removed = if position == 0 {
            self.runs.pop_front()
        } else {
            self.runs.remove(position)
        };
        if let Some(run) = removed
            && let Some(first_seq) = cache.trim(run.handle, seq)
        {
            self.insert_run(first_seq, run.handle);
        }
    }

    fn rehash(&mut self, sum: &mut u64) {
        let before = self.hash;
        self.hash = self.compute_hash();
        *sum = sum.wrapping_sub(before).wrapping_add(self.hash);
    }

    fn compute_hash(&self) -> u64 {
        let address = self.address.word();
        let lifetime = self.opened_at.as_nanos().rotate_left(16)
            ^ (self.custom_timeout.as_nanos() as u64).rotate_left(40);
        let origin = address ^ lifetime ^ self.owner.rotate_left(48) ^ u64::from(self.key_epoch);
        mix(&[
            SESSION_HASH_TAG,
            self.client,
            self.last_used_index,
            self.last_used_at.as_nanos(),
            self.window.first(),
            origin,
        ])
    }
}

fn read_window(from: &mut FieldReader<'_>, width: u64) -> Result<Window, SnapshotError> {
    let mut window = Window::new(width);
    window.advance(from.u64()?, |_| ());

    let mut previous = None;
    for _ in 0..from.u64()? {
        let seq = from.u64()?;
        if previous.is_some_and(|previous| seq <= previous)
            || window.locate(seq) != SeqPosition::Inside
        {
            return Err(SnapshotError::Damaged(
                "an executed seq is out of order or outside the window",
            ));
        }
        window.insert(seq);
        previous = Some(seq);
    }
    Ok(window)
}

fn custom_expiry(
    by_client: &BTreeMap<u64, Handle>,
    sessions: &OrderedSlab<SessionState>,
    client: u64,
) -> Option<Instant> {
    let session = sessions.get(*by_client.get(&client)?);
    if session.custom_timeout.is_zero() {
        return None;
    }
    Some(session.last_used_at + session.custom_timeout)
}

/// Whether executing `earlier` can prevent `later` from being executed.
#[inline]
pub(crate) fn excludes(earlier: &Session, later: &Session) -> bool {
    earlier.client == later.client
        && (earlier.seq == later.seq || earlier.first_unacked > later.seq)
}

fn anonymous_hash(client: u64) -> u64 {
    mix(&[ANONYMOUS_HASH_TAG, client])
}

fn refused_hash(client: u64, seq: u64) -> u64 {
    mix(&[REFUSED_HASH_TAG, client, seq])
}

#[inline]
fn executed_hash(client: u64, seq: u64) -> u64 {
    mix(&[EXECUTED_HASH_TAG, client, seq])
}
