//! Tracks the entry on which the service has halted, and the decisions to skip calls
//! (docs/internals/protocol/panics.md).

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::Instant;

use crate::applier::{Halt, Work};
use crate::consensus::Consensus;
use crate::id::LogIndex;
use crate::log::Log;
use crate::log::settings::{SKIPPED_MAX, Settings, Skip};
use crate::message::{Execution, ExecutionReport};
use crate::node::output::Outbox;

/// A verdict normally takes two round trips, so a node only counts as halted after this long.
const VERDICT_TIME_MAX: Duration = Duration::from_secs(1);

/// How often a member repeats its build while the log names several.
const BUILD_REPORT_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct Halts {
    current: Option<Halt>,
    ticks_halted: u32,
    /// The halt that the applier has been told how to leave, and the entry's skip at the time.
    resolved: Option<(Halt, Skip)>,
    /// The skips that the applier was given, while their decisions are still in the log.
    skipped: BTreeMap<LogIndex, Skip>,
    /// The committed skips that leaders have announced, ahead of the entries that decide them.
    expected: BTreeMap<LogIndex, Skip>,
    next_report_at: Instant,
}

impl Halts {
    pub(super) const fn current(&self) -> Option<Halt> {
        self.current
    }

    pub(super) fn set(&mut self, halt: Option<Halt>) {
        self.current = halt;
        self.ticks_halted = 0;
    }

    pub(super) fn tick(&mut self) {
        self.ticks_halted = self.ticks_halted.saturating_add(1);
    }

    pub(super) fn stuck_at(&self, tick: Duration) -> Option<LogIndex> {
        let is_late = tick.saturating_mul(self.ticks_halted) >= VERDICT_TIME_MAX;
        let halt = self.current.filter(|it| it.failure.is_none() || is_late)?;
        Some(halt.index)
    }

    /// Returns the halt, unless the applier is about to leave it.
    #[inline]
    pub(super) fn unresolved(&self, raft: &Consensus) -> Option<Halt> {
        self.current.filter(|halt| {
            // If the log starts after the entry, a later snapshot has already replaced the state.
            halt.index >= raft.log().oldest()
                && self.resolved != Some((*halt, committed_skip(halt.index, raft)))
        })
    }

    /// Returns the committed skip if it gets us past `halt`.
    pub(super) fn resolution(&self, halt: Halt, raft: &Consensus) -> Option<Skip> {
        let skip = committed_skip(halt.index, raft);
        let helps = match halt.failure {
            // The state already rests on the failure of exactly these calls.
            Some(failure) if failure.is_intact => skip.calls() == failure.calls,
            // If we already skipped these parts, another call of the entry caused the panic.
            _ => skip != Skip::default() && self.skipped.get(&halt.index) != Some(&skip),
        };
        helps.then_some(skip)
    }

    /// Like [`resolution`](Self::resolution), but `halt` then counts as resolved.
    pub(super) fn take_resolution(&mut self, halt: Halt, raft: &Consensus) -> Option<Skip> {
        let skip = self.resolution(halt, raft)?;
        self.resolved = Some((halt, skip));
        if halt.is_intact() {
            self.skipped.insert(halt.index, skip);
        }
        Some(skip)
    }

    /// Records that a snapshot is about to end the current halt, if there is one.
    pub(super) fn mark_resolved(&mut self, raft: &Consensus) {
        self.resolved = self
            .current
            .map(|halt| (halt, committed_skip(halt.index, raft)));
    }

    pub(super) fn should_send(
        &mut self,
        now: Instant,
        report: ExecutionReport,
        settings: &Settings,
    ) -> bool {
        let is_urgent =
            report.execution != Execution::Running || !settings.names_build(report.build);
        // After an urgent report, the leader must also learn that it no longer holds.
        let is_due = self.next_report_at == Instant::FAR_FUTURE
            || (settings.builds.len() > 1 && now >= self.next_report_at);
        if is_urgent {
            self.next_report_at = Instant::FAR_FUTURE;
        } else if is_due {
            self.next_report_at = now + BUILD_REPORT_INTERVAL;
        }
        is_urgent || is_due
    }

    #[inline]
    pub(super) fn expects_skips(&self) -> bool {
        !self.expected.is_empty()
    }

    /// Keeps each of these entries from being executed until the decision to skip it is committed
    /// here. A build with a fix wouldn't panic on it, and so wouldn't stop by itself.
    pub(super) fn expect_skips(&mut self, skips: Vec<(LogIndex, Skip)>, dispatched: LogIndex) {
        self.expected = self.expected.split_off(&dispatched.saturating_add(1));
        for (index, parts) in skips {
            // Format 1 has no more than this. In format 2, we'd notice a missed one at its verdict.
            if self.expected.len() < SKIPPED_MAX || self.expected.contains_key(&index) {
                tracing::debug!(
                    skipped = index,
                    "the leader has announced a skipped entry, which waits for its decision"
                );
                let expected = self.expected.entry(index).or_default();
                if !expected.contains(parts) {
                    *expected = parts;
                }
            }
        }
    }

    pub(super) fn forget_expected(&mut self) {
        self.expected.clear();
    }

    /// Whether the entry at `index` has an announced skip that isn't committed here yet.
    pub(super) fn awaits_decision(&self, index: LogIndex, raft: &Consensus) -> bool {
        self.expected.get(&index).is_some_and(|&parts| {
            let mut decided = raft.log().skips(index..=index, raft.commit());
            !decided.any(|(_, skip)| skip.contains(parts))
        })
    }

    /// Tells the applier what to skip at `index`, if anything. Returns `false` while the latest
    /// decision about that entry is uncommitted, or isn't in our log yet.
    pub(super) fn dispatch_skip(
        &mut self,
        index: LogIndex,
        raft: &Consensus,
        out: &mut Outbox,
    ) -> bool {
        let parts = committed_skip(index, raft);
        if parts != raft.log().skip_at(index, LogIndex::MAX) {
            guard!("skip-not-committed");
            return false;
        }
        if guard!("skip-not-received", self.awaits_decision(index, raft)) {
            return false;
        }

        if parts != Skip::default() {
            self.skipped.insert(index, parts);
            out.apply(Work::Skip(index, parts));
        }
        true
    }

    /// Whether our state is that of a replica that has skipped `parts` at `index`. Such a replica
    /// takes no snapshot between an entry and the decision about it.
    fn has_obeyed(&self, index: LogIndex, parts: Skip, log: &Log) -> bool {
        // A later decision on the same entry replaces this one.
        let is_final = |skip: &Skip| *skip == log.skip_at(index, LogIndex::MAX);
        let skipped = self.skipped.get(&index);
        skipped.is_some_and(|it| it.contains(parts) || is_final(it))
    }

    /// Whether no decision that is still ahead of us will reject our state at `applied`.
    pub(super) fn has_obeyed_all(&self, applied: LogIndex, log: &Log) -> bool {
        let mut decisions = log.later_decisions(applied);
        decisions.all(|(index, parts)| self.has_obeyed(index, parts, log))
    }

    /// Returns an entry that we haven't skipped as the settings entry at `index` demands.
    pub(super) fn find_disobeyed(&mut self, index: LogIndex, log: &Log) -> Option<LogIndex> {
        while let Some(oldest) = self.skipped.first_entry()
            && log.skip_at(*oldest.key(), LogIndex::MAX) == Skip::default()
        {
            oldest.remove();
        }

        let previous = log.settings_at(index - 1);
        let mut skips = log.settings_at(index).skipped.iter();
        let disobeyed = skips.find(|&(&entry, &parts)| {
            previous.skip_at(entry) != parts && !self.has_obeyed(entry, parts, log)
        });
        disobeyed.map(|(entry, _)| *entry)
    }
}

fn committed_skip(index: LogIndex, raft: &Consensus) -> Skip {
    raft.log().skip_at(index, raft.commit())
}
