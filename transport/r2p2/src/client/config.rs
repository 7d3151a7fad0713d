use std::time::Duration;

use bytes::Bytes;

use super::ids::{RID_COUNT_MAX, SLOTS_MAX};
use crate::Address;
use crate::reassembly::ReassemblyLimits;
use crate::wire::{BUNDLE_MAX, Extensions, HEADER_LEN, PAYLOAD_MAX, Policy, SessionTerms};

/// Destination of the first transmission of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Route {
    /// Always send to all nodes ([`Target::Group`](super::Target::Group)), so the client doesn't
    /// need to know the leader.
    ///
    /// Use this in `hovercraft` mode, or without sessions if the caller redirects group packets to
    /// a single server or router.
    #[default]
    Group,
    /// Send to the node that replied last, falling back to the group before the first reply and
    /// after a timeout or NOT LEADER.
    ///
    /// Use this in `raft` and `unreplicated` modes.
    Sticky,
}

/// On whose behalf a client sends requests.
///
/// Services identify callers by session, so callers that share a visible session also share their
/// locks and events.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[non_exhaustive]
pub enum ActsFor {
    /// The application that runs the client. If its session ends, the next operation opens a new
    /// one.
    #[default]
    Itself,
    /// Many unrelated callers, as in a web server. Writes are still deduplicated, but the service
    /// sees neither a client id nor the session.
    Anyone,
    /// A single caller in another process. That caller couldn't tell if its session were replaced,
    /// so the client opens only one and stops sending when it ends.
    OneCaller,
}

/// How a client probes the network.
#[derive(Clone, Debug)]
pub struct Probing {
    /// Body of the admin request that serves as a probe. Every node must answer it.
    pub request: Bytes,
    /// How [`Target::Group`](super::Target::Group) reaches the nodes.
    pub delivery: Delivery,
}

/// How a packet for the group reaches all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Delivery {
    /// By IP multicast. The client probes which nodes it reaches.
    Multicast,
    /// The I/O layer unicasts a copy to each node. The client sends no extra copies to unresponsive
    /// nodes, because they would take the same path.
    List,
    /// A gateway or router forwards the packet to the nodes.
    Forwarder,
}

/// Configuration of a [`Client`](super::Client).
///
/// Out-of-range values are clamped, and [`Client::config`](super::Client::config) returns the
/// result.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// Whether to use sessions, so that operations are pipelined, retransmitted and executed at
    /// most once.
    ///
    /// Requires servers with the R2P2 extensions. Without sessions the client works with any R2P2
    /// server, but doesn't retransmit.
    pub sessions: bool,
    /// Whether to hold operations until [`Client::set_cluster`] is called, and tag requests with
    /// that id so that other clusters ignore them. Requires sessions.
    ///
    /// [`Client::set_cluster`]: super::Client::set_cluster
    pub needs_cluster: bool,
    /// Initial unicast addresses of the nodes, if known.
    pub nodes: Vec<Address>,
    /// Destination of the first transmission of each request.
    pub fan_out: Route,
    /// Whether to send reads to a single node, which answers without a log entry
    /// (docs/internals/protocol/normal-case.md#direct-reads). Requires sessions.
    ///
    /// Faster nodes get more reads. A read that times out twice is resent to the group, and an
    /// unresponsive node gets no direct reads for 1 s.
    pub direct_reads: bool,
    /// Whether a read goes to the group despite `direct_reads` if nothing else is in flight and the
    /// servers have reported no queueing for 1 s.
    ///
    /// The nodes then pick the fastest path: the log if it is in memory, or a direct read at the
    /// leader if the log would need a sync.
    pub single_reads_to_group: bool,
    /// Maximum number of operations per request (1 to [`BUNDLE_MAX`]). More than 1 requires
    /// sessions and servers that support bundles.
    pub bundle_max: usize,
    /// R2P2 routing policy for requests. With `None`, the operation's [`Class`](super::Class)
    /// selects `Replicated` or `ReplicatedNoSideEffects`. Use `LoadBalanced` with a router.
    ///
    /// With `Fixed`, all reads bypass the log, so a read that the service rejects gets no reply.
    pub policy: Option<Policy>,
    /// Retransmission timeout until the RTT has been measured.
    pub retransmit_initial: Duration,
    /// Lower bound on the retransmission timeout (1 µs to 1 h). Also the wait after a NOT LEADER
    /// reply.
    pub retransmit_min: Duration,
    /// Upper bound on the retransmission timeout (at most 1 h). Jitter adds up to a quarter of it.
    pub retransmit_max: Duration,
    /// Time from submission until an operation is abandoned, whether or not it was sent.
    pub timeout: Duration,
    /// Whether to delay operations while the servers or the network are congested. Requires
    /// sessions. Disable it only to test how servers cope with a flood.
    pub congestion_control: bool,
    /// Number of request ids to cycle through (a power of two, 16 to 65,536). Simulations lower it
    /// so that late replies hit reused rids.
    pub rid_count: usize,
    /// Session updates and SACKs are numbered starting after this value. Simulations use it to test
    /// wraparound.
    pub updates_after: u32,
    /// Maximum number of operations in flight (1 to half of `rid_count`).
    pub outstanding_max: usize,
    /// Maximum number of operations waiting to be sent (1 to 16,777,216).
    pub held_max: usize,
    /// Maximum number of admin requests in flight (1 to 1,024, and at most a quarter of
    /// `rid_count`). They don't count as operations.
    pub admin_max: usize,
    /// Transmit queue length at which the client holds operations and skips retransmissions (at
    /// least 1). A multi-packet message may overshoot it.
    pub transmits_max: usize,
    /// How many seqs may be in use, counting from the first unacknowledged one (at least 1). Must
    /// not exceed the servers' window.
    pub seq_window: u64,
    /// Maximum request body size in bytes, capped at what 65,534 packets can carry.
    pub request_max: usize,
    /// Maximum reply body size in bytes, which overrides `reassembly.message_max`. Larger replies
    /// are dropped and counted, and the outcome is [`Outcome::Unknown`](super::Outcome::Unknown).
    pub reply_max: usize,
    /// Maximum UDP payload size to send, in bytes (at least 140).
    pub packet_max: usize,
    /// Idle time after which the next operation waits for a keep-alive, to find out whether the
    /// session still exists. A listening client sends one after half of this time. Must be well
    /// below the servers' session expiry.
    pub session_idle: Duration,
    /// Asks the servers to expire the session after this much idle time, if that is sooner than
    /// their own limit (100 ms to 120 s).
    ///
    /// The client then sends keep-alives for as long as it is driven, and [`Client::session_until`]
    /// reports how long the session is guaranteed to last.
    ///
    /// [`Client::session_until`]: super::Client::session_until
    pub session_expiry: Option<Duration>,
    /// On whose behalf the client sends operations.
    pub acts_for: ActsFor,
    /// Describes the client to the servers when it opens a session. The servers define the format
    /// and size limit; `request_max` doesn't apply.
    pub client_hello: Bytes,
    /// Number of timeouts after which retransmissions of an operation also go to single nodes by
    /// unicast, round-robin.
    pub unicast_after: u32,
    /// How to probe which nodes multicast reaches. Use `None` if the servers don't support admin
    /// requests.
    pub probing: Option<Probing>,
    /// Whether the nodes are on other machines, where switches or NATs may block multicast. If so,
    /// the client probes at startup and during normal operation, not just after timeouts.
    pub remote: bool,
    /// Seed for all nonces of a client that seals its packets. Generate it randomly, because it
    /// must never be reused with the same key.
    ///
    /// With a seed, sessionless requests carry a nonce too, and the client ignores packets that
    /// don't identify one of its requests (docs/internals/protocol/keys.md). Requires servers with
    /// the R2P2 extensions.
    pub nonce_seed: Option<u64>,
    /// Limits for multi-packet replies.
    pub reassembly: ReassemblyLimits,
}

impl Default for ClientConfig {
    /// Suits a group in `hovercraft` mode, with sessions, a 1,500-byte MTU and no node addresses.
    fn default() -> Self {
        Self {
            sessions: true,
            needs_cluster: false,
            nodes: Vec::new(),
            fan_out: Route::Group,
            direct_reads: false,
            single_reads_to_group: false,
            bundle_max: 1,
            policy: None,
            retransmit_initial: Duration::from_millis(20),
            retransmit_min: Duration::from_millis(5),
            retransmit_max: Duration::from_millis(500),
            timeout: Duration::from_secs(10),
            congestion_control: true,
            rid_count: RID_COUNT_MAX,
            updates_after: 0,
            outstanding_max: 1024,
            held_max: 1024,
            admin_max: 16,
            transmits_max: 16_384,
            seq_window: 1024,
            request_max: 1 << 20,
            reply_max: 1 << 20,
            packet_max: HEADER_LEN + PAYLOAD_MAX,
            session_idle: Duration::from_secs(60),
            session_expiry: None,
            acts_for: ActsFor::Itself,
            client_hello: Bytes::new(),
            unicast_after: 2,
            probing: None,
            remote: false,
            nonce_seed: None,
            // A single server may be sending the replies to all operations in flight.
            reassembly: ReassemblyLimits {
                slots_per_peer: 1024,
                ..ReassemblyLimits::default()
            },
        }
    }
}

impl ClientConfig {
    pub(super) fn can_probe_multicast(&self) -> bool {
        self.probing
            .as_ref()
            .is_some_and(|probing| probing.delivery == Delivery::Multicast)
    }

    /// The failure of a gateway or router shows up only as late replies.
    pub(super) fn may_have_forwarder(&self) -> bool {
        self.probing
            .as_ref()
            .is_none_or(|probing| probing.delivery == Delivery::Forwarder)
    }

    pub(super) fn sanitized(mut self) -> Self {
        self.retransmit_min = self
            .retransmit_min
            .clamp(Duration::from_micros(1), RETRANSMIT_TIMEOUT_MAX);
        self.retransmit_max = self
            .retransmit_max
            .clamp(self.retransmit_min, RETRANSMIT_TIMEOUT_MAX);
        self.retransmit_initial = self
            .retransmit_initial
            .clamp(self.retransmit_min, self.retransmit_max);

        self.rid_count = self
            .rid_count
            .clamp(RID_COUNT_MIN, RID_COUNT_MAX)
            .next_power_of_two();
        // Ensures that there is always a free rid that hasn't been used recently.
        self.outstanding_max = self.outstanding_max.clamp(1, self.rid_count / 2);
        self.held_max = self.held_max.clamp(1, HELD_CEILING);
        self.admin_max = self
            .admin_max
            .clamp(1, ADMIN_CEILING.min(self.rid_count / 4));
        self.transmits_max = self.transmits_max.max(1);

        self.congestion_control &= self.sessions;
        self.bundle_max = self.bundle_max.clamp(1, BUNDLE_MAX.into());
        self.seq_window = self.seq_window.max(1);
        // The servers may expire any session after `EXPIRY_MAX`, so the client must not rely on its
        // locks for longer.
        self.session_expiry = self
            .session_expiry
            .map(|expiry| expiry.clamp(SessionTerms::EXPIRY_MIN, SessionTerms::EXPIRY_MAX));

        self.packet_max = self.packet_max.clamp(PACKET_FLOOR, UDP_PAYLOAD_CEILING);
        // Every packet has at least this much payload, except a first packet with a handshake.
        let message_ceiling =
            usize::from(u16::MAX - 1) * (self.packet_max - Extensions::HEADER_LEN_MAX);
        self.request_max = self.request_max.min(message_ceiling);
        self.client_hello.truncate(message_ceiling);

        self.reassembly.message_max = self.reply_max;
        self
    }

    /// Limits the waiting reads in flight, to 8,192 by default. Further ones don't wait.
    pub(crate) const fn waiting_max(&self) -> usize {
        self.rid_count / 8
    }
}

const RETRANSMIT_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
const RID_COUNT_MIN: usize = 16;
const HELD_CEILING: usize = 1 << 24;
const ADMIN_CEILING: usize = 1 << 10;
const PACKET_FLOOR: usize = 140;
const UDP_PAYLOAD_CEILING: usize = 65_507;
const _: () = assert!(RID_COUNT_MAX / 2 + RID_COUNT_MAX / 8 + ADMIN_CEILING + 2 < SLOTS_MAX);
const _: () = assert!(Extensions::HEADER_LEN_MAX < PACKET_FLOOR);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_become_the_smallest_permitted_values() {
        let config = ClientConfig {
            retransmit_initial: Duration::ZERO,
            retransmit_min: Duration::ZERO,
            retransmit_max: Duration::ZERO,
            outstanding_max: 0,
            held_max: 0,
            admin_max: 0,
            transmits_max: 0,
            seq_window: 0,
            packet_max: 0,
            request_max: usize::MAX,
            reply_max: 77,
            ..ClientConfig::default()
        }
        .sanitized();
        assert_eq!(config.retransmit_min, Duration::from_micros(1));
        assert_eq!(config.retransmit_initial, config.retransmit_min);
        assert_eq!(config.retransmit_max, config.retransmit_min);
        assert_eq!(
            (config.outstanding_max, config.held_max, config.admin_max),
            (1, 1, 1)
        );
        assert_eq!((config.transmits_max, config.seq_window), (1, 1));
        assert_eq!(config.packet_max, PACKET_FLOOR);
        assert_eq!(
            config.request_max,
            65_534 * (PACKET_FLOOR - Extensions::HEADER_LEN_MAX)
        );
        assert_eq!(config.reassembly.message_max, 77);
    }

    #[test]
    fn a_session_expiry_is_one_that_all_servers_honour() {
        let expiry = |session_expiry| {
            ClientConfig {
                session_expiry,
                ..ClientConfig::default()
            }
            .sanitized()
            .session_expiry
        };
        let wanted = [None, Some(Duration::ZERO), Some(Duration::from_secs(3600))];
        assert_eq!(
            wanted.map(expiry),
            [
                None,
                Some(Duration::from_millis(100)),
                Some(Duration::from_secs(120))
            ]
        );
    }

    #[test]
    fn permitted_values_are_unchanged() {
        let config = ClientConfig::default().sanitized();
        assert_eq!(config.request_max, 1 << 20);
        assert_eq!(config.packet_max, 1472);
    }
}
