//! Bounds the table changes waiting in memory for a checkpoint. See
//! docs/internals/protocol/snapshots.md#tables.

use std::time::Duration;

use r2p2::Instant;

use crate::id::LogIndex;

/// Limit on unsaved changes, in intervals.
const UNSAVED_LIMIT_FACTOR: u64 = 4;

/// The window while nothing is known about the changes per entry.
const INITIAL_WINDOW: u64 = 32;
/// Window bounds for a service with tables. The upper one keeps workers and prefetching busy.
const WINDOW_MIN: u64 = 4;
const WINDOW_MAX: u64 = 256;

/// Share of the remaining allowance that is held back when a checkpoint starts.
const WITHHELD_SHARE: f64 = 0.75;
/// Added to the last checkpoint's duration, so that the expected duration is never zero.
const DURATION_MARGIN_S: f64 = 0.01;

/// Throttles execution to the speed at which checkpoints are written.
///
/// The limit on unsaved changes rises gradually during a checkpoint. With a fixed limit, execution
/// would run at full speed and then stall.
///
/// A checkpoint queues behind the dispatched entries, and a small request may change many rows. The
/// applier therefore gets only a *window* of entries, whose changes should fit in one checkpoint.
#[derive(Debug)]
pub(super) struct Pacer {
    /// One [interval](super::schedule) of changes, in bytes.
    threshold: u64,
    /// The applier's latest [`table_growth`](crate::applier::ApplyReport::table_growth).
    growth: u64,
    saved_growth: u64,
    save_started_at: Instant,
    unsaved_at_start: u64,
    last_duration: Duration,
    /// Bytes of unsaved changes at which execution pauses.
    limit: u64,
    window: u64,
    /// The applied index when the window was last adapted.
    measured_index: LogIndex,
    measured_growth: u64,
}

impl Pacer {
    pub(super) fn new(now: Instant, threshold: u64) -> Self {
        Self {
            threshold,
            growth: 0,
            saved_growth: 0,
            save_started_at: now,
            unsaved_at_start: 0,
            last_duration: Duration::ZERO,
            limit: u64::MAX,
            window: INITIAL_WINDOW,
            measured_index: 0,
            measured_growth: 0,
        }
    }

    /// Ignores a lower value, because reports from the applier and the store can be reordered.
    pub(super) fn set_growth(&mut self, growth: u64) {
        self.growth = self.growth.max(growth);
    }

    pub(super) fn has_changes(&self) -> bool {
        self.unsaved_bytes() > 0
    }

    /// The time since the last checkpoint started.
    pub(super) fn age(&self, now: Instant) -> Duration {
        now.since(self.save_started_at)
    }

    pub(super) fn is_at_limit(&self) -> bool {
        self.unsaved_bytes() >= self.limit
    }

    /// Adapts the window to the entries applied since the last call, and returns it.
    ///
    /// [`WINDOW_MAX`] applies only once a table has grown, because it would throttle a service
    /// without tables. The first entries that change a table may therefore overfill a checkpoint.
    #[inline]
    pub(super) fn adapt_window(&mut self, applied: LogIndex) -> u64 {
        if applied <= self.measured_index {
            return self.window;
        }

        let entries = applied - self.measured_index;
        // At most double, since a snapshot can advance the index by any amount.
        self.window = self.window.saturating_add(entries.min(self.window));
        if self.growth > 0 {
            let bytes_per_entry = ((self.growth - self.measured_growth) / entries).max(1);
            let entries_per_checkpoint = self.threshold / bytes_per_entry;
            self.window = self
                .window
                .min(entries_per_checkpoint)
                .clamp(WINDOW_MIN, WINDOW_MAX);
        }

        self.measured_index = applied;
        self.measured_growth = self.growth;
        self.window
    }

    pub(super) fn start(&mut self, now: Instant) {
        self.save_started_at = now;
        self.unsaved_at_start = self.unsaved_bytes();
        self.tick(now);
    }

    /// Raises the limit on unsaved changes, ever more slowly as the checkpoint takes longer.
    pub(super) fn tick(&mut self, now: Instant) {
        let unsaved_max = self.threshold.saturating_mul(UNSAVED_LIMIT_FACTOR);
        let allowance = unsaved_max.saturating_sub(self.unsaved_at_start) as f64;

        let expected_s = self.last_duration.as_secs_f64() + DURATION_MARGIN_S;
        let elapsed_s = now.since(self.save_started_at).as_secs_f64();
        let withheld = allowance * WITHHELD_SHARE * expected_s / (expected_s + elapsed_s);
        self.limit = unsaved_max - withheld as u64;
    }

    pub(super) fn finish(&mut self, now: Instant, growth: u64) {
        self.set_growth(growth);
        self.saved_growth = growth;
        self.last_duration = now.since(self.save_started_at);
    }

    pub(super) fn unsaved_bytes(&self) -> u64 {
        self.growth - self.saved_growth
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::at;

    #[test]
    fn execution_slows_down_while_changes_wait_for_the_disk() {
        let mut pacer = Pacer::new(at(0), 100);
        pacer.start(at(0));
        // The limit starts at a quarter of 400 bytes, and halves its distance to that at 10 and 30
        // ms.
        for (millis, limit) in [(0, 101), (10, 251), (30, 326)] {
            pacer.tick(at(millis));
            pacer.set_growth(limit - 2);
            assert!(!pacer.is_at_limit());
            pacer.set_growth(limit);
            assert!(pacer.is_at_limit());
        }

        pacer.finish(at(40), 300);
        assert!(!pacer.is_at_limit());
        assert_eq!(pacer.unsaved_bytes(), 26);
    }

    #[test]
    fn the_window_shrinks_immediately_and_reopens_gradually() {
        let mut pacer = Pacer::new(at(0), 10_000);
        assert_eq!(
            [0, 1_000_000].map(|applied| pacer.adapt_window(applied)),
            [32, 64]
        );

        let mut applied = 1_000_000;
        let mut growth = 0;
        let windows = [1000, 50_000, 1, 1, 1, 1, 1, 1, 1].map(|bytes_per_entry| {
            let entries = pacer.adapt_window(applied);
            applied += entries;
            growth += entries * bytes_per_entry;
            pacer.set_growth(growth);
            pacer.adapt_window(applied)
        });
        assert_eq!(windows, [10, 4, 8, 16, 32, 64, 128, 256, 256]);
    }
}
