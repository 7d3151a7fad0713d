//! Cache of log entries read back from the WAL.
//!
//! A miss queues a read of a *run* of consecutive entries, and the caller retries later.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use super::{LogRecord, Retention};
use crate::id::LogIndex;
use crate::log::entry::ENTRY_LEN;

/// Reads beyond this limit are dropped, and requested again after the next one completes.
const PENDING_MAX: usize = 16;

/// Two runs each for this node and every follower, plus some slack.
pub(crate) const RUNS_MAX: usize = 32;

/// This many runs stay cached regardless of their size.
const RUNS_MIN: usize = 4;

/// Size limit of a run including bodies, not counting its last entry.
const RUN_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct ReadCache {
    runs: Vec<Run>,
    pending: RefCell<VecDeque<LogIndex>>,
    /// Access count, used as the clock for LRU eviction.
    use_count: Cell<u64>,
}

#[derive(Debug)]
struct Run {
    first: LogIndex,
    records: Vec<LogRecord>,
    bytes: usize,
    last_used: Cell<u64>,
}

impl Run {
    fn end(&self) -> LogIndex {
        self.first + self.records.len() as u64
    }
}

pub(crate) fn run_bytes(retention: &Retention) -> usize {
    let retained_bytes = retention
        .bytes_max
        .min(retention.entries_max.saturating_mul(ENTRY_LEN));
    (retained_bytes / 8).min(RUN_BYTES_MAX)
}

impl ReadCache {
    /// Queues a read on a miss. A hit in the middle of a run prefetches the next, so sequential
    /// readers don't stall.
    pub(super) fn get(&self, index: LogIndex) -> Option<&LogRecord> {
        let Some(run) = self.run_containing(index) else {
            self.request_read(index);
            return None;
        };
        run.last_used.set(self.record_use());

        let offset = (index - run.first) as usize;
        if offset > 0 && offset == run.records.len() / 2 {
            self.request_read(run.end());
        }
        run.records.get(offset)
    }

    pub(super) fn peek(&self, index: LogIndex) -> Option<&LogRecord> {
        self.run_containing(index)
            .map(|run| &run.records[(index - run.first) as usize])
    }

    pub(super) fn is_full(&self) -> bool {
        self.pending.borrow().len() >= PENDING_MAX
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.borrow().is_empty()
    }

    pub(super) fn pop_pending(
        &mut self,
        is_readable: impl Fn(LogIndex) -> bool,
    ) -> Option<LogIndex> {
        while let Some(index) = self.pending.get_mut().pop_front() {
            if is_readable(index) && self.run_containing(index).is_none() {
                return Some(index);
            }
        }
        None
    }

    /// Caches a run starting at `first`, evicting the least recently used runs if necessary.
    pub(super) fn insert(&mut self, first: LogIndex, records: Vec<LogRecord>) {
        let run = Run {
            first,
            bytes: records.iter().map(LogRecord::bytes).sum(),
            records,
            last_used: Cell::new(self.record_use()),
        };
        self.runs
            .sort_by_key(|run| std::cmp::Reverse(run.last_used.get()));
        self.runs.insert(0, run);

        let mut total_bytes = 0;
        let within_budget = self
            .runs
            .iter()
            .take_while(|run| {
                total_bytes += run.bytes;
                total_bytes <= RUNS_MAX * RUN_BYTES_MAX
            })
            .count();
        self.runs.truncate(within_budget.clamp(RUNS_MIN, RUNS_MAX));
    }

    pub(super) fn drop_if_idle(&mut self, last_use_count: &mut u64) {
        let use_count = self.use_count.get();
        let is_idle = *last_use_count == use_count;
        *last_use_count = use_count;
        if is_idle {
            self.runs = Vec::new();
        }
    }

    pub(super) fn len(&self) -> usize {
        self.runs.len()
    }

    fn run_containing(&self, index: LogIndex) -> Option<&Run> {
        self.runs
            .iter()
            .find(|run| (run.first..run.end()).contains(&index))
    }

    fn record_use(&self) -> u64 {
        self.use_count.replace(self.use_count.get() + 1)
    }

    fn request_read(&self, index: LogIndex) {
        let mut pending = self.pending.borrow_mut();
        if pending.len() < PENDING_MAX && !pending.contains(&index) {
            pending.push_back(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use r2p2::Instant;

    use super::*;
    use crate::log::entry::Entry;

    fn run(count: usize, body_len: usize) -> Vec<LogRecord> {
        vec![
            LogRecord {
                term: 1,
                entry: Entry::term_start(),
                body: vec![0; body_len].into(),
                arrived_at: Instant::ZERO
            };
            count
        ]
    }

    #[test]
    fn a_miss_and_the_middle_of_a_run_leave_a_pending_read() {
        let mut read_cache = ReadCache::default();
        assert!(read_cache.get(5).is_none() && read_cache.get(6).is_none());
        assert_eq!(read_cache.pop_pending(|_| true), Some(5));
        read_cache.insert(5, run(4, 0));
        assert!(read_cache.get(6).is_some());
        assert_eq!(
            read_cache.pop_pending(|_| true),
            None,
            "the run covers the second miss"
        );

        assert!(read_cache.get(7).is_some());
        assert_eq!(read_cache.pop_pending(|_| true), Some(9));
    }

    #[test]
    fn the_runs_that_were_used_last_stay_within_both_limits() {
        for (body_len, kept) in [
            (0, RUNS_MAX),
            (4 * RUN_BYTES_MAX - ENTRY_LEN, RUNS_MAX / 4),
            (8 << 20, RUNS_MIN),
        ] {
            let mut read_cache = ReadCache::default();
            let records = run(1, body_len);
            for first in 1..100 {
                read_cache.insert(first, records.clone());
                assert!(read_cache.get(1).is_some());
            }
            assert_eq!(read_cache.len(), kept);
        }
    }
}
