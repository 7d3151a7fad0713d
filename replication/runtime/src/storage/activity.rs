//! I/O statistics for a durable node's tables.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use hovercraft_core::storage::DiskSpace;
use r2p2_udp::Clock;

use crate::metrics::TableCounters;

/// A read this slow probably waited for the disk.
const SLOW_READ: Duration = Duration::from_micros(40);
/// How long prefetching stays worthwhile after a slow read, since more are likely to follow.
const COLD_PERIOD: Duration = Duration::from_millis(20);

/// I/O statistics and the cache size, shared by all files and threads of a node's tables.
#[derive(Debug)]
pub struct Activity {
    clock: Clock,
    /// In nanoseconds of `clock`.
    cold_until: AtomicU64,
    cache_bytes: u64,
    reads: AtomicU64,
    slow_reads: AtomicU64,
    prefetches: AtomicU64,
    prefetches_dropped: AtomicU64,
    bytes_written: AtomicU64,
    waits_for_space: AtomicU64,
    working_space: Mutex<WorkingSpace>,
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
            cold_until: AtomicU64::new(0),
            cache_bytes,
            reads: AtomicU64::new(0),
            slow_reads: AtomicU64::new(0),
            prefetches: AtomicU64::new(0),
            prefetches_dropped: AtomicU64::new(0),
            bytes_written: AtomicU64::new(0),
            waits_for_space: AtomicU64::new(0),
            working_space: Mutex::default(),
        }
    }

    /// Calls `read`, and counts it as a disk read.
    pub fn time_read<T>(&self, read: impl FnOnce() -> T) -> T {
        let started_at = self.clock.now();
        let result = read();
        let now = self.clock.now();

        self.reads.fetch_add(1, Ordering::Relaxed);
        if now.since(started_at) >= SLOW_READ {
            self.slow_reads.fetch_add(1, Ordering::Relaxed);
            self.cold_until
                .store((now + COLD_PERIOD).as_nanos(), Ordering::Relaxed);
        }
        result
    }

    /// Returns whether a recent read waited for the disk.
    pub fn is_cold(&self) -> bool {
        self.was_cold_within(Duration::ZERO)
    }

    /// Returns whether [`is_cold`](Self::is_cold) held at any point in the last `period`.
    pub fn was_cold_within(&self, period: Duration) -> bool {
        self.clock.now().as_nanos()
            < self.cold_until.load(Ordering::Relaxed) + period.as_nanos() as u64
    }

    /// Returns the engine's cache limit in bytes.
    pub fn cache_bytes(&self) -> u64 {
        self.cache_bytes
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

    pub(super) fn counters(&self) -> TableCounters {
        let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        TableCounters {
            reads: value(&self.reads),
            slow_reads: value(&self.slow_reads),
            prefetches: value(&self.prefetches),
            prefetches_dropped: value(&self.prefetches_dropped),
            bytes_written: value(&self.bytes_written),
            waits_for_space: value(&self.waits_for_space),
        }
    }
}
