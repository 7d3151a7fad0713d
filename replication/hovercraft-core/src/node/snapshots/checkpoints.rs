//! Decides when a node with tables takes a checkpoint, and how much of its journal it keeps
//! (protocol.md §7.18).
//!
//! A checkpoint costs only as much as has changed, so it is due far more often than a snapshot, and
//! a restart executes few entries again. But a follower that misses entries would have to fetch all
//! tables. So the journal keeps entries for some time after a checkpoint has covered them.
//!
//! All limits are shares of those for snapshots, so an operator has one key for them.

use std::collections::VecDeque;

use r2p2::Instant;

use super::Growth;
use crate::config::{NodeConfig, SnapshotLimits};
use crate::id::{LogIndex, Term};
use crate::log::LogRecord;
use crate::node::output::Outbox;
use crate::snapshot::SnapshotInfo;

/// Changes in memory at which execution waits, as a multiple of the limit for a checkpoint.
const UNSAVED_MAX: u64 = 4;
/// Journal behind a checkpoint that is kept for followers, as a multiple of the limit for one.
const JOURNAL_KEPT: usize = 8;
/// Maximum number of checkpoints whose entries the journal keeps, also for a follower that receives
/// a snapshot. By default these are at most 16 GiB.
const COVERED_MAX: usize = 1024;

/// The checkpoints of a node. See the [module](self).
#[derive(Debug)]
pub(super) struct Checkpoints {
    /// The limits after which a checkpoint is due.
    limits: SnapshotLimits,
    is_durable: bool,
    saved: Option<SnapshotInfo>,
    /// The checkpoint that is being written.
    saving: Option<SnapshotInfo>,
    /// When another checkpoint may begin after a failure.
    retry_at: Option<Instant>,
    /// Growth of the tables in bytes: in total, and as far as `saved` contains it.
    growth: (u64, u64),
    /// Growth of the journal: in total, and when the last checkpoint began.
    written: (Growth, Growth),
    /// The checkpoints up to which the journal has not been compacted, the oldest first. Each has
    /// the journal's total growth at its time, or `None` if its entries need not be kept.
    covered: VecDeque<(SnapshotInfo, Option<Growth>)>,
    /// A follower that receives a snapshot needs the entries behind this index.
    held: Option<LogIndex>,
    is_waiting: bool,
}

impl Checkpoints {
    /// State after a start. The journal has `written` behind the `saved` checkpoint.
    pub(super) fn new(config: &NodeConfig, saved: Option<SnapshotInfo>, written: Growth) -> Self {
        Self {
            limits: config.limits.snapshots.for_checkpoints(),
            is_durable: config.durable,
            saved,
            saving: None,
            retry_at: None,
            growth: (0, 0),
            written: (written, Growth::default()),
            // The restored log begins behind the checkpoint, so no follower can get earlier
            // entries.
            covered: saved.map(|info| (info, None)).into_iter().collect(),
            held: None,
            is_waiting: false,
        }
    }

    /// Whether the node is durable, and its service has tables.
    pub(super) fn are_used(&self) -> bool {
        self.is_durable && (self.growth.0 > 0 || self.saved.is_some())
    }

    /// The newest safe checkpoint.
    pub(super) fn saved(&self) -> Option<SnapshotInfo> {
        self.saved
    }

    /// Index of the newest safe checkpoint; 0 if there is none.
    pub(super) fn index(&self) -> LogIndex {
        self.saved.map_or(0, |info| info.index)
    }

    /// Index of the newest checkpoint, including one that is being written.
    pub(super) fn newest_begun(&self) -> LogIndex {
        self.saving.map_or(self.index(), |info| info.index)
    }

    /// Whether the last attempt has failed, and the next one has to wait.
    pub(super) fn has_failed(&self) -> bool {
        self.retry_at.is_some()
    }

    /// Notes the total growth of the tables. The applier's report may be older than a checkpoint's.
    pub(super) fn set_growth(&mut self, growth: u64) {
        self.growth.0 = self.growth.0.max(growth);
    }

    /// Notes that a record was given to the journal.
    #[inline]
    pub(super) fn written(&mut self, record: &LogRecord) {
        self.written.0.add(record);
    }

    pub(super) fn hold(&mut self, held: Option<LogIndex>) {
        self.held = held;
    }

    /// Ends the pause after a failure.
    pub(super) fn tick(&mut self, now: Instant) {
        self.retry_at.take_if(|at| now >= *at);
    }

    /// Whether a checkpoint should begin: enough has changed, or it `is_needed` for another reason.
    pub(super) fn is_due(&self, is_needed: bool) -> bool {
        let has_changed = self.has_unsaved(1) || self.has_grown(self.written.1, 1);
        self.saving.is_none() && self.retry_at.is_none() && (is_needed || has_changed)
    }

    /// Notes that the applier was asked for a checkpoint.
    pub(super) fn begin(&mut self, index: LogIndex, term: Term) {
        (self.saving, self.written.1) = (Some(SnapshotInfo { id: 0, index, term, len: 0 }), self.written.0);
    }

    /// Notes that the applier has halted at this index, and ignores later requests for checkpoints.
    pub(super) fn forget_from(&mut self, halted: LogIndex) {
        self.saving.take_if(|info| info.index >= halted);
    }

    pub(super) fn handle_saved(&mut self, info: SnapshotInfo, growth: u64) {
        (self.saved, self.saving, self.growth) = (Some(info), None, (self.growth.0.max(growth), growth));
        self.covered.push_back((info, Some(self.written.1)));
    }

    pub(super) fn handle_not_saved(&mut self, retry_at: Option<Instant>) {
        (self.saving, self.retry_at) = (None, retry_at);
    }

    /// Whether the applier may get further entries.
    ///
    /// It waits if the disk falls behind, so that the changes in memory are bounded. A halted one
    /// waits too, because it is going to continue from the newest checkpoint.
    #[inline]
    pub(super) fn permits_execution(&mut self, is_halted: bool, out: &mut Outbox) -> bool {
        let is_saving = self.saving.is_some();
        let waits =
            (is_saving || self.retry_at.is_some() && !is_halted) && (is_halted || self.has_unsaved(UNSAVED_MAX));
        if !std::mem::replace(&mut self.is_waiting, waits) && waits {
            out.counters_mut().waits_for_checkpoints += 1;
        }
        !waits
    }

    /// Lets the journal drop all entries that a checkpoint covers, because it is damaged.
    pub(super) fn release_journal(&mut self) {
        self.covered.iter_mut().for_each(|(_, written)| *written = None);
    }

    /// Returns the checkpoint up to which the journal may now drop its entries, once. It is never
    /// behind `limit`.
    #[inline]
    pub(super) fn compaction(&mut self, limit: LogIndex) -> Option<SnapshotInfo> {
        let mut last = None;
        while let Some(&(info, written)) = self.covered.front().filter(|(info, _)| info.index <= limit) {
            let is_held = self.held.is_some_and(|held| held < info.index);
            let is_kept = written.is_some_and(|written| is_held || !self.has_grown(written, JOURNAL_KEPT));
            if is_kept && self.covered.len() <= COVERED_MAX {
                break;
            }
            last = Some(info);
            self.covered.pop_front();
        }
        last
    }

    /// Whether the tables have `times` the limit of changes in memory.
    fn has_unsaved(&self, times: u64) -> bool {
        self.growth.0 - self.growth.1 >= (self.limits.after_bytes as u64).saturating_mul(times)
    }

    /// Whether the journal has grown by `times` the limit since its total was `earlier`.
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
        Checkpoints::new(&config, None, Growth::default())
    }

    /// Takes the checkpoint after 10 further entries, and returns the index of the compaction.
    fn save(of: &mut Checkpoints) -> Option<LogIndex> {
        of.written.0.entries += 9;
        assert!(!of.is_due(false));
        of.written.0.entries += 1;
        assert!(of.is_due(false));
        of.begin(of.written.0.entries, 1);
        of.handle_saved(of.saving.unwrap(), 0);
        of.compaction(LogIndex::MAX).map(|info| info.index)
    }

    #[test]
    fn the_journal_outlasts_checkpoints_and_a_transfer() {
        let mut of = checkpoints();
        assert!((0..JOURNAL_KEPT).all(|_| save(&mut of).is_none()));
        assert_eq!(save(&mut of), Some(10));
        of.hold(Some(15));
        assert!((JOURNAL_KEPT..COVERED_MAX).all(|_| save(&mut of).is_none()));
        assert_eq!(save(&mut of), Some(20), "the hold has a limit");
        of.hold(None);
        assert_eq!(save(&mut of), Some(of.index() - 80));
    }

    #[test]
    fn execution_waits_only_while_too_many_changes_wait_for_the_disk() {
        let (mut of, mut parts) = (checkpoints(), Parts::new(|_| ()));
        let mut permits = |of: &mut Checkpoints, growth| {
            of.set_growth(growth);
            of.permits_execution(false, &mut parts.out)
        };
        of.begin(1, 1);
        assert_eq!([399, 400].map(|growth| permits(&mut of, growth)), [true, false]);
        of.handle_not_saved(Some(Instant::ZERO));
        assert!(!permits(&mut of, 400) && !of.is_due(true));
        of.tick(Instant::ZERO);
        of.begin(2, 1);
        of.handle_saved(of.saving.unwrap(), 400);
        assert!(permits(&mut of, 0));
    }
}
