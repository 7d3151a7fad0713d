//! The statistics of a durable node's tables: [`Activity`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use hovercraft_core::storage::DiskSpace;
use r2p2_udp::Clock;

use crate::metrics::TableCounters;

/// A read that takes at least this long has probably waited for the disk.
const SLOW_READ: Duration = Duration::from_micros(40);
/// Time after a slow read from a table file during which prefetching keys is worth its cost,
/// because further reads will probably wait for the disk too.
const COLD_FOR: Duration = Duration::from_millis(20);

/// The statistics of reads and writes, and the cache size, that all files and threads of one node's
/// tables share.
#[derive(Debug)]
pub struct Activity {
    clock: Clock,
    /// Clock reading in nanoseconds until which the service's on-disk tables count as cold (not
    /// cached), because a recent read has waited for the disk.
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

/// The bytes of disk space that running checkpoints and merges use.
#[derive(Debug, Default)]
struct WorkingSpace {
    current: u64,
    /// The highest value since the last measurement of the disk.
    peak: u64,
}

impl Default for Activity {
    /// Creates empty I/O statistics for a node's on-disk tables, with a small cache size that
    /// suffices for a command-line tool.
    fn default() -> Self {
        Self::new(8 << 20)
    }
}

impl Activity {
    pub(super) fn new(cache_bytes: u64) -> Self {
        let [
            cold_until,
            reads,
            slow_reads,
            prefetches,
            prefetches_dropped,
            bytes_written,
            waits_for_space,
        ] = Default::default();
        let clock = Clock::new();
        Self {
            clock,
            cold_until,
            cache_bytes,
            reads,
            slow_reads,
            prefetches,
            prefetches_dropped,
            bytes_written,
            waits_for_space,
            working_space: Mutex::default(),
        }
    }

    /// Calls `read`, and counts it as a read of the disk.
    pub fn time_read<T>(&self, read: impl FnOnce() -> T) -> T {
        let began = self.clock.now();
        let result = read();
        let now = self.clock.now();
        self.reads.fetch_add(1, Ordering::Relaxed);
        if now.since(began) >= SLOW_READ {
            self.slow_reads.fetch_add(1, Ordering::Relaxed);
            self.cold_until
                .store((now + COLD_FOR).as_nanos(), Ordering::Relaxed);
        }
        result
    }

    /// Whether a recent read has waited for the disk.
    pub fn is_cold(&self) -> bool {
        self.was_cold_within(Duration::ZERO)
    }

    /// Whether the tables were cold (a recent read had waited for the disk) at any moment of the
    /// last `time`.
    pub fn was_cold_within(&self, time: Duration) -> bool {
        self.clock.now().as_nanos()
            < self.cold_until.load(Ordering::Relaxed) + time.as_nanos() as u64
    }

    /// Maximum size of the engine's cache in bytes.
    pub fn cache_bytes(&self) -> u64 {
        self.cache_bytes
    }

    /// Counts a request to prefetch a key: as queued if `is_queued` is set, and otherwise as
    /// dropped.
    pub fn count_prefetch(&self, is_queued: bool) {
        if is_queued {
            &self.prefetches
        } else {
            &self.prefetches_dropped
        }
        .fetch_add(1, Ordering::Relaxed);
    }

    /// Counts bytes that were written to a file.
    pub fn count_written(&self, bytes: u64) {
        self.bytes_written.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Records that the working space of one engine has changed from `before` to `after` bytes. An
    /// engine reports growth before it writes, and shrinkage after it has deleted.
    pub fn replace_working_space(&self, before: u64, after: u64) {
        let mut working = self
            .working_space
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        working.current = working.current - before + after;
        working.peak = working.peak.max(working.current);
    }

    /// Returns `measured` with the working space counted as available. The measurement must have
    /// been taken since the previous call.
    ///
    /// It adds the peak since that call, because a merge may have ended just after the measurement.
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

    /// Counts a write that must wait, because the disk has no space for it.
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
