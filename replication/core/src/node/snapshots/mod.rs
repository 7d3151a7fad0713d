//! Decides when the state is saved, how long it's kept, and who may read it.
//!
//! To save the state, the applier freezes it at one log index, and keeps executing while the
//! snapshot store writes the frozen state to disk. The result is a snapshot file, or a
//! [checkpoint](crate::checkpoint) if the service has tables. Peers and backups can't read a checkpoint
//! directly, so the node *exports* a readable view of it when they ask for one. See
//! docs/internals/protocol/snapshots.md#tables.

mod catalog;
mod disk;
mod meta;
mod pacer;
mod schedule;
#[cfg(test)]
mod tests;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;

use self::catalog::{Catalog, PinOwner, SNAPSHOTS_MAX};
use self::disk::Disk;
use self::meta::SESSIONLESS_MAX;
use self::pacer::Pacer;
use self::schedule::{Schedule, Unsaved};
use crate::admin::{AdminReply, ChunkReport, RefusalReason};
use crate::applier::Work;
use crate::config::{NodeConfig, SnapshotLimits};
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, Term};
use crate::log::Log;
use crate::message::{Hold, Message, SnapshotChunk, SnapshotFetch, SnapshotMissing};
use crate::node::context::Context;
use crate::node::output::status::Queue;
use crate::node::output::{AdminRequest, Outbox};
use crate::node::replica::wal::{Growth, WalTracker};
use crate::node::requests::bodies::Bodies;
use crate::node::requests::execution::Execution;
use crate::snapshot::{Chunk, ChunkRequester, SnapshotInfo, SnapshotRequest, SnapshotStoreWork};
use crate::storage::{DiskSpace, StorageError};

pub use self::meta::{
    Meta, SessionlessWrite, cluster_of_snapshot, for_new_group, service_of_snapshot,
};
pub(super) use self::transfer::Transfer;

/// Limit on requested indexes. Beyond it, the second highest is dropped, since the highest covers
/// it.
const REQUESTED_INDEXES_MAX: usize = 16;

/// An unfinished backup pins a view this many times longer than a peer, so that an operator can
/// resume it.
const UNFINISHED_BACKUP_PIN_PERIODS: u32 = 10;

#[derive(Debug)]
pub(super) struct Snapshots {
    config: Arc<NodeConfig>,
    schedule: Schedule,
    state: State,
    /// Indexes that a snapshot must cover. The highest alone isn't enough, because a peer may need
    /// an earlier snapshot before it can help commit that index.
    requested_indexes: BTreeSet<LogIndex>,
    /// The running export. It reads all tables, which takes too long for checkpoints to wait.
    export: Option<SaveProgress>,
    catalog: Catalog,
    wal: WalTracker,
    pacer: Pacer,
    disk: Disk,
    is_execution_paused: bool,
    /// Chunk reads in flight, with the arrival times of their requests. They are limited so that
    /// replication takes priority.
    reads: BTreeMap<ChunkRead, Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ChunkRead {
    to: ChunkRequester,
    id: u64,
    number: u64,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Idle,
    Saving {
        progress: SaveProgress,
        covered: Growth,
        /// Free disk space before the save, in bytes.
        available: u64,
    },
    Backoff {
        until: Instant,
        /// Free disk space before the failed save, in bytes.
        available: u64,
    },
    /// The log is incomplete, so there is no state to save.
    Suspended,
}

#[derive(Clone, Copy, Debug)]
struct SaveProgress {
    index: LogIndex,
    bytes: u64,
}

impl Snapshots {
    /// Starts from the latest intact state, `saved`. Nothing is saved until [`Self::resume`].
    pub(super) fn new(now: Instant, config: &Arc<NodeConfig>, saved: Option<SnapshotInfo>) -> Self {
        let checkpoint_limits = config.limits.snapshots.for_checkpoints();
        let mut catalog = Catalog::new(config.durable);
        if let Some(info) = saved {
            catalog.insert(info);
        }

        Self {
            config: Arc::clone(config),
            schedule: Schedule::new(checkpoint_limits),
            state: State::Suspended,
            requested_indexes: BTreeSet::new(),
            export: None,
            catalog,
            wal: WalTracker::default(),
            pacer: Pacer::new(now, checkpoint_limits.after_bytes as u64),
            disk: Disk::default(),
            is_execution_paused: false,
            reads: BTreeMap::new(),
        }
    }

    pub(super) fn resume(&mut self, wal: WalTracker) {
        self.state = State::Idle;
        self.wal = wal;
    }

    /// Removes the snapshots superseded by the state we started from.
    pub(super) fn remove_leftovers(&mut self, started_from: SnapshotInfo, out: &mut Outbox) {
        // A checkpoint also supersedes a snapshot at the same index. If that snapshot is in the
        // catalog, it may be pinned, so leave it to `remove_unused`.
        let is_listed = self
            .fetchable()
            .any(|info| info.index == started_from.index);
        let first_needed = if started_from.is_checkpoint() && !is_listed {
            started_from.index + 1
        } else {
            started_from.index
        };
        let export_index = self.export.map_or(LogIndex::MAX, |export| export.index);
        self.catalog
            .remove_before(first_needed.min(export_index), out);
    }

    /// The states that others can fetch, sorted by index.
    pub(super) fn fetchable(&self) -> impl Iterator<Item = SnapshotInfo> {
        self.catalog.snapshots()
    }

    /// The states that the applier can load, sorted by index.
    pub(super) fn restorable(&self) -> impl Iterator<Item = SnapshotInfo> {
        self.catalog.restorable()
    }

    /// Returns the latest index that a restart might find saved, even if damaged or unfinished,
    /// or 0.
    pub(super) fn newest_started_index(&self) -> LogIndex {
        let damaged = self.catalog.damaged().iter().map(|info| info.index);
        let saving = self.save_progress().map(|progress| progress.index);
        damaged
            .chain(saving)
            .fold(self.catalog.newest_index(), LogIndex::max)
    }

    /// Returns the index of the newest saved state, if the next one has to wait for a repair, or for
    /// the commit of a verdict or of our build.
    pub(super) fn last_saved(&self, log: &Log, execution: &Execution) -> Option<LogIndex> {
        let is_blocked = !execution.is_healthy() || !knows_skips(log, execution);
        is_blocked.then(|| self.catalog.newest_index())
    }

    pub(super) fn register(&mut self, now: Instant, info: SnapshotInfo) {
        self.catalog.insert(info);
        if self.config.durable {
            self.wal.add_point(info);
        } else {
            // Pin it, or it would be removed before its reader arrives.
            self.pin(now, info.id, PinOwner::Peer, 1);
        }
    }

    pub(super) fn tick(&mut self, now: Instant, execution: &Execution, out: &mut Outbox) {
        if matches!(self.state, State::Backoff { until, .. } if now >= until) {
            self.state = State::Idle;
        }
        self.pacer.tick(now);
        self.disk.tick(now);

        // Earlier snapshots may hold a diverged state. We no longer serve them, so their pins only
        // waste space.
        let trusted_from = execution.divergence().trusted_from();
        self.catalog.unpin_before(now, trusted_from);
        self.remove_unused(now, execution, out);
    }

    /// Removes the saved states that no restart, reader, install or export needs.
    pub(super) fn remove_unused(&mut self, now: Instant, execution: &Execution, out: &mut Outbox) {
        let is_in_use = |index| {
            let is_being_installed = execution
                .pending_installs()
                .is_some_and(|installs| installs.contains(&index));
            // An export reads the store's latest state, which may be a snapshot received since.
            is_being_installed || self.export.is_some_and(|export| index >= export.index)
        };
        self.catalog.remove_unused(now, is_in_use, out);
        verify!(
            self.covers_compacted(),
            "the snapshot before the WAL is never removed"
        );
    }

    pub(super) fn handle_damaged(&mut self, id: u64, error: &StorageError, out: &mut Outbox) {
        let Some(info) = self.fetchable().find(|info| info.id == id) else {
            return;
        };
        tracing::warn!(
            node = %self.config.me.node(), index = info.index, reason = error.detail(),
            "a snapshot on the disk cannot be read. The state in memory is intact, and a new \
             snapshot replaces the file. Check the disk"
        );
        self.replace_damaged(info, out);
    }

    pub(super) fn replace_damaged(&mut self, info: SnapshotInfo, out: &mut Outbox) {
        out.counters_mut().snapshots_damaged += 1;
        self.catalog.mark_damaged(info);
        self.request_snapshot(info.index);
    }

    pub(super) fn queues(&self) -> [Queue; 2] {
        [
            Queue::new("snapshots", self.catalog.snapshots().len(), SNAPSHOTS_MAX),
            Queue::new(
                "snapshot chunks read for others",
                self.reads.len(),
                self.config.limits.snapshots.reads_in_flight_max,
            ),
        ]
    }

    pub(super) fn check(&self, raft: &Consensus) -> Result<(), String> {
        let saving = self.save_progress().map_or(0, |progress| progress.index);
        let compacted = self.wal.compacted();
        invariant!(
            self.fetchable().is_sorted_by_key(|info| info.index),
            "the snapshots are not in order"
        );
        invariant!(
            saving <= raft.commit(),
            "a snapshot is taken at entry {saving}, which is not committed"
        );
        invariant!(
            self.covers_compacted(),
            "no snapshot has the entries up to {compacted}"
        );
        invariant!(
            self.config.durable || compacted == 0,
            "a node without a disk has compacted its WAL"
        );
        Ok(())
    }

    /// Whether a saved state covers all compacted entries, barring known damage.
    fn covers_compacted(&self) -> bool {
        self.wal.compacted() <= self.catalog.newest_index() || !self.catalog.damaged().is_empty()
    }

    /// Pins a snapshot for `periods` times `keep_after_use`, unless disk space is short.
    fn pin(&mut self, now: Instant, id: u64, owner: PinOwner, periods: u32) {
        if self.disk.shortfall_for_readers() == 0 {
            let until = now + self.config.limits.snapshots.keep_after_use * periods;
            self.catalog.pin(id, owner, until);
        }
    }
}

impl Snapshots {
    /// Requests a snapshot that covers `index`, ending any backoff. Returns `false` if one exists.
    pub(super) fn request_snapshot(&mut self, index: LogIndex) -> bool {
        if index <= self.catalog.snapshot_index() {
            return false;
        }

        if let State::Backoff { .. } = self.state {
            self.state = State::Idle;
        }
        self.add_requested_index(index);
        true
    }

    fn add_requested_index(&mut self, index: LogIndex) {
        self.requested_indexes.insert(index);
        if self.requested_indexes.len() > REQUESTED_INDEXES_MAX
            && let Some(&covered) = self.requested_indexes.iter().nth_back(1)
        {
            self.requested_indexes.remove(&covered);
        }
    }

    #[inline]
    pub(super) fn advance(&mut self, execution: &Execution, bodies: &Bodies, cx: &mut Context<'_>) {
        if !self.requested_indexes.is_empty() {
            self.export_if_requested(execution, cx.out);
        } else if !self.config.durable {
            return;
        }

        let log = cx.raft.log();
        self.wal.clamp_damage_to(log.last());
        if matches!(self.state, State::Idle)
            && self.is_save_due(cx.now, execution.dispatched(), log)
        {
            self.start_save(execution, bodies, cx);
        }
    }

    fn is_save_due(&self, now: Instant, index: LogIndex, log: &Log) -> bool {
        let has_tables = self.has_tables();
        let saved_index = if has_tables {
            self.catalog.checkpoint_index()
        } else {
            self.catalog.snapshot_index()
        };

        let unsaved = saved_index + 1..=index;
        if unsaved.is_empty() {
            return false;
        }
        if self
            .requested_indexes
            .iter()
            .any(|wanted| unsaved.contains(wanted))
        {
            return true;
        }

        let has_grown = if has_tables {
            let unsaved = Unsaved {
                wal: self.wal.unsaved(),
                changes: self.pacer.unsaved_bytes(),
                age: self.pacer.age(now),
            };
            self.schedule
                .is_due(unsaved, || self.disk.shortfall_for_readers() > 0)
        } else {
            self.is_wal_compaction_due()
        };
        // After an upgrade, a restart must not depend on the previous version.
        let is_upgraded =
            unsaved.contains(&log.settings().version_since) && !mutated!(NoSnapshotAtChange);
        // A received snapshot holds on to the space of all its rows until a checkpoint replaces it.
        let is_received = unsaved.contains(&self.catalog.snapshot_index());
        let is_damaged = unsaved.contains(&self.wal.damaged_up_to());

        self.config.durable && (has_grown || is_upgraded || is_received || is_damaged)
    }

    fn is_wal_compaction_due(&self) -> bool {
        self.wal.unsaved().has_reached(self.limits(), 1)
    }

    fn limits(&self) -> &SnapshotLimits {
        if self.has_tables() {
            self.schedule.limits()
        } else {
            &self.config.limits.snapshots
        }
    }

    /// Asks the applier to freeze its state, if it's sound and the file would fit.
    #[cold]
    fn start_save(&mut self, execution: &Execution, bodies: &Bodies, cx: &mut Context<'_>) {
        let index = execution.dispatched();
        let Some(term) = cx.raft.log().term_at(index) else {
            return;
        };
        if !can_freeze_state(cx.raft.log(), execution) {
            return;
        }

        if !self.has_tables() {
            self.protect_reserve(cx.now, self.estimated_file_size(), cx.out);
            // Once the WAL is due for compaction, try even if our estimate doesn't fit. Only a
            // snapshot can free the WAL, and the state may have shrunk.
            if self.catalog.is_full()
                || (self.shortfall_for_file() > 0 && !self.is_wal_compaction_due())
            {
                return;
            }
        }

        self.state = State::Saving {
            progress: SaveProgress { index, bytes: 0 },
            // The WAL keeps growing during the save, which covers only what it holds now.
            covered: self.wal.unsaved(),
            available: self.disk.available(),
        };
        self.pacer.start(cx.now);
        let meta = build_meta(cx.now, index, term, cx.raft, bodies).emit();
        cx.out
            .apply(Work::Snapshot(SnapshotRequest { index, term, meta }));
    }

    /// Keeps a copy of a state that the leader's is about to replace. It may have been the right
    /// one.
    pub(super) fn set_aside(&self, execution: &Execution, bodies: &Bodies, cx: &mut Context<'_>) {
        let (index, log) = (execution.dispatched(), cx.raft.log());
        let can_describe = index + 1 >= log.first() && !log.precedes_version(index);
        if self.config.durable
            && can_describe
            && let Some(term) = log.term_at(index)
        {
            let meta = build_meta(cx.now, index, term, cx.raft, bodies).emit();
            cx.out.set_aside(SnapshotRequest { index, term, meta });
        }
    }

    pub(super) fn handle_saving(&mut self, bytes: u64) {
        if let State::Saving { progress, .. } = &mut self.state {
            progress.bytes = bytes;
        }
    }

    pub(super) fn handle_saved(
        &mut self,
        now: Instant,
        info: SnapshotInfo,
        growth: u64,
        state_len: u64,
        out: &mut Outbox,
    ) {
        if let State::Saving { covered, .. } = self.state {
            self.wal.mark_saved(covered, self.schedule.limits());
            self.state = State::Idle;
        }
        if info.is_checkpoint() {
            out.counters_mut().checkpoints_saved += 1;
            self.pacer.finish(now, growth);
            self.schedule.set_state_bytes(state_len);
            self.wal.record_checkpoint();
        } else {
            self.record_taken(info, out);
        }
        self.register(now, info);
    }

    fn record_taken(&self, info: SnapshotInfo, out: &mut Outbox) {
        let SnapshotInfo { index, len, .. } = info;
        tracing::debug!(node = %self.config.me.node(), index, len, "took a snapshot");
        out.counters_mut().snapshots_taken += 1;
    }

    /// Ends a save that didn't complete, and backs off if it failed with an error.
    pub(super) fn handle_not_saved(
        &mut self,
        now: Instant,
        error: Option<StorageError>,
        out: &mut Outbox,
    ) {
        let State::Saving {
            progress: SaveProgress { index, .. },
            available,
            ..
        } = self.state
        else {
            return;
        };
        let Some(error) = error else {
            self.state = State::Idle;
            return;
        };

        self.state = State::Backoff {
            until: now + self.config.limits.snapshots.retry_after,
            available,
        };

        let node = self.config.me.node();
        if let StorageError::State(reason) = error {
            out.counters_mut().snapshots_failed += 1;
            tracing::error!(
                %node, index, reason,
                "the service cannot write its state. The node retries, but meanwhile its WAL \
                 grows, backups fail, and other nodes cannot fetch its state. Fix the cause and \
                 restart the nodes with that build. If an upgrade is under way, you can also \
                 complete it or roll it back"
            );
        } else {
            out.counters_mut().snapshots_out_of_space += 1;
            tracing::warn!(
                %node, index, reason = error.detail(),
                "not enough disk space to save the state. The node retries, but meanwhile its WAL \
                 grows. Free some space or enlarge the disk"
            );
        }
    }

    pub(super) fn handle_table_growth(&mut self, growth: u64, usage: u64) {
        if self.config.durable {
            self.pacer.set_growth(growth);
            self.schedule.set_table_bytes(usage);
        }
    }

    /// Whether entries may be dispatched, or must wait for a save.
    #[inline]
    pub(super) fn permits_execution(&mut self, execution: &Execution, out: &mut Outbox) -> bool {
        // A service that can't roll back restarts from the latest saved state, so it has to wait
        // for a running save.
        let is_paused = match self.state {
            State::Idle | State::Suspended => false,
            State::Saving { .. } => {
                execution.halt().is_some_and(|halt| !halt.is_intact())
                    || self.pacer.is_at_limit()
                    || self.wal.is_at_limit(self.limits())
            }
            State::Backoff { .. } => execution.halted_at().is_none() && self.pacer.is_at_limit(),
        };

        if is_paused && !self.is_execution_paused {
            out.counters_mut().waits_for_checkpoints += 1;
        }
        self.is_execution_paused = is_paused;
        !is_paused
    }

    /// Returns the last entry that may be dispatched before the applier reports more changes.
    #[inline]
    pub(super) fn update_execution_limit(&mut self, applied: LogIndex) -> LogIndex {
        if self.config.durable {
            applied.saturating_add(self.pacer.adapt_window(applied))
        } else {
            LogIndex::MAX
        }
    }

    fn save_progress(&self) -> Option<SaveProgress> {
        match self.state {
            State::Saving { progress, .. } => Some(progress),
            State::Idle | State::Backoff { .. } | State::Suspended => None,
        }
    }

    /// Whether the store is known to write checkpoints instead of files.
    fn has_tables(&self) -> bool {
        self.catalog.checkpoint().is_some() || self.pacer.has_changes()
    }
}

impl Snapshots {
    fn export_if_requested(&mut self, execution: &Execution, out: &mut Outbox) {
        self.requested_indexes
            .retain(|wanted| *wanted > self.catalog.snapshot_index());
        let is_wanted = self
            .requested_indexes
            .first()
            .is_some_and(|wanted| self.can_export(*wanted, execution));
        if is_wanted && self.export.is_none() && !self.catalog.is_full() {
            self.export = Some(SaveProgress {
                index: self.catalog.checkpoint_index(),
                bytes: 0,
            });
            out.snapshot_store(SnapshotStoreWork::Export);
        }
    }

    /// Whether the checkpoint covers `min_index` and may be offered. An export writes nothing, but
    /// needs spare disk space because it pins rows that later checkpoints replace.
    fn can_export(&self, min_index: LogIndex, execution: &Execution) -> bool {
        let mut trusted = execution.trusted_snapshots(self.catalog.checkpoint().into_iter());
        trusted.any(|checkpoint| checkpoint.index >= min_index)
            && self.disk.shortfall_for_readers() == 0
    }

    pub(super) fn handle_exporting(&mut self, bytes: u64, out: &mut Outbox) {
        match &mut self.export {
            Some(export) if self.disk.shortfall_for_readers() == 0 => {
                export.bytes = bytes;
                out.snapshot_store(SnapshotStoreWork::Export);
            }
            _ => {
                self.export = None;
                out.snapshot_store(SnapshotStoreWork::CancelExport);
            }
        }
    }

    pub(super) fn handle_exported(&mut self, now: Instant, info: SnapshotInfo, out: &mut Outbox) {
        self.record_taken(info, out);
        self.export = None;
        self.catalog.insert(info);
        self.pin(now, info.id, PinOwner::Peer, 1);
    }
}

impl Snapshots {
    #[inline]
    pub(super) fn wal_mut(&mut self) -> &mut WalTracker {
        &mut self.wal
    }

    /// Returns the last entry that the WAL may now drop, if that has advanced.
    ///
    /// `limit` must be persisted, because one batch must not both write and drop an entry.
    #[inline]
    pub(super) fn advance_compaction(
        &mut self,
        limit: LogIndex,
        log: &Log,
    ) -> Option<(LogIndex, Term)> {
        if !self.wal.has_compactable_entries() {
            return None;
        }

        // Damaged segments must go even if a follower holds them, because we couldn't read them for
        // it anyway.
        let held = match self.disk.held_after() {
            Some(held) if !self.wal.is_damaged() => held.max(log.oldest() - 1),
            _ => LogIndex::MAX,
        };
        let limit = limit.min(held);
        let newest = self.catalog.newest_index();
        let mut damaged = self.catalog.damaged().iter();
        guard!(
            "compaction-to-damaged-snapshot",
            damaged.any(|info| newest < info.index && info.index <= limit)
        );

        // A snapshot may have been found damaged after it allowed this compaction. The WAL is then
        // our only copy of those entries.
        let compacted = self.wal.compact(limit.min(newest));
        verify!(
            compacted.is_none_or(|(index, _)| self.restorable().any(|info| info.index >= index)),
            "the WAL drops only entries that a snapshot covers"
        );
        compacted
    }

    pub(super) fn handle_log_replaced(&mut self) {
        self.wal
            .mark_saved(self.wal.unsaved(), self.schedule.limits());
    }

    /// Arranges for a saved state to replace the damaged WAL up to `last`. Returns `true` if the
    /// caller must start a new segment, or `false` if that's already in progress.
    pub(super) fn handle_damaged_wal(
        &mut self,
        last: LogIndex,
        error: &StorageError,
        out: &mut Outbox,
    ) -> bool {
        if self.wal.is_damaged() {
            return false;
        }

        tracing::warn!(
            node = %self.config.me.node(), reason = error.detail(),
            "a part of the WAL cannot be read. The state in memory is intact, and a new \
             snapshot replaces that part. Check the disk"
        );

        out.counters_mut().wal_damaged += 1;
        self.wal.mark_damaged(last);
        true
    }
}

impl Snapshots {
    pub(super) fn disk(&self) -> &Disk {
        &self.disk
    }

    /// Frees space when it falls below the reserve, and stops the node below the floor.
    pub(super) fn handle_disk_space(&mut self, now: Instant, space: DiskSpace, out: &mut Outbox) {
        // Stop before the disk is really full, because a restart needs some space too.
        if space.available < space.floor() {
            let detail = format!(
                "{} bytes are free, which is below the floor of {}",
                space.available,
                space.floor()
            );
            out.stop(StorageError::Full(detail.into()).into());
            return;
        }

        // Once someone has freed space, the WAL could use it all up before the backoff ends. We
        // ignore small changes, or a busy neighbour would make us write one file after another.
        if let State::Backoff { available, .. } = self.state
            && space.available.saturating_sub(available) >= space.floor()
        {
            self.state = State::Idle;
        }

        let had_enough_space = self.shortfall_for_file() == 0;
        self.disk.set_space(space);
        self.protect_reserve(now, 0, out);
        if had_enough_space && self.shortfall_for_file() > 0 {
            tracing::warn!(
                node = %self.config.me.node(), missing_bytes = self.shortfall_for_file(),
                "not enough disk space for the next snapshot, so the WAL cannot be compacted. Free \
                 some space or enlarge the disk"
            );
        }
    }

    pub(super) fn handle_hold(&mut self, now: Instant, from: MemberId, hold: Hold) {
        let keep_after_use = self.config.limits.snapshots.keep_after_use;
        let lifetime = keep_after_use.max(transfer::HOLD_LIFETIME_MIN);
        let was_holding = self.disk.requested_holds().any(|(id, _)| id == from);
        self.disk.set_hold(from, hold.after, now + lifetime);

        let node = self.config.me.node();
        let peer = from.node();
        match (was_holding, hold.after) {
            (false, Some(index)) => tracing::debug!(%node, %peer, index, "asked to hold the log"),
            (true, None) => tracing::debug!(%node, %peer, "a member has released its hold"),
            (false, None) | (true, Some(_)) => {}
        }

        // A receiver requests nothing while its disk is behind, but still needs the snapshot.
        let in_transfer: Vec<_> = self
            .fetchable()
            .filter(|info| Some(info.index) == hold.after)
            .collect();
        for info in in_transfer {
            self.pin(now, info.id, PinOwner::Peer, 1);
        }
    }

    pub(super) fn shortfall_for_file(&self) -> u64 {
        if self.has_tables() || self.save_progress().is_some() {
            return 0;
        }
        self.disk.shortfall_above_floor(self.estimated_file_size())
    }

    pub(super) fn shortfall_to_serve(&self) -> u64 {
        if self.has_tables() {
            self.disk.shortfall_for_readers()
        } else {
            self.shortfall_for_file()
        }
    }

    fn estimated_file_size(&self) -> u64 {
        self.catalog
            .snapshots()
            .next_back()
            .map_or(0, transfer::estimated_disk_usage)
    }

    /// Releases everything kept for peers and backups if writing `bytes` would cut into the disk
    /// reserve.
    fn protect_reserve(&mut self, now: Instant, bytes: u64, out: &mut Outbox) {
        let missing_bytes = self.disk.shortfall_above_reserve(bytes);
        if missing_bytes == 0 {
            return;
        }

        self.wal.release_all();
        // A reader that still needs a view will ask again.
        let checkpoint = self.catalog.checkpoint_index();
        let had_request = self
            .requested_indexes
            .first()
            .is_some_and(|wanted| *wanted <= checkpoint);
        self.requested_indexes.retain(|wanted| *wanted > checkpoint);
        let had_pin = self.catalog.unpin_before(now, LogIndex::MAX);

        if had_request || had_pin || self.disk.held_after().is_some() {
            tracing::warn!(
                node = %self.config.me.node(), missing_bytes,
                "disk space is below the reserve, so this node is dropping the log and the \
                 snapshots that it kept for a transfer or a backup. Free some space or enlarge the \
                 disk"
            );
            out.counters_mut().holds_abandoned += 1;
            let until = now + self.config.limits.snapshots.retry_after;
            self.disk.refuse_holds(missing_bytes, until);
        }
    }
}

impl Snapshots {
    /// Whether `fetch` can't be satisfied without a new entry, as when a diverged node in an idle
    /// group needs a snapshot newer than its own state.
    pub(super) fn needs_entry(
        &self,
        fetch: &SnapshotFetch,
        raft: &Consensus,
        execution: &Execution,
    ) -> bool {
        let wants_any_snapshot = fetch.id == 0;
        wants_any_snapshot
            && fetch.min == raft.log().last() + 1
            && self.find_snapshot(fetch, execution).is_none()
    }

    /// Starts reading the requested chunks, or replies that they are missing or will follow soon.
    pub(super) fn handle_fetch(
        &mut self,
        from: MemberId,
        fetch: &SnapshotFetch,
        arrived_at: Instant,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        let SnapshotFetch {
            id,
            min,
            first,
            count,
        } = *fetch;

        let Some(info) = self.find_snapshot(fetch, execution) else {
            // An id of 0 asks for any snapshot that covers `min`.
            let soon = id == 0
                && (self.can_export(min, execution) || self.can_save(min, execution, cx.raft));
            if soon {
                if self.requested_indexes.is_empty() {
                    tracing::debug!(
                        node = %self.config.me.node(),
                        peer = %from.node(),
                        min_index = min,
                        "preparing a snapshot for a member"
                    );
                    if cx.raft.leader().is_none() && execution.may_lack_verdicts(cx.raft.log()) {
                        tracing::warn!(
                            node = %self.config.me.node(), peer = %from.node(),
                            "a member needs a snapshot, but a new build takes none until there is \
                             a leader. If none is elected, restart this node with its old build"
                        );
                    }
                }
                self.add_requested_index(min);
            }

            let progress = self.export.or(self.save_progress());
            let written = progress.map_or(0, |progress| progress.bytes);
            let missing = SnapshotMissing {
                id,
                written,
                is_in_progress: soon,
            };
            cx.send(from.node(), &Message::SnapshotMissing(missing));
            return;
        };

        self.pin(cx.now, info.id, PinOwner::Peer, 1);
        let mut is_reading = false;
        for number in (first..info.chunks()).take(count as usize) {
            let read = ChunkRead {
                to: ChunkRequester::Peer(from.node()),
                id: info.id,
                number,
            };
            is_reading |= self.reads.contains_key(&read);
            if !self.start_read(read, arrived_at, cx.out) {
                break;
            }
        }

        // The peer has timed out while we wait for the disk, and would take us for dead.
        if is_reading {
            let soon = SnapshotMissing {
                id,
                written: 0,
                is_in_progress: true,
            };
            cx.send(from.node(), &Message::SnapshotMissing(soon));
        }
    }

    /// Starts reading chunk `number` of snapshot `id` for a backup, and keeps the snapshot pinned.
    pub(super) fn read_for_operator(
        &mut self,
        now: Instant,
        request: &AdminRequest,
        id: u64,
        number: u64,
        out: &mut Outbox,
    ) {
        let is_unfinished = self
            .fetchable()
            .any(|info| info.id == id && number.saturating_add(1) < info.chunks());
        let periods = if is_unfinished && self.has_tables() {
            UNFINISHED_BACKUP_PIN_PERIODS
        } else {
            1
        };
        self.pin(now, id, PinOwner::Backup, periods);

        let to = ChunkRequester::Operator {
            from: request.from,
            rid: request.rid,
            key: request.key,
            nonce: request.nonce,
        };
        self.start_read(ChunkRead { to, id, number }, now, out);
    }

    /// Starts reading a chunk, unless an earlier copy of the request already has.
    ///
    /// Returns `false` if too many reads are in flight.
    fn start_read(&mut self, read: ChunkRead, requested_at: Instant, out: &mut Outbox) -> bool {
        if self.reads.contains_key(&read) {
            out.counters_mut().snapshot_chunks_awaited += 1;
            return true;
        }
        if self.reads.len() >= self.config.limits.snapshots.reads_in_flight_max {
            out.counters_mut().snapshot_chunks_refused += 1;
            return false;
        }

        self.reads.insert(read, requested_at);
        let ChunkRead { to, id, number } = read;
        out.snapshot_store(SnapshotStoreWork::Read { to, id, number });
        true
    }

    /// Sends a chunk that the store has read, unless its snapshot may hold a diverged state.
    pub(super) fn send_chunk(
        &mut self,
        to: ChunkRequester,
        info: SnapshotInfo,
        chunk: Chunk,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        // We may have learned of the divergence while the store was reading.
        if info.index < execution.divergence().trusted_from() {
            guard!("chunk-of-diverged-state");
            self.refuse_chunk(to, info.id, chunk.number, cx);
            return;
        }

        let read = ChunkRead {
            to,
            id: info.id,
            number: chunk.number,
        };
        let requested_at = self.reads.remove(&read);
        let held = requested_at.map_or(Duration::ZERO, |at| cx.now.since(at));
        cx.counters().snapshot_chunks_sent += 1;

        match to {
            ChunkRequester::Peer(to) => {
                cx.send(
                    to,
                    &Message::SnapshotChunk(SnapshotChunk { info, chunk, held }),
                );
            }
            ChunkRequester::Operator {
                from,
                rid,
                key,
                nonce,
            } => {
                let reply = ChunkReport { info, chunk, held }.encode();
                let request = AdminRequest {
                    from,
                    rid,
                    key,
                    nonce,
                    body: Bytes::new(),
                };
                let epoch = cx.raft.committed_membership().epoch;
                cx.out.respond_to_admin(&request, epoch, &reply);
            }
        }
    }

    /// Tells `to` that snapshot `id` is unavailable, because it's damaged, possibly diverged, or
    /// gone.
    pub(super) fn refuse_chunk(
        &mut self,
        to: ChunkRequester,
        id: u64,
        number: u64,
        cx: &mut Context<'_>,
    ) {
        self.reads.remove(&ChunkRead { to, id, number });
        match to {
            ChunkRequester::Peer(to) => {
                let missing = SnapshotMissing {
                    id,
                    written: 0,
                    is_in_progress: false,
                };
                cx.send(to, &Message::SnapshotMissing(missing));
            }
            ChunkRequester::Operator {
                from,
                rid,
                key,
                nonce,
            } => {
                let refused = AdminReply::refused(
                    RefusalReason::Other,
                    "the snapshot was removed or is damaged; start the backup again",
                );
                let request = AdminRequest {
                    from,
                    rid,
                    key,
                    nonce,
                    body: Bytes::new(),
                };
                let epoch = cx.raft.committed_membership().epoch;
                cx.out.respond_to_admin(&request, epoch, &refused.encode());
            }
        }
    }

    /// Returns the latest snapshot that satisfies `fetch`.
    ///
    /// If we can't save a new one, we also offer damaged ones, whose intact chunks may fill the
    /// gaps in a peer's copy.
    fn find_snapshot(&self, fetch: &SnapshotFetch, execution: &Execution) -> Option<SnapshotInfo> {
        let damaged = if matches!(self.state, State::Suspended) {
            self.catalog.damaged()
        } else {
            &[]
        };
        let mut offered = execution
            .trusted_snapshots(self.catalog.snapshots().rev())
            .chain(damaged.iter().copied());
        offered.find(|info| {
            if fetch.id == 0 {
                info.index >= fetch.min
            } else {
                info.id == fetch.id
            }
        })
    }

    /// Whether a peer can expect this node to save and offer a state that covers `min`.
    fn can_save(&self, min: LogIndex, execution: &Execution, raft: &Consensus) -> bool {
        let is_active = matches!(self.state, State::Idle | State::Saving { .. });
        is_active
            && execution.is_healthy()
            && raft.commit() >= min
            && self.shortfall_to_serve() == 0
    }
}

/// Until we've dispatched the decision to skip an entry, we may have executed that entry. A node
/// that loads a snapshot from then couldn't tell, and so assumes that we have.
///
/// Other settings don't count: their commit may need a follower that waits for this snapshot.
fn knows_skips(log: &Log, execution: &Execution) -> bool {
    !log.has_later_decision(execution.dispatched()) && !execution.may_lack_verdicts(log)
}

/// Whether the state at the dispatched index may be saved.
fn can_freeze_state(log: &Log, execution: &Execution) -> bool {
    let index = execution.dispatched();
    // The metadata needs the entries around the index, which may not be in memory during a replay.
    let is_in_memory = index + 1 >= log.first();

    // Saving an unverified state would compact the entries that the previous build needs to restore
    // it.
    is_in_memory
        && !guard!("snapshot-of-unsound-state", !execution.is_healthy())
        && !guard!("snapshot-of-unverified-replay", !execution.is_verified())
        && !guard!(
            "snapshot-before-skip-decision",
            !knows_skips(log, execution)
        )
        && !guard!(
            "snapshot-before-version-change",
            log.precedes_version(index)
        )
}

/// Builds the metadata for a snapshot at `index`.
fn build_meta(
    now: Instant,
    index: LogIndex,
    term: Term,
    raft: &Consensus,
    bodies: &Bodies,
) -> Meta {
    let log = raft.log();
    assert!(
        index <= raft.applicable_index(),
        "a snapshot has only committed and persisted entries"
    );
    verify!(
        !log.precedes_version(index),
        "no snapshot is taken before the first settings"
    );

    // Leave out the requests of later entries. Those entries may still be replaced, and their
    // requests would then wrongly count as ordered.
    let later: BTreeSet<_> = (index + 1..=log.last())
        .filter_map(|later_index| log.get(later_index))
        .filter(|record| record.entry.is_request() && record.entry.request.session.is_none())
        .map(|record| record.entry.request.identity)
        .collect();
    let ordered = bodies.sessionless().newest(now, SESSIONLESS_MAX);
    let is_later = |identity: &_| {
        guard!("snapshot-remembers-later-request", later.contains(identity))
            && !mutated!(SnapshotRemembersLater)
    };

    Meta {
        index,
        term,
        // The entry may have been committed in a later term than its own. A receiver must stop
        // following leaders from before then, which may not have it.
        known_in: raft.term(),
        log_time: log.time_at(index),
        membership: log.membership_at(index).clone(),
        settings: log.settings_at(index).clone(),
        used_keys: log.used_keys().clone(),
        sessionless: ordered
            .map(|(client, identity, age)| SessionlessWrite {
                client,
                identity,
                age,
            })
            .filter(|write| !is_later(&write.identity))
            .collect(),
    }
}
