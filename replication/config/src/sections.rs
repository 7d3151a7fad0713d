//! The tables of the configuration file, except `[[nodes]]`.

use std::net::Ipv4Addr;
use std::time::Duration;

use hovercraft_core::applier::message_bytes_max;
use hovercraft_core::config::{Limits, SnapshotLimits, Timing};
use hovercraft_core::log::Retention;
use hovercraft_core::log::settings::{LEASE_WAIT_S_MAX, Settings};
use hovercraft_core::requests::unordered::UnorderedLimits;
use hovercraft_core::service::KEY_BYTES_MAX;
use hovercraft_core::session::{REPLY_COST, SessionLimits};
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

/// One hour in milliseconds, the upper bound of most times.
pub(super) const HOUR_MS: u64 = 3_600_000;

/// Lowest permitted value of `limits.memory_bytes`.
const MEMORY_MIN: usize = 128 << 20;
const MEMORY_DEFAULT: usize = 512 << 20;
/// Bytes of a node's memory that do not depend on `limits.memory_bytes`: program, threads, sockets,
/// transfers and compaction.
const MEMORY_FIXED: usize = 32 << 20;
/// Memory of one client session without its replies, roughly.
const SESSION_BYTES: usize = 256;

section! {
    /// Sizes of messages, queues and buffers.
    #[derive(Copy, Eq)]
    pub struct LimitsSection as limits {
        /// Longest request, in bytes.
        pub request_max: usize = Limits::default().request_max, range 100..=16 << 20, common true;
        /// Longest reply, in bytes.
        pub reply_max: usize = Limits::default().reply_max, range 1..=16 << 20;
        /// Largest datagram, in bytes of UDP payload. Nodes send smaller ones if a path demands it.
        /// Default: 1472 between machines, 16384 on one machine.
        pub packet_max: Option<usize> = None, range 512..=DATAGRAM_MAX, see "../operations/networks.md#mtu";
        /// Maximum number of replies that one node may have pending (B in
        /// docs/internals/protocol/normal-case.md#order-and-replier). More than 32 are used only
        /// for bundled writes, and while commits take long.
        pub replier_queue_max: usize = Limits::default().replier_queue_max, range 1..=1 << 20;
        /// Maximum size of the requests that a node has received and that its log does not contain
        /// yet, in bytes. At least `request_max`.
        pub unordered_bytes_max: usize = UnorderedLimits::default().bytes_max, range limits.request_max..=1 << 36;
        /// Maximum number of log entries that a node keeps in memory for nodes that are behind.
        pub log_entries_max: usize = Retention::default().entries_max,
            range Limits::default().window_entries_max..=1 << 30;
        /// Maximum size of the log that a node keeps in memory, in bytes. A node without a disk
        /// keeps up to four times as much while another node receives a snapshot. See also
        /// `memory_bytes`.
        pub log_bytes_max: usize = Retention::default().bytes_max, range Limits::default().window_bytes_max..=1 << 40;
        /// Growth of the log after which a durable node takes a snapshot, in bytes. An entry counts
        /// as its request and 80 bytes. The log takes about twice this size on disk, plus up to
        /// three segments of 64 MiB. A service with tables takes a checkpoint after 1/32 of it, and
        /// keeps a quarter of it for nodes that are behind, but at least one segment. A node uses
        /// at most 1/8 of the size of its disk.
        pub snapshot_bytes: usize = SnapshotLimits::default().after_bytes, range 1 << 10..=1 << 40, common true;
        /// Memory of a durable node in bytes, apart from the service's own fields. It sizes the
        /// cache of the tables, and caps their changes, the log and the queues in memory. The other
        /// defaults fit into 256 MiB. Default: 512 MiB, or the limit of the container if that is
        /// lower.
        pub memory_bytes: Option<usize> = None, range MEMORY_MIN..=1 << 44, see "../guide/tables.md#memory";
        /// Maximum number of client sessions. Opening another one ends the least recently used.
        pub sessions_max: usize = SessionLimits::default().sessions_max, range 1..=1 << 24;
        /// Maximum size of the replies that are kept to answer retransmissions, in bytes. At least
        /// `reply_max` + 128.
        pub reply_cache_bytes_max: usize = SessionLimits::default().cache_bytes_max,
            range limits.reply_max.saturating_add(REPLY_COST)..=1 << 36;
        /// Kernel memory for the received datagrams of each socket, in bytes.
        pub receive_buffer: usize = SocketOptions::default().receive_buffer, range 4096..=1 << 30;
    }
}

impl LimitsSection {
    /// Returns the limits of a node core. Limits that have no configuration key keep the defaults
    /// of the core.
    pub(super) fn limits(&self, packet_max: usize, is_durable: bool) -> Limits {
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
                // Each entry counts with its own length, so the bytes also limit the entries.
                after_entries: u64::MAX,
                hold_bytes_max: self.log_bytes_max.saturating_mul(4),
                journal_kept_min: SEGMENT_BYTES as usize,
                ..default.snapshots
            },
            ..default
        };
        if is_durable {
            limits.within_memory(self.share_base())
        } else {
            limits
        }
    }

    /// The memory of a durable node in bytes: `memory_bytes` if that is set, or else its default on
    /// this machine.
    fn memory(&self) -> usize {
        let granted = || {
            machine::memory().map_or(MEMORY_DEFAULT, |bytes| {
                bytes.min(MEMORY_DEFAULT as u64) as usize
            })
        };
        self.memory_bytes.unwrap_or_else(granted).max(MEMORY_MIN)
    }

    /// The bytes of which the caches and queues of a durable node are fractions, which add up to
    /// half of it. This is the node's memory, unless the replicated state needs more than the other
    /// half.
    fn share_base(&self) -> usize {
        let replicated = replicated_bytes(
            self.sessions_max,
            self.reply_cache_bytes_max,
            self.reply_max,
        );
        let memory = self.memory();
        let left = memory.saturating_sub(MEMORY_FIXED + 2 * replicated);
        (2 * left).clamp(MEMORY_MIN, memory)
    }

    /// Size of the cache of the tables in bytes.
    #[doc(hidden)]
    pub fn cache_bytes(&self) -> u64 {
        self.share_base() as u64 / 8
    }

    /// Memory in bytes for the large replies that clients have yet to pull.
    pub(super) fn response_bytes_max(&self, is_durable: bool) -> usize {
        let share = if is_durable {
            self.share_base() / 16
        } else {
            usize::MAX
        };
        share.max(2 * self.reply_max).min(RESPONSE_BYTES_MAX)
    }

    /// The warning for a durable node whose memory is too small for the `settings` of its cluster.
    /// docs/guide/tables.md, "Memory", has the same sum.
    #[doc(hidden)]
    pub fn memory_warning(&self, settings: &Settings, has_tables: bool) -> Option<String> {
        let Limits {
            retention,
            unordered,
            held,
            reassembly_bytes_max,
            snapshots,
            ..
        } = self.limits(0, true);
        let queues =
            retention.bytes_max + unordered.bytes_max + held.bytes_max + 2 * reassembly_bytes_max;
        let SessionLimits {
            sessions_max,
            cache_bytes_max,
            ..
        } = settings.sessions;
        let replicated = replicated_bytes(sessions_max, cache_bytes_max, settings.reply_max);

        let mut needed = MEMORY_FIXED + queues + self.response_bytes_max(true) + replicated;
        if has_tables {
            // A checkpoint may have to copy all of the replicated state.
            needed += self.cache_bytes() as usize + 4 * snapshots.checkpoint_bytes_max + replicated;
        }

        let memory = self.memory();
        (needed > memory).then(|| {
            format!(
                "this node has {} MiB of memory, but may need {} MiB if sessions, cached replies, \
                 events and idempotency keys reach their limits. Raise `limits.memory_bytes`, or \
                 lower `limits.reply_cache_bytes_max`, `limits.sessions_max`, \
                 `limits.request_max` or `limits.reply_max` for the whole cluster",
                memory >> 20,
                needed.div_ceil(1 << 20),
            )
        })
    }
}

/// Returns the memory that sessions, cached replies, events and idempotency keys may take.
fn replicated_bytes(sessions_max: usize, reply_cache_bytes: usize, reply_max: usize) -> usize {
    sessions_max * SESSION_BYTES + reply_cache_bytes + message_bytes_max(reply_max) + KEY_BYTES_MAX
}

section! {
    /// Intervals and timeouts.
    #[derive(Copy, Eq)]
    pub struct TimingSection as timing {
        /// Interval of the Raft clock, in milliseconds. The leader sends a heartbeat every 2 ticks.
        /// A follower starts an election after 7 to 80 ticks of silence. At most half of
        /// `acknowledged_within_ms`.
        pub tick_ms: u64 = millis(Timing::default().tick),
            range 1..=(timing.acknowledged_within_ms / Timing::HEARTBEAT_TICKS as u64).clamp(1, 10_000);
        /// Longest silence of a healthy node, in milliseconds (R in
        /// docs/internals/protocol/normal-case.md#order-and-replier). The leader chooses only
        /// repliers that have acknowledged within this time. Raise it for distant or stalling
        /// nodes; the leader and a router then also wait longer before they give up on a node or on
        /// a request. At least 2 ticks.
        pub acknowledged_within_ms: u64 = millis(Timing::default().fresh),
            range timing.tick_ms.saturating_mul(Timing::HEARTBEAT_TICKS as u64)..=HOUR_MS;
        /// Time after which a leader whose disk or service hangs transfers leadership, in
        /// milliseconds.
        pub hang_timeout_ms: u64 = millis(Timing::default().stuck_after), range 1..=HOUR_MS;
        /// Time after which an unused session ends, in seconds of log time. It must exceed the idle
        /// minute after which clients replace their session.
        pub session_expiry_s: u64 = SessionLimits::default().session_expiry.as_secs(),
            range SessionTerms::EXPIRY_MAX.as_secs()..=1 << 32;
        /// Shortest time for which services grant no lock or lease after a restore, a recovery or
        /// an empty start, in seconds.
        pub lease_wait_s: u64 = 0, range 0..=LEASE_WAIT_S_MAX, see "../operations/locks.md#locks";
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

    /// Scales a `timeout` that has no configuration key by the factor by which
    /// `acknowledged_within_ms` exceeds its default. A timeout that detects a faulty node must be
    /// longer than the silence that the operator allows.
    pub(super) fn stretch(&self, timeout: Duration) -> Duration {
        let default_ms = millis(Timing::default().fresh);
        let stretched_ms = millis(timeout).saturating_mul(self.acknowledged_within_ms) / default_ms;
        timeout.max(Duration::from_millis(stretched_ms))
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).expect("default durations fit into 64 bits")
}

section! {
    /// The aggregator of mode `hovercraft++` (docs/internals/protocol/aggregator.md).
    #[derive(Copy, Eq)]
    pub struct AggregatorSection as _aggregator {
        /// Address at which the aggregator receives, and from which it sends.
        pub address: Address = LocalPorts::default().aggregator(), read "host::one";
        /// Address at which the aggregator opens its socket, if that is not `address`. The port is
        /// optional.
        pub listen: Option<Address> = None, read "host::listen";
        /// Address at which the aggregator serves its metrics over HTTP, under `/metrics`.
        pub metrics: Option<Address> = None, read "host::optional";
    }
}

section! {
    /// The gateway, which limits the load on the group (docs/internals/protocol/flow-control.md).
    ///
    /// If the configuration has this section, clients send their requests to the gateway.
    #[derive(Copy, Eq)]
    pub struct GatewaySection as gateway {
        /// Address at which the gateway receives, and from which it sends. Nodes accept the client
        /// address that a request from there names.
        pub address: Address = LocalPorts::default().gateway(), read "host::one";
        /// Address at which the gateway opens its socket, if that is not `address`. The port is
        /// optional.
        pub listen: Option<Address> = None, read "host::listen";
        /// Address at which the gateway serves its metrics over HTTP, under `/metrics`.
        pub metrics: Option<Address> = None, read "host::optional";
        /// Maximum number of admitted requests without a reply.
        pub in_flight_max: usize = GatewayConfig::default().in_flight_max, range 1..=1 << 20;
        /// If set, the gateway admits only as many requests as the nodes can answer within this
        /// time, in microseconds. It estimates that number from their recent rate of replies.
        pub delay_target_us: Option<u64> = None, range 1..=1000 * HOUR_MS;
    }
}

section! {
    /// The router, which balances load over independent servers
    /// (docs/internals/protocol/flow-control.md).
    ///
    /// Its workers are the nodes, each of which works alone in mode `unreplicated`, or plain R2P2
    /// servers.
    #[derive(Eq)]
    pub struct RouterSection as router {
        /// Address at which the router receives, and from which it sends. Nodes accept the client
        /// address that a request from there names.
        pub address: Address = Address::v4(Ipv4Addr::LOCALHOST, LocalPorts::BASE_DEFAULT + 7), read "host::one";
        /// Address at which the router opens its socket, if that is not `address`. The port is
        /// optional.
        pub listen: Option<Address> = None, read "host::listen";
        /// Address at which the router serves its metrics over HTTP, under `/metrics`.
        pub metrics: Option<Address> = None, read "host::optional";
        /// Plain R2P2 servers that are the workers instead of the nodes. They answer clients
        /// directly, which requires a raw socket in the router.
        pub servers: Vec<Address> = Vec::new(), read "host::list",
            see "wire-compatibility.md#plain-servers-behind-the-router";
        /// How the router chooses a worker.
        pub choice: Choice = Choice::default();
        /// Maximum number of requests at one worker, with `choice = "jbsq"`. Further requests wait
        /// in the router.
        pub bound: usize = RouterConfig::default().bound, range 1..=1 << 16;
    }
}

section! {
    /// Behaviour of clients.
    #[derive(Eq)]
    pub struct ClientSection as client {
        /// Time after which a call without a reply fails, in milliseconds.
        pub operation_timeout_ms: u64 = 10_000, range 1..=HOUR_MS;
        /// Lets reads skip the log. With `false` each has an entry, as in the paper.
        pub direct_reads: bool = true, see "../operations/overload.md#direct-reads";
        /// Datapath of client applications and of `bench`. Default: the same as `datapath`, but
        /// `auto` in place of `xdp`.
        pub datapath: Option<String> = None, see "../operations/kernel-bypass.md#clients";
    }
}

section! {
    /// Log lines and traces of single operations.
    #[derive(Copy, Eq)]
    pub struct TelemetrySection as telemetry {
        /// Duration from which a node logs an operation with the time of each stage, in
        /// milliseconds.
        pub slow_operation_ms: u64 = 100, range 1..=HOUR_MS, see "../operations/monitoring.md#latency-by-stage";
        /// Number of operations of which nodes and clients trace one. With 0 they trace none.
        pub trace_one_in: u64 = 0, range 0..=1 << 32, see "../operations/monitoring.md#tracing";
    }
}

section! {
    /// Faults injected into every node, for tests and demonstrations.
    ///
    /// They apply to all datagrams that a node receives and to its replies to clients, so each
    /// datagram is exposed once.
    #[derive(Copy)]
    pub struct FaultsSection as faults {
        /// Probability that a datagram is lost; for one percent write 0.01.
        pub loss: f64 = 0.0, range 0.0..=1.0;
        /// Probability that a datagram arrives twice; for one percent write 0.01.
        pub duplicate: f64 = 0.0, range 0.0..=1.0;
    }
}

impl FaultsSection {
    /// Whether any faults are configured.
    pub fn any(&self) -> bool {
        self.loss > 0.0 || self.duplicate > 0.0
    }
}
