//! I/O statistics for a durable node's tables.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use hovercraft_core::storage::DiskSpace;
use hovercraft_platform::{machine, thread};
use r2p2::Instant;
use r2p2_udp::Clock;

use crate::metrics::TableCounters;

/// No disk completes a read faster than this.
const SLOW_READ: Duration = Duration::from_micros(40);
/// How many reads a thread examines after a slow one; see [`Activity::time_read`].
const EXAMINED_READS: u32 = 256;
/// How long after a miss the node still expects more.
const MISS_PERIOD: Duration = Duration::from_secs(1);
/// The CPU time of handing one read to another thread. A miss pays for as many prefetches as fit
/// into its wait, so the tables stay cold exactly while prefetching saves more than it costs.
const PREFETCH_COST: Duration = Duration::from_micros(20);
/// A miss counts as at most this long. The rest is spent queueing, which prefetching can't avoid.
const MISS_WAIT_MAX: Duration = Duration::from_millis(1);
/// After this many cached reads in a row, the tables are warm however many misses came before.
const COLD_READS_MAX: u64 = 4096;

thread_local! {
    static EXAMINED_READS_LEFT: Cell<u32> = const { Cell::new(EXAMINED_READS) };
    /// Whether this thread executes the log, so that all requests wait while it does.
    static IS_EXECUTING: Cell<bool> = const { Cell::new(false) };
}

/// I/O statistics and the cache sizes, shared by all files and threads of a node's tables.
#[derive(Debug)]
pub struct Activity {
    clock: Clock,
    /// In nanoseconds of `clock`, or 0 if no read has waited yet.
    last_miss_at: AtomicU64,
    /// The value of `reads` at which the misses so far no longer pay for prefetching.
    cold_until_read: AtomicU64,
    cache_bytes: u64,
    warm_up_bytes_max: u64,
    warm_up_bytes: AtomicU64,
    reads_begun: AtomicU64,
    reads: AtomicU64,
    /// The total wait of all threads.
    miss_us: AtomicU64,
    slow_reads: AtomicU64,
    execution_wait_us: AtomicU64,
    unprefetched_wait_us: AtomicU64,
    prefetches: AtomicU64,
    prefetches_dropped: AtomicU64,
    bytes_written: AtomicU64,
    waits_for_space: AtomicU64,
    working_space: Mutex<WorkingSpace>,
}

/// The kind of read that a thread waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    /// It was started ahead of time, so other reads are in flight too.
    Prefetched,
    /// It starts only now that its result is needed.
    OnDemand,
}

/// The counts at the last call of [`Activity::wait_since`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SeenReads {
    begun: u64,
    finished: u64,
    miss_us: u64,
}

/// Disk space used by running checkpoints and merges, in bytes.
#[derive(Debug, Default)]
struct WorkingSpace {
    current: u64,
    /// The peak since the disk was last measured.
    peak: u64,
}

impl Default for Activity {
    fn default() -> Self {
        const TOOL_CACHE_BYTES: u64 = 8 << 20;
        Self::new(TOOL_CACHE_BYTES)
    }
}

impl Activity {
    pub(super) fn new(cache_bytes: u64) -> Self {
        Self {
            clock: Clock::new(),
            last_miss_at: AtomicU64::new(0),
            cold_until_read: AtomicU64::new(0),
            cache_bytes,
            // The other half is for the process itself, and for whatever else the machine runs.
            warm_up_bytes_max: machine::memory().unwrap_or(0) / 2,
            warm_up_bytes: AtomicU64::new(0),
            reads_begun: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            miss_us: AtomicU64::new(0),
            slow_reads: AtomicU64::new(0),
            execution_wait_us: AtomicU64::new(0),
            unprefetched_wait_us: AtomicU64::new(0),
            prefetches: AtomicU64::new(0),
            prefetches_dropped: AtomicU64::new(0),
            bytes_written: AtomicU64::new(0),
            waits_for_space: AtomicU64::new(0),
            working_space: Mutex::default(),
        }
    }

    /// Replaces the default of [`warm_up_bytes_max`](Self::warm_up_bytes_max).
    #[must_use]
    pub fn with_warm_up_bytes_max(mut self, bytes: u64) -> Self {
        self.warm_up_bytes_max = bytes;
        self
    }

    /// Counts the calling thread's waits for table reads as waits of execution from now on.
    pub fn mark_execution_thread() {
        IS_EXECUTING.set(true);
    }

    /// Calls `read`, and returns its result and whether it waited for the disk.
    ///
    /// A cached read is slow too if its row is large, or if its thread is preempted or waits for a
    /// lock. Mistaking that for a disk read would start the reader threads, which then cause even
    /// more of both. So the system must also have counted a disk read. Finding that out takes
    /// system calls, which only the reads after a slow one make.
    ///
    /// `counts_blocks_read` says whether the file system
    /// [is known to count them](hovercraft_platform::file::counts_blocks_read).
    pub fn time_read<T>(&self, counts_blocks_read: bool, read: impl FnOnce() -> T) -> (T, bool) {
        let examined_left = EXAMINED_READS_LEFT.get();
        let count_waits = if counts_blocks_read {
            thread::own_blocks_read
        } else {
            // This includes waits for a lock. Some sandboxes always report 0.
            || thread::own_voluntary_switches().filter(|switches| *switches > 0)
        };
        let waits_before = (examined_left > 0).then(count_waits);

        self.reads_begun.fetch_add(1, Ordering::Relaxed);
        let started_at = self.clock.now();
        let result = read();
        let now = self.clock.now();
        self.reads.fetch_add(1, Ordering::Relaxed);

        let elapsed = now.since(started_at);
        if elapsed < SLOW_READ {
            EXAMINED_READS_LEFT.set(examined_left.saturating_sub(1));
            return (result, false);
        }
        EXAMINED_READS_LEFT.set(EXAMINED_READS);

        // On a system that counts nothing, every slow read is a miss.
        let is_miss =
            waits_before.is_some_and(|before| before.is_none() || before != count_waits());
        if is_miss {
            self.count_miss(now, elapsed);
        }
        (result, is_miss)
    }

    fn count_miss(&self, now: Instant, wait: Duration) {
        self.slow_reads.fetch_add(1, Ordering::Relaxed);
        self.last_miss_at.store(now.as_nanos(), Ordering::Relaxed);
        self.miss_us
            .fetch_add(wait.as_micros() as u64, Ordering::Relaxed);
        self.count_execution_wait(Wait::OnDemand, wait);

        // Concurrent misses may overwrite each other's update, which does no harm to an estimate.
        let reads = self.reads.load(Ordering::Relaxed);
        let left = self
            .cold_until_read
            .load(Ordering::Relaxed)
            .saturating_sub(reads);
        let earned = wait.min(MISS_WAIT_MAX).div_duration_f64(PREFETCH_COST) as u64;
        self.cold_until_read
            .store(reads + COLD_READS_MAX.min(left + earned), Ordering::Relaxed);
    }

    /// Calls `wait`, and counts all of its time as waiting for the disk if it is slow.
    ///
    /// Unlike [`time_read`](Self::time_read), this never makes the tables cold, because `wait` may
    /// be waiting for a thread that was only preempted.
    pub fn time_wait<T>(&self, kind: Wait, wait: impl FnOnce() -> T) -> T {
        // Any reads within `wait` must not be counted twice.
        let is_executing = IS_EXECUTING.replace(false);
        let started_at = self.clock.now();
        let result = wait();
        let elapsed = self.clock.now().since(started_at);
        IS_EXECUTING.set(is_executing);

        if elapsed >= SLOW_READ {
            self.count_execution_wait(kind, elapsed);
        }
        result
    }

    fn count_execution_wait(&self, kind: Wait, elapsed: Duration) {
        if !IS_EXECUTING.get() {
            return;
        }
        let micros = elapsed.as_micros() as u64;
        self.execution_wait_us.fetch_add(micros, Ordering::Relaxed);
        if kind == Wait::OnDemand {
            self.unprefetched_wait_us
                .fetch_add(micros, Ordering::Relaxed);
        }
    }

    /// Returns for how long threads have waited for the disk since the last call with `seen`, or
    /// [`Duration::MAX`] if a read has been hanging all that time.
    pub(crate) fn wait_since(&self, seen: &mut SeenReads) -> Duration {
        let now = SeenReads {
            finished: self.reads.load(Ordering::Relaxed),
            begun: self.reads_begun.load(Ordering::Relaxed),
            miss_us: self.miss_us.load(Ordering::Relaxed),
        };
        let before = std::mem::replace(seen, now);
        if before.begun > now.finished {
            Duration::MAX
        } else {
            Duration::from_micros(now.miss_us - before.miss_us)
        }
    }

    /// Returns whether enough reads wait for the disk to make prefetching worthwhile.
    pub fn is_cold(&self) -> bool {
        self.reads.load(Ordering::Relaxed) < self.cold_until_read.load(Ordering::Relaxed)
            && self.has_recent_miss()
    }

    /// Returns whether any read has waited for the disk in the last second.
    pub fn has_recent_miss(&self) -> bool {
        match self.last_miss_at.load(Ordering::Relaxed) {
            0 => false,
            at => self.clock.now() < Instant::from_nanos(at) + MISS_PERIOD,
        }
    }

    /// The capacity of the cache for the files' blocks.
    pub fn block_cache_bytes(&self) -> u64 {
        self.cache_bytes - self.row_cache_bytes()
    }

    /// The capacity of the cache for the rows of the latest checkpoints.
    pub fn row_cache_bytes(&self) -> u64 {
        self.cache_bytes / 4
    }

    /// Returns how many bytes a starting engine may read into the page cache: half of the memory.
    pub fn warm_up_bytes_max(&self) -> u64 {
        self.warm_up_bytes_max
    }

    /// Counts bytes that were read to fill the page cache.
    pub fn count_warm_up(&self, bytes: u64) {
        self.warm_up_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts a prefetch as either queued or dropped.
    pub fn count_prefetch(&self, is_queued: bool) {
        let counter = if is_queued {
            &self.prefetches
        } else {
            &self.prefetches_dropped
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts bytes written to a file.
    pub fn count_written(&self, bytes: u64) {
        self.bytes_written.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Records that an engine's working space changed from `before` to `after` bytes.
    ///
    /// Engines report growth before writing, and shrinkage after deleting.
    pub fn replace_working_space(&self, before: u64, after: u64) {
        let mut working = self
            .working_space
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        working.current = working.current - before + after;
        working.peak = working.peak.max(working.current);
    }

    /// Returns `measured` with the working space counted as available, up to the size of the floor.
    ///
    /// The measurement must have been taken since the previous call. This uses the peak since then,
    /// because a merge may have ended just after the measurement.
    pub fn with_working_space(&self, measured: DiskSpace) -> DiskSpace {
        let mut working = self
            .working_space
            .lock()
            .unwrap_or_else(PoisonError::into_inner);

        let used = working.peak.min(measured.floor());
        working.peak = working.current;
        DiskSpace {
            available: measured.available.saturating_add(used),
            ..measured
        }
    }

    /// Counts a write that was postponed for lack of disk space.
    pub fn count_full_disk(&self) {
        self.waits_for_space.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the statistics so far.
    pub fn counters(&self) -> TableCounters {
        let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        TableCounters {
            reads: value(&self.reads),
            slow_reads: value(&self.slow_reads),
            execution_wait_us: value(&self.execution_wait_us),
            unprefetched_wait_us: value(&self.unprefetched_wait_us),
            warm_up_bytes: value(&self.warm_up_bytes),
            prefetches: value(&self.prefetches),
            prefetches_dropped: value(&self.prefetches_dropped),
            bytes_written: value(&self.bytes_written),
            waits_for_space: value(&self.waits_for_space),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 10,000 reads find the tables cold, if every `period`-th misses.
    fn cold_reads(period: u32, wait: Duration) -> usize {
        let activity = Activity::default();
        // The misses then stay recent, however slowly the test runs.
        let missed_at = activity.clock.now() + Duration::from_secs(3600);
        let is_cold = |number: &u32| {
            activity.reads.fetch_add(1, Ordering::Relaxed);
            if number.is_multiple_of(period) {
                activity.count_miss(missed_at, wait);
            }
            activity.is_cold()
        };
        (0..10_000).filter(is_cold).count()
    }

    #[test]
    fn tables_are_cold_only_while_the_misses_pay_for_prefetching() {
        let cloud = Duration::from_millis(1);
        let local = Duration::from_micros(100);
        assert_eq!(cold_reads(20, cloud), 10_000);
        assert_eq!(cold_reads(1000, cloud), 500);
        assert_eq!(cold_reads(1000, 100 * cloud), 500);
        assert_eq!(cold_reads(2, local), 10_000);
        assert_eq!(cold_reads(100, local), 500);
    }
}
