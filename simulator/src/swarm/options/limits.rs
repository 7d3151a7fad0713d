use std::fmt;
use std::time::Duration;

use super::clients::ClientOptions;
use super::random::Sampler;
use crate::WorldConfig;

/// More entries than any run appends.
const LONG_LOG: usize = 65_536;

/// In-memory log limit for runs that make followers lag, since only entries evicted from the
/// leader's memory require a snapshot.
pub(crate) const RETAINED_MAX: usize = 3;

/// Node limits on windows, queues, logs and snapshots.
#[derive(Clone, PartialEq, Debug)]
pub struct LimitOptions {
    /// `B`: maximum unapplied entries assigned to one replier.
    pub replier_queue_max: usize,
    /// `P`: maximum entries that the leader has proposed but not applied.
    pub window_entries_max: usize,
    /// Maximum entries per proposal.
    pub batch_entries_max: usize,
    /// Applied entries kept in the log.
    /// [`Options::log_entries_max`](super::Options::log_entries_max) may lower this.
    pub retained_entries_max: usize,
    /// Entries between snapshots on a durable node.
    pub snapshot_after: u64,
    /// Maximum snapshot chunks in flight.
    pub chunks_max: usize,
    /// Maximum entries that a leader keeps for snapshot receivers.
    pub held_entries_max: usize,
    /// Older requests are no longer ordered. Bodies are kept three times as long.
    pub order_age_max: Duration,
    /// Capacity of the unordered set.
    pub unordered_max: usize,
    /// Maximum concurrent body fetches.
    pub fetches_max: usize,
    /// Maximum request size in bytes.
    pub request_max: usize,
    /// Shrinks several buffers, such as the window's bytes and the held Appends.
    pub small_buffers: bool,
    /// Shrinks windows and queues, and starts counters just before they wrap.
    pub small_windows: bool,
}

impl LimitOptions {
    pub(super) fn generate(sampler: Sampler, clients: &ClientOptions) -> Self {
        Self {
            replier_queue_max: *sampler.pick("B", &[1, 2, 4, 32, 1024]),
            window_entries_max: *sampler.pick("P", &[1, 3, 16, 256, 4096, 4096]),
            batch_entries_max: *sampler.pick("batch", &[1, 2, 16, 512, 512]),
            retained_entries_max: if sampler.chance("short log", 0.3) {
                sampler.range("retained", 10..300)
            } else {
                LONG_LOG
            },
            snapshot_after: *sampler.pick("snapshot after", &[10, 40, 200, 8_000_000]),
            chunks_max: *sampler.pick("chunks", &[1, 3, 64]),
            held_entries_max: *sampler.pick("held", &[20, 1_000, 1 << 20]),
            order_age_max: Duration::from_millis(
                *sampler.pick("order age", &[40, 200, 1_000, 1_000, 1_000]),
            ),
            unordered_max: *sampler.pick(
                "unordered",
                if clients.plain > 0 {
                    &[8, 8, 8, 65_536]
                } else {
                    &[8, 64, 65_536, 65_536]
                },
            ),
            fetches_max: *sampler.pick("fetches", &[1, 4, 256, 256]),
            request_max: *sampler.pick("request", &[3_000, 8_000, 65_536]),
            small_buffers: sampler.chance("small buffers", 0.2),
            small_windows: sampler.chance("small windows", 0.4),
        }
    }

    pub(super) fn has_short_log(&self) -> bool {
        self.retained_entries_max < LONG_LOG
    }

    pub(super) fn shorten_log(&mut self, entries_max: usize) {
        self.retained_entries_max = self.retained_entries_max.min(entries_max);
    }

    pub(super) fn configure(&self, config: &mut WorldConfig, log_entries_max: usize) {
        config.node.timing.order_age_max = self.order_age_max;

        let limits = &mut config.node.limits;
        limits.replier_queue_max = self.replier_queue_max;
        limits.window_entries_max = self.window_entries_max;
        limits.batch_entries_max = self.batch_entries_max;
        limits.retention.entries_max = log_entries_max;
        limits.unordered.age_max = self.order_age_max * 3;
        limits.unordered.count_max = self.unordered_max;
        limits.fetch.in_flight_max = self.fetches_max;
        limits.request_max = self.request_max;

        limits.snapshots.after_entries = self.snapshot_after;
        limits.snapshots.chunks_in_flight_max = self.chunks_max;
        limits.snapshots.hold_entries_max = self.held_entries_max;
        if log_entries_max <= RETAINED_MAX {
            // No run writes enough to reach the default, so a node with tables would always catch
            // up from its leader's WAL.
            limits.snapshots.wal_retained_min = 0;
        }
        limits.snapshots.keep_after_use = Duration::from_millis(500);
        limits.snapshots.retry_after = Duration::from_millis(100);

        if self.small_buffers {
            limits.window_bytes_max = self.request_max;
            limits.catch_up_entries_max = 7;
            limits.in_step_entries_max = 20;
            limits.pending_appends.count_max = 3;
            limits.fetch.wanted_max = 16;
        }
    }

    pub(super) fn describe(
        &self,
        f: &mut fmt::Formatter<'_>,
        log_entries_max: usize,
    ) -> fmt::Result {
        let Self {
            replier_queue_max,
            window_entries_max,
            batch_entries_max,
            unordered_max,
            order_age_max,
            fetches_max,
            request_max,
            ..
        } = self;
        writeln!(
            f,
            "limits     replier queue B {replier_queue_max}, window P {window_entries_max}, batch \
             {batch_entries_max}, log {log_entries_max} entries, unordered set {unordered_max} \
             bodies, order age {order_age_max:?}, fetches {fetches_max}, request {request_max} B"
        )?;
        writeln!(
            f,
            "snapshots  every {} entries, {} chunks in flight, {} entries kept for receivers",
            self.snapshot_after, self.chunks_max, self.held_entries_max
        )
    }
}
