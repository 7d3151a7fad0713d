//! Cache of entries that were read back from the journal, because the log in memory no longer has
//! them (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).
//!
//! A lookup that misses queues a read request (a *wish*), for which the node reads a *run* of
//! consecutive entries. The caller tries again when the read has completed. Lookups need only a
//! shared reference, because all parts of a node see the log that way.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use super::{LogRecord, Retention};
use crate::id::LogIndex;
use crate::log::entry::ENTRY_LEN;

/// Maximum number of pending requests to read from the journal. Further requests are dropped, and
/// made again after the next read.
const WISHES_MAX: usize = 16;

/// Maximum number of cached runs of consecutive entries: two for the node itself and for each
/// follower, and some to spare.
pub(crate) const RUNS_MAX: usize = 32;

/// Number of runs of consecutive entries that stay cached however large their bodies are.
const RUNS_MIN: usize = 4;

/// Maximum size in bytes of one cached run of consecutive log entries, including their request
/// bodies. The run's last entry is not counted.
const RUN_BYTES_MAX: usize = 256 << 10;

/// The runs of consecutive entries that were recently read from the journal, and the pending
/// requests to read more.
#[derive(Debug, Default)]
pub(super) struct ReadCache {
    runs: Vec<Run>,
    wishes: RefCell<VecDeque<LogIndex>>,
    /// Number of cache accesses so far. It serves as the logical clock for evicting the least
    /// recently used range of log entries.
    uses: Cell<u64>,
}

#[derive(Debug)]
struct Run {
    first: LogIndex,
    records: Vec<LogRecord>,
    bytes: usize,
    used: Cell<u64>,
}

impl Run {
    fn end(&self) -> LogIndex {
        self.first + self.records.len() as u64
    }
}

/// The length in bytes of one read from the journal, for a log with these limits.
pub(crate) fn run_bytes(retention: &Retention) -> usize {
    let kept = retention
        .bytes_max
        .min(retention.entries_max.saturating_mul(ENTRY_LEN));
    (kept / 8).min(RUN_BYTES_MAX)
}

impl ReadCache {
    /// Returns the cached entry at `index`, or requests a read of it and returns `None`. A hit in
    /// the middle of a run prefetches the next run, so that a sequential reader does not wait for
    /// the disk.
    pub(super) fn get(&self, index: LogIndex) -> Option<&LogRecord> {
        let Some(run) = self.run_of(index) else {
            self.wish(index);
            return None;
        };
        run.used.set(self.uses.replace(self.uses.get() + 1));
        let at = (index - run.first) as usize;
        if at > 0 && at == run.records.len() / 2 {
            self.wish(run.end());
        }
        run.records.get(at)
    }

    /// Returns the cached entry at `index`, and requests no read.
    pub(super) fn peek(&self, index: LogIndex) -> Option<&LogRecord> {
        self.run_of(index)
            .map(|run| &run.records[(index - run.first) as usize])
    }

    /// Whether the queue of requests to read from the journal is full, so that a further request
    /// would be dropped.
    pub(super) fn is_full(&self) -> bool {
        self.wishes.borrow().len() >= WISHES_MAX
    }

    pub(super) fn has_wishes(&self) -> bool {
        !self.wishes.borrow().is_empty()
    }

    /// Dequeues the index of the next log entry to read from disk, oldest request first. Discards
    /// the indices that have been cached in the meantime, and those for which `is_readable` returns
    /// false.
    pub(super) fn take_wish(&mut self, is_readable: impl Fn(LogIndex) -> bool) -> Option<LogIndex> {
        while let Some(index) = self.wishes.get_mut().pop_front() {
            if is_readable(index) && self.run_of(index).is_none() {
                return Some(index);
            }
        }
        None
    }

    /// Caches a run of consecutive entries that starts at `first`, and evicts the least recently
    /// used runs if necessary.
    pub(super) fn insert(&mut self, first: LogIndex, records: Vec<LogRecord>) {
        let bytes = records.iter().map(LogRecord::bytes).sum();
        self.runs
            .sort_by_key(|run| std::cmp::Reverse(run.used.get()));
        self.runs.insert(
            0,
            Run {
                first,
                records,
                bytes,
                used: Cell::new(self.uses.replace(self.uses.get() + 1)),
            },
        );
        let mut total = 0;
        let fit = self.runs.iter().take_while(|run| {
            total += run.bytes;
            total <= RUNS_MAX * RUN_BYTES_MAX
        });
        self.runs.truncate(fit.count().clamp(RUNS_MIN, RUNS_MAX));
    }

    /// Empties the cache if it was not used since the last call. `uses_before` keeps the use count
    /// between calls.
    pub(super) fn drop_if_idle(&mut self, uses_before: &mut u64) {
        if std::mem::replace(uses_before, self.uses.get()) == self.uses.get() {
            self.runs = Vec::new();
        }
    }

    /// Number of cached runs of consecutive entries.
    pub(super) fn len(&self) -> usize {
        self.runs.len()
    }

    fn run_of(&self, index: LogIndex) -> Option<&Run> {
        self.runs
            .iter()
            .find(|run| (run.first..run.end()).contains(&index))
    }

    fn wish(&self, index: LogIndex) {
        let mut wishes = self.wishes.borrow_mut();
        if wishes.len() < WISHES_MAX && !wishes.contains(&index) {
            wishes.push_back(index);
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
                at: Instant::ZERO
            };
            count
        ]
    }

    #[test]
    fn a_miss_and_the_middle_of_a_run_leave_a_wish() {
        let mut read_cache = ReadCache::default();
        assert!(read_cache.get(5).is_none() && read_cache.get(6).is_none());
        assert_eq!(read_cache.take_wish(|_| true), Some(5));
        read_cache.insert(5, run(4, 0));
        assert!(read_cache.get(6).is_some());
        assert_eq!(
            read_cache.take_wish(|_| true),
            None,
            "the run has fulfilled the second wish"
        );
        assert!(read_cache.get(7).is_some());
        assert_eq!(read_cache.take_wish(|_| true), Some(9));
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
