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
    /// Maximum size of the received requests that the log does not contain yet, in bytes.
    pub unordered_bytes_max: usize,
    /// Maximum number of entries that a node keeps in memory for nodes that are behind.
    pub log_entries_max: usize,
    /// Maximum size of these entries and their bodies, in bytes.
    pub log_bytes_max: usize,
    /// Growth of the log since the last snapshot after which a durable node takes the next one, in
    /// bytes.
    pub snapshot_bytes: usize,
    /// Maximum number of client sessions. Opening another one ends the least recently used session.
    pub sessions_max: usize,
    /// Maximum size of the cached replies to writes, in bytes. They answer retransmissions.
    pub reply_cache_bytes_max: usize,
    /// Size of each socket's receive buffer in the kernel, in bytes.
    pub receive_buffer: usize,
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
            unordered_bytes_max: limits.unordered.bytes_max,
            log_entries_max: limits.retention.entries_max,
            log_bytes_max: limits.retention.bytes_max,
            snapshot_bytes: limits.snapshots.after_bytes,
            sessions_max: sessions.sessions_max,
            reply_cache_bytes_max: sessions.cache_bytes_max,
            receive_buffer: 4 << 20,
        }
    }
}

impl LimitsSection {
    /// Returns the limits of a node core. Limits without a key keep the defaults of the core.
    pub(super) fn limits(&self, packet_max: usize) -> Limits {
        let default = Limits::default();
        Limits {
            request_max: self.request_max,
            reply_max: self.reply_max,
            replier_queue_max: self.replier_queue_max,
            packet_max,
            unordered: UnorderedLimits { bytes_max: self.unordered_bytes_max, ..default.unordered },
            retention: Retention { entries_max: self.log_entries_max, bytes_max: self.log_bytes_max },
            snapshots: SnapshotLimits {
                after_bytes: self.snapshot_bytes,
                // Each entry counts with its own length, so the bytes also limit the entries.
                after_entries: u64::MAX,
                hold_bytes_max: self.log_bytes_max.saturating_mul(4),
                ..default.snapshots
            },
            ..default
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
    /// Time after which a leader whose disk or service hangs transfers leadership, in milliseconds.
    pub hang_timeout_ms: u64,
    /// Time for which a node tries to join the group before it gives up, in milliseconds.
    pub join_timeout_ms: u64,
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
            hang_timeout_ms: millis(timing.stuck_after),
            join_timeout_ms: 10_000,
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
        self.hang_timeout_ms = 60_000;
    }

    /// Returns the timeouts of a node core.
    pub(crate) fn timing(&self) -> Timing {
        let default = Timing::default();
        let fresh = Duration::from_millis(self.acknowledged_within_ms);
        Timing {
            tick: Duration::from_millis(self.tick_ms),
            fresh,
            stuck_after: Duration::from_millis(self.hang_timeout_ms),
            deaf_window: self.stretch(default.deaf_window),
            // Followers keep bodies for 3 s. The upper bound leaves room for two retransmission
            // timeouts of the default client.
            order_age_max: fresh.clamp(default.order_age_max, Duration::from_secs(2)),
            ..default
        }
    }

    /// Lengthens a timeout without a key by the factor by which `acknowledged_within_ms` exceeds
    /// its default. A timeout that judges a node must outlast the silence that the operator allows.
    pub(super) fn stretch(&self, timeout: Duration) -> Duration {
        let default_ms = millis(Timing::default().fresh);
        let stretched_ms = millis(timeout).saturating_mul(self.acknowledged_within_ms) / default_ms;
        timeout.max(Duration::from_millis(stretched_ms))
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
}

impl Default for AggregatorSection {
    fn default() -> Self {
        Self { address: LocalPorts::default().aggregator(), listen: None, metrics: None }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).expect("default durations fit into 64 bits")
}

/// Timeouts and limits of clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClientSection {
    /// Time after which an operation without an answer ends as `Unknown`, in milliseconds.
    pub operation_timeout_ms: u64,
    /// Sends each read to a single node, which answers it without adding an entry to the log
    /// (protocol.md §5.8).
    pub direct_reads: bool,
}

impl Default for ClientSection {
    fn default() -> Self {
        Self { operation_timeout_ms: 10_000, direct_reads: false }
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
}

impl FaultsSection {
    /// Whether any faults are configured.
    pub fn any(&self) -> bool {
        self.loss > 0.0 || self.duplicate > 0.0
    }
}
