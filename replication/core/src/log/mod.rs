//! The log: the newest entries with their bodies in memory, and the terms of the older ones that
//! the journal still has (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).
//!
//! | entries | where | access |
//! |---|---|---|
//! | before [`Log::oldest`] | in a snapshot, or in the state | none |
//! | from there to before [`Log::first`] | only in the journal; all are committed | [`Log::read`] |
//! | from there to [`Log::last`] | in memory | [`Log::get`] or [`Log::read`] |
//!
//! [`Log`] is also the storage of the `raft` crate, which sees only the terms of the entries and
//! not their contents.

pub mod clock;
mod config_history;
pub mod entry;
pub mod quota;
pub(crate) mod read_cache;
pub(crate) mod request_index;
pub mod settings;
pub mod tick_entry;

use std::collections::VecDeque;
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
use crate::log::settings::Settings;
use crate::membership::Membership;
use crate::service::Descriptor;
use crate::storage::{self, HardState, StoredRecord, Terms};

/// Maximum number of entries that the `raft` crate gets at once. Before an election the crate asks
/// for all unapplied entries, only to look for membership changes. It never finds any, because it
/// sees no entry contents.
const RAFT_ENTRIES_MAX: u64 = 1024;

/// Limits on the applied entries that stay in memory. Beyond either limit the oldest are removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    /// Maximum number of log entries that stay in memory.
    pub entries_max: usize,
    /// Maximum total size in bytes of the log entries that stay in memory, including their request
    /// bodies.
    pub bytes_max: usize,
    /// Minimum number of recent requests that [`Log::find`] can look up, as long as their entries
    /// are in memory.
    ///
    /// This is at least the number of entries that may wait for execution, so older requests have
    /// already been executed. They can reach the leader again only as client retransmissions, which
    /// the session table recognises as duplicates. Followers omit requests that may be this old
    /// when they report requests without a log entry to the leader (ForwardIds messages).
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

/// One record of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogRecord {
    /// Term in which the entry was proposed.
    pub term: Term,
    /// The entry.
    pub entry: Entry,
    /// The request's body; empty if there is none.
    pub body: Bytes,
    /// Time at which the first packet of the request arrived at this node. If another leader
    /// replaces the entry, the request waits to be ordered again, and keeps this arrival time.
    pub at: Instant,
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

/// The Raft log: the newest entries with their bodies in memory, and the terms of older entries
/// that are only on disk. See the [module](self).
#[derive(Debug)]
pub struct Log {
    records: VecDeque<LogRecord>,
    /// Terms of the entries that are only in the on-disk journal. These entries directly precede
    /// `records`.
    journaled: Terms,
    /// The on-disk journal has the entries after this index; [`LogIndex::MAX`] if there is no
    /// journal.
    journal_base: LogIndex,
    read_cache: ReadCache,
    /// Log time (the leader's timestamp) of the last entry before `records`.
    compacted_time: Instant,
    /// For each of `records`, the value of `appended_bytes` before it was appended.
    offsets: VecDeque<u64>,
    /// Size of all entries so far, except for truncated ones.
    appended_bytes: u64,
    /// Highest number of `records` so far.
    len_peak: usize,
    request_index: RequestIndex,
    memberships: ConfigHistory<Membership>,
    settings: ConfigHistory<Settings>,
    /// Term, vote and commit index with which the `raft` crate starts.
    initial: (HardState, LogIndex),
}

impl Log {
    /// Creates the empty log of a group that starts with the membership `base`.
    pub fn new(base: Membership) -> Self {
        Self::after((0, 0), base)
    }

    /// Creates a log that starts after the entry with this index and term. `base` is the membership
    /// at that entry.
    pub fn after(compacted: (LogIndex, Term), base: Membership) -> Self {
        Self {
            records: VecDeque::new(),
            journaled: Terms::after(compacted),
            journal_base: LogIndex::MAX,
            read_cache: ReadCache::default(),
            compacted_time: Instant::ZERO,
            offsets: VecDeque::new(),
            appended_bytes: 0,
            len_peak: 0,
            request_index: RequestIndex::default(),
            memberships: ConfigHistory::new(compacted.0, base),
            settings: ConfigHistory::new(compacted.0, Settings::default()),
            initial: (HardState::default(), compacted.0),
        }
    }

    /// Sets the term, vote and commit index with which the `raft` crate starts when it is created
    /// again.
    pub fn resume_from(&mut self, hard_state: HardState, commit: LogIndex) {
        self.initial = (hard_state, commit.max(self.journaled.last()));
    }

    /// Sets the replicated cluster settings that apply at the start of the log, before any of its
    /// entries changes them.
    pub fn with_settings(self, base: Settings) -> Self {
        Self {
            settings: ConfigHistory::new(self.last(), base),
            ..self
        }
    }

    /// Sets whether all entries are also written to an on-disk journal. The log must still be
    /// empty.
    pub fn with_journal(self, has_journal: bool) -> Self {
        Self {
            journal_base: if has_journal {
                self.last()
            } else {
                LogIndex::MAX
            },
            ..self
        }
    }

    /// Extends this empty log backwards with the older entries of the on-disk `journal`. Does
    /// nothing unless the journal has the entry just before the log's start. Use the added entries
    /// only for sending to other nodes: the log does not know which membership and settings applied
    /// at their indexes.
    pub fn with_earlier(self, journal: &Terms) -> Self {
        if journal.term_at(self.last()) != Some(self.last_term()) {
            return self;
        }
        let mut journaled = journal.clone();
        journaled.truncate(self.last() + 1);
        Self {
            journal_base: journaled.base().0,
            journaled,
            ..self
        }
    }

    /// Sets the log time (the timestamp that leaders write into entries) at the start of the log.
    pub fn with_time(self, compacted_time: Instant) -> Self {
        Self {
            compacted_time,
            ..self
        }
    }

    /// Returns the leader's timestamp in the entry at `index`. That entry must be in memory, or
    /// directly precede the first one in memory. The first entry of a term has no timestamp, so the
    /// previous one is returned.
    ///
    /// Entries that a later leader has overwritten must not affect the result. Their timestamps may
    /// be far ahead, and a leader that continued from such a time would expire all leases at once.
    pub fn time_at(&self, index: LogIndex) -> Instant {
        let mut times = (self.first()..=index)
            .rev()
            .filter_map(|at| Some(self.get(at)?.entry.time));
        times
            .find(|time| *time != Instant::ZERO)
            .unwrap_or(self.compacted_time)
    }

    /// Settings set by the latest settings entry, committed or not. They are incomplete until the
    /// log has had a settings entry.
    pub fn settings(&self) -> &Settings {
        self.settings.latest()
    }

    /// Settings at `index`. For removed entries these are the settings at the start of the log.
    pub fn settings_at(&self, index: LogIndex) -> &Settings {
        self.settings.at(index)
    }

    /// Index of the log entry that set the cluster's current settings. If the log no longer has
    /// such an entry, the index just before the log's oldest entry.
    pub fn settings_since(&self) -> LogIndex {
        self.settings.since().unwrap_or(self.oldest() - 1)
    }

    /// Whether no log entry up to `index` has set the version of the service yet. Until an entry
    /// does, each node encodes the state as its own executable defines it. So these early entries
    /// must not be replaced by a snapshot.
    pub fn precedes_version(&self, index: LogIndex) -> bool {
        self.settings_at(index).service_version() == 0
    }

    /// The versions of the service that a node needs to execute this log, the oldest first.
    pub fn services(&self) -> Vec<Arc<Descriptor>> {
        let all = self
            .settings
            .from(0, self.oldest() - 1)
            .map(|(_, settings)| &settings.service);
        let mut services: Vec<_> = all
            .filter(|service| service.version() > 0)
            .cloned()
            .collect();
        services.dedup();
        services
    }

    /// Membership set by the latest entry, committed or not.
    pub fn membership(&self) -> &Membership {
        self.memberships.latest()
    }

    /// Membership at `index`. For removed entries this is the membership at the start of the log.
    pub fn membership_at(&self, index: LogIndex) -> &Membership {
        self.memberships.at(index)
    }

    /// The membership at `index` and all later ones, each with the index of the entry that set it.
    pub fn memberships_from(
        &self,
        index: LogIndex,
    ) -> impl Iterator<Item = (LogIndex, &Membership)> {
        self.memberships.from(index, self.oldest() - 1)
    }

    /// Index of the entry that set the current membership. If the log does not contain such an
    /// entry, returns the index just before the log's oldest entry.
    pub fn membership_since(&self) -> LogIndex {
        self.memberships.since().unwrap_or(self.oldest() - 1)
    }

    /// Returns the index of the last settings or membership entry. If the log was created from a
    /// snapshot that contains this entry, returns the index of the snapshot.
    pub fn config_index(&self) -> LogIndex {
        self.memberships
            .changed_at()
            .max(self.settings.changed_at())
    }

    /// Index of the first entry in the journal or in memory. If there is none, the index that the
    /// next entry will have.
    pub fn oldest(&self) -> LogIndex {
        self.journaled.base().0 + 1
    }

    /// Index of the first entry in memory. If there is none, the index that the next entry will
    /// have.
    pub fn first(&self) -> LogIndex {
        self.journaled.last() + 1
    }

    /// Index of the last entry; 0 if the log has never had one.
    pub fn last(&self) -> LogIndex {
        self.journaled.last() + self.records.len() as u64
    }

    /// Term of the last entry; 0 if the log has never had one.
    pub fn last_term(&self) -> Term {
        self.records
            .back()
            .map_or_else(|| self.journaled.last_term(), |record| record.term)
    }

    /// The entry at `index`, if it is in memory.
    pub fn get(&self, index: LogIndex) -> Option<&LogRecord> {
        let at = index.checked_sub(self.first())?;
        self.records.get(usize::try_from(at).ok()?)
    }

    /// Returns the entry at `index`, if it is in memory or in the cache of journal reads. If only
    /// the on-disk journal has it, requests a read and returns `None`; a later call finds the
    /// entry.
    #[inline]
    pub fn read(&self, index: LogIndex) -> Option<&LogRecord> {
        self.get(index).or_else(|| {
            self.is_only_in_journal(index)
                .then(|| self.read_cache.get(index))
                .flatten()
        })
    }

    /// Like [`read`](Self::read), but never requests a read.
    pub(crate) fn get_cached(&self, index: LogIndex) -> Option<&LogRecord> {
        if self.is_only_in_journal(index) {
            self.read_cache.peek(index)
        } else {
            self.get(index)
        }
    }

    /// Whether the journal has the entry at `index`, and the log in memory does not.
    pub fn is_only_in_journal(&self, index: LogIndex) -> bool {
        (self.oldest()..self.first()).contains(&index)
    }

    /// Term of the entry at `index`. `None` unless `index` lies between the entry before
    /// [`Self::oldest`] and the last entry.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index < self.first() {
            self.journaled.term_at(index)
        } else {
            self.get(index).map(|record| record.term)
        }
    }

    /// Index of the latest entry for this request.
    ///
    /// Only the newest requests can be found; see [`Retention::requests_min`]. A request that is
    /// not found may still be in the log. If it is ordered again, the session table recognises it
    /// when the entry is executed.
    ///
    /// Entries of an earlier cluster are not found. They may name a session that a recovery has
    /// lost, and whose id another client has now (docs/internals/protocol/clusters.md#timelines).
    pub fn find(&self, identity: &Digest) -> Option<LogIndex> {
        let (index, _) = self.find_record(identity)?;
        let is_own = self
            .settings_at(index)
            .cluster
            .agrees_with(self.settings().cluster);
        guard!("copy-of-earlier-cluster", !is_own);
        is_own.then_some(index)
    }

    /// Body of this request, if one of the newest entries has it. Unlike [`Self::find`], this
    /// includes earlier clusters, so a body stays available when a new cluster begins.
    pub fn body_of(&self, identity: &Digest) -> Option<&Bytes> {
        self.find_record(identity).map(|(_, record)| &record.body)
    }

    fn find_record(&self, identity: &Digest) -> Option<(LogIndex, &LogRecord)> {
        let index = self.request_index.find(identity)?;
        // The entry may have been removed, or replaced by another leader's.
        self.get(index)
            .filter(|record| {
                !guard!(
                    "found-entry-was-replaced",
                    record.entry.request.identity != *identity
                )
            })
            .map(|record| (index, record))
    }

    /// Number of entries in memory.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Highest number of entries that were in memory at the same time.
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

    /// Size in bytes of the entries and bodies after `index` that are in memory.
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
        }
        if record.entry.kind == EntryKind::Membership {
            let membership = Membership::parse(&record.body)
                .expect("the body of a membership entry was parsed when the entry arrived");
            self.memberships.change(index, membership);
        }
        if record.entry.kind == EntryKind::Settings {
            let settings = Settings::parse(&record.body)
                .expect("the body of a settings entry was parsed when the entry arrived");
            self.settings.change(index, settings);
        }
        self.offsets.push_back(self.appended_bytes);
        self.appended_bytes += record.bytes() as u64;
        self.records.push_back(record);
        self.len_peak = self.len_peak.max(self.records.len());
    }

    /// Removes the entries from `from` on, because another leader's entries replace them. Returns
    /// them, newest first.
    pub fn truncate(&mut self, from: LogIndex) -> Vec<LogRecord> {
        assert!(
            from >= self.first(),
            "entries removed from memory are applied and never replaced"
        );
        let mut removed = Vec::new();
        while self.last() >= from {
            let index = self.last();
            let Some(record) = self.records.pop_back() else {
                break;
            };
            self.memberships.take_back(index);
            self.settings.take_back(index);
            self.offsets.pop_back();
            self.appended_bytes -= record.bytes() as u64;
            removed.push(record);
        }
        verify!(self.last() < from, "no replaced entry stays in the log");
        removed
    }

    /// Whether the entries up to `applied` may be removed from memory. They must stay until a log
    /// entry has set the initial version of the service. Until then no snapshot can be taken, so a
    /// lagging follower could not catch up without them.
    pub fn may_compact(&self, applied: LogIndex) -> bool {
        self.first() > 1 || !self.precedes_version(applied)
    }

    /// Removes the oldest entries beyond the limits of `retention` from memory, but none after
    /// `applied`. Returns how many.
    ///
    /// [`Self::find`] forgets requests only here, so its results stay valid until the next call.
    pub fn compact(&mut self, applied: LogIndex, retention: &Retention) -> usize {
        self.request_index.forget_old(retention.requests_min);
        let mut forgotten = 0;
        while self.first() <= applied
            && (self.records.len() > retention.entries_max || self.bytes() > retention.bytes_max)
        {
            let index = self.first();
            let Some(record) = self.records.pop_front() else {
                break;
            };
            if index > self.journal_base {
                self.journaled.put(index, [record.term]);
            } else {
                self.forget_up_to((index, record.term));
            }
            self.compacted_time = self.compacted_time.max(record.entry.time);
            self.offsets.pop_front();
            forgotten += 1;
        }
        verify!(
            forgotten == 0 || self.first() - 1 <= applied,
            "only applied entries leave the memory"
        );
        forgotten
    }

    /// Checks the log's invariants; the error describes the one that is violated. The cached byte
    /// count must equal the total size of the entries in memory. The recorded indexes of membership
    /// and settings changes must match the entries of those kinds. Every entry that the log reports
    /// as available must still be in memory or on disk.
    pub(crate) fn check(&self) -> Result<(), String> {
        let first = self.first();
        let mut bytes = 0;
        let mut memberships = Vec::new();
        let mut settings = Vec::new();
        for (record, index) in self.records.iter().zip(first..) {
            bytes += record.bytes();
            match record.entry.kind {
                EntryKind::Membership => memberships.push(index),
                EntryKind::Settings => settings.push(index),
                _ => {}
            }
        }
        invariant!(
            bytes == self.bytes(),
            "the size of the log is that of its entries"
        );
        let are_followed = self
            .memberships
            .indices()
            .filter(|index| *index >= first)
            .eq(memberships)
            && self
                .settings
                .indices()
                .filter(|index| *index >= first)
                .eq(settings);
        invariant!(
            are_followed,
            "exactly the entries of the log set its memberships and settings"
        );
        let is_readable = self.oldest() == first || self.oldest() > self.journal_base;
        invariant!(
            is_readable,
            "the log offers no entry that has left both the memory and the journal"
        );
        Ok(())
    }

    #[inline]
    fn forget_up_to(&mut self, (index, term): (LogIndex, Term)) {
        self.journaled.compact((index, term));
        self.memberships.forget(index);
        self.settings.forget(index);
    }
}

/// Access to entries that are only in the on-disk journal.
impl Log {
    /// Notes that the entries up to `index` can no longer be read from the journal.
    pub(crate) fn forget_journal_up_to(&mut self, index: LogIndex) {
        self.journal_base = self.journal_base.max(index);
        let index = index.min(self.first() - 1);
        if let Some(term) = self.journaled.term_at(index) {
            self.forget_up_to((index, term));
        }
    }

    /// Removes the oldest pending disk read from the queue, and returns the index of the log entry
    /// to read. [`Self::read`] queues such a read when an entry is not in memory.
    pub(crate) fn take_wish(&mut self) -> Option<LogIndex> {
        let readable = self.oldest()..self.first();
        self.read_cache.take_wish(|index| readable.contains(&index))
    }

    /// Whether a read from the WAL is waiting for another one to complete.
    pub(crate) fn has_wishes(&self) -> bool {
        self.read_cache.has_wishes()
    }

    /// Whether the queue of pending reads from the on-disk log is full. If so, [`Self::read`] may
    /// have returned `None` for an entry without scheduling a disk read for it.
    pub(crate) fn drops_wishes(&self) -> bool {
        self.read_cache.is_full()
    }

    /// Caches the `records` that were read from the journal, starting at the index `first`.
    ///
    /// # Errors
    /// [`storage::StorageError::Damaged`] if the records differ from those that were written.
    pub(crate) fn put_in_read_cache(
        &mut self,
        now: Instant,
        first: LogIndex,
        records: Vec<StoredRecord>,
    ) -> Result<(), storage::StorageError> {
        // Later records may not be committed.
        let records = (first..self.first())
            .zip(records)
            .map(|(index, record)| LogRecord::of_stored(now, index, record));
        let records: Vec<_> = records.collect::<Result<_, _>>()?;
        let is_other = |(at, record): (LogIndex, &LogRecord)| self.term_at(at) != Some(record.term);
        if records.is_empty()
            || guard!(
                "journal-read-of-other-term",
                (first..).zip(&records).any(is_other)
            )
        {
            return Err(storage::StorageError::Damaged(format!(
                "the entries from {first} on are not those that were written"
            )));
        }
        self.read_cache.insert(first, records);
        Ok(())
    }

    /// Frees the cache of entries read from the journal, if it was not used since the last call.
    /// `uses_before` keeps the cache's use count between calls.
    pub(crate) fn drop_read_cache_if_idle(&mut self, uses_before: &mut u64) {
        self.read_cache.drop_if_idle(uses_before);
    }

    /// Number of runs (sequences of consecutive entries) in the cache of journal reads.
    pub(crate) fn read_cache_runs(&self) -> usize {
        self.read_cache.len()
    }
}

impl LogRecord {
    /// Checks and decodes the stored record of the entry at `index`.
    ///
    /// # Errors
    /// [`storage::StorageError::Damaged`] if no node can have written the record.
    pub fn of_stored(
        now: Instant,
        index: LogIndex,
        record: StoredRecord,
    ) -> Result<Self, storage::StorageError> {
        let StoredRecord { term, entry, body } = record;
        let damaged = |what: &str| storage::StorageError::Damaged(format!("entry {index} {what}"));
        let entry = Entry::parse(&entry).ok_or_else(|| damaged("does not parse"))?;
        let has_body = entry.needs_body() || entry.brings_body();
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
        if !entry.fits_body(&body) {
            return Err(damaged("has a body that does not parse"));
        }
        Ok(Self {
            term,
            entry,
            body,
            at: now,
        })
    }

    fn bytes(&self) -> usize {
        ENTRY_LEN + self.body.len()
    }
}

/// The voters and learners in the form of the `raft` crate.
fn conf_state(membership: &Membership) -> ConfState {
    let raft = |members: &mut dyn Iterator<Item = MemberId>| {
        members.map(MemberId::raft).collect::<Vec<u64>>()
    };
    let mut state = ConfState::from((
        raft(&mut membership.incoming()),
        raft(&mut membership.learners()),
    ));
    if membership.is_joint() {
        state.voters_outgoing = raft(&mut membership.outgoing());
    }
    state
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let (HardState { term, vote }, commit) = self.initial;
        let vote = vote.map_or(raft::INVALID_ID, MemberId::raft);
        let hard_state = RaftHardState {
            term,
            vote,
            commit,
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
            "the raft crate asks only for entries up to the last one"
        );
        // The trait demands at least one entry.
        let fit = max_size
            .into()
            .map_or(u64::MAX, |bytes| (bytes / ENTRY_LEN as u64).max(1));
        let high = high.min(low.saturating_add(fit.min(RAFT_ENTRIES_MAX)));
        let entry = |index| {
            Some(RaftEntry {
                term: self.term_at(index)?,
                index,
                ..RaftEntry::default()
            })
        };
        Ok((low..high).filter_map(entry).collect())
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
        // The crate keeps probing the peer. The node core detects that the peer needs a snapshot
        // and assigns it no replies.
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
    fn entries_that_leave_the_memory_stay_in_reach_until_the_journal_drops_them() {
        let mut log = Log {
            journal_base: 0,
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
        assert_eq!(log.take_wish(), Some(1));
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
        log.forget_journal_up_to(3);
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
        assert_eq!(
            log.compact(
                3,
                &Retention {
                    entries_max: 9,
                    bytes_max: 3 * one,
                    ..Retention::default()
                }
            ),
            0
        );
        assert_eq!(
            log.compact(
                3,
                &Retention {
                    entries_max: 9,
                    bytes_max: 3 * one - 1,
                    ..Retention::default()
                }
            ),
            1
        );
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
                at: Instant::ZERO,
            });
        }
        log
    }
}
