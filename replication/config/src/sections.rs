use std::net::Ipv4Addr;
use std::time::Duration;

use hovercraft_core::applier::message_bytes_max;
use hovercraft_core::config::{Limits, SnapshotLimits, Timing};
use hovercraft_core::in_flight::unordered::UnorderedLimits;
use hovercraft_core::log::Retention;
use hovercraft_core::log::key_budget::KeyBudget;
use hovercraft_core::log::settings::{LEASE_WAIT_S_MAX, Settings};
use hovercraft_core::service::KEY_BYTES_MAX;
use hovercraft_core::session::{REPLY_OVERHEAD, SessionLimits};
use hovercraft_multicast::gateway::GatewayConfig;
use hovercraft_multicast::router::{Choice, RouterConfig};
use hovercraft_platform::machine;
use hovercraft_storage::SEGMENT_BYTES;
use r2p2::Address;
use r2p2::server::RESPONSE_BYTES_MAX;
use r2p2::wire::SessionTerms;
use r2p2_udp::{DATAGRAM_MAX, SocketOptions};

use super::ports::LocalPorts;
use super::schema::section;
use crate::names::host;

/// The upper bound for most durations.
pub(super) const HOUR_MS: u64 = 3_600_000;

const MIB: usize = 1 << 20;
const MEMORY_MIN: usize = 128 * MIB;
const MEMORY_DEFAULT: usize = 512 * MIB;
/// A node's fixed overhead: the binary, threads, sockets, transfers and compaction.
const MEMORY_FIXED: usize = 32 * MIB;
/// Approximate size of a session, excluding cached replies.
const SESSION_BYTES: usize = 256;
/// Upper estimate of a log entry's size in memory, excluding its body.
const ENTRY_BYTES: usize = 256;

section! {
    /// Size limits for messages, queues and buffers.
    #[derive(Copy, Eq)]
    pub struct LimitsSection as limits {
        /// Maximum request size, in bytes.
        pub request_max: usize = Limits::default().request_max, range 100..=16 << 20, common true;
        /// Maximum reply size, in bytes.
        pub reply_max: usize = Limits::default().reply_max, range 1..=16 << 20;
        /// Maximum UDP payload of a datagram, in bytes. Nodes send smaller datagrams if the path
        /// MTU requires it. Defaults to 1472 between machines, and to 16384 on a single machine.
        pub packet_max: Option<usize> = None,
            range 512..=DATAGRAM_MAX, see "../operations/networks.md#mtu";
        /// Maximum number of pending replies per node (B in
        /// docs/internals/protocol/normal-case.md#order-and-replier). More than 32 are only used
        /// for bundled writes, or while commits are slow.
        pub replier_queue_max: usize = Limits::default().replier_queue_max, range 1..=1 << 20;
        /// Maximum total size of the requests that a node has received but that aren't in its log
        /// yet, in bytes. Must be at least `request_max`.
        pub unordered_bytes_max: usize = UnorderedLimits::default().bytes_max,
            range limits.request_max..=1 << 36;
        /// Maximum number of log entries that a node keeps in memory for lagging peers.
        pub log_entries_max: usize = Retention::default().entries_max,
            range Limits::default().window_entries_max..=1 << 30;
        /// Maximum size of a node's in-memory log, in bytes. A node without a disk keeps up to four
        /// times as much while a peer is receiving a snapshot. See also `memory_bytes`.
        pub log_bytes_max: usize = Retention::default().bytes_max,
            range Limits::default().window_bytes_max..=1 << 40;
        /// How much the log grows before a durable node takes a snapshot, in bytes. Each entry
        /// counts as its request plus 85 bytes, and the value is capped at 1/8 of the disk. Expect
        /// the log to use about twice this much disk space, plus up to three 64 MiB segments. A
        /// service with tables takes a checkpoint after 1/32 to 1/4 of this amount, or more if its
        /// other fields are larger, and retains a quarter of it (at least one segment) for lagging
        /// peers.
        pub snapshot_bytes: usize = SnapshotLimits::default().after_bytes,
            range 1 << 10..=1 << 40, common true;
        /// Memory budget of a node, in bytes, excluding the service's state in memory. It sizes the
        /// table cache, and caps unsaved table changes, the in-memory log and the queues. The
        /// default limits fit in 256 MiB. Defaults to the machine's or container's memory, but to
        /// at most 512 MiB on a durable node.
        pub memory_bytes: Option<usize> = None,
            range MEMORY_MIN..=1 << 44, see "../operations/capacity.md#memory";
        /// Maximum number of client sessions. At the limit, a new session evicts one of the client
        /// key that has the most.
        pub sessions_max: usize = SessionLimits::default().sessions_max, range 1..=1 << 24;
        /// Maximum total size of the replies cached for retransmitted requests, in bytes. Must be
        /// at least `reply_max` + 128.
        pub reply_cache_bytes_max: usize = SessionLimits::default().cache_bytes_max,
            range limits.reply_max.saturating_add(REPLY_OVERHEAD)..=1 << 36;
        /// Size of each socket's kernel receive buffer, in bytes.
        pub receive_buffer: usize = SocketOptions::default().receive_buffer, range 4096..=1 << 30;
    }
}

impl LimitsSection {
    /// Converts to the core's limits, with defaults for those that have no key.
    pub(super) fn core_limits(&self, packet_max: usize, is_durable: bool) -> Limits {
        let default = Limits::default();
        let limits = Limits {
            request_max: self.request_max,
            reply_max: self.reply_max,
            replier_queue_max: self.replier_queue_max,
            packet_max,
            unordered: UnorderedLimits {
                bytes_max: self.unordered_bytes_max,
                ..default.unordered
            },
            retention: Retention {
                entries_max: self.log_entries_max,
                bytes_max: self.log_bytes_max,
                ..default.retention
            },
            snapshots: SnapshotLimits {
                after_bytes: self.snapshot_bytes,
                // Every entry has a size, so `after_bytes` bounds their number too.
                after_entries: u64::MAX,
                hold_bytes_max: self.log_bytes_max.saturating_mul(4),
                wal_retained_min: SEGMENT_BYTES as usize,
                ..default.snapshots
            },
            ..default
        };

        let memory = self.effective_memory_budget(is_durable);
        let mut limits = limits.within_memory(memory);
        // Only a node without a disk holds its log for a snapshot's receiver. It gets the quarter
        // that a durable node spends on its table cache and checkpoints.
        let hold = &mut limits.snapshots;
        hold.hold_bytes_max = hold.hold_bytes_max.min(memory / 4);
        hold.hold_entries_max = hold.hold_entries_max.min(memory / 4 / ENTRY_BYTES);
        limits
    }

    /// A node's memory budget, in bytes.
    pub(super) fn memory_budget(&self, is_durable: bool) -> usize {
        // A durable node leaves the rest to the page cache, from which it can read its log again.
        let default_max = if is_durable {
            MEMORY_DEFAULT
        } else {
            usize::MAX / 2
        };
        let available = || machine::memory().map_or(default_max, |bytes| bytes as usize);
        self.memory_bytes
            .unwrap_or_else(|| available().min(default_max))
            .max(MEMORY_MIN)
    }

    /// Returns the amount from which caches and queues take their shares, which add up to half of
    /// it. This is the whole memory budget, unless the replicated state needs more than the other
    /// half.
    fn effective_memory_budget(&self, is_durable: bool) -> usize {
        let replicated = replicated_bytes(
            self.sessions_max,
            self.reply_cache_bytes_max,
            self.reply_max,
        );
        let memory = self.memory_budget(is_durable);
        // On disk, the keys are in tables. In memory they take about twice what they count.
        let keys = if is_durable {
            0
        } else {
            2 * KeyBudget::in_memory(memory as u64).derived as usize
        };
        let available = memory.saturating_sub(MEMORY_FIXED + 2 * replicated + keys);
        (2 * available).clamp(MEMORY_MIN, memory)
    }

    /// In bytes.
    #[doc(hidden)]
    pub fn cache_bytes(&self) -> u64 {
        self.effective_memory_budget(true) as u64 / 8
    }

    /// Returns the memory limit for large replies that clients have yet to pull.
    pub(super) fn response_bytes_max(&self, is_durable: bool) -> usize {
        let share = self.effective_memory_budget(is_durable) / 16;
        let floor = 2 * self.reply_max;
        share.max(floor).min(RESPONSE_BYTES_MAX)
    }

    /// Warns if a durable node's budget is too small for the cluster's `settings`. Keep the sum in
    /// sync with docs/operations/capacity.md#memory.
    #[doc(hidden)]
    pub fn memory_warning(&self, settings: &Settings, has_tables: bool) -> Option<String> {
        let Limits {
            retention,
            unordered,
            pending_appends,
            reassembly_bytes_max,
            snapshots,
            ..
        } = self.core_limits(0, true);
        let queues = retention.bytes_max
            + unordered.bytes_max
            + pending_appends.bytes_max
            + 2 * reassembly_bytes_max;
        let SessionLimits {
            sessions_max,
            cache_bytes_max,
            ..
        } = settings.sessions;
        let replicated = replicated_bytes(sessions_max, cache_bytes_max, settings.reply_max);

        let mut needed = MEMORY_FIXED + queues + self.response_bytes_max(true) + replicated;
        if has_tables {
            // A checkpoint may copy the entire replicated state.
            needed += self.cache_bytes() as usize + 4 * snapshots.checkpoint_bytes_max + replicated;
        }

        let memory = self.memory_budget(true);
        if needed <= memory {
            return None;
        }
        Some(format!(
            "this node has {} MiB of memory, but may need {} MiB if sessions, cached replies, \
             events and idempotency keys reach their limits. Raise `limits.memory_bytes`, or lower \
             `limits.reply_cache_bytes_max`, `limits.sessions_max`, `limits.request_max` or \
             `limits.reply_max` for the whole cluster",
            memory / MIB,
            needed.div_ceil(MIB),
        ))
    }
}

/// Worst-case size of sessions, cached replies, events and idempotency keys.
fn replicated_bytes(sessions_max: usize, reply_cache_bytes: usize, reply_max: usize) -> usize {
    sessions_max * SESSION_BYTES + reply_cache_bytes + message_bytes_max(reply_max) + KEY_BYTES_MAX
}

section! {
    /// Intervals and timeouts.
    #[derive(Copy, Eq)]
    pub struct TimingSection as timing {
        /// Length of a Raft tick, in milliseconds. The leader sends a heartbeat every 2 ticks, and
        /// a follower starts an election after 7 to 80 ticks of silence. Must be at most half of
        /// `acknowledged_within_ms`.
        pub tick_ms: u64 = millis(Timing::default().tick),
            range 1..=(timing.acknowledged_within_ms / Timing::HEARTBEAT_TICKS as u64)
                .clamp(1, 10_000);
        /// How long a healthy node may stay silent, in milliseconds (R in
        /// docs/internals/protocol/normal-case.md#order-and-replier). The leader only assigns
        /// replies to nodes that have acknowledged within this time. Raise it if nodes are far
        /// apart or prone to stalls; this also lengthens the leader's and the router's timeouts for
        /// nodes and requests. Must be at least 2 ticks.
        pub acknowledged_within_ms: u64 = millis(Timing::default().fresh),
            range timing.tick_ms.saturating_mul(Timing::HEARTBEAT_TICKS as u64)..=HOUR_MS;
        /// How long a leader's disk or service may hang before it transfers leadership, in
        /// milliseconds.
        pub hang_timeout_ms: u64 = millis(Timing::default().stuck_after), range 1..=HOUR_MS;
        /// How long an idle session lasts, in seconds of log time. Must exceed the one minute of
        /// inactivity after which clients first renew their session.
        pub session_expiry_s: u64 = SessionLimits::default().session_expiry.as_secs(),
            range SessionTerms::EXPIRY_MAX.as_secs()..=1 << 32;
        /// Minimum time to wait before services grant locks or leases after a restore, a recovery
        /// or a start without data, in seconds.
        pub lease_wait_s: u64 = 0, range 0..=LEASE_WAIT_S_MAX, see "../operations/locks.md#locks";
    }
}

impl TimingSection {
    /// Relaxes the timeouts for tests on a busy machine, so that a one-second stall neither
    /// triggers an election nor expires requests. The first election then takes 2 to 4 seconds.
    pub fn tolerate_stalls(&mut self) {
        self.tick_ms = 100;
        self.acknowledged_within_ms = 2000;
        self.hang_timeout_ms = 60_000;
    }

    pub(crate) fn core_timing(&self) -> Timing {
        let default = Timing::default();
        let acknowledged_within = Duration::from_millis(self.acknowledged_within_ms);
        Timing {
            tick: Duration::from_millis(self.tick_ms),
            fresh: acknowledged_within,
            stuck_after: Duration::from_millis(self.hang_timeout_ms),
            deaf_window: self.scale_timeout(default.deaf_window),
            // Followers keep bodies for 3 s, so the cap leaves time for two retransmissions by a
            // default client.
            order_age_max: acknowledged_within.clamp(default.order_age_max, Duration::from_secs(2)),
            ..default
        }
    }

    /// Scales a built-in `timeout` up in proportion to `acknowledged_within_ms`, because failure
    /// detection must outlast the silence that the operator allows.
    pub(super) fn scale_timeout(&self, timeout: Duration) -> Duration {
        let default_ms = millis(Timing::default().fresh);
        let stretched_ms = millis(timeout).saturating_mul(self.acknowledged_within_ms) / default_ms;
        timeout.max(Duration::from_millis(stretched_ms))
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).expect("default durations fit into 64 bits")
}

section! {
    /// The aggregator, used in `hovercraft++` mode. See docs/internals/protocol/aggregator.md.
    #[derive(Copy, Eq)]
    pub struct AggregatorSection as _aggregator {
        /// The address at which nodes reach the aggregator, and from which it sends.
        pub address: Address = LocalPorts::default().aggregator(), read "host::one";
        /// The address to bind, if it differs from `address`. The port is optional.
        pub listen: Option<Address> = None, read "host::listen";
        /// The address at which the aggregator serves `/metrics` over HTTP.
        pub metrics: Option<Address> = None, read "host::optional";
    }
}

section! {
    /// The gateway, which protects the group from overload.
    ///
    /// If this section is present, clients send their requests to the gateway. See
    /// docs/internals/protocol/flow-control.md.
    #[derive(Copy, Eq)]
    pub struct GatewaySection as gateway {
        /// The address at which clients reach the gateway, and from which it sends. Nodes trust the
        /// client address in requests forwarded from here.
        pub address: Address = LocalPorts::default().gateway(), read "host::one";
        /// The address to bind, if it differs from `address`. The port is optional.
        pub listen: Option<Address> = None, read "host::listen";
        /// The address at which the gateway serves `/metrics` over HTTP.
        pub metrics: Option<Address> = None, read "host::optional";
        /// Maximum number of requests that have been admitted but not yet answered.
        pub in_flight_max: usize = GatewayConfig::default().in_flight_max, range 1..=1 << 20;
        /// Latency target, in microseconds. If set, the gateway only admits as many requests as the
        /// nodes can answer in this time, judging by their recent throughput.
        pub delay_target_us: Option<u64> = None, range 1..=1000 * HOUR_MS;
    }
}

section! {
    /// The router, which balances load across independent servers.
    ///
    /// Its workers are either the nodes, in `unreplicated` mode, or plain R2P2 servers. See
    /// docs/internals/protocol/flow-control.md.
    #[derive(Eq)]
    pub struct RouterSection as router {
        /// The address at which clients reach the router, and from which it sends. Nodes trust the
        /// client address in requests forwarded from here.
        pub address: Address = Address::v4(Ipv4Addr::LOCALHOST, LocalPorts::BASE_DEFAULT + 7),
            read "host::one";
        /// The address to bind, if it differs from `address`. The port is optional.
        pub listen: Option<Address> = None, read "host::listen";
        /// The address at which the router serves `/metrics` over HTTP.
        pub metrics: Option<Address> = None, read "host::optional";
        /// Plain R2P2 servers to use as workers instead of the nodes. They reply directly to
        /// clients, so the router needs a raw socket.
        pub servers: Vec<Address> = Vec::new(), read "host::list",
            see "paper.md#plain-servers-behind-the-router";
        /// The load-balancing policy.
        pub choice: Choice = Choice::default();
        /// With `choice = "jbsq"`, the maximum number of requests in flight per worker. The router
        /// queues the rest.
        pub bound: usize = RouterConfig::default().bound, range 1..=1 << 16;
    }
}

section! {
    /// Client behavior.
    #[derive(Eq)]
    pub struct ClientSection as client {
        /// How long a call waits for its reply before failing, in milliseconds.
        pub operation_timeout_ms: u64 = 10_000, range 1..=HOUR_MS;
        /// Lets reads bypass the log. If `false`, every read gets a log entry, as in the HovercRaft
        /// paper.
        pub direct_reads: bool = true, see "../operations/overload.md#direct-reads";
        /// The datapath for client applications and `bench`. Defaults to the top-level `datapath`,
        /// except that `xdp` becomes `auto`.
        pub datapath: Option<String> = None, see "../operations/kernel-bypass.md#clients";
    }
}

section! {
    /// Logging and tracing of individual operations.
    #[derive(Copy, Eq)]
    pub struct TelemetrySection as telemetry {
        /// Operations that take at least this many milliseconds are logged, with a breakdown by
        /// stage.
        pub slow_operation_ms: u64 = 100,
            range 1..=HOUR_MS, see "../operations/monitoring.md#latency-by-stage";
        /// Nodes and clients trace one in this many operations. 0 disables tracing.
        pub trace_one_in: u64 = 0, range 0..=1 << 32, see "../operations/monitoring.md#tracing";
    }
}

section! {
    /// Fault injection, for tests and demos.
    ///
    /// Faults apply to every datagram that a node receives and to its replies to clients, so each
    /// datagram is exposed once.
    #[derive(Copy)]
    pub struct FaultsSection as faults {
        /// Probability of dropping a datagram. For example, 0.01 is 1%.
        pub loss: f64 = 0.0, range 0.0..=1.0;
        /// Probability of duplicating a datagram. For example, 0.01 is 1%.
        pub duplicate: f64 = 0.0, range 0.0..=1.0;
    }
}

impl FaultsSection {
    /// Whether any faults are configured.
    pub fn any(&self) -> bool {
        self.loss > 0.0 || self.duplicate > 0.0
    }
}
