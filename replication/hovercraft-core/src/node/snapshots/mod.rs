//! Snapshots from the node core's point of view (protocol.md §7.4): when one is taken, which ones
//! are kept, how one is received, and how a node continues from one. [`crate::snapshot`] describes
//! their format and the snapshot store.
//!
//! A snapshot is taken at one index of the log, and nothing waits for it. When the snapshot store
//! has it, the journal may drop the entries that it covers. A durable node takes a snapshot when
//! its journal has grown by a limit, and when the version of the service has changed. Every node
//! takes one when another node needs a newer one than it has.
//!
//! If the disk has no room for a snapshot, nothing is lost: the node counts that, goes on, and
//! tries again later. The group should not lose a member while its journal still has room. When the
//! journal is full too, the node stops ([`crate::storage`]).
//!
//! A running node also replaces damaged data by a snapshot, because its memory has the whole state.
//! A damaged snapshot is no longer offered, and stays on the disk until its successor is safe.
//!
//! A received snapshot replaces the log, the state of the service, and the remembered sessionless
//! requests. The snapshot store has it safely before that. So a crash at any moment leaves either
//! the old state or the snapshot, and a restart continues from the newer one.
//!
//! A durable node whose service has tables takes [checkpoints](checkpoints) instead. It *exports*
//! the newest one as a view when another node or an operator wants a snapshot. The [`Budget`] decides
//! how much of its disk a node lends for that.
//!
//! [`Snapshots`] takes and keeps snapshots, and gives their chunks to other nodes and to operators.
//! The snapshot store reads those, so nothing here waits for a disk. The number of chunks that it
//! reads at a time is limited, because replication has priority. [`Transfer`] receives a snapshot.

mod budget;
mod checkpoints;
mod meta;
mod transfer;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;

use self::budget::Budget;
use self::checkpoints::Checkpoints;
use self::meta::SESSIONLESS_MAX;
use super::bodies::Bodies;
use super::context::Context;
use super::execution::Execution;
use super::output::{AdminRequest, Outbox};
use super::status::Queue;
use crate::admin::{AdminReply, ChunkReport, RefusalReason};
use crate::applier::Work;
use crate::config::{NodeConfig, SnapshotLimits};
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, Term};
use crate::log::entry::ENTRY_LEN;
use crate::log::{Log, LogRecord};
use crate::message::{DiskReport, Message, SnapshotChunk, SnapshotFetch, SnapshotMissing};
use crate::snapshot::{Chunk, Reader, SnapshotInfo, SnapshotStoreWork, SnapshotWanted};
use crate::storage::{DiskSpace, StorageError};

pub use self::meta::{Meta, cluster_of_snapshot, for_new_group, service_of_snapshot};
pub(super) use self::transfer::Transfer;

/// Maximum number of snapshots that a node keeps, including the one that it is taking: the newest,
/// and older ones while other nodes read them.
const KEPT_MAX: usize = 4;

/// Factor by which the journal may exceed the size that triggers a snapshot, while another node
/// reads a snapshot. A new snapshot would remove the one being read.
const GROWTH_WHILE_READ: usize = 4;

/// The newest snapshot generated from the on-disk tables is kept this many times as long as other
/// unused snapshots. Generating it may have taken minutes, and an interrupted transfer or backup
/// will need it again.
const EXPORT_KEPT: u32 = 10;

/// Time without execution after which a node exports its tables although its disk is short of
/// space. The pause shows that no checkpoint is about to make the export expensive.
const STANDSTILL_MIN: Duration = Duration::from_secs(1);

/// The snapshots in a node's snapshot store, and the one that it is taking.
#[derive(Debug)]
pub(super) struct Snapshots {
    config: Arc<NodeConfig>,
    /// The snapshots in the snapshot store, by index.
    kept: Vec<Kept>,
    /// The snapshots that could not be read, until a new one replaces them.
    damaged: Vec<SnapshotInfo>,
    /// The journal must be compacted up to this index, because that part is damaged or its disk
    /// space is needed.
    journal_obsolete: LogIndex,
    /// Upper bound on the bytes written to the current part of the journal. A new part begins when
    /// the earlier one is damaged or its disk space is needed.
    journal_bytes: u64,
    /// Baseline for measuring how much a shortage of disk space has worsened. It is the fewest
    /// bytes that were lacking since the node last began a new part of its write-ahead log. Growth
    /// of the shortage beyond this baseline helps to decide when to begin the next part.
    missing_min: u64,
    /// The last tick at which compaction of the write-ahead log was not stalled, and the last log
    /// index passed to the applier by then. Compaction is stalled while the snapshot that it needs
    /// is due but makes no progress.
    unstalled: (Instant, LogIndex),
    /// The last tick at which execution had advanced, and the last log index passed to the applier
    /// by then.
    advanced: (Instant, LogIndex),
    /// Time without execution that counts as a standstill. It doubles whenever execution ends an
    /// export below the reserve. Otherwise a quiet group would begin one in each pause, for ever.
    standstill_min: Duration,
    /// Whether the service's tables were saved to disk (a checkpoint) since the last write to the
    /// journal.
    has_new_checkpoint: bool,
    /// Whether the node found at startup that its tables are lost, and has no snapshot to replace
    /// them yet.
    has_lost_tables: bool,
    /// Size in bytes of the service's on-disk key-value data that this node found to be lost at
    /// startup. It determines how much disk space is reserved for the snapshot that replaces the
    /// data.
    lost_bytes: u64,
    budget: Budget,
    /// Index and term of the snapshot that is being taken.
    taking: Option<(LogIndex, Term)>,
    /// Progress of the snapshot that is being taken: whether it is copied from the state last saved
    /// to the on-disk tables, and the bytes written so far.
    progress: (bool, u64),
    checkpoints: Checkpoints,
    /// Log index that a snapshot must at least cover, if this node or an operator has asked for
    /// one. The entry at that index may not be committed yet.
    wanted: Option<LogIndex>,
    /// If another node has requested a snapshot, the log index that the snapshot must at least
    /// cover. This is separate from `wanted`, which holds the requests of this node and of
    /// operators. Waiting for `wanted` could deadlock, because the other node may need its snapshot
    /// before it can help to commit that index.
    fetched: Option<LogIndex>,
    /// Minimum log index that this node's next checkpoint (a save of the service's tables to disk)
    /// should include. Another member has requested this checkpoint, so that it can discard its own
    /// older tables.
    asked: LogIndex,
    /// Growth of the journal since the last snapshot.
    written: Growth,
    /// Growth of the journal since the index of the snapshot that is being taken.
    written_since_taking: Growth,
    /// When another snapshot may be taken after a failure.
    retry_at: Option<Instant>,
    /// Free disk space in bytes that ends the wait for `retry_at`, if the failure was lack of room.
    retry_with: Option<u64>,
    /// The journal was told to drop the entries up to this index.
    compacted: LogIndex,
    /// Number of chunks that the snapshot store is reading for other nodes and operators.
    reads: usize,
}

/// A snapshot in the snapshot store.
#[derive(Clone, Copy, Debug)]
struct Kept {
    info: SnapshotInfo,
    /// When the snapshot was added, or last read by another node or an operator.
    used: Instant,
    /// Whether another node or an operator has read the snapshot.
    is_read: bool,
    /// Whether the snapshot was made only for other nodes or operators to fetch. This node does not
    /// need such a snapshot, because its on-disk tables contain the same state.
    is_export: bool,
}

impl Kept {
    fn new(now: Instant, info: SnapshotInfo) -> Self {
        Self { info, used: now, is_read: false, is_export: false }
    }
}

/// An amount by which the journal has grown, in bytes and in entries.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Growth {
    bytes: usize,
    entries: u64,
}

impl Growth {
    /// Adds one log record and its size to this measure of the journal's growth.
    pub(super) fn add(&mut self, record: &LogRecord) {
        self.bytes = self.bytes.wrapping_add(ENTRY_LEN + record.body.len());
        self.entries += 1;
    }

    /// Returns by how many bytes and entries the journal has grown since its running total was
    /// `earlier`.
    fn since(self, earlier: Self) -> Self {
        Self { bytes: self.bytes.wrapping_sub(earlier.bytes), entries: self.entries.wrapping_sub(earlier.entries) }
    }

    /// Whether the write-ahead log has grown by at least `times` × the snapshot threshold in
    /// `limits`, measured in either bytes or entries.
    fn reaches(&self, limits: &SnapshotLimits, times: usize) -> bool {
        self.bytes >= limits.after_bytes.saturating_mul(times)
            || self.entries >= limits.after_entries.saturating_mul(times as u64)
    }
}

/// The snapshots in the snapshot store.
impl Snapshots {
    /// Creates the snapshot bookkeeping of a starting node. `kept` is its stored snapshot, or its
    /// checkpoint of the service's tables, if any. The journal begins after the index `compacted`,
    /// and `written` is the size of its entries after `kept`.
    pub(super) fn new(
        now: Instant,
        config: &Arc<NodeConfig>,
        kept: Option<SnapshotInfo>,
        compacted: LogIndex,
        written: Growth,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            kept: kept.filter(|info| !info.is_checkpoint()).map(|info| Kept::new(now, info)).into_iter().collect(),
            checkpoints: Checkpoints::new(now, config, kept.filter(SnapshotInfo::is_checkpoint), written),
            progress: (false, 0),
            damaged: Vec::new(),
            journal_obsolete: 0,
            journal_bytes: 0,
            missing_min: 0,
            has_new_checkpoint: false,
            has_lost_tables: kept.is_none() && compacted > 0,
            lost_bytes: 0,
            unstalled: (now, 0),
            advanced: (now, 0),
            standstill_min: STANDSTILL_MIN,
            budget: Budget::new(config),
            taking: None,
            wanted: None,
            fetched: None,
            asked: 0,
            written,
            written_since_taking: written,
            retry_at: None,
            retry_with: None,
            compacted,
            reads: 0,
        }
    }

    /// Notes the size of the journal at startup, in bytes.
    pub(super) fn set_journal_size(&mut self, bytes: u64) {
        self.journal_bytes = bytes;
    }

    /// Records which entries the on-disk journal holds, given the complete `log` that was restored
    /// at startup. The log may begin before the last checkpoint (the state saved in the on-disk
    /// tables).
    pub(super) fn restore_journal(&mut self, log: &Log) {
        self.checkpoints.restore_covered(log, self.journal_bytes.saturating_sub(self.written.bytes as u64));
    }

    /// Stops this node from promising other nodes a new snapshot until [`Self::resume`] is called,
    /// because its own log is incomplete.
    pub(super) fn suspend(&mut self) {
        self.retry_at = Some(Instant::FAR_FUTURE);
    }

    /// Allows taking snapshots again, which was suspended while the log was incomplete. `written`
    /// is the size of the log's entries after the newest snapshot.
    pub(super) fn resume(&mut self, written: Growth) {
        (self.retry_at, self.written, self.written_since_taking) = (None, written, written);
    }

    /// Removes obsolete snapshots that are left over from before this node's restart. They are
    /// obsolete because the node has resumed from `info`, a more recent saved state.
    pub(super) fn remove_leftovers(&mut self, info: SnapshotInfo, out: &mut Outbox) {
        // During its repair, the node may have exported this checkpoint for another one.
        let is_exported = self.newest().max(self.taking.map_or(0, |(index, _)| index)) >= info.index;
        let before = info.index + u64::from(info.is_checkpoint() && !is_exported);
        self.kept.retain(|kept| kept.info.index >= before);
        out.snapshot_store(SnapshotStoreWork::RemoveBefore(before));
    }

    /// The snapshots in the snapshot store, by index.
    pub(super) fn kept(&self) -> impl Iterator<Item = SnapshotInfo> {
        self.kept.iter().map(|kept| kept.info)
    }

    /// Returns the saved states from which this node can restore its service, in order of log
    /// index. The checkpoint (the state committed in place to the on-disk tables) comes first, if
    /// there is one. Only the snapshots with a higher index follow it.
    pub(super) fn restorable(&self) -> impl Iterator<Item = SnapshotInfo> {
        let saved = self.checkpoints.saved();
        saved.into_iter().chain(self.kept().filter(move |info| saved.is_none_or(|saved| info.index > saved.index)))
    }

    /// Index of the newest snapshot; 0 if there is none.
    fn newest(&self) -> LogIndex {
        self.kept.last().map_or(0, |kept| kept.info.index)
    }

    /// Index of the newest snapshot or checkpoint, including a damaged snapshot and one that is
    /// being taken; 0 if there is none.
    pub(super) fn newest_begun(&self) -> LogIndex {
        let others = self.damaged.iter().map(|info| info.index).chain(self.taking.map(|(index, _)| index));
        others.fold(self.newest().max(self.checkpoints.newest_begun()), LogIndex::max)
    }

    /// Notes that the snapshot store has a snapshot.
    pub(super) fn keep(&mut self, now: Instant, info: SnapshotInfo) {
        self.has_lost_tables &= info.index < self.compacted;
        if self.kept.iter().all(|kept| kept.info != info) {
            self.kept.push(Kept::new(now, info));
            self.kept.sort_by_key(|kept| kept.info.index);
        }
    }

    /// Notes that a record was given to the journal. Returns its size in bytes.
    pub(super) fn written(&mut self, record: &LogRecord) -> u64 {
        let len = ENTRY_LEN + record.body.len();
        self.written.add(record);
        self.written_since_taking.add(record);
        self.checkpoints.written(record);
        self.budget.spend(len);
        self.journal_bytes += len as u64;
        len as u64
    }

    /// Returns the index and term up to which the write-ahead log may now be compacted, or `None`
    /// if that point has not advanced.
    ///
    /// The index is at most `limit`. The log must already be persisted up to `limit`, because one
    /// batch of disk writes must not both write and drop an entry. Entries of `log` that other
    /// members need are kept, unless the write-ahead log is damaged or its disk space is needed.
    pub(super) fn compaction(&mut self, limit: LogIndex, log: &Log) -> Option<(LogIndex, Term)> {
        let held = self.budget.held().filter(|_| self.journal_obsolete <= self.compacted);
        let limit = held.map_or(limit, |held| limit.min(held.max(log.oldest() - 1)));
        let needed = self.kept.iter().rev().filter(|kept| !kept.is_export).map(|kept| kept.info);
        let candidates = needed.filter(|info| info.index <= limit).take(1).chain(self.checkpoints.compaction(limit));
        let info = candidates.max_by_key(|info| info.index)?;
        let is_news = info.index > self.compacted;
        self.compacted = self.compacted.max(info.index);
        is_news.then_some((info.index, info.term))
    }

    /// Resets the counts of how much the write-ahead log has grown, because a snapshot from another
    /// node has replaced the log.
    pub(super) fn log_replaced(&mut self) {
        (self.written, self.written_since_taking) = (Growth::default(), Growth::default());
    }

    /// Notes whether execution advances, removes unused snapshots, and allows a new attempt to take
    /// a snapshot once the retry delay has expired. Called at every tick.
    pub(super) fn tick(&mut self, now: Instant, execution: &Execution, out: &mut Outbox) {
        if execution.dispatched() != self.advanced.1 {
            let exports = self.kept.iter().any(|kept| kept.is_export) || self.is_taking_export();
            if exports && self.stands_still(now) {
                let longest = self.config.limits.snapshots.keep_after_use.max(STANDSTILL_MIN);
                self.standstill_min = longest.min(self.standstill_min * 2);
            }
            self.advanced = (now, execution.dispatched());
        }
        if self.budget.missing() == 0 {
            self.standstill_min = STANDSTILL_MIN;
        }
        self.remove_unused(now, execution, out);
        self.checkpoints.tick(now);
        if self.retry_at.is_some_and(|at| now >= at) {
            self.retry_at = None;
        }
    }

    /// Removes the snapshots that are no longer needed.
    pub(super) fn remove_unused(&mut self, now: Instant, execution: &Execution, out: &mut Outbox) {
        let newest = self.newest();
        let is_awaited = |index| execution.installs().is_some_and(|installs| installs.contains(&index));
        for replaced in self.damaged.extract_if(.., |damaged| damaged.index <= newest && !is_awaited(damaged.index)) {
            // An equal snapshot has overwritten the damaged one.
            if self.kept.iter().all(|kept| kept.info != replaced) {
                out.snapshot_store(SnapshotStoreWork::Remove(replaced.id));
            }
        }
        let Some(before) = self.removable(now) else { return };
        if let Some(installs) = execution.installs() {
            // A slow applier opens its snapshot late. Newer ones may be complete by then.
            let is_unused = |kept: &mut Kept| kept.info.index < before && !installs.contains(&kept.info.index);
            self.kept
                .extract_if(.., is_unused)
                .for_each(|kept| out.snapshot_store(SnapshotStoreWork::Remove(kept.info.id)));
        } else {
            self.kept.retain(|kept| kept.info.index >= before);
            out.snapshot_store(SnapshotStoreWork::RemoveBefore(before));
        }
        verify!(self.covers_compacted(), "the snapshot before the journal is never removed");
    }

    /// Whether the node has saved a checkpoint (an on-disk copy of its replicated state) since the
    /// last call.
    pub(super) fn take_new_checkpoint(&mut self) -> bool {
        std::mem::take(&mut self.has_new_checkpoint)
    }

    /// Whether a snapshot or a checkpoint (saved tables) covers all entries that were removed from
    /// the on-disk log, as a restart requires. Also true if data on the disk is known to be damaged
    /// or lost.
    fn covers_compacted(&self) -> bool {
        let is_damaged = self.has_lost_tables || !self.damaged.is_empty() || self.retry_at == Some(Instant::FAR_FUTURE);
        is_damaged || self.compacted <= self.restorable().last().map_or(0, |info| info.index)
    }

    /// The index below which snapshots can be removed; `None` if no snapshot can.
    fn removable(&self, now: Instant) -> Option<LogIndex> {
        let (newest, limits, durable) = (self.newest(), &self.config.limits.snapshots, self.config.durable);
        let has_room = self.budget.missing() == 0;
        let times = |kept: &Kept| if has_room && kept.is_export && kept.info.index == newest { EXPORT_KEPT } else { 1 };
        let in_use = |kept: &&Kept| {
            let is_recent = now.since(kept.used) < limits.keep_after_use * times(kept);
            let may_stay = if kept.is_export { self.may_export(now, kept.info.index) } else { has_room };
            is_recent && (kept.is_read || kept.is_export || !durable) && may_stay
        };
        let oldest_used = self.kept.iter().find(in_use).map(|kept| kept.info.index);
        // The journal must know of a received snapshot before the checkpoint takes its place.
        let is_replaced =
            |kept: &Kept| kept.is_export || kept.info.index <= self.checkpoints.index().min(self.compacted);
        let needed = durable && !self.kept.iter().all(is_replaced) || self.taking.is_some() && !self.progress.0;
        let before = match oldest_used {
            Some(index) => index,
            None if needed => newest,
            None => newest + 1,
        };
        // There is always room for one more, because another node may need one that is newer than
        // all of these.
        let crowded =
            (self.kept.len() + 1).checked_sub(KEPT_MAX).and_then(|over| Some(self.kept.get(over)?.info.index));
        let before = crowded.map_or(before, |index| before.max(index.min(newest)));
        self.kept.first().is_some_and(|kept| kept.info.index < before).then_some(before)
    }

    /// Returns the number of kept snapshots and the number of chunk reads in flight for others,
    /// each with its limit.
    pub(super) fn queues(&self) -> [Queue; 2] {
        [
            Queue::new("snapshots", self.kept.len(), KEPT_MAX),
            Queue::new("snapshot chunks read for others", self.reads, self.config.limits.snapshots.reads_in_flight_max),
        ]
    }

    /// Checks the invariants of this node's snapshots. The stored snapshots must be sorted by log
    /// index, and a snapshot in progress may cover only committed entries. A snapshot must cover
    /// all entries that were compacted out of the write-ahead log.
    pub(super) fn check(&self, raft: &Consensus) -> Result<(), String> {
        invariant!(self.kept().is_sorted_by_key(|info| info.index), "the snapshots are not in order");
        let taking = self.taking.map_or(0, |(index, _)| index);
        invariant!(
            taking <= raft.commit() || self.progress.0,
            "a snapshot is taken at entry {taking}, which is not committed"
        );
        invariant!(self.covers_compacted(), "no snapshot has the entries up to {}", self.compacted);
        invariant!(self.config.durable || self.compacted == 0, "a node without a disk has compacted its journal");
        Ok(())
    }
}

/// Taking snapshots.
impl Snapshots {
    /// Schedules a snapshot that covers the log up to `dispatched`, the last index handed to the
    /// service for execution. Returns false if the newest snapshot already covers that index.
    pub(super) fn want(&mut self, dispatched: LogIndex) -> bool {
        let is_new = dispatched > self.newest();
        if is_new {
            (self.wanted, self.retry_at) = (self.wanted.max(Some(dispatched)), None);
        }
        is_new
    }

    /// Takes a snapshot if one is due. That is the case if the write-ahead log has grown enough or
    /// is damaged, or if another node or an operator wants a snapshot. One is also due after an
    /// upgrade of the service, so that a restart does not need the previous version.
    pub(super) fn take_if_due(&mut self, execution: &Execution, bodies: &Bodies, cx: &mut Context<'_>) {
        let (now, raft) = (cx.now, cx.raft);
        let (limits, log) = (&self.config.limits.snapshots, raft.log());
        let index = execution.dispatched();
        let newest = self.newest();
        self.wanted.take_if(|wanted| *wanted <= newest);
        self.fetched.take_if(|fetched| *fetched <= newest);
        let is_wanted = self.wishes().any(|wanted| wanted <= index);
        // Another leader may have replaced the end of the log by fewer entries.
        self.journal_obsolete = self.journal_obsolete.min(log.last());
        if self.checkpoints.are_used() {
            self.save_if_due(execution, bodies, cx);
            return self.export_if_wanted(now, execution, cx.out);
        }
        let times = if self.is_read(now, limits) && self.budget.missing() == 0 { GROWTH_WHILE_READ } else { 1 };
        let has_changed =
            || (newest + 1..=index).contains(&log.settings().version_since) && !mutated!(NoSnapshotAtChange);
        let replaces_journal = (newest + 1..=index).contains(&self.journal_obsolete);
        let is_due = self.config.durable && (self.written.reaches(limits, times) || has_changed() || replaces_journal);
        if !(is_wanted || is_due) || !(index > newest && self.has_room(now) && may_freeze(log, execution)) {
            return;
        }
        let Some(term) = raft.log().term_at(index) else { return };
        let meta = meta_at(now, (index, term), raft, bodies).emit();
        (self.taking, self.progress) = (Some((index, term)), (false, 0));
        self.retry_at = None;
        self.written_since_taking = Growth::default();
        for record in (index + 1..=raft.persisted()).filter_map(|at| log.get(at)) {
            self.written_since_taking.add(record);
        }
        cx.out.apply(Work::Snapshot(SnapshotWanted { index, term, meta }));
    }

    /// Returns the minimum log index of each snapshot that is still wanted. There are at most two:
    /// one for this node or an operator, and one for other members.
    fn wishes(&self) -> impl Iterator<Item = LogIndex> {
        self.wanted.into_iter().chain(self.fetched)
    }

    /// Whether the snapshot store can take another snapshot now.
    fn has_room(&self, now: Instant) -> bool {
        self.taking.is_none() && self.retry_at.is_none_or(|at| now >= at) && self.kept.len() < KEPT_MAX
    }

    /// Whether other nodes or operators have read any of the snapshots lately.
    fn is_read(&self, now: Instant, limits: &SnapshotLimits) -> bool {
        self.kept.iter().any(|kept| kept.is_read && now.since(kept.used) < limits.keep_after_use)
    }

    /// Handles the report that the snapshot store has the snapshot that was being taken.
    pub(super) fn handle_taken(&mut self, now: Instant, info: SnapshotInfo, execution: &Execution, out: &mut Outbox) {
        out.counters_mut().snapshots_taken += 1;
        self.taking = None;
        self.written = self.written_since_taking;
        if self.progress.0 && self.kept().all(|kept| kept != info) {
            self.kept.push(Kept { is_export: true, ..Kept::new(now, info) });
            self.kept.sort_by_key(|kept| kept.info.index);
        }
        self.keep(now, info);
        self.remove_unused(now, execution, out);
    }

    /// Records that `written` bytes of the snapshot in progress have been written. If that snapshot
    /// is being converted from the tables saved on disk, requests the next step of the conversion.
    /// Cancels the conversion instead if the disk [has no room for it](Self::may_export).
    pub(super) fn handle_progress(&mut self, now: Instant, written: u64, out: &mut Outbox) {
        self.progress.1 = written;
        if self.progress.0 {
            let has_room = self.may_export(now, self.taking.map_or(0, |(index, _)| index));
            if !has_room {
                // A node that still needs the snapshot asks again. An old request would restart the
                // export at every pause of execution.
                (self.taking, self.fetched) = (None, None);
            }
            out.snapshot_store(if has_room { SnapshotStoreWork::Export } else { SnapshotStoreWork::CancelExport });
        }
    }

    /// Handles the report that the snapshot store has no room for the snapshot that was being
    /// taken.
    pub(super) fn handle_not_taken(&mut self, now: Instant, index: LogIndex, out: &mut Outbox) {
        let len = self.progress.1.max(self.kept.last().map_or(0, |kept| kept.info.len));
        let missing_bytes = self.budget.missing_for(len);
        tracing::warn!(node = %self.config.me.node(), index, missing_bytes, "no room for a snapshot; the journal keeps growing");
        if missing_bytes > 0 {
            self.budget.refuse(now, missing_bytes);
        }
        out.counters_mut().snapshots_out_of_space += 1;
        self.retry_later(now);
        // The removal of the written part frees room too, which alone must not cause another attempt.
        self.retry_with = self.budget.room().map(|room| room.available + self.progress.1 + room.floor());
    }

    /// Notes that the service has failed to write its state for a snapshot.
    pub(super) fn handle_not_written(&mut self, now: Instant, index: LogIndex, reason: &str, out: &mut Outbox) {
        tracing::error!(
            node = %self.config.me.node(), index, reason,
            "the service cannot write its state. The node continues, but without snapshots its journal grows, backups \
             fail, and other nodes cannot fetch its state. If an upgrade is under way, complete it or go back"
        );
        out.counters_mut().snapshots_failed += 1;
        self.retry_later(now);
    }

    fn retry_later(&mut self, now: Instant) {
        (self.taking, self.retry_with) = (None, None);
        self.retry_at = self.retry_at.max(Some(now + self.config.limits.snapshots.retry_after));
    }

    /// Stops waiting for the snapshot or checkpoint of `index`. The applier has ignored the request
    /// for it, because the service had panicked.
    pub(super) fn handle_ignored(&mut self, index: LogIndex) {
        self.taking.take_if(|(taking, _)| *taking == index && !self.progress.0);
        self.checkpoints.handle_ignored(index);
    }
}

/// Handling of checkpoints, which save the changed rows of a service's key-value tables to disk,
/// together with the other replicated state.
impl Snapshots {
    /// Records the total [bytes of changes](crate::applier::ApplyReport::table_growth) that the
    /// service has made to its key-value tables since this node started. The total helps to decide
    /// when the tables are next saved to disk.
    pub(super) fn handle_table_growth(&mut self, growth: u64) {
        self.checkpoints.set_growth(growth);
    }

    /// Returns whether further committed entries may be executed now. If not, execution waits for a
    /// checkpoint (an incremental save of the service's state), which bounds the unsaved changes in
    /// memory.
    pub(super) fn permits_execution(&mut self, execution: &Execution, out: &mut Outbox) -> bool {
        self.checkpoints.permits_execution(execution.halted().is_some(), out)
    }

    /// Takes a checkpoint if one is due. A checkpoint saves the changed state to the service's
    /// on-disk tables. It is due when enough has changed, and in every situation in which a service
    /// without such tables would take a snapshot.
    fn save_if_due(&mut self, execution: &Execution, bodies: &Bodies, cx: &mut Context<'_>) {
        let (log, index) = (cx.raft.log(), execution.dispatched());
        let unsaved = self.checkpoints.index() + 1..=index;
        let changed = log.settings().version_since * u64::from(!mutated!(NoSnapshotAtChange));
        // A received snapshot keeps the room of all its pairs until a checkpoint has replaced it.
        let needed = [self.newest(), changed, self.journal_obsolete, self.asked];
        let is_needed = self.wishes().chain(needed).any(|at| unsaved.contains(&at));
        if self.journal_obsolete > self.compacted && self.journal_obsolete <= self.checkpoints.index() {
            self.checkpoints.release_journal();
        }
        if self.checkpoints.is_due(cx.now, is_needed)
            && !unsaved.is_empty()
            && may_freeze(log, execution)
            && let Some(term) = log.term_at(index)
        {
            self.checkpoints.begin(cx.now, index, term);
            let meta = meta_at(cx.now, (index, term), cx.raft, bodies).emit();
            cx.out.apply(Work::Checkpoint(SnapshotWanted { index, term, meta }));
        }
    }

    /// Exports the newest checkpoint (the incrementally saved state on disk) as a snapshot that can
    /// be copied. Does so if another node or an operator wants a snapshot and the checkpoint is new
    /// enough. An export needs neither the applier nor the log.
    pub(super) fn export_if_wanted(&mut self, now: Instant, execution: &Execution, out: &mut Outbox) {
        // Below its reserve, a node exports only for other nodes, because commits may need them.
        let own = self.wanted.filter(|_| self.budget.missing() == 0);
        let wanted = own.into_iter().chain(self.fetched).filter(|wanted| *wanted > self.newest()).min();
        if let Some(saved) = wanted.and_then(|wanted| self.exportable(now, wanted, execution))
            && self.taking.is_none()
            && self.kept.len() < KEPT_MAX
        {
            (self.taking, self.progress) = (Some((saved.index, saved.term)), (true, 0));
            out.snapshot_store(SnapshotStoreWork::Export);
        }
    }

    /// Returns the latest checkpoint of the on-disk tables, if its log index is at least `min` and
    /// this node may offer it to others as a snapshot now.
    fn exportable(&self, now: Instant, min: LogIndex, execution: &Execution) -> Option<SnapshotInfo> {
        let is_paused = self.retry_at.is_some_and(|at| now < at && at < Instant::FAR_FUTURE)
            || !self.may_export(now, self.checkpoints.index());
        execution.trusted(self.checkpoints.saved().into_iter()).find(|saved| saved.index >= min && !is_paused)
    }

    /// Whether the disk has room to begin or keep an export of the checkpoint at `index`.
    ///
    /// An export writes nothing, but it keeps the pairs that later checkpoints replace. So a node
    /// below its reserve exports only its newest checkpoint, and only while execution stands still.
    /// Without this exception, a leader that needs a follower for a majority would commit nothing,
    /// and so never free any space. The exception demands no free space, because uncommitted
    /// entries may take all of it down to the floor.
    fn may_export(&self, now: Instant, index: LogIndex) -> bool {
        self.budget.missing() == 0 || self.stands_still(now) && index >= self.checkpoints.index()
    }

    fn is_taking_export(&self) -> bool {
        self.taking.is_some() && self.progress.0
    }

    fn stands_still(&self, now: Instant) -> bool {
        now.since(self.advanced.0) >= self.standstill_min
    }

    /// Handles the report that the checkpoint `info`, a save of the service's tables to disk, has
    /// been persisted. `growth` is the total size in bytes of all changes to the tables up to that
    /// checkpoint.
    pub(super) fn handle_saved(
        &mut self,
        now: Instant,
        info: SnapshotInfo,
        growth: u64,
        execution: &Execution,
        out: &mut Outbox,
    ) {
        out.counters_mut().checkpoints_saved += 1;
        self.checkpoints.handle_saved(now, info, growth);
        self.has_new_checkpoint = true;
        self.remove_unused(now, execution, out);
    }

    /// Handles the report that a checkpoint (an incremental save of the state to disk) was not
    /// written. With an `error`, the node logs a warning and tries again later. `None` means that a
    /// snapshot has replaced the state meanwhile.
    pub(super) fn handle_not_saved(&mut self, now: Instant, error: Option<&StorageError>, out: &mut Outbox) {
        if let Some(error) = error {
            tracing::warn!(
                node = %self.config.me.node(), reason = error.detail(),
                "no checkpoint of the tables was written. Nothing is lost, and the node tries again. It stops executing \
                 if too many changes wait in memory"
            );
            out.counters_mut().checkpoints_failed += 1;
        }
        self.checkpoints.handle_not_saved(error.map(|_| now + self.config.limits.snapshots.retry_after));
    }
}

/// Methods that handle damaged data on this node's disk, such as an unreadable snapshot.
impl Snapshots {
    /// Stops using a snapshot that cannot be read, and takes another one in its place.
    pub(super) fn handle_damaged(&mut self, id: u64, error: &StorageError, out: &mut Outbox) {
        let Some(at) = self.kept.iter().position(|kept| kept.info.id == id) else { return };
        let info = self.kept.remove(at).info;
        tracing::warn!(
            node = %self.config.me.node(), index = info.index, reason = error.detail(),
            "a snapshot on the disk cannot be read. The state in memory is intact, and a new snapshot replaces the \
             file. Check the disk"
        );
        self.replace(info, out);
    }

    /// Records the snapshot `info` as damaged, and requests a new one in its place. `info` must not
    /// be among the kept snapshots.
    pub(super) fn replace(&mut self, info: SnapshotInfo, out: &mut Outbox) {
        out.counters_mut().snapshots_damaged += 1;
        self.damaged.push(info);
        self.want(info.index);
    }

    /// Requests a snapshot to replace a damaged journal (write-ahead log), whose last index is
    /// `last`. Returns true if the caller must start the journal afresh, and false if a replacement
    /// is already under way.
    pub(super) fn handle_damaged_journal(&mut self, last: LogIndex, error: &StorageError, out: &mut Outbox) -> bool {
        if self.compacted < self.journal_obsolete {
            return false;
        }
        tracing::warn!(
            node = %self.config.me.node(), reason = error.detail(),
            "a part of the journal cannot be read. The state in memory is intact, and a new snapshot replaces that \
             part. Check the disk"
        );
        out.counters_mut().journal_damaged += 1;
        (self.journal_obsolete, self.journal_bytes) = (last, 0);
        true
    }
}

/// Management of disk space.
impl Snapshots {
    pub(super) fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Subtracts `bytes` of new log entries from the free disk space, before the journal gets them.
    #[inline]
    pub(super) fn spend_ahead(&mut self, bytes: usize) {
        self.budget.spend_ahead(bytes);
    }

    pub(super) fn set_room(&mut self, room: DiskSpace) {
        if self.budget.set_room(room) {
            self.checkpoints.retry_now();
        }
        // The measurement at the failure may be older than the write, or than the loss of room. A
        // later one may still lack the room of the written part.
        let enough = room.available.max(self.progress.1).saturating_add(room.floor());
        self.retry_with = self.retry_with.map(|bytes| bytes.min(enough));
        // No room is reserved during the wait, so the journal would take what has become free.
        if self.retry_with.take_if(|bytes| room.available >= *bytes).is_some() {
            self.retry_at.take_if(|at| *at < Instant::FAR_FUTURE);
        }
        self.checkpoints.limit_segment(room.segment_max());
    }

    /// Notes that the service's on-disk tables, last saved as `checkpoint`, are lost. Their size
    /// determines how much disk space is reserved for a replacement.
    pub(super) fn lose_tables(&mut self, checkpoint: SnapshotInfo) {
        self.lost_bytes = checkpoint.len;
    }

    /// Reserves disk space for the snapshot that will replace the service's key-value tables after
    /// this node has lost them. `received` is the number of bytes that have already arrived, which
    /// need no reservation. `None` means that the tables are not lost, and nothing is reserved.
    pub(super) fn await_tables(&mut self, received: Option<u64>) {
        self.budget.promise(received.map_or(0, |bytes| (self.lost_bytes + self.lost_bytes / 4).saturating_sub(bytes)));
    }

    /// Records a member's report about its disk. The report may also ask this node for a newer
    /// checkpoint (a save of the replicated state to disk), and that request is recorded too.
    pub(super) fn handle_report(&mut self, now: Instant, from: MemberId, report: DiskReport) {
        self.budget.handle_report(now, from, report);
        if report.asks {
            self.asked = self.asked.max(report.checkpoint + 1);
        }
    }

    /// Returns the report on this node's disk space and saved state, if one is due to be sent to
    /// the other members. `needs` supplies the fields that describe this node's own snapshot
    /// transfer.
    pub(super) fn report(&mut self, now: Instant, needs: DiskReport, execution: &Execution) -> Option<DiskReport> {
        let is_sound = execution.divergence().diverged_at().is_none() && execution.is_verified();
        let intact = execution.trusted(self.checkpoints.saved().into_iter()).find(|_| is_sound);
        let (is_full, is_pressed) = (self.budget.is_full(), self.budget.is_pressed());
        let report = DiskReport { checkpoint: intact.map_or(0, |info| info.index), is_full, is_pressed, ..needs };
        self.budget.is_due(now, report).then_some(report)
    }

    /// Whether this node may delete the service's on-disk tables to make room for a newer copy, for
    /// which it lacks `missing` bytes of disk space. The other members that have newer tables must
    /// form a quorum without this node. Intact tables are deleted only if that may free enough
    /// space.
    pub(super) fn may_discard_tables(&self, now: Instant, missing: u64, raft: &Consensus) -> bool {
        /// Assumed space amplification: the size of the table files divided by the size of their
        /// key-value pairs. The usual ratio is 2, but this value is higher because a full disk
        /// stops compaction.
        const AMPLIFICATION: u64 = 4;
        let own_index = self.checkpoints.newest_begun();
        // A received snapshot that the applier has may be in the store, although it is no checkpoint yet.
        let helps = match self.checkpoints.saved() {
            Some(own) => own.len >= missing / AMPLIFICATION && self.kept.iter().all(|kept| kept.is_export),
            None => self.kept.is_empty() && own_index == 0,
        };
        let has_newer = |member| self.budget.report_of(now, member).is_some_and(|report| report.checkpoint > own_index);
        helps && raft.membership().is_quorum(has_newer)
    }

    /// Frees disk space when it runs low, by dropping the data that this node keeps only for
    /// snapshot transfers and backups. Called on every Raft tick.
    ///
    /// Returns `true` if the caller must start a fresh write-ahead log, so that the entries up to
    /// `last` can be deleted.
    pub(super) fn watch_room(&mut self, now: Instant, last: LogIndex, execution: &Execution, out: &mut Outbox) -> bool {
        let is_read = self.is_read(now, &self.config.limits.snapshots);
        let is_lent = |kept: &Kept| kept.is_export || kept.info.index < self.newest();
        let lends_snapshot = self.kept.iter().any(is_lent) || self.is_taking_export();
        // A view that outlasts a refusal belongs to a standstill, so slower clients would save no room.
        let has_readers = is_read && lends_snapshot && !self.budget.has_refused();
        self.budget.tick(now, has_readers);
        let missing_bytes = self.budget.missing_for(0);
        self.missing_min = self.missing_min.min(missing_bytes);
        let lacks_room_for_snapshot = self.keep_room_for_snapshot(now, execution.dispatched());
        if missing_bytes == 0 && !lacks_room_for_snapshot {
            return false;
        }
        if missing_bytes > 0 && (self.budget.held().is_some() || lends_snapshot) && !self.budget.has_refused() {
            tracing::warn!(
                node = %self.config.me.node(), missing_bytes, lent_bytes = self.budget.lent(),
                "there is no room to keep the journal or a view of the state for a transfer or a backup, so this node gives \
                 them up. Make room on its disk"
            );
            out.counters_mut().holds_given_up += 1;
            self.budget.refuse(now, missing_bytes);
        }
        self.checkpoints.release_journal();
        // Short entries take much more room than their bytes, so the loss of room counts too.
        let grown = self.journal_bytes.max(4 * (missing_bytes - self.missing_min));
        let starts_afresh =
            self.journal_obsolete <= self.compacted && self.journal_bytes > 0 && grown >= self.budget.worth_freeing();
        if starts_afresh {
            (self.journal_obsolete, self.journal_bytes, self.missing_min) = (last, 0, missing_bytes);
        }
        starts_afresh
    }

    /// Reserves disk space for the next snapshot, which the node needs before it can compact its
    /// on-disk log. New entries must wait rather than use that space, or the disk would stay full
    /// for ever. Returns whether that snapshot is due, which happens a little before entries must
    /// wait.
    ///
    /// `dispatched` is the last log index handed over for execution. If execution stalls before
    /// the snapshot can begin, the node takes one at that index instead, and the reservation lapses.
    fn keep_room_for_snapshot(&mut self, now: Instant, dispatched: LogIndex) -> bool {
        /// How long disk space stays reserved for a pending snapshot that makes no progress. After
        /// that, the node releases the space for new log entries, because the snapshot may be
        /// unable to begin without them.
        const BEGIN_TIMEOUT: Duration = Duration::from_secs(1);
        let can_take = !self.checkpoints.are_used() && self.retry_at.is_none();
        // The measurements of the room include the part of a snapshot that is written.
        let written = self.taking.map_or(0, |_| self.progress.1);
        let len = self.kept.last().map(|kept| kept.info.len.saturating_sub(written));
        let is_short = self.budget.missing_for(len.unwrap_or(0)) > 0;
        let frees = self.journal_bytes >= self.budget.worth_freeing() || self.journal_obsolete > self.newest();
        let approaches = (self.unstalled.1 + 1..=self.journal_obsolete).contains(&dispatched);
        if !(is_short && frees) || self.taking.is_some() || approaches {
            self.unstalled = (now, dispatched);
        }
        let is_stalled = now.since(self.unstalled.0) >= BEGIN_TIMEOUT;
        // The next commit may need a follower that needs a snapshot. So one is requested while its
        // room is still reserved.
        let is_requested = can_take && is_stalled && self.wanted < Some(dispatched) && self.want(dispatched);
        // A node that catches up can fill its disk before the next tick, so the limit is set in advance.
        let keeps = can_take && (frees || !is_short) && (!is_stalled || is_requested);
        // That limit must not apply before the journal is worth a snapshot. Otherwise the node would
        // be full only until the next tick, at which a leader hands over for nothing.
        let after = if frees { 0 } else { self.budget.worth_freeing() - self.journal_bytes };
        self.budget.keep_for_snapshot(keeps.then(|| len.unwrap_or(self.budget.headroom())), after);
        can_take && is_short && frees
    }
}

/// Serving snapshot chunks to other nodes, and to operators for backups.
impl Snapshots {
    /// Position in `kept` of the newest snapshot that satisfies `fetch`: the snapshot with the
    /// requested id, or for id 0 any that is new enough.
    fn find(&self, fetch: &SnapshotFetch, execution: &Execution) -> Option<usize> {
        let trusted_from = execution.divergence().trusted_from();
        self.kept.iter().rposition(|kept| kept.info.index >= trusted_from && answers(&kept.info, fetch))
    }

    /// Returns a damaged snapshot that matches the request `fetch`, but only while this node cannot
    /// take a new snapshot. The snapshot is still useful, because its intact chunks may fill the
    /// gaps in other members' copies.
    fn find_damaged(&self, fetch: &SnapshotFetch) -> Option<SnapshotInfo> {
        let is_suspended = self.retry_at == Some(Instant::FAR_FUTURE);
        self.damaged.iter().copied().find(|info| is_suspended && answers(info, fetch))
    }

    /// Whether `fetch` asks for a snapshot at the index just past the end of the log. The leader
    /// must then propose an entry before such a snapshot can exist. This happens in an idle group,
    /// when a node whose state has diverged asks for a snapshot newer than that state.
    pub(super) fn needs_entry(&self, fetch: &SnapshotFetch, raft: &Consensus, execution: &Execution) -> bool {
        fetch.id == 0 && fetch.min == raft.log().last() + 1 && self.find(fetch, execution).is_none()
    }

    /// Lets the snapshot store read the chunks that another node asks for, or tells it that the
    /// snapshot is missing.
    pub(super) fn handle_fetch(
        &mut self,
        from: MemberId,
        fetch: &SnapshotFetch,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        let SnapshotFetch { id, min, first, count } = *fetch;
        let reads_max = self.config.limits.snapshots.reads_in_flight_max;
        let kept = self.find(fetch, execution).map(|at| {
            let kept = &mut self.kept[at];
            (kept.used, kept.is_read) = (cx.now, true);
            kept.info
        });
        let Some(info) = kept.or_else(|| self.find_damaged(fetch)) else {
            // A halted or diverged node takes no snapshot, so the other node must not wait for one.
            let is_sound = execution.halted().is_none() && execution.divergence().diverged_at().is_none();
            let soon = id == 0
                && (is_sound && self.can_take_soon(cx.now, min, cx.raft)
                    || self.exportable(cx.now, min, execution).is_some());
            let written = self.taking.map_or(0, |_| self.progress.1);
            if soon {
                self.fetched = self.fetched.max(Some(min));
            }
            cx.send(from.node(), &Message::SnapshotMissing(SnapshotMissing { id, written, soon }));
            return;
        };
        for number in (first..info.chunks()).take(count as usize) {
            if self.reads >= reads_max {
                cx.counters().snapshot_chunks_refused += 1;
                break;
            }
            self.reads += 1;
            cx.out.snapshot_store(SnapshotStoreWork::Read { to: Reader::Peer(from.node()), id: info.id, number });
        }
    }

    /// Reads a chunk for an operator's backup. If too many chunks are being read, there is no
    /// reply, and the operator's program asks again.
    pub(super) fn read_for_operator(
        &mut self,
        now: Instant,
        request: &AdminRequest,
        id: u64,
        number: u64,
        out: &mut Outbox,
    ) {
        if self.reads >= self.config.limits.snapshots.reads_in_flight_max {
            out.counters_mut().snapshot_chunks_refused += 1;
            return;
        }
        if let Some(kept) = self.kept.iter_mut().find(|kept| kept.info.id == id) {
            (kept.used, kept.is_read) = (now, true);
        }
        self.reads += 1;
        let to = Reader::Operator { from: request.from, rid: request.rid, key: request.key, nonce: request.nonce };
        out.snapshot_store(SnapshotStoreWork::Read { to, id, number });
    }

    /// Sends a snapshot chunk, just read from the snapshot store, to the node or admin client that
    /// requested it.
    pub(super) fn send_chunk(
        &mut self,
        to: Reader,
        info: SnapshotInfo,
        chunk: Chunk,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        if info.index < execution.divergence().trusted_from() {
            return self.refuse_chunk(to, info.id, cx);
        }
        self.reads = self.reads.saturating_sub(1);
        cx.counters().snapshot_chunks_sent += 1;
        match to {
            Reader::Peer(to) => {
                cx.send(to, &Message::SnapshotChunk(SnapshotChunk { info, chunk }));
            }
            Reader::Operator { from, rid, key, nonce } => {
                let reply = ChunkReport { info, chunk }.encode();
                let request = AdminRequest { from, rid, key, nonce, body: Bytes::new() };
                cx.out.respond_to_admin(&request, cx.raft.committed_membership().epoch, &reply);
            }
        }
    }

    /// Tells `to`, a node or an operator, that the chunk it requested from snapshot `id` cannot be
    /// sent. The snapshot is damaged, may contain a diverged state, or was removed before the chunk
    /// could be read.
    pub(super) fn refuse_chunk(&mut self, to: Reader, id: u64, cx: &mut Context<'_>) {
        self.reads = self.reads.saturating_sub(1);
        match to {
            Reader::Peer(to) => {
                let missing = SnapshotMissing { id, written: 0, soon: false };
                cx.send(to, &Message::SnapshotMissing(missing));
            }
            Reader::Operator { from, rid, key, nonce } => {
                let refused = AdminReply::refused(
                    RefusalReason::Other,
                    "the snapshot was removed or is damaged; start the backup again",
                );
                let request = AdminRequest { from, rid, key, nonce, body: Bytes::new() };
                cx.out.respond_to_admin(&request, cx.raft.committed_membership().epoch, &refused.encode());
            }
        }
    }

    /// Whether this node is taking a snapshot of at least this index, or can do so at once.
    fn can_take_soon(&self, now: Instant, min: LogIndex, raft: &Consensus) -> bool {
        let is_taking = self.taking.is_some_and(|(index, _)| index >= min);
        // Without tables, the snapshot replaces this node's own and frees its journal. So it may use
        // a part of the reserve, as a received one may.
        let len = self.kept.last().map_or(0, |kept| kept.info.len);
        let fits = if self.checkpoints.are_used() {
            self.may_export(now, self.checkpoints.index())
        } else {
            self.budget.missing() == 0 || self.budget.missing_to_receive(len) == 0
        };
        let has_room = !self.checkpoints.has_failed() && fits;
        is_taking || self.retry_at.is_none() && has_room && raft.commit() >= min
    }
}

/// Whether this node may save its state, as a snapshot or incrementally, as of the last log entry
/// that it has dispatched for execution.
fn may_freeze(log: &Log, execution: &Execution) -> bool {
    let index = execution.dispatched();
    let is_sound = execution.halted().is_none() && execution.divergence().diverged_at().is_none();
    // A node that has not seen the decision to skip an entry may have executed the entry.
    let knows_skips = log.settings().skipped.is_empty() || log.settings_since() <= index;
    // A snapshot removes the entries from which the previous program could restore the state.
    // The metadata needs the entries around the index, which a replay may not have in memory.
    let is_in_memory = index + 1 >= log.first();
    is_in_memory && is_sound && execution.is_verified() && knows_skips && !log.precedes_version(index)
}

/// Whether the snapshot `info` satisfies `fetch`: it has the requested id, or is new enough if that
/// id is 0.
fn answers(info: &SnapshotInfo, fetch: &SnapshotFetch) -> bool {
    if fetch.id == 0 { info.index >= fetch.min } else { info.id == fetch.id }
}

/// Builds the metadata for a snapshot at the log index `index`. A node needs this metadata to
/// resume from the snapshot.
fn meta_at(now: Instant, (index, term): (LogIndex, Term), raft: &Consensus, bodies: &Bodies) -> Meta {
    let log = raft.log();
    assert!(index <= raft.applicable(), "a snapshot has only committed and persisted entries");
    verify!(!log.precedes_version(index), "no snapshot is taken before the first settings");
    // Later entries may still be replaced. Their requests would then count as ordered although
    // they are not.
    let later: BTreeSet<_> = (index + 1..=log.last())
        .filter_map(|at| log.get(at))
        .filter(|record| record.entry.is_request() && record.entry.request.session.is_none())
        .map(|record| record.entry.request.identity)
        .collect();
    let ordered = bodies.sessionless().newest(now, SESSIONLESS_MAX);
    let is_later = |identity: &_| later.contains(identity) && !mutated!(SnapshotRemembersLater);
    Meta {
        index,
        term,
        known_in: raft.term(),
        log_time: log.time_at(index),
        membership: log.membership_at(index).clone(),
        settings: log.settings_at(index).clone(),
        sessionless: ordered.filter(|(_, identity, _)| !is_later(identity)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::context::context;
    use crate::node::fixture::*;
    use crate::node::output::Output;

    /// A snapshot of entry 3, with four chunks.
    const INFO: SnapshotInfo = SnapshotInfo { id: 9, index: 3, term: 1, len: 30_000 };

    /// A durable follower that has executed so many entries, and takes a snapshot after three.
    fn executed(entries: usize) -> Parts {
        let mut parts = Parts::following(|config| {
            config.durable = true;
            (config.limits.snapshots.after_entries, config.limits.snapshots.reads_in_flight_max) = (3, 2);
        });
        parts.extend(blanks(entries));
        parts.persist();
        parts.commit();
        parts
    }

    /// Whether a snapshot is begun at this time.
    fn begins(parts: &mut Parts, now: Instant) -> bool {
        parts.snapshots.take_if_due(&parts.execution, &parts.bodies, context!(parts, now));
        matches!(parts.work()[..], [Work::Snapshot(_)])
    }

    fn fetch(parts: &mut Parts, min: LogIndex, count: u32) {
        let fetch = SnapshotFetch { id: 0, min, first: 0, count };
        parts.snapshots.handle_fetch(member(3), &fetch, &parts.execution, context!(parts, START));
    }

    #[test]
    fn one_snapshot_is_begun_when_the_journal_has_grown_and_the_next_after_a_pause_if_it_fails() {
        assert!(!begins(&mut executed(2), START));
        let mut parts = executed(3);
        assert_eq!([START, START].map(|now| begins(&mut parts, now)), [true, false]);
        parts.snapshots.handle_not_taken(START, 3, &mut parts.out);
        assert_eq!([9999, 10_000].map(|millis| begins(&mut parts, at(millis))), [false, true]);
    }

    #[test]
    fn another_snapshot_is_begun_only_after_the_applier_has_ignored_the_first() {
        for (ignored, begins_again) in [(3, true), (2, false)] {
            let mut parts = executed(3);
            assert!(begins(&mut parts, START));
            parts.snapshots.handle_ignored(ignored);
            assert_eq!(begins(&mut parts, START), begins_again);
        }
    }

    #[test]
    fn a_state_that_cannot_be_written_is_no_error_of_the_snapshot_store_and_is_tried_again() {
        struct Unwritable;
        impl crate::SnapshotView for Unwritable {
            fn write(self: Box<Self>, _: &mut dyn std::io::Write) -> std::io::Result<()> {
                Err(std::io::Error::other("a new variant"))
            }
        }
        let wanted = SnapshotWanted { index: 3, term: 1, meta: Bytes::new() };
        let event =
            crate::snapshot::keep(&mut crate::snapshot::MemorySnapshotStore::new(), &wanted, Box::new(Unwritable));
        assert_eq!(event, Ok(crate::snapshot::SnapshotStoreEvent::NotWritten(3, "a new variant".to_owned())));
        let mut parts = executed(3);
        assert!(begins(&mut parts, START));
        parts.snapshots.handle_not_written(START, 3, "a new variant", &mut parts.out);
        assert_eq!([9999, 10_000].map(|millis| begins(&mut parts, at(millis))), [false, true]);
    }

    #[test]
    fn the_journal_is_compacted_once_and_only_after_the_snapshot_store_has_the_snapshot() {
        let mut parts = executed(3);
        assert!(begins(&mut parts, START));
        assert_eq!(parts.snapshots.compaction(3, parts.replica.raft().log()), None);
        parts.snapshots.handle_taken(START, INFO, &parts.execution, &mut parts.out);
        assert_eq!(
            [2, 3, 3].map(|persisted| parts.snapshots.compaction(persisted, parts.replica.raft().log())),
            [None, Some((3, 1)), None]
        );
    }

    /// Seed 18442242775009222898: the node offered the removed export for ever, and no majority
    /// could be repaired.
    #[test]
    fn the_end_of_a_repair_keeps_the_export_for_another_node() {
        let checkpoint = SnapshotInfo { id: 0, ..INFO };
        for (is_asked, before) in [(false, 4), (true, 3)] {
            let mut parts = executed(0);
            parts.snapshots = Snapshots::new(START, &parts.snapshots.config, Some(checkpoint), 3, Growth::default());
            parts.snapshots.suspend();
            if is_asked {
                fetch(&mut parts, 3, 1);
                parts.snapshots.export_if_wanted(START, &parts.execution, &mut parts.out);
            }
            parts.outputs();
            parts.snapshots.remove_leftovers(checkpoint, &mut parts.out);
            assert!(
                matches!(parts.outputs()[..], [Output::SnapshotStore(SnapshotStoreWork::RemoveBefore(at))] if at == before)
            );
        }
    }

    #[test]
    fn a_snapshot_is_promised_to_another_node_only_of_committed_entries() {
        for (min, soon) in [(2, true), (3, false)] {
            let mut parts = executed(2);
            fetch(&mut parts, min, 1);
            assert_eq!(
                parts.sent(),
                [(To::Member(3), Message::SnapshotMissing(SnapshotMissing { id: 0, written: 0, soon }))]
            );
            assert_eq!(begins(&mut parts, START), soon);
        }
    }

    #[test]
    fn a_snapshot_for_another_node_may_use_the_reserve_down_to_one_and_a_half_floors() {
        // The floor is 4 MiB, and the reserve has more than two floors.
        for (available, is_taken) in [(6 << 20, true), ((6 << 20) - 1, false)] {
            let mut parts = executed(2);
            parts.snapshots.set_room(DiskSpace { available, size: 64 << 20 });
            fetch(&mut parts, 2, 1);
            assert_eq!(begins(&mut parts, START), is_taken);
        }
    }

    #[test]
    fn a_short_node_whose_last_entry_is_not_committed_takes_an_earlier_snapshot_after_a_second() {
        let mut parts = executed(2);
        parts.extend(blanks(1));
        parts.snapshots.set_journal_size(8 << 20);
        let tick = |(millis, available)| {
            parts.snapshots.set_room(DiskSpace { available, size: 64 << 20 });
            parts.snapshots.watch_room(at(millis), 3, &parts.execution, &mut parts.out);
            begins(&mut parts, at(millis))
        };
        assert_eq!([(0, 32 << 20), (999, 7 << 20), (1000, 7 << 20)].map(tick), [false, false, true]);
        assert!(parts.snapshots.budget().is_full(), "the room of the snapshot is still reserved");
    }

    #[test]
    fn a_node_that_becomes_short_between_ticks_is_full_only_if_its_journal_is_worth_a_snapshot() {
        // The reserve is 12 MiB, and a journal of 2 MiB is worth a snapshot.
        let (mut parts, size) = (executed(2), 64 << 20);
        parts.snapshots.set_journal_size(1 << 20);
        parts.snapshots.set_room(DiskSpace { available: 12 << 20, size });
        parts.snapshots.watch_room(START, 2, &parts.execution, &mut parts.out);
        parts.snapshots.spend_ahead((1 << 20) - 1);
        assert!(parts.snapshots.budget().missing() > 0 && !parts.snapshots.budget().is_full());
        parts.snapshots.spend_ahead(1);
        assert!(parts.snapshots.budget().is_full());
    }

    #[test]
    fn a_snapshot_that_lacked_room_is_tried_again_as_soon_as_a_floor_more_is_free() {
        let (mut parts, size) = (executed(2), 64 << 20);
        parts.snapshots.set_room(DiskSpace { available: 5 << 20, size });
        assert!(parts.snapshots.want(2) && begins(&mut parts, START));
        parts.snapshots.handle_progress(START, 1 << 20, &mut parts.out);
        parts.snapshots.handle_not_taken(START, 2, &mut parts.out);
        let begins_with = |available| {
            parts.snapshots.set_room(DiskSpace { available, size });
            begins(&mut parts, at(1))
        };
        assert_eq!([(10 << 20) - 1, 10 << 20].map(begins_with), [false, true]);
    }

    #[test]
    fn an_outdated_measurement_neither_delays_nor_causes_the_next_attempt() {
        // The numbers are MiB, and the floor is 4.
        for (written, measured) in [(20_u64, [20, 23, 24]), (20, [0, 23, 24]), (0, [5, 8, 9])] {
            let (mut parts, size) = (executed(2), 64 << 20);
            parts.snapshots.set_room(DiskSpace { available: 20 << 20, size });
            assert!(parts.snapshots.want(2) && begins(&mut parts, START));
            parts.snapshots.handle_progress(START, written << 20, &mut parts.out);
            parts.snapshots.handle_not_taken(START, 2, &mut parts.out);
            let begins_with = |available: u64| {
                parts.snapshots.set_room(DiskSpace { available: available << 20, size });
                begins(&mut parts, at(1))
            };
            assert_eq!(measured.map(begins_with), [false, false, true]);
        }
    }

    /// A node with tables that has executed three entries, and has a checkpoint at `index`. Only
    /// the floor of its disk is free.
    fn short_with_checkpoint(index: LogIndex) -> Parts {
        let (mut parts, checkpoint) = (executed(3), SnapshotInfo { id: 0, index, ..INFO });
        parts.snapshots = Snapshots::new(START, &parts.snapshots.config, Some(checkpoint), index, Growth::default());
        parts.snapshots.set_room(DiskSpace { available: 4 << 20, size: 64 << 20 });
        pass(&mut parts, 0);
        parts
    }

    /// Lets a tick pass at this time. Empties the outbox, and returns the snapshot store's work.
    fn pass(parts: &mut Parts, millis: u64) -> Vec<SnapshotStoreWork> {
        parts.snapshots.watch_room(at(millis), 3, &parts.execution, &mut parts.out);
        parts.snapshots.tick(at(millis), &parts.execution, &mut parts.out);
        parts.snapshots.take_if_due(&parts.execution, &parts.bodies, context!(parts, at(millis)));
        let work = |output| if let Output::SnapshotStore(work) = output { Some(work) } else { None };
        parts.outputs().into_iter().filter_map(work).collect()
    }

    /// Whether the node promises another node a snapshot of entry 3 at this time.
    fn promises(parts: &mut Parts, millis: u64) -> bool {
        let fetch = SnapshotFetch { id: 0, min: 3, first: 0, count: 1 };
        parts.snapshots.handle_fetch(member(3), &fetch, &parts.execution, context!(parts, at(millis)));
        matches!(parts.sent()[..], [(_, Message::SnapshotMissing(SnapshotMissing { soon: true, .. }))])
    }

    /// A node below its reserve that has begun to export entry 3 after a second without execution.
    fn exporting() -> Parts {
        let mut parts = short_with_checkpoint(3);
        assert!(promises(&mut parts, 1000));
        assert_eq!(pass(&mut parts, 1000), [SnapshotStoreWork::Export]);
        parts
    }

    #[test]
    fn a_short_node_offers_its_tables_when_execution_has_stood_still_for_a_second() {
        for checkpoint in [2, 3] {
            let mut parts = short_with_checkpoint(checkpoint);
            assert_eq!([999, 1000].map(|millis| promises(&mut parts, millis)), [false, true]);
        }
    }

    #[test]
    fn a_short_node_cancels_its_export_for_good_when_execution_continues() {
        let mut parts = exporting();
        parts.snapshots.handle_progress(at(1001), 1, &mut parts.out);
        assert_eq!(pass(&mut parts, 1001), [SnapshotStoreWork::Export]);
        parts.execution = executed(4).execution;
        assert!(pass(&mut parts, 1002).is_empty());
        parts.snapshots.handle_progress(at(1003), 2, &mut parts.out);
        assert_eq!(pass(&mut parts, 1003), [SnapshotStoreWork::CancelExport]);
        assert!(!promises(&mut parts, 3001), "the next standstill must be twice as long");
        assert!(pass(&mut parts, 3002).is_empty());
        assert!(promises(&mut parts, 3002));
    }

    #[test]
    fn a_view_at_a_standstill_slows_no_client_down() {
        let mut parts = exporting();
        parts.snapshots.handle_taken(at(1000), INFO, &parts.execution, &mut parts.out);
        parts.snapshots.kept[0].is_read = true;
        for millis in [1001, 1002, 11_001, 11_002] {
            assert!(pass(&mut parts, millis).is_empty());
            assert!(!parts.snapshots.budget().is_pressed());
        }
    }

    #[test]
    fn a_short_node_keeps_its_export_until_it_executes_or_saves_or_has_no_reader() {
        let exported = || {
            let mut parts = exporting();
            parts.snapshots.handle_taken(at(1000), INFO, &parts.execution, &mut parts.out);
            assert!(pass(&mut parts, 2000).is_empty());
            parts
        };
        let (mut executes, mut saves, mut unread) = (exported(), exported(), exported());
        executes.execution = executed(4).execution;
        let newer = SnapshotInfo { id: 0, index: 4, ..INFO };
        saves.snapshots.handle_saved(at(2001), newer, 0, &saves.execution, &mut saves.out);
        assert!(pass(&mut unread, 30_999).is_empty());
        for (mut parts, millis) in [(executes, 2001), (saves, 2001), (unread, 31_000)] {
            assert_eq!(pass(&mut parts, millis), [SnapshotStoreWork::RemoveBefore(4)]);
        }
    }

    #[test]
    fn chunks_that_are_read_at_the_limit_and_one_past_it() {
        for (count, refused) in [(2, 0), (3, 1)] {
            let mut parts = executed(3);
            parts.snapshots.keep(START, INFO);
            fetch(&mut parts, 3, count);
            assert!(matches!(parts.outputs()[..], [Output::SnapshotStore(_), Output::SnapshotStore(_)]));
            assert_eq!(parts.out.counters().snapshot_chunks_refused, refused);
        }
    }

    #[test]
    fn check_finds_a_snapshot_of_uncommitted_entries() {
        let mut parts = executed(3);
        assert!(begins(&mut parts, START));
        assert_eq!(parts.snapshots.check(parts.replica.raft()), Ok(()));
        assert_broken(parts.snapshots.check(executed(2).replica.raft()), "not committed");
    }
}
