//! The Raft log.
//!
//! Recent entries are kept in memory. Older entries remain in the write-ahead log (WAL) on disk,
//! and only their terms stay in memory.
//!
//! | Entries | Location | Access |
//! |---|---|---|
//! | Before [`Log::oldest`] | Folded into a snapshot or the state | None |
//! | From there up to, but excluding, [`Log::first`] | WAL only; all committed | [`Log::read`] |
//! | From there through [`Log::last`] | Memory | [`Log::get`] or [`Log::read`] |
//!
//! [`Log`] also serves as the `raft` crate's storage, but exposes only the entries' terms to it.

pub mod clock;
mod config_history;
mod credential;
pub mod entry;
pub mod key_budget;
pub mod quota;
pub(crate) mod read_cache;
pub(crate) mod request_index;
mod revocation;
pub mod settings;
mod skip;
pub mod tick_entry;
pub mod used_keys;

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use r2p2::{Digest, Instant};
use raft::eraftpb::{ConfState, Entry as RaftEntry, HardState as RaftHardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::id::{LogIndex, MemberId, Term};
use crate::log::config_history::ConfigHistory;
use crate::log::entry::{ENTRY_LEN, Entry, EntryKind};
use crate::log::read_cache::ReadCache;
use crate::log::request_index::RequestIndex;
use crate::log::settings::{Settings, Skip};
use crate::log::used_keys::UsedKeys;
use crate::membership::Membership;
use crate::service::Descriptor;
use crate::storage::{self, HardState, StoredRecord, Terms};

/// Shortens the `raft` crate's scan for membership changes before an election, which never finds
/// any because we hide the entries' contents.
const RAFT_ENTRIES_MAX: u64 = 1024;

/// Limits on the in-memory log. Exceeding either maximum evicts the oldest applied entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    /// Maximum number of entries.
    pub entries_max: usize,
    /// Maximum total size of the entries and their bodies, in bytes.
    pub bytes_max: usize,
    /// Minimum number of recent requests that [`Log::find`] covers, provided they are in memory.
    ///
    /// Covers all entries that can await execution. An older request can only reach the leader
    /// again as a client retransmission, which the session table deduplicates, because followers
    /// leave it out of ForwardIds.
    pub requests_min: usize,
}

impl Default for Retention {
    fn default() -> Self {
        Self {
            entries_max: 65_536,
            bytes_max: 256 << 20,
            requests_min: 4096,
        }
    }
}

/// An entry together with its term and body.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogRecord {
    /// Term in which the entry was proposed.
    pub term: Term,
    /// The entry's metadata.
    pub entry: Entry,
    /// The body, which may be empty.
    pub body: Bytes,
    /// When the request's first packet arrived at this node. Kept if the request is ordered again.
    pub arrived_at: Instant,
}

impl From<&LogRecord> for StoredRecord {
    fn from(record: &LogRecord) -> Self {
        Self {
            term: record.term,
            entry: record.entry.to_bytes(),
            body: record.body.clone(),
        }
    }
}

/// The Raft log.
#[derive(Debug)]
pub struct Log {
    records: VecDeque<LogRecord>,
    /// Terms of the WAL-only entries that directly precede `records`.
    wal_terms: Terms,
    /// The WAL holds the entries after this index. [`LogIndex::MAX`] if there is no WAL.
    wal_base: LogIndex,
    read_cache: ReadCache,
    /// Log time of the last entry before `records`.
    compacted_time: Instant,
    /// For each record, the value of `appended_bytes` before it was appended.
    offsets: VecDeque<u64>,
    /// Total size of all entries ever appended, minus truncated ones.
    appended_bytes: u64,
    len_peak: usize,
    request_index: RequestIndex,
    memberships: ConfigHistory<Membership>,
    settings: ConfigHistory<Settings>,
    /// The skips in all those settings, by their entry and the entry that decided them.
    skips: BTreeMap<(LogIndex, LogIndex), Skip>,
    /// Skips up to this entry may be missing, because they were decided before the log starts.
    skips_unknown_up_to: LogIndex,
    used_keys: UsedKeys,
    initial_hard_state: HardState,
    initial_commit: LogIndex,
}

impl Log {
    /// Creates an empty log with the initial membership `base`.
    pub fn new(base: Membership) -> Self {
        Self::starting_after((0, 0), base)
    }

    /// Creates a log that starts after the entry `compacted`, where the membership is `base`.
    pub fn starting_after(compacted: (LogIndex, Term), base: Membership) -> Self {
        let (base_index, _) = compacted;
        Self {
            records: VecDeque::new(),
            wal_terms: Terms::starting_after(compacted),
            wal_base: LogIndex::MAX,
            read_cache: ReadCache::default(),
            compacted_time: Instant::ZERO,
            offsets: VecDeque::new(),
            appended_bytes: 0,
            len_peak: 0,
            request_index: RequestIndex::default(),
            memberships: ConfigHistory::new(base_index, base),
            settings: ConfigHistory::new(base_index, Settings::default()),
            skips: BTreeMap::new(),
            skips_unknown_up_to: 0,
            used_keys: UsedKeys::default(),
            initial_hard_state: HardState::default(),
            initial_commit: base_index,
        }
    }

    /// Sets the term, vote and commit index that the next `raft` instance starts from.
    pub fn resume_from(&mut self, hard_state: HardState, commit: LogIndex) {
        self.initial_hard_state = hard_state;
        self.initial_commit = commit.max(self.wal_terms.last());
    }

    /// Sets the settings in effect at the start of the log.
    pub fn with_settings(self, base: Settings) -> Self {
        Self {
            skips: BTreeMap::from_iter(base.skipped.iter().map(|(at, skip)| ((*at, 0), *skip))),
            skips_unknown_up_to: base.unlisted_skip,
            settings: ConfigHistory::new(self.last(), base),
            ..self
        }
    }

    /// Sets the client keys that were used before the start of the log.
    pub fn with_used_keys(self, used_keys: UsedKeys) -> Self {
        Self { used_keys, ..self }
    }

    /// The client keys of all entries ever appended, and those [noted](Self::note_key).
    pub fn used_keys(&self) -> &UsedKeys {
        &self.used_keys
    }

    /// Records the client key of a request that gets no entry of its own.
    #[inline]
    pub fn note_key(&mut self, key: u64) {
        self.used_keys.insert(key);
    }

    /// Sets whether the entries are also written to a WAL. The log must be empty.
    pub fn with_wal(self, has_wal: bool) -> Self {
        Self {
            wal_base: if has_wal { self.last() } else { LogIndex::MAX },
            ..self
        }
    }

    /// Extends an empty log backwards with the entries in `wal`, if it adjoins the log. They can
    /// only be sent to peers, because their membership and settings are unknown.
    pub fn with_earlier_entries(self, wal: &Terms) -> Self {
        if wal.term_at(self.last()) != Some(self.last_term()) {
            return self;
        }

        let mut in_wal = wal.clone();
        in_wal.truncate(self.last() + 1);
        Self {
            wal_base: in_wal.base().0,
            wal_terms: in_wal,
            ..self
        }
    }

    /// Sets the log time at the start of the log.
    pub fn with_time(self, compacted_time: Instant) -> Self {
        Self {
            compacted_time,
            ..self
        }
    }

    /// Returns the log time at `index`, which must be at least `first() - 1`. The first entry of a
    /// term has no timestamp and inherits its predecessor's.
    ///
    /// Overwritten entries must not count: a leader that resumed from their possibly far later time
    /// would expire all leases at once.
    pub fn time_at(&self, index: LogIndex) -> Instant {
        (self.first()..=index)
            .rev()
            .filter_map(|index| Some(self.get(index)?.entry.time))
            .find(|time| *time != Instant::ZERO)
            .unwrap_or(self.compacted_time)
    }

    /// The latest settings, committed or not. Incomplete until the first settings entry.
    pub fn settings(&self) -> &Settings {
        self.settings.latest()
    }

    /// The settings at `index`, or the oldest known.
    pub fn settings_at(&self, index: LogIndex) -> &Settings {
        self.settings.at(index)
    }

    /// The skipped parts of the entry at `index`, as decided by the entries up to `known`.
    #[inline]
    pub fn skip_at(&self, index: LogIndex, known: LogIndex) -> Skip {
        if self.skips.is_empty() {
            return Skip::default();
        }
        let mut decisions = self.skips.range((index, 0)..=(index, known));
        decisions
            .next_back()
            .map_or(Skip::default(), |(_, skip)| *skip)
    }

    /// Yields what is skipped of the `entries`, as decided by the entries up to `known`. A later
    /// item for the same entry replaces an earlier one.
    pub fn skips(
        &self,
        entries: RangeInclusive<LogIndex>,
        known: LogIndex,
    ) -> impl Iterator<Item = (LogIndex, Skip)> {
        let from_first = self.skips.range((*entries.start(), 0)..);
        from_first
            .take_while(move |((index, _), _)| index <= entries.end())
            .filter(move |((_, decided_at), _)| *decided_at <= known)
            .map(|((index, _), skip)| (*index, *skip))
    }

    /// Yields the skips of entries up to `index` that later entries decide.
    pub(crate) fn later_decisions(
        &self,
        index: LogIndex,
    ) -> impl Iterator<Item = (LogIndex, Skip)> {
        let skips = self.skips.range(..=(index, LogIndex::MAX));
        let later = skips.filter(move |((_, decided_at), _)| *decided_at > index);
        later.map(|((entry, _), skip)| (*entry, *skip))
    }

    /// Whether an entry after `index` decides to skip something up to `index`.
    pub fn has_later_decision(&self, index: LogIndex) -> bool {
        self.later_decisions(index).next().is_some()
    }

    /// The first entry from which on we know all skips.
    pub fn oldest_with_skips(&self) -> LogIndex {
        self.oldest().max(self.skips_unknown_up_to + 1)
    }

    /// Yields the builds that may have answered the entry at `index` or a later one.
    pub fn builds_since(&self, index: LogIndex) -> impl Iterator<Item = u64> {
        let settings = self.settings.iter_from(index, 0);
        settings.flat_map(|(_, settings)| settings.builds.iter().copied())
    }

    /// Index of the latest settings entry, or `oldest() - 1` if the log contains none.
    pub fn settings_since(&self) -> LogIndex {
        self.settings
            .last_change_index()
            .unwrap_or(self.oldest() - 1)
    }

    /// Whether the service version is still unset at `index`. Until it is set, nodes may encode the
    /// state differently, so a snapshot must not replace these entries.
    pub fn precedes_version(&self, index: LogIndex) -> bool {
        self.settings_at(index).service_version() == 0
    }

    /// The service versions needed to execute this log, oldest first.
    pub fn services(&self) -> Vec<Arc<Descriptor>> {
        let mut services: Vec<_> = self
            .settings
            .iter_from(0, self.oldest() - 1)
            .map(|(_, settings)| &settings.service)
            .filter(|service| service.version() > 0)
            .cloned()
            .collect();
        services.dedup();
        services
    }

    /// The latest membership, committed or not.
    pub fn membership(&self) -> &Membership {
        self.memberships.latest()
    }

    /// The membership at `index`, or the oldest known.
    pub fn membership_at(&self, index: LogIndex) -> &Membership {
        self.memberships.at(index)
    }

    /// The membership at `index` and all later ones, each with the index of the entry that set it.
    pub fn memberships_from(
        &self,
        index: LogIndex,
    ) -> impl Iterator<Item = (LogIndex, &Membership)> {
        self.memberships.iter_from(index, self.oldest() - 1)
    }

    /// Index of the latest membership entry, or `oldest() - 1` if the log contains none.
    pub fn membership_since(&self) -> LogIndex {
        self.memberships
            .last_change_index()
            .unwrap_or(self.oldest() - 1)
    }

    /// Index of the latest settings or membership entry, or of the initial snapshot if that covers
    /// it.
    pub fn config_index(&self) -> LogIndex {
        self.memberships
            .changed_at()
            .max(self.settings.changed_at())
    }

    /// Index of the first entry in the WAL or in memory, or of the next entry if there is none.
    pub fn oldest(&self) -> LogIndex {
        self.wal_terms.base().0 + 1
    }

    /// Index of the first entry in memory, or of the next entry if there is none.
    pub fn first(&self) -> LogIndex {
        self.wal_terms.last() + 1
    }

    /// Index of the last entry, or 0 for a new log.
    pub fn last(&self) -> LogIndex {
        self.wal_terms.last() + self.records.len() as u64
    }

    /// Term of the last entry, or 0 for a new log.
    pub fn last_term(&self) -> Term {
        self.records
            .back()
            .map_or_else(|| self.wal_terms.last_term(), |record| record.term)
    }

    /// The entry at `index`, if it is in memory.
    pub fn get(&self, index: LogIndex) -> Option<&LogRecord> {
        let offset = index.checked_sub(self.first())?;
        self.records.get(usize::try_from(offset).ok()?)
    }

    /// Returns the entry at `index` from memory or the read cache. A miss queues a WAL read and
    /// returns `None`, so retry later.
    #[inline]
    pub fn read(&self, index: LogIndex) -> Option<&LogRecord> {
        if let Some(record) = self.get(index) {
            return Some(record);
        }
        if !self.is_only_in_wal(index) {
            return None;
        }

        self.read_cache.get(index)
    }

    pub(crate) fn get_cached(&self, index: LogIndex) -> Option<&LogRecord> {
        if self.is_only_in_wal(index) {
            self.read_cache.peek(index)
        } else {
            self.get(index)
        }
    }

    /// Whether the entry at `index` is in the WAL but not in memory.
    pub fn is_only_in_wal(&self, index: LogIndex) -> bool {
        (self.oldest()..self.first()).contains(&index)
    }

    /// Term of the entry at `index`, if that is within `oldest() - 1..=last()`.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index < self.first() {
            self.wal_terms.term_at(index)
        } else {
            self.get(index).map(|record| record.term)
        }
    }

    /// Index of the latest entry for this request, if it is [recent](Retention::requests_min).
    ///
    /// Ignores entries from an earlier cluster, whose session ids may have been reused.
    pub fn find(&self, identity: &Digest) -> Option<LogIndex> {
        let (index, _) = self.find_record(identity)?;
        let cluster = self.settings_at(index).cluster;
        let is_same_cluster = cluster.agrees_with(self.settings().cluster);
        guard!("copy-of-earlier-cluster", !is_same_cluster);
        if is_same_cluster { Some(index) } else { None }
    }

    /// Body of a recent request, even from an earlier cluster, so that it stays available when a
    /// new one starts.
    pub fn body_of(&self, identity: &Digest) -> Option<&Bytes> {
        self.find_record(identity).map(|(_, record)| &record.body)
    }

    fn find_record(&self, identity: &Digest) -> Option<(LogIndex, &LogRecord)> {
        let index = self.request_index.find(identity)?;
        // The entry may have been evicted, or overwritten by another leader.
        let record = self.get(index)?;
        if guard!(
            "found-entry-was-replaced",
            record.entry.request.identity != *identity
        ) {
            return None;
        }

        Some((index, record))
    }

    /// Number of entries in memory.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// High-water mark of [`Self::len`].
    pub fn len_peak(&self) -> usize {
        self.len_peak
    }

    /// Whether no entry is in memory.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Size of the entries and bodies in memory, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes_after(0)
    }

    /// Like [`Self::bytes`], but only for the entries after `index`.
    pub fn bytes_after(&self, index: LogIndex) -> usize {
        let skipped = index.saturating_sub(self.first() - 1) as usize;
        self.offsets
            .get(skipped)
            .map_or(0, |offset| (self.appended_bytes - offset) as usize)
    }

    /// Appends an entry at index `last() + 1`.
    pub fn append(&mut self, record: LogRecord) {
        let index = self.last() + 1;
        if record.entry.is_request() {
            self.request_index
                .insert(record.entry.request.identity, index);
            self.used_keys.insert(record.entry.request.key);
        }

        if record.entry.kind == EntryKind::Membership {
            let membership = Membership::parse(&record.body)
                .expect("membership entries are validated on arrival");
            self.memberships.push(index, membership);
        }
        if record.entry.kind == EntryKind::Settings {
            let settings =
                Settings::parse(&record.body).expect("settings entries are validated on arrival");
            self.push_settings(index, settings);
        }

        self.offsets.push_back(self.appended_bytes);
        self.appended_bytes += record.bytes() as u64;
        self.records.push_back(record);
        self.len_peak = self.len_peak.max(self.records.len());
    }

    #[cold]
    fn push_settings(&mut self, index: LogIndex, mut settings: Settings) {
        let previous = self.settings.latest();
        for (&entry, &skip) in &settings.skipped {
            if previous.skip_at(entry) != skip {
                self.skips.insert((entry, index), skip);
            }
        }
        // Each verdict repeats the settings, and the log may hold thousands of them.
        if settings.service == previous.service {
            settings.service = Arc::clone(&previous.service);
        }
        self.settings.push(index, settings);
    }

    /// Removes the entries at and after `from`, and returns them newest first.
    pub fn truncate(&mut self, from: LogIndex) -> Vec<LogRecord> {
        assert!(
            from >= self.first(),
            "cannot truncate entries that have been applied and evicted"
        );

        let mut removed = Vec::new();
        while self.last() >= from {
            let index = self.last();
            let Some(record) = self.records.pop_back() else {
                break;
            };
            self.memberships.roll_back(index);
            self.settings.roll_back(index);
            if record.entry.kind == EntryKind::Settings {
                self.skips.retain(|(_, decided_at), _| *decided_at < index);
            }
            self.offsets.pop_back();
            self.appended_bytes -= record.bytes() as u64;
            removed.push(record);
        }

        verify!(self.last() < from, "no replaced entry stays in the log");
        removed
    }

    /// Whether applied entries may be evicted from memory. Until the service version is set,
    /// lagging followers need them, because no snapshot can be taken.
    pub fn can_compact(&self, applied: LogIndex) -> bool {
        self.first() > 1 || !self.precedes_version(applied)
    }

    /// Evicts applied entries until the log is within `retention`, and returns how many. Results of
    /// [`Self::find`] stay valid until the next call.
    pub fn compact(&mut self, applied: LogIndex, retention: &Retention) -> usize {
        self.request_index.rotate(retention.requests_min);

        let mut evicted = 0;
        while self.first() <= applied
            && (self.records.len() > retention.entries_max || self.bytes() > retention.bytes_max)
        {
            let index = self.first();
            let Some(record) = self.records.pop_front() else {
                break;
            };
            // If the WAL still has the entry, remember its term so that it can be read back.
            if index > self.wal_base {
                self.wal_terms.put(index, [record.term]);
            } else {
                self.forget_up_to((index, record.term));
            }
            self.compacted_time = self.compacted_time.max(record.entry.time);
            self.offsets.pop_front();
            evicted += 1;
        }
        verify!(
            evicted == 0 || self.first() - 1 <= applied,
            "only applied entries leave the memory"
        );
        evicted
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let first = self.first();
        let mut bytes = 0;
        let mut membership_indexes = Vec::new();
        let mut settings_indexes = Vec::new();
        for (record, index) in self.records.iter().zip(first..) {
            bytes += record.bytes();
            match record.entry.kind {
                EntryKind::Membership => membership_indexes.push(index),
                EntryKind::Settings => settings_indexes.push(index),
                _ => {}
            }
        }
        invariant!(
            bytes == self.bytes(),
            "the size of the log is that of its entries"
        );

        let in_memory = |index: &LogIndex| *index >= first;
        let histories_match = self
            .memberships
            .indices()
            .filter(in_memory)
            .eq(membership_indexes)
            && self
                .settings
                .indices()
                .filter(in_memory)
                .eq(settings_indexes);
        invariant!(
            histories_match,
            "exactly the entries of the log set its memberships and settings"
        );

        let is_readable = self.oldest() == first || self.oldest() > self.wal_base;
        invariant!(
            is_readable,
            "every entry that the log offers is in memory or in the WAL"
        );
        Ok(())
    }

    #[inline]
    fn forget_up_to(&mut self, (index, term): (LogIndex, Term)) {
        self.wal_terms.compact((index, term));
        self.memberships.compact(index);
        self.settings.compact(index);
        while let Some(oldest) = self.skips.first_entry()
            && let (entry, decided_at) = *oldest.key()
            && entry.max(decided_at) <= index
        {
            oldest.remove();
        }
    }
}

impl Log {
    pub(crate) fn forget_wal_up_to(&mut self, index: LogIndex) {
        self.wal_base = self.wal_base.max(index);
        let index = index.min(self.first() - 1);
        if let Some(term) = self.wal_terms.term_at(index) {
            self.forget_up_to((index, term));
        }
    }

    pub(crate) fn pop_pending_read(&mut self) -> Option<LogIndex> {
        let readable = self.oldest()..self.first();
        self.read_cache
            .pop_pending(|index| readable.contains(&index))
    }

    pub(crate) fn has_pending_reads(&self) -> bool {
        self.read_cache.has_pending()
    }

    /// If so, [`Self::read`] may have missed without queueing.
    pub(crate) fn is_read_queue_full(&self) -> bool {
        self.read_cache.is_full()
    }

    /// Caches `records` read from the WAL, starting at `first`.
    ///
    /// Fails if `records` differ from what was written.
    pub(crate) fn put_in_read_cache(
        &mut self,
        now: Instant,
        first: LogIndex,
        records: Vec<StoredRecord>,
    ) -> Result<(), storage::StorageError> {
        // Skip records that are still in memory: those may be uncommitted.
        let records = (first..self.first())
            .zip(records)
            .map(|(index, record)| LogRecord::from_stored(now, index, record))
            .collect::<Result<Vec<_>, _>>()?;

        let has_wrong_term =
            |(index, record): (LogIndex, &LogRecord)| self.term_at(index) != Some(record.term);
        if records.is_empty()
            || guard!(
                "wal-read-of-other-term",
                (first..).zip(&records).any(has_wrong_term)
            )
        {
            return Err(storage::StorageError::Damaged(format!(
                "the entries read from index {first} differ from those that were written"
            )));
        }
        self.read_cache.insert(first, records);
        Ok(())
    }

    /// `last_use_count` carries the cache's use count between calls.
    pub(crate) fn drop_read_cache_if_idle(&mut self, last_use_count: &mut u64) {
        self.read_cache.drop_if_idle(last_use_count);
    }

    pub(crate) fn read_cache_runs(&self) -> usize {
        self.read_cache.len()
    }
}

impl LogRecord {
    /// Decodes and validates the stored record at `index`.
    pub fn from_stored(
        now: Instant,
        index: LogIndex,
        record: StoredRecord,
    ) -> Result<Self, storage::StorageError> {
        let StoredRecord { term, entry, body } = record;
        let damaged = |what: &str| storage::StorageError::Damaged(format!("entry {index} {what}"));
        let entry = Entry::parse(&entry).ok_or_else(|| damaged("does not parse"))?;

        let has_body = entry.needs_body() || entry.has_inline_body();
        let body_len = if has_body {
            entry.request.body_len as usize
        } else {
            0
        };
        if body.len() != body_len {
            return Err(damaged(&format!(
                "has a body of {} bytes instead of {body_len}",
                body.len()
            )));
        }
        if !entry.is_valid_body(&body) {
            return Err(damaged("has a body that does not parse"));
        }

        Ok(Self {
            term,
            entry,
            body,
            arrived_at: now,
        })
    }

    fn bytes(&self) -> usize {
        ENTRY_LEN + self.body.len()
    }
}

fn conf_state(membership: &Membership) -> ConfState {
    let raft_ids = |members: &mut dyn Iterator<Item = MemberId>| {
        members.map(MemberId::raft).collect::<Vec<u64>>()
    };
    let mut state = ConfState::from((
        raft_ids(&mut membership.incoming()),
        raft_ids(&mut membership.learners()),
    ));
    if membership.is_joint() {
        state.voters_outgoing = raft_ids(&mut membership.outgoing());
    }
    state
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let HardState { term, vote } = self.initial_hard_state;
        let vote = vote.map_or(raft::INVALID_ID, MemberId::raft);
        let hard_state = RaftHardState {
            term,
            vote,
            commit: self.initial_commit,
            ..RaftHardState::default()
        };

        Ok(RaftState {
            hard_state,
            conf_state: conf_state(self.membership()),
        })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<RaftEntry>> {
        if low < self.oldest() {
            return Err(StorageError::Compacted.into());
        }
        assert!(
            high <= self.last() + 1,
            "the raft crate requested entries past the end of the log"
        );

        // The trait requires us to return at least one entry.
        let count_max = max_size
            .into()
            .map_or(u64::MAX, |bytes| (bytes / ENTRY_LEN as u64).max(1))
            .min(RAFT_ENTRIES_MAX);
        let high = high.min(low.saturating_add(count_max));

        let entry_without_data = |index| {
            Some(RaftEntry {
                term: self.term_at(index)?,
                index,
                ..RaftEntry::default()
            })
        };
        Ok((low..high).filter_map(entry_without_data).collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.term_at(index) {
            Some(term) => Ok(term),
            None if index < self.oldest() => Err(StorageError::Compacted.into()),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.oldest())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        // Raft keeps probing the peer. The node itself detects that the peer needs a snapshot, and
        // stops assigning replies to it.
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::entry::RequestHead;

    #[test]
    fn the_latest_entry_of_a_request_is_found() {
        let mut log = log_of(&[10, 11, 10]);
        assert_eq!((log.first(), log.last()), (1, 3));
        assert_eq!(log.find(&Digest(10)), Some(3));
        assert_eq!(log.find(&Digest(11)), Some(2));
        assert_eq!(log.find(&Digest(12)), None);

        let removed = log.truncate(2);
        assert_eq!(
            removed
                .iter()
                .map(|r| r.entry.request.identity.0)
                .collect::<Vec<_>>(),
            [10, 11]
        );
        assert_eq!(log.last(), 1);
        assert_eq!(log.find(&Digest(11)), None);
    }

    #[test]
    fn retention_counts_entries_at_the_limit_and_one_past_it() {
        let keep = Retention {
            entries_max: 3,
            bytes_max: usize::MAX,
            ..Retention::default()
        };
        let mut log = log_of(&[1, 2, 3]);
        assert_eq!(log.compact(3, &keep), 0);

        let mut log = log_of(&[1, 2, 3, 4]);
        assert_eq!(log.compact(0, &keep), 0, "not applied yet");
        assert_eq!(log.compact(4, &keep), 1);
        assert_eq!((log.first(), log.last()), (2, 4));
        assert_eq!(
            log.term_at(1),
            Some(7),
            "the term before the first entry is known"
        );
        assert_eq!(log.term_at(0), None);
        assert_eq!(log.find(&Digest(1)), None);
    }

    #[test]
    fn entries_that_leave_the_memory_stay_in_reach_until_the_wal_drops_them() {
        let mut log = Log {
            wal_base: 0,
            ..log_of(&[1, 2, 3, 4])
        };
        let stored = |record: &LogRecord| StoredRecord {
            term: 7,
            entry: record.entry.to_bytes(),
            body: record.body.clone(),
        };
        let records: Vec<_> = log.records.iter().map(stored).collect();

        log.compact(
            4,
            &Retention {
                entries_max: 2,
                bytes_max: usize::MAX,
                ..Retention::default()
            },
        );
        assert_eq!(
            (log.oldest(), log.first(), log.term_at(1), log.read(1)),
            (1, 3, Some(7), None)
        );
        assert_eq!(log.pop_pending_read(), Some(1));

        for wrong in [
            vec![],
            vec![StoredRecord {
                term: 6,
                ..records[0].clone()
            }],
        ] {
            assert!(log.put_in_read_cache(Instant::ZERO, 1, wrong).is_err());
        }

        log.put_in_read_cache(Instant::ZERO, 1, records).unwrap();
        assert_eq!(
            log.read(2).map(|record| record.entry.request.identity),
            Some(Digest(2))
        );

        log.forget_wal_up_to(3);
        assert_eq!((log.oldest(), log.read(2)), (3, None));

        log.compact(
            4,
            &Retention {
                entries_max: 0,
                bytes_max: usize::MAX,
                ..Retention::default()
            },
        );
        assert_eq!((log.oldest(), log.first()), (4, 5));
    }

    #[test]
    fn retention_counts_bytes() {
        let one = ENTRY_LEN + 4;
        let mut log = log_of(&[1, 2, 3]);
        assert_eq!(log.bytes(), 3 * one);
        let keep = |bytes_max| Retention {
            entries_max: 9,
            bytes_max,
            ..Retention::default()
        };

        assert_eq!(log.compact(3, &keep(3 * one)), 0);
        assert_eq!(log.compact(3, &keep(3 * one - 1)), 1);
        assert_eq!(log.bytes(), 2 * one);
    }

    #[test]
    fn the_raft_crate_is_told_which_entries_were_removed() {
        let mut log = log_of(&[1, 2, 3]);
        log.compact(
            3,
            &Retention {
                entries_max: 1,
                bytes_max: usize::MAX,
                ..Retention::default()
            },
        );

        let context = || GetEntriesContext::empty(false);
        assert!(matches!(
            log.entries(2, 4, None, context()),
            Err(raft::Error::Store(StorageError::Compacted))
        ));
        assert_eq!(log.entries(3, 4, 0, context()).unwrap().len(), 1);

        assert!(matches!(
            log.term(1),
            Err(raft::Error::Store(StorageError::Compacted))
        ));
        assert!(matches!(
            log.term(4),
            Err(raft::Error::Store(StorageError::Unavailable))
        ));
    }

    fn log_of(identities: &[u128]) -> Log {
        let mut log = Log::new(Membership::default());
        for identity in identities {
            let request = RequestHead {
                identity: Digest(*identity),
                body_len: 4,
                ..RequestHead::NONE
            };
            let entry = Entry {
                kind: EntryKind::Request,
                request,
                ..Entry::term_start()
            };
            log.append(LogRecord {
                term: 7,
                entry,
                body: Bytes::from_static(b"body"),
                arrived_at: Instant::ZERO,
            });
        }
        log
    }
}
