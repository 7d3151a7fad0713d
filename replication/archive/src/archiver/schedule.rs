//! Decides when to take a new base.

use std::time::Duration;

use hovercraft_core::{Instant, LogIndex, UnixTime};
use hovercraft_storage::backups::Backup;

use super::ArchiverConfig;
use super::tail::Tail;
use crate::History;
use crate::history::written_at;

const BACKOFF_FACTOR_MAX: u32 = 64;
/// A base that hangs is overdue after one base interval, but within these limits.
const OVERDUE_AFTER_MIN: Duration = Duration::from_secs(10);
const OVERDUE_AFTER_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub(super) struct Schedule {
    /// The newest base, unless a gap separates it from the tail.
    base: Option<Base>,
    /// Where the tail started. There are no gaps after this entry.
    start: LogIndex,
    bytes_since_base: u64,
    base_min: LogIndex,
    due_since: Option<Instant>,
    failures: u32,
    retry_at: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Base {
    index: LogIndex,
    len: u64,
    time: UnixTime,
    known_since: Instant,
    /// The time that earlier processes have archived after this base without replacing it.
    inherited_span: Duration,
}

impl Schedule {
    pub(super) fn new(now: Instant, history: &History, tail: &Tail) -> Self {
        let start = tail.last_fetched();
        let newest = history
            .bases()
            .last()
            .filter(|base| history.last_reachable_from(base.info.index) >= start);
        let base = newest.map(|base| Base {
            index: base.info.index,
            len: base.info.len,
            time: written_at(base).unwrap_or(UnixTime::EPOCH),
            inherited_span: written_at(base).map_or(Duration::ZERO, |time| tail.time().since(time)),
            known_since: now,
        });
        let bytes_since_base = base.map_or(0, |base| history.bytes_after(base.index));

        Self {
            base,
            start,
            bytes_since_base,
            base_min: 0,
            due_since: None,
            failures: 0,
            retry_at: Instant::ZERO,
        }
    }

    pub(super) fn has_base(&self) -> bool {
        self.base.is_some()
    }

    pub(super) fn base_index(&self) -> Option<LogIndex> {
        self.base.map(|base| base.index)
    }

    pub(super) fn discard_base(&mut self, start: LogIndex) {
        self.base = None;
        self.start = start;
    }

    pub(super) fn add_bytes(&mut self, len: usize) {
        self.bytes_since_base += len as u64;
    }

    pub(super) fn raise_base_min(&mut self, index: LogIndex) {
        self.base_min = self.base_min.max(index);
    }

    /// Records that a base is due, and returns since when.
    pub(super) fn mark_due(&mut self, now: Instant) -> Instant {
        *self.due_since.get_or_insert(now)
    }

    pub(super) fn is_overdue(&self, now: Instant, config: &ArchiverConfig) -> bool {
        let limit = config
            .base_interval
            .clamp(OVERDUE_AFTER_MIN, OVERDUE_AFTER_MAX);
        // A process that dies during every base never records a failure.
        let was_overdue = self
            .base
            .is_some_and(|base| base.inherited_span >= config.base_interval + limit);
        self.due_since
            .is_some_and(|since| was_overdue || self.failures > 0 || now.since(since) >= limit)
    }

    pub(super) fn is_backing_off(&self, now: Instant) -> bool {
        now < self.retry_at
    }

    pub(super) fn end_backoff(&mut self) {
        self.retry_at = Instant::ZERO;
    }

    pub(super) fn reason_for_new_base(
        &self,
        now: Instant,
        tail: &Tail,
        config: &ArchiverConfig,
    ) -> Option<&'static str> {
        let Some(base) = self.base else {
            return Some("the newest entries have no base");
        };

        // The entries' times survive our restarts, but they stand still in an idle cluster, and may
        // be set back.
        let age = tail
            .time()
            .since(base.time)
            .max(now.since(base.known_since));
        if base.index < self.base_min {
            Some("the version has changed, or the replicas have diverged")
        } else if self.bytes_since_base > base.len.max(config.base_bytes_min) {
            Some("the entries since the last base have outgrown it")
        } else if tail.last_fetched() > base.index
            && (age >= config.base_interval || self.due_since.is_some())
        {
            Some("the last base is old")
        } else {
            None
        }
    }

    /// Records a new base, unless it predates the tail, which can happen with a resumed download.
    pub(super) fn record_success(&mut self, now: Instant, backup: &Backup, tail: &Tail) {
        self.failures = 0;
        if backup.info.index < self.start {
            return;
        }

        // Our clock may be behind the cluster's.
        let written = written_at(backup).unwrap_or(UnixTime::EPOCH);
        self.base = Some(Base {
            index: backup.info.index,
            len: backup.info.len,
            time: written.max(tail.time()),
            inherited_span: Duration::ZERO,
            known_since: now,
        });
        self.due_since = None;
        self.bytes_since_base = 0;
    }

    /// Delays the next attempt exponentially, because each one costs the leader a snapshot.
    pub(super) fn record_failure(&mut self, now: Instant, first_backoff: Duration) {
        let factor = 2u32.saturating_pow(self.failures).min(BACKOFF_FACTOR_MAX);
        self.retry_at = now + first_backoff * factor;
        self.failures = self.failures.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Fixture;

    #[test]
    fn a_base_is_overdue_if_it_hangs_or_earlier_processes_have_not_finished_it() {
        let fixture = Fixture::new();
        fixture.base(5);
        let config = ArchiverConfig::keeping(Duration::from_secs(10));
        for (last, is_overdue_at_start) in [(24, false), (25, true)] {
            fixture.segment(6, last);
            let archive = fixture.archive();
            let history = &archive.histories()[0];
            let tail = Tail::new(history, last, 1, fixture.clock_at(last));

            let mut schedule = Schedule::new(Instant::ZERO, history, &tail);
            let due = schedule.mark_due(Instant::ZERO);
            assert_eq!(schedule.is_overdue(due, &config), is_overdue_at_start);
            assert!(schedule.is_overdue(due + config.base_interval, &config));
        }
    }
}
