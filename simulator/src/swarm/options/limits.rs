//! Options for the limits of the nodes.

use std::fmt;
use std::time::Duration;

use super::clients::ClientOptions;
use super::random::Draw;
use crate::WorldConfig;

/// A log length that exceeds the number of entries in any run.
const LONG_LOG: usize = 65_536;

/// Maximum number of applied entries kept in memory, in runs that make followers fall behind. A
/// follower needs a snapshot only for entries that have left the leader's memory.
pub(crate) const RETAINED_MAX: usize = 3;

/// The limits of the nodes: windows, queues, logs and snapshots.
#[derive(Clone, PartialEq, Debug)]
pub struct LimitOptions {
    /// Limit B: maximum number of unapplied entries that are assigned to one replier (the node
    /// chosen to reply).
    pub replier_queue_max: usize,
    /// Limit P: maximum number of entries that the leader has proposed but not applied.
    pub window_entries_max: usize,
    /// Maximum number of entries in one proposal.
    pub batch_entries_max: usize,
    /// Number of applied entries that stay in the log, as drawn. The nodes may get a lower limit:
    /// [`Options::log_entries_max`](super::Options::log_entries_max).
    pub retained_entries_max: usize,
    /// Number of entries after which a durable node takes a snapshot.
    pub snapshot_after: u64,
    /// Maximum number of snapshot chunks in flight.
    pub chunks_max: usize,
    /// Maximum number of entries that a leader keeps for nodes that receive a snapshot.
    pub held_entries_max: usize,
    /// Age beyond which a request is not ordered any more. Bodies are kept for three times as long.
    pub order_age_max: Duration,
    /// Maximum number of request bodies that a node keeps before a log entry names them.
    pub unordered_max: usize,
    /// Maximum number of missing bodies that a node fetches from other nodes at once.
    pub fetches_max: usize,
    /// Maximum length of a request in bytes.
    pub request_max: usize,
    /// Whether several buffer limits of the nodes are small, such as the bytes in the leader's
    /// window and the number of Appends held back.
    pub small_buffers: bool,
    /// Whether windows and queues are small, and counters begin just before they wrap.
    pub small_windows: bool,
}

impl LimitOptions {
    pub(super) fn draw(draw: Draw, clients: &ClientOptions) -> Self {
        Self {
            replier_queue_max: *draw.pick("B", &[1, 2, 4, 32, 1024]),
            window_entries_max: *draw.pick("P", &[1, 3, 16, 256, 4096, 4096]),
            batch_entries_max: *draw.pick("batch", &[1, 2, 16, 512, 512]),
            retained_entries_max: if draw.chance("short log", 0.3) {
                draw.range("retained", 10..300)
            } else {
                LONG_LOG
            },
            snapshot_after: *draw.pick("snapshot after", &[10, 40, 200, 8_000_000]),
            chunks_max: *draw.pick("chunks", &[1, 3, 64]),
            held_entries_max: *draw.pick("held", &[20, 1_000, 1 << 20]),
            order_age_max: Duration::from_millis(
                *draw.pick("order age", &[40, 200, 1_000, 1_000, 1_000]),
            ),
            unordered_max: *draw.pick(
                "unordered",
                if clients.plain > 0 {
                    &[8, 8, 8, 65_536]
                } else {
                    &[8, 64, 65_536, 65_536]
                },
            ),
            fetches_max: *draw.pick("fetches", &[1, 4, 256, 256]),
            request_max: *draw.pick("request", &[3_000, 8_000, 65_536]),
            small_buffers: draw.chance("small buffers", 0.2),
            small_windows: draw.chance("small windows", 0.4),
        }
    }

    /// Returns whether the nodes may drop entries from their logs during a run.
    pub(super) fn has_short_log(&self) -> bool {
        self.retained_entries_max < LONG_LOG
    }

    /// Keeps at most `entries_max` applied entries in the log.
    pub(super) fn shorten_log(&mut self, entries_max: usize) {
        self.retained_entries_max = self.retained_entries_max.min(entries_max);
    }

    /// `log_entries_max` takes the place of `retained_entries_max`.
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
        limits.snapshots.keep_after_use = Duration::from_millis(500);
        limits.snapshots.retry_after = Duration::from_millis(100);

        if self.small_buffers {
            limits.window_bytes_max = self.request_max;
            limits.catch_up_entries_max = 7;
            limits.in_step_entries_max = 20;
            limits.held.count_max = 3;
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
            ..
        } = self;
        let Self {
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
