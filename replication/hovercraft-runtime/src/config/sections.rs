//! Sections of the configuration that consist mostly of numbers.

use std::time::Duration;

use hovercraft_core::config::{Limits, SnapshotLimits, Timing};
use hovercraft_core::log::Retention;
use hovercraft_core::session::SessionLimits;
use hovercraft_core::unordered::UnorderedLimits;
use r2p2::Address;
use serde::{Deserialize, Serialize};

use crate::network::host;

use super::ports::LocalPorts;

/// Sizes of queues, windows and buffers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitsSection {
    /// Longest request, in bytes.
    pub request_max: usize,
    /// Longest reply, in bytes.
    pub reply_max: usize,
    /// Largest internal datagram, in bytes of UDP payload. Default: 1472 if nodes communicate over
    /// a network, 16384 on one machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub packet_max: Option<usize>,
    /// Maximum number of entries that one replier has not yet reported as applied (B in protocol.md
    /// §5.3).
    pub replier_queue_max: usize,
    /// Maximum number of entries of the group that are announced and not yet applied (P in
    /// protocol.md §5.3).
    pub window_entries_max: usize,
    /// Maximum size of these entries' request bodies, in bytes.
    pub window_bytes_max: usize,
    /// Maximum number of entries that the leader proposes at once.
    pub batch_entries_max: usize,
    /// Maximum number of entries by which a follower may be behind the leader and still receive the
    /// shared Append.
    pub in_step_entries_max: u64,
    /// Maximum number of received requests that the log does not contain yet.
    pub unordered_count_max: usize,
    /// Maximum size of these requests' bodies, in bytes.
    pub unordered_bytes_max: usize,
    /// Maximum number of entries that a node keeps in memory for nodes that are behind.
    pub log_entries_max: usize,
    /// Maximum size of these entries and their bodies, in bytes.
    pub log_bytes_max: usize,
    /// Growth of the log since the last snapshot after which a durable node takes the next one, in
    /// bytes.
    pub snapshot_bytes: usize,
    /// The same limit as a number of entries.
    pub snapshot_entries: u64,
    /// Maximum number of client sessions. Opening another one ends the least recently used session.
    pub sessions_max: usize,
    /// Maximum size of the cached replies to writes, in bytes. They answer retransmissions.
    pub reply_cache_bytes_max: usize,
    /// Size of each socket's receive buffer in the kernel, in bytes.
    pub receive_buffer: usize,
    /// Size of each socket's send buffer in the kernel, in bytes.
    pub send_buffer: usize,
}

impl Default for LimitsSection {
    fn default() -> Self {
        let limits = Limits::default();
        let sessions = SessionLimits::default();
        Self {
            request_max: limits.request_max,
            reply_max: limits.reply_max,
            packet_max: None,
            replier_queue_max: limits.replier_queue_max,
            window_entries_max: limits.window_entries_max,
            window_bytes_max: limits.window_bytes_max,
            batch_entries_max: limits.batch_entries_max,
            in_step_entries_max: limits.in_step_entries_max,
            unordered_count_max: limits.unordered.count_max,
            unordered_bytes_max: limits.unordered.bytes_max,
            log_entries_max: limits.retention.entries_max,
            log_bytes_max: limits.retention.bytes_max,
            snapshot_bytes: limits.snapshots.after_bytes,
            snapshot_entries: limits.snapshots.after_entries,
            sessions_max: sessions.sessions_max,
            reply_cache_bytes_max: sessions.cache_bytes_max,
            receive_buffer: 4 << 20,
            send_buffer: 4 << 20,
        }
    }
}

impl LimitsSection {
    pub(super) fn limits(&self, packet_max: usize, snapshots: SnapshotLimits) -> Limits {
        Limits {
            request_max: self.request_max,
            reply_max: self.reply_max,
            replier_queue_max: self.replier_queue_max,
            window_entries_max: self.window_entries_max,
            window_bytes_max: self.window_bytes_max,
            in_step_entries_max: self.in_step_entries_max,
            batch_entries_max: self.batch_entries_max,
            packet_max,
            unordered: UnorderedLimits {
                count_max: self.unordered_count_max,
                bytes_max: self.unordered_bytes_max,
                ..UnorderedLimits::default()
            },
            retention: Retention { entries_max: self.log_entries_max, bytes_max: self.log_bytes_max },
            snapshots: SnapshotLimits {
                after_bytes: self.snapshot_bytes,
                after_entries: self.snapshot_entries,
                ..snapshots
            },
            ..Limits::default()
        }
    }
}

/// Retention and transfer of snapshots.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SnapshotsSection {
    /// Maximum number of 8 KiB chunks that a node has requested and not yet stored while it
    /// receives a snapshot.
    pub chunks_in_flight_max: usize,
    /// Maximum number of chunks that a node reads at once for other nodes.
    pub reads_in_flight_max: usize,
    /// Time for which a node keeps a snapshot that it does not need itself after another node has
    /// read from it, in milliseconds.
    pub keep_after_use_ms: u64,
    /// Maximum number of entries that a leader keeps for a node that receives a snapshot.
    pub hold_entries_max: usize,
    /// Maximum size of these entries and their bodies, in bytes.
    pub hold_bytes_max: usize,
    /// Time until the next attempt after the disk had no room for a snapshot, in milliseconds.
    pub retry_after_ms: u64,
}

impl Default for SnapshotsSection {
    fn default() -> Self {
        let limits = SnapshotLimits::default();
        Self {
            chunks_in_flight_max: limits.chunks_in_flight_max,
            reads_in_flight_max: limits.reads_in_flight_max,
            keep_after_use_ms: millis(limits.keep_after_use),
            hold_entries_max: limits.hold_entries_max,
            hold_bytes_max: limits.hold_bytes_max,
            retry_after_ms: millis(limits.retry_after),
        }
    }
}

impl SnapshotsSection {
    pub(super) fn limits(&self) -> SnapshotLimits {
        SnapshotLimits {
            chunks_in_flight_max: self.chunks_in_flight_max,
            reads_in_flight_max: self.reads_in_flight_max,
            keep_after_use: Duration::from_millis(self.keep_after_use_ms),
            hold_entries_max: self.hold_entries_max,
            hold_bytes_max: self.hold_bytes_max,
            retry_after: Duration::from_millis(self.retry_after_ms),
            ..SnapshotLimits::default()
        }
    }
}

/// Intervals and timeouts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TimingSection {
    /// Interval of the Raft clock, in milliseconds. The leader sends a heartbeat every 2 ticks. A
    /// follower starts an election after 20 to 40 ticks without one.
    pub tick_ms: u64,
    /// Maximum time since a node's last acknowledgement for the leader to choose it as a replier,
    /// in milliseconds (R in protocol.md §5.3).
    pub acknowledged_within_ms: u64,
    /// Minimum delay before the leader retransmits an unacknowledged Append, in microseconds. The
    /// delay adapts to the followers and doubles with each retransmission.
    pub append_retry_min_us: u64,
    /// Maximum delay before such a retransmission, in milliseconds.
    pub append_retry_max_ms: u64,
    /// Time after which a follower tells the leader of a request that the leader has not ordered,
    /// in milliseconds (H in protocol.md §7.1).
    pub hint_after_ms: u64,
    /// Time over which the leader checks whether it receives client multicast, in milliseconds (D
    /// in protocol.md §7.1).
    pub multicast_check_ms: u64,
    /// Time after which a leader whose disk or service hangs transfers leadership, in milliseconds.
    pub hang_timeout_ms: u64,
    /// Time for which a node tries to join the group before it gives up, in milliseconds.
    pub join_timeout_ms: u64,
    /// Maximum age at which the leader still orders a request, in milliseconds.
    pub order_age_max_ms: u64,
    /// Maximum delay before a follower without a pending acknowledgement reports what it has
    /// applied, in microseconds.
    pub applied_report_us: u64,
    /// Time after which an unused session ends, in seconds of log time.
    pub session_expiry_s: u64,
    /// Shortest time for which services grant no lease after a restore, a recovery or an empty
    /// start, in seconds (protocol.md §3.7).
    pub lease_wait_s: u64,
}

impl Default for TimingSection {
    fn default() -> Self {
        let timing = Timing::default();
        Self {
            tick_ms: millis(timing.tick),
            acknowledged_within_ms: millis(timing.fresh),
            append_retry_min_us: micros(timing.append_retry_min),
            append_retry_max_ms: millis(timing.append_retry_max),
            hint_after_ms: millis(timing.hint_after),
            multicast_check_ms: millis(timing.deaf_window),
            hang_timeout_ms: millis(timing.stuck_after),
            join_timeout_ms: 10_000,
            order_age_max_ms: millis(timing.order_age_max),
            applied_report_us: micros(timing.applied_report),
            session_expiry_s: SessionLimits::default().session_expiry.as_secs(),
            lease_wait_s: 0,
        }
    }
}

impl TimingSection {
    /// Lengthens the timeouts for tests on a busy machine: a stall of one second then causes no
    /// election and expires no request. The first election takes 2 to 4 seconds.
    pub fn tolerate_stalls(&mut self) {
        self.tick_ms = 100;
        self.acknowledged_within_ms = 2000;
        self.order_age_max_ms = 2000;
        self.multicast_check_ms = 10_000;
        self.hang_timeout_ms = 60_000;
    }

    pub(crate) fn timing(&self, aggregator: &AggregatorSection) -> Timing {
        Timing {
            tick: Duration::from_millis(self.tick_ms),
            fresh: Duration::from_millis(self.acknowledged_within_ms),
            append_retry_min: Duration::from_micros(self.append_retry_min_us),
            append_retry_max: Duration::from_millis(self.append_retry_max_ms),
            hint_after: Duration::from_millis(self.hint_after_ms),
            deaf_window: Duration::from_millis(self.multicast_check_ms),
            stuck_after: Duration::from_millis(self.hang_timeout_ms),
            order_age_max: Duration::from_millis(self.order_age_max_ms),
            applied_report: Duration::from_micros(self.applied_report_us),
            aggregate_min: Duration::from_micros(aggregator.deadline_min_us),
            arm_retry_min: Duration::from_millis(aggregator.arm_retry_min_ms),
            arm_retry_max: Duration::from_millis(aggregator.arm_retry_max_ms),
        }
    }
}

/// The aggregator of mode `hovercraft++` (protocol.md §8).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AggregatorSection {
    /// Address at which the aggregator receives, and from which it sends.
    #[serde(deserialize_with = "host::one")]
    pub address: Address,
    /// Address at which the aggregator opens its socket, if that is not `address`. With port 0, the
    /// port is the same.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "host::listen")]
    pub listen: Option<Address>,
    /// Address at which the aggregator serves its metrics over HTTP, under `/metrics`.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "host::optional")]
    pub metrics: Option<Address>,
    /// Minimum interval between announcements of progress that commits nothing new, in
    /// microseconds.
    pub forward_after_us: u64,
    /// Minimum time that a leader waits for the aggregator to announce a commit before it continues
    /// without the aggregator, in microseconds.
    pub deadline_min_us: u64,
    /// Delay before the leader's first attempt to arm the aggregator again, in milliseconds. It
    /// doubles with each failed attempt.
    pub arm_retry_min_ms: u64,
    /// Maximum delay between such attempts, in milliseconds.
    pub arm_retry_max_ms: u64,
}

impl Default for AggregatorSection {
    fn default() -> Self {
        let timing = Timing::default();
        Self {
            address: LocalPorts::default().aggregator(),
            listen: None,
            metrics: None,
            forward_after_us: 100,
            deadline_min_us: micros(timing.aggregate_min),
            arm_retry_min_ms: millis(timing.arm_retry_min),
            arm_retry_max_ms: millis(timing.arm_retry_max),
        }
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).expect("default durations fit into 64 bits")
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).expect("default durations fit into 64 bits")
}

/// Timeouts and limits of clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClientSection {
    /// Time after which an operation without an answer ends as `Unknown`, in milliseconds.
    pub operation_timeout_ms: u64,
    /// Maximum number of operations that one client has in flight. As many more wait in the client.
    pub outstanding_max: usize,
    /// Sends each read to a single node, which answers it without adding an entry to the log
    /// (protocol.md §5.8).
    pub direct_reads: bool,
}

impl Default for ClientSection {
    fn default() -> Self {
        Self { operation_timeout_ms: 10_000, outstanding_max: 1024, direct_reads: false }
    }
}

/// Reports about single operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TelemetrySection {
    /// Duration from which a node logs an operation with the time of each stage, in milliseconds.
    pub slow_operation_ms: u64,
    /// Nodes and clients trace one in so many operations; with 0, none.
    pub trace_one_in: u64,
}

impl Default for TelemetrySection {
    fn default() -> Self {
        Self { slow_operation_ms: 100, trace_one_in: 0 }
    }
}

/// Faults injected into every node.
///
/// They apply to all datagrams that a node receives and to its answers to clients, so each datagram
/// is exposed once.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FaultsSection {
    /// Probability that a datagram is lost, from 0 to 1.
    pub loss: f64,
    /// Probability that a datagram is duplicated, from 0 to 1.
    pub duplicate: f64,
    /// Seed that determines the affected datagrams.
    pub seed: u64,
}

impl FaultsSection {
    /// Whether any faults are configured.
    pub fn any(&self) -> bool {
        self.loss > 0.0 || self.duplicate > 0.0
    }
}
