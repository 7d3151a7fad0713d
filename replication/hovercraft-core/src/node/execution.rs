//! Hands committed entries to the applier (protocol.md §5.7).

use std::collections::BTreeSet;

use super::Node;
use super::output::StopReason;
use crate::applier::{Committed, Halt, Work};
use crate::entry::EntryKind;
use crate::id::LogIndex;

/// How far this node has executed its log.
#[derive(Debug)]
pub(super) struct Execution {
    /// Highest index that the applier was given.
    pub(super) dispatched: LogIndex,
    /// Highest index that the applier has executed.
    pub(super) applied: LogIndex,
    /// Highest index that was in the log before this process started and has not been replaced.
    /// Such an entry is executed without an answer.
    pub(super) restored: LogIndex,
    /// Highest index that the applier was ever given.
    pub(super) reached: LogIndex,
    /// The entry on which the service has panicked here.
    pub(super) halted: Option<LogIndex>,
    /// Whether a replica may have answered the request of that entry before a timer has panicked.
    pub(super) may_be_answered: bool,
    /// The entry on which the service had panicked before its state was restored, and whether its
    /// request was spared.
    pub(super) revived: Option<(LogIndex, bool)>,
    /// Entries that the applier was told to skip.
    pub(super) skipped: BTreeSet<LogIndex>,
}

impl Node {
    /// Gives the applier the entries that are committed and persisted, in order. At most a window
    /// of them may be unapplied, so that a slow service does not accumulate work without bound.
    pub(super) fn dispatch(&mut self) {
        if self.diverged_at().is_some() || !self.may_execute() {
            return;
        }
        let ahead_max = self.config.limits.window_entries_max as u64;
        let applicable = self.consensus.applicable().min(self.execution.applied + ahead_max);
        while self.execution.dispatched < applicable {
            let index = self.execution.dispatched + 1;
            let log = self.consensus.log();
            let record = log.get(index).expect("the log keeps entries until they are applied");
            let replayed = index <= self.execution.restored && !mutated!(ReplaysAnswered);
            let committed = Committed { index, entry: record.entry, body: record.body.clone(), replayed };
            if record.entry.kind == EntryKind::Settings
                && !(self.can_execute(log.settings_at(index).service_version) && self.agrees_with_skips(index))
            {
                return;
            }
            let log = self.consensus.log();
            if !log.settings().skipped.is_empty() {
                if log.settings_at(self.consensus.commit()).skips(index) {
                    self.execution.skipped.insert(index);
                    let is_spared = log.settings_at(self.consensus.commit()).spared.contains(&index);
                    self.outbox.apply(if is_spared { Work::SkipCallbacks(index) } else { Work::Skip(index) });
                } else if log.settings().skips(index) {
                    return; // The decision to skip this entry is not committed yet.
                }
            }
            #[cfg(feature = "mutations")]
            let committed = self.mutate_dispatch(committed, applicable);
            self.execution.dispatched = index;
            let is_new = index > self.execution.reached;
            self.execution.reached = self.execution.reached.max(index);
            if committed.entry.replier == self.config.me.node() && !replayed && is_new {
                self.following.owe_reply(index);
                if let Some(seen) = self.return_paths.take(index, &committed.entry.request) {
                    self.outbox.apply(Work::AnswerAt(index, seen));
                }
                self.counters.replies_assigned += 1;
            }
            let begins_period = self.divergence.begins_period(committed.entry.time);
            self.outbox.apply(Work::Apply(committed));
            // The other members have long forgotten their hashes of replayed entries.
            if begins_period && !replayed {
                self.request_checkpoint();
            }
        }
    }

    /// Handles the applier's report that the service has panicked on an entry, or that its state
    /// was restored since then.
    ///
    /// The node goes on to vote and to store entries. Otherwise no leader could order that the
    /// entry is skipped, because the service panics on every replica (protocol.md §7.9).
    pub fn handle_halted(&mut self, halt: Option<Halt>) {
        let index = halt.map(|halt| halt.index);
        self.execution.may_be_answered = halt.is_some_and(|halt| halt.is_in_timer && self.config.has_partitions);
        if self.is_stopped || index == self.execution.halted {
            return;
        }
        self.execution.halted = index;
        self.is_unsettled = true;
        if index.is_some() {
            self.counters.halts += 1;
            self.snapshots.forget_taking();
        }
    }

    /// Returns the index of a skipped entry, and whether the committed settings still execute its
    /// request. [`Execution::revived`] stores this pair.
    pub(super) fn skip_decision(&self, at: LogIndex) -> (LogIndex, bool) {
        (at, self.consensus.log().settings_at(self.consensus.commit()).spared.contains(&at))
    }

    /// Whether the applier executes entries. If the service has panicked on an entry that is
    /// skipped now, its state is restored first.
    fn may_execute(&mut self) -> bool {
        let log = self.consensus.log();
        // If the log begins after the entry, a snapshot from behind it has replaced the state.
        let is_open = |at: &LogIndex| *at >= log.first() && self.execution.revived != Some(self.skip_decision(*at));
        let Some(at) = self.execution.halted.filter(is_open) else { return true };
        if !log.settings_at(self.consensus.commit()).skips(at) {
            return false;
        }
        let snapshot = self.snapshots().filter(|info| info.index < at && info.index + 1 >= log.first()).last();
        if snapshot.is_none() && log.first() > 1 {
            self.stop(StopReason::CannotSkip { index: at });
            return false;
        }
        tracing::info!(node = %self.config.me.node(), skipped = at, "the service starts again and skips an entry");
        self.execution.revived = Some(self.skip_decision(at));
        let execution = &mut self.execution;
        execution.restored = execution.restored.max(execution.applied);
        execution.dispatched = snapshot.map_or(0, |info| info.index);
        self.outbox.apply(Work::Reset);
        if let Some(info) = snapshot {
            self.install(info);
        }
        true
    }

    /// Whether this node has executed no entry that the settings at `index` begin to skip. If it
    /// has, it stops, because its state differs from that of the others.
    fn agrees_with_skips(&mut self, index: LogIndex) -> bool {
        let log = self.consensus.log();
        let before = log.settings_at(index - 1);
        let begins = log
            .settings_at(index)
            .skipped
            .iter()
            .find(|skipped| !before.skips(**skipped) && !self.execution.skipped.contains(skipped));
        let Some(executed) = begins.copied() else { return true };
        if executed > self.execution.applied {
            // The applier has the entry, and has not reported yet whether the service panics on it.
            return false;
        }
        self.stop(StopReason::HasExecuted { index: executed });
        false
    }

    /// Deliberate mistakes on the way to the applier.
    #[cfg(feature = "mutations")]
    fn mutate_dispatch(&self, mut committed: Committed, applicable: LogIndex) -> Committed {
        let me = self.config.me.node();
        if mutated!(ReplierRechosen)
            && self.leading.as_ref().is_some_and(|leading| !leading.is_in_step(committed.entry.replier))
        {
            committed.entry.replier = me;
        }
        if mutated!(ReadBeforeItsPlace) {
            let log = self.consensus.log();
            let swaps = |index: LogIndex| {
                let (Some(one), Some(two)) = (log.get(index), log.get(index + 1)) else { return false };
                index < applicable
                    && one.entry.kind == EntryKind::Request
                    && !one.entry.read_only
                    && two.entry.read_only
                    && two.entry.replier == me
            };
            let place = match committed.index {
                index if swaps(index) => index + 1,
                index if swaps(index - 1) => index - 1,
                index => index,
            };
            if let Some(record) = log.get(place) {
                let time = committed.entry.time;
                committed.entry = crate::entry::Entry { time, ..record.entry };
                committed.body = record.body.clone();
            }
        }
        committed
    }
}
