//! Decides when a node with tables takes a checkpoint, and how much of its journal it keeps
//! (protocol.md §7.18).
//!
//! A checkpoint costs only as much as has changed, so it is due far more often than a snapshot, and
//! a restart executes few entries again. But a follower that misses entries would have to fetch all
//! tables. So the journal keeps entries for some time after a checkpoint has covered them.
//!
//! The size limits derive from those for snapshots, so an operator configures both with one
//! setting.

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::Instant;

use super::Growth;
use crate::config::{NodeConfig, SnapshotLimits};
use crate::id::{LogIndex, Term};
use crate::log::{Log, LogRecord};
use crate::node::output::Outbox;
use crate::snapshot::SnapshotInfo;

/// Limit on the changes to the service's tables that are held only in memory; execution pauses at
/// this limit. It is a multiple of the size at which the node starts saving such changes to disk.
pub(super) const UNSAVED_MAX: u64 = 4;
/// How much of the on-disk log a node keeps for lagging followers, even after it has saved the
/// resulting state in a checkpoint. The value is a multiple of the log growth that triggers a
/// checkpoint.
const JOURNAL_KEPT: usize = 8;
/// Maximum number of checkpoints that are remembered as points up to which the journal may be
/// compacted. At this limit, every second one is forgotten.
const COVERED_MAX: usize = 1024;
/// Time after which the node saves its changed tables to disk (a checkpoint), however little has
/// changed. Deleted key-value pairs occupy disk space until then.
const UNSAVED_FOR_MAX: Duration = Duration::from_secs(60);

/// Decides when a node checkpoints its tables, and how far it compacts its journal. See the
/// [module](self).
#[derive(Debug)]
pub(super) struct Checkpoints {
    /// The thresholds, in bytes and log entries, at which the next checkpoint (an incremental save
    /// of the state to disk) is due.
    limits: SnapshotLimits,
    is_durable: bool,
    saved: Option<SnapshotInfo>,
    /// The checkpoint (an incremental save of the service's tables and the other replicated state)
    /// that is being written to disk, if any.
    saving: Option<SnapshotInfo>,
    /// When the latest checkpoint (an incremental save of the state to disk) began, and how long
    /// the last completed one took.
    began: (Instant, Duration),
    /// Two sizes of unsaved table changes, in bytes: the size when the latest checkpoint began, and
    /// the size at which execution currently pauses.
    pace: (u64, u64),
    /// When another checkpoint may begin after a failure.
    retry_at: Option<Instant>,
    /// Cumulative size in bytes of the changes to the service's tables: now, and as of the last
    /// saved checkpoint.
    growth: (u64, u64),
    /// Two running totals of the bytes and entries appended to the on-disk log. The first is the
    /// current total. The second is the total when the node last began to save the service's tables
    /// to disk.
    written: (Growth, Growth),
    /// The checkpoints (saves of the service's tables) whose log entries are still in the on-disk
    /// journal, oldest first. Each comes with the total bytes and entries written to the journal
    /// before that checkpoint, or `None` if its entries need not be kept.
    covered: VecDeque<(SnapshotInfo, Option<Growth>)>,
    is_waiting: bool,
}

impl Checkpoints {
    /// Creates the schedule of checkpoints (incremental saves of the service's state) for a node
    /// that has just started. `saved` is its stored checkpoint, and `written` the size of the
    /// journal entries after it.
    pub(super) fn new(now: Instant, config: &NodeConfig, saved: Option<SnapshotInfo>, written: Growth) -> Self {
        Self {
            limits: config.limits.snapshots.for_checkpoints(),
            is_durable: config.durable,
            saved,
            saving: None,
            began: (now, Duration::ZERO),
            pace: (0, 0),
            retry_at: None,
            growth: (0, 0),
            written: (written, Growth::default()),
            covered: VecDeque::new(),
            is_waiting: false,
        }
    }

    /// After a restart, schedules the compaction of those entries in `log` whose effects are
    /// already in the state saved on disk. `bytes` is their total size. They are compacted in
    /// several steps, as if they had been written at an even rate. This keeps the on-disk log from
    /// growing with every restart.
    pub(super) fn restore_covered(&mut self, log: &Log, bytes: u64) {
        let Some(saved) = self.saved else { return };
        let (entries, parts) = (saved.index.saturating_sub(log.oldest() - 1), JOURNAL_KEPT as u64);
        for left in (0..parts).rev() {
            let later = Growth { bytes: (bytes * left / parts) as usize, entries: entries * left / parts };
            let index = saved.index - later.entries;
            let info = SnapshotInfo { index, term: log.term_at(index).unwrap_or(saved.term), ..saved };
            self.covered.push_back((info, (entries > 0).then(|| Growth::default().since(later))));
        }
    }

    /// Whether this node takes checkpoints, which save the service's key-value tables to disk. It
    /// does so if it has durable storage and the service has such tables.
    pub(super) fn are_used(&self) -> bool {
        self.is_durable && (self.growth.0 > 0 || self.saved.is_some())
    }

    /// The newest checkpoint (an incremental save of the service's tables and the other replicated
    /// state) that is completely on disk.
    pub(super) fn saved(&self) -> Option<SnapshotInfo> {
        self.saved
    }

    /// Index of the newest persisted checkpoint; 0 if there is none.
    pub(super) fn index(&self) -> LogIndex {
        self.saved.map_or(0, |info| info.index)
    }

    /// Returns the log index of the newest checkpoint (a save of the service's tables to disk),
    /// even if it is still being written.
    pub(super) fn newest_begun(&self) -> LogIndex {
        self.saving.map_or(self.index(), |info| info.index)
    }

    /// Whether the last checkpoint has failed, and the delay before the retry is still running.
    pub(super) fn has_failed(&self) -> bool {
        self.retry_at.is_some()
    }

    /// Ends the retry delay after a failed checkpoint early, because disk space has become free.
    pub(super) fn retry_now(&mut self) {
        self.retry_at = None;
    }

    /// Records the cumulative size in bytes of the changes to the service's tables. A value below
    /// the recorded one is ignored, because reports from the applier and from checkpoints may
    /// arrive out of order.
    pub(super) fn set_growth(&mut self, growth: u64) {
        self.growth.0 = self.growth.0.max(growth);
    }

    /// Counts `record` towards the total that has been written to the write-ahead log.
    #[inline]
    pub(super) fn written(&mut self, record: &LogRecord) {
        self.written.0.add(record);
    }

    /// Updates the timing of checkpoints, which save the changes to the service's tables on disk.
    /// Allows a failed checkpoint to be retried once its delay has passed.
    ///
    /// Execution pauses when the unsaved changes reach a limit. While a checkpoint is being
    /// written, this method raises that limit gradually. A quarter of the remaining headroom is
    /// available at once, and the rest is released over time. A slow disk therefore throttles
    /// execution instead of blocking it until the checkpoint ends.
    pub(super) fn tick(&mut self, now: Instant) {
        self.retry_at.take_if(|at| now >= *at);
        let (usual, elapsed) = (self.began.1.as_secs_f64() + 0.01, now.since(self.began.0).as_secs_f64());
        let left = self.unsaved_max().saturating_sub(self.pace.0) as f64 * 0.75 * usual / (usual + elapsed);
        self.pace.1 = self.unsaved_max() - if self.saving.is_some() { left as u64 } else { 0 };
    }

    /// Whether a checkpoint (a save of the changes to the service's tables) should begin now. It
    /// should if enough has changed, the last one is old, or the caller says that it `is_needed`.
    /// False while one is being written, and during the delay after a failure.
    pub(super) fn is_due(&self, now: Instant, is_needed: bool) -> bool {
        let has_changed = self.unsaved() >= self.limits.after_bytes as u64 || self.has_grown(self.written.1, 1);
        let is_old = || now >= self.began.0 + UNSAVED_FOR_MAX;
        self.saving.is_none() && self.retry_at.is_none() && (is_needed || has_changed || is_old())
    }

    /// Records that this node has requested a checkpoint, an incremental save of the service's
    /// state to disk, at the log entry with this `index` and `term`.
    pub(super) fn begin(&mut self, now: Instant, index: LogIndex, term: Term) {
        (self.saving, self.written.1) = (Some(SnapshotInfo { id: 0, index, term, len: 0 }), self.written.0);
        (self.began.0, self.pace.0) = (now, self.unsaved());
        self.tick(now);
    }

    /// Stops waiting for the service's tables to be saved to disk at log index `index`. The request
    /// to save them was ignored, because execution of the log has halted.
    pub(super) fn handle_ignored(&mut self, index: LogIndex) {
        self.saving.take_if(|info| info.index == index);
    }

    pub(super) fn handle_saved(&mut self, now: Instant, info: SnapshotInfo, growth: u64) {
        (self.saved, self.saving, self.growth) = (Some(info), None, (self.growth.0.max(growth), growth));
        self.began.1 = now.since(self.began.0);
        if self.covered.len() >= COVERED_MAX {
            self.covered = self.covered.iter().copied().step_by(2).collect();
        }
        self.covered.push_back((info, Some(self.written.1)));
    }

    pub(super) fn handle_not_saved(&mut self, retry_at: Option<Instant>) {
        (self.saving, self.retry_at, self.pace.1) = (None, retry_at, self.unsaved_max());
    }

    /// Whether the node may hand further log entries to the service for execution.
    ///
    /// Execution waits if checkpoints, which save the changed state to disk, fall behind. That
    /// bounds the unsaved changes in memory. If execution has halted after a panic of the service,
    /// it also waits for a running checkpoint, because it will continue from the newest one.
    #[inline]
    pub(super) fn permits_execution(&mut self, is_halted: bool, out: &mut Outbox) -> bool {
        let is_saving = self.saving.is_some();
        let waits =
            (is_saving || self.retry_at.is_some() && !is_halted) && (is_halted || self.unsaved() >= self.pace.1);
        if !std::mem::replace(&mut self.is_waiting, waits) && waits {
            out.counters_mut().waits_for_checkpoints += 1;
        }
        !waits
    }

    /// Lets the on-disk log drop all entries whose effects are already saved in a checkpoint of the
    /// state. Called when that log is damaged or its disk space is needed.
    pub(super) fn release_journal(&mut self) {
        self.covered.iter_mut().for_each(|(_, written)| *written = None);
    }

    /// Returns the newest checkpoint (a save of the service's tables to disk) up to which the
    /// journal may now drop its entries. Each checkpoint is returned at most once, and its log
    /// index is at most `limit`.
    #[inline]
    pub(super) fn compaction(&mut self, limit: LogIndex) -> Option<SnapshotInfo> {
        let mut last = None;
        while let Some(&(info, written)) = self.covered.front().filter(|(info, _)| info.index <= limit) {
            // Entries in the newest segment keep their room anyway.
            let is_young = |written| self.written.0.since(written).bytes < self.limits.journal_kept_min;
            if written.is_some_and(|written| !self.has_grown(written, JOURNAL_KEPT) || is_young(written)) {
                break;
            }
            last = Some(info);
            self.covered.pop_front();
        }
        last
    }

    /// Notes that a journal segment has at most `bytes` bytes on this node's disk.
    pub(super) fn limit_segment(&mut self, bytes: u64) {
        self.limits.journal_kept_min = self.limits.journal_kept_min.min(bytes.try_into().unwrap_or(usize::MAX));
    }

    /// Bytes of table changes that are only in memory, and in no persisted checkpoint.
    fn unsaved(&self) -> u64 {
        self.growth.0 - self.growth.1
    }

    fn unsaved_max(&self) -> u64 {
        (self.limits.after_bytes as u64).saturating_mul(UNSAVED_MAX)
    }

    /// Whether the journal has grown by `times` the amount that triggers a checkpoint, since its
    /// total growth was `earlier`.
    fn has_grown(&self, earlier: Growth, times: usize) -> bool {
        self.written.0.since(earlier).reaches(&self.limits, times)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::Parts;

    /// Limits that make a checkpoint due after 10 entries, or 100 bytes of changes.
    fn checkpoints() -> Checkpoints {
        let mut config = NodeConfig::clone(&Parts::new(|_| ()).config);
        (config.durable, config.limits.snapshots) = (true, config.limits.snapshots.with_checkpoints_after(100, 10));
        Checkpoints::new(Instant::ZERO, &config, None, Growth::default())
    }

    /// Takes the checkpoint after 10 further entries, and returns the index of the compaction.
    fn save(of: &mut Checkpoints) -> Option<LogIndex> {
        of.written.0.entries += 9;
        assert!(!of.is_due(Instant::ZERO, false));
        of.written.0.entries += 1;
        assert!(of.is_due(Instant::ZERO, false));
        of.begin(Instant::ZERO, of.written.0.entries, 1);
        of.handle_saved(Instant::ZERO, of.saving.unwrap(), 0);
        of.compaction(LogIndex::MAX).map(|info| info.index)
    }

    #[test]
    fn the_journal_outlasts_checkpoints() {
        let mut of = checkpoints();
        assert!((0..JOURNAL_KEPT).all(|_| save(&mut of).is_none()));
        assert_eq!(save(&mut of), Some(10));
        of.limits.journal_kept_min = 1;
        assert!((0..2 * COVERED_MAX).all(|_| save(&mut of).is_none()), "entries in the newest segment stay");
        assert!(of.covered.len() <= COVERED_MAX);
        of.limits.journal_kept_min = 0;
        assert!(save(&mut of) >= Some(of.index() - 90));
    }

    #[test]
    fn execution_slows_down_while_changes_wait_for_the_disk() {
        let (mut of, mut parts) = (checkpoints(), Parts::new(|_| ()));
        let mut permits = |of: &mut Checkpoints, growth| {
            of.set_growth(growth);
            of.permits_execution(false, &mut parts.out)
        };
        of.begin(Instant::ZERO, 1, 1);
        // The limit begins at a quarter of 400 bytes, and halves its distance to that in 10 ms and 30 ms.
        for (millis, limit) in [(0, 101), (10, 251), (30, 326)] {
            of.tick(Instant::ZERO + Duration::from_millis(millis));
            assert_eq!([limit - 2, limit].map(|growth| permits(&mut of, growth)), [true, false]);
        }
        of.handle_not_saved(Some(Instant::ZERO));
        assert!(!permits(&mut of, 400) && !of.is_due(Instant::ZERO, true));
        of.tick(Instant::ZERO);
        of.begin(Instant::ZERO, 2, 1);
        of.handle_saved(Instant::ZERO, of.saving.unwrap(), 400);
        assert!(permits(&mut of, 0));
    }
}
