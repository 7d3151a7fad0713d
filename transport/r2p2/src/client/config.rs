//! Configuration of the client endpoint: modes, limits and timeouts.

use std::time::Duration;

use bytes::Bytes;

use super::ids::{RIDS, SLOTS_MAX};
use crate::Address;
use crate::reassembly::ReassemblyLimits;
use crate::wire::{BUNDLE_MAX, Extensions, HEADER_LEN, PAYLOAD_MAX, Policy, SessionTerms};

/// Destination of the first transmission of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Route {
    /// Always send to all nodes ([`Target::Group`](super::Target::Group)), so the client does not
    /// need to know the leader. Use this in mode `hovercraft`. It also suits a client without
    /// sessions, if the caller redirects the packets for the group to a single server or router.
    #[default]
    Group,
    /// Send to the node that sent the latest reply. Send to the group if there is none yet, and for
    /// retransmissions after a timeout or a NOT LEADER reply. Use this in modes `raft` and
    /// `unreplicated`.
    Sticky,
}

/// On whose behalf a client sends requests: its own program, one external caller, or many unrelated
/// callers. This matters because the replicated service identifies callers by session. Callers that
/// share a session visible to the service also share their locks and messages.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[non_exhaustive]
pub enum ActsFor {
    /// The client acts only for the program in which it runs. When its session has ended, the next
    /// operation opens another one.
    #[default]
    Itself,
    /// The client acts for many unrelated callers, as in a web server. Each write is still executed
    /// once, but the service sees no client id with it, and never learns of the session.
    Anyone,
    /// The client is a proxy for a single caller in another program. That caller would not notice
    /// if its session were replaced by a new one. So the client opens only one session, and sends
    /// no more operations once that session has ended.
    OneCaller,
}

/// How a client probes the network.
#[derive(Clone, Debug)]
pub struct Probing {
    /// Body of the admin request that the client sends to probe its network paths to the nodes.
    /// Every node must answer it.
    pub request: Bytes,
    /// The way in which [`Target::Group`](super::Target::Group) reaches the nodes.
    pub delivery: Delivery,
}

/// The way in which a packet for the group reaches all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Delivery {
    /// The network copies the packet to all nodes by IP multicast. The client sends probes to learn
    /// which nodes the copies reach.
    Multicast,
    /// The I/O layer sends a unicast copy of the packet to each node in a list. Unlike with
    /// multicast, the client sends no extra copies to nodes that seem unreachable, because those
    /// would take the same network paths.
    List,
    /// A gateway or router forwards the packet to the nodes.
    Forwarder,
}

/// Configuration of a [`Client`](super::Client). `Client::new` replaces each out-of-range value by
/// the nearest permitted one. [`Client::config`](super::Client::config) returns the result.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// Use sessions: operations are pipelined, retransmitted and executed at most once. This
    /// requires servers with the R2P2 extensions. With `false` the client sends no extensions and
    /// works with any R2P2 server, but does not retransmit.
    pub sessions: bool,
    /// Only with sessions: hold operations until the caller has set the cluster id
    /// ([`Client::set_cluster`]), and put that id in all requests. Servers of other clusters then
    /// ignore the requests.
    ///
    /// [`Client::set_cluster`]: super::Client::set_cluster
    pub needs_cluster: bool,
    /// Initial unicast addresses of the individual nodes. Empty if only the group's address is
    /// known. [`Client::set_nodes`] replaces the list.
    ///
    /// [`Client::set_nodes`]: super::Client::set_nodes
    pub nodes: Vec<Address>,
    /// Destination of the first transmission of each request.
    pub fan_out: Route,
    /// Only with sessions: send a read first to a single node, which answers it without a log entry
    /// (docs/internals/protocol/normal-case.md#direct-reads). Nodes that answer sooner get more
    /// reads. After a timeout the read goes to the group, and a node that does not answer at all
    /// gets no direct reads for 1 s.
    pub direct_reads: bool,
    /// Exception to `direct_reads`: a read goes to the group if it is the only operation in flight
    /// and the servers have signalled no queueing for 1 s. The nodes then choose the shortest path:
    /// the log in memory, and a direct read at the leader if the log would need a sync.
    pub single_reads_to_group: bool,
    /// Only with sessions: limit on the operations that share one request, a bundle (1 to
    /// [`BUNDLE_MAX`]). More than 1 requires servers that support bundles
    /// (docs/internals/protocol/bundles.md).
    pub bundle_max: usize,
    /// R2P2 routing policy in the headers of requests. With `None`, the operation's
    /// [`Class`](super::Class) selects `Replicated` or `ReplicatedNoSideEffects`. For a
    /// load-balancing router, set `Some(Policy::LoadBalanced)`.
    ///
    /// With `Fixed`, every read bypasses the replicated log. As a consequence, a read that the
    /// service refuses gets no reply at all.
    pub policy: Option<Policy>,
    /// Retransmission timeout before the first measured round trip.
    pub retransmit_initial: Duration,
    /// Lower bound on the retransmission timeout (1 µs to 1 h). Also the wait after a NOT LEADER
    /// reply.
    pub retransmit_min: Duration,
    /// Upper bound on the retransmission timeout (at most 1 h). Jitter adds up to a quarter of it.
    pub retransmit_max: Duration,
    /// Time after the submission at which an operation is given up, whether it was sent or not.
    pub timeout: Duration,
    /// Whether the client delays operations while the servers or the network are congested
    /// (docs/internals/protocol/flow-control.md). It has an effect only with sessions. Set `false`
    /// only to test how servers cope with a flood.
    pub congestion_control: bool,
    /// Number of request ids (rids) through which the client cycles (a power of two, 16 to 65 536).
    /// Simulations lower it, so that late replies arrive for a rid that has been reused.
    pub rid_count: usize,
    /// The numbering of session updates and of SACKs (selective acknowledgements) starts after this
    /// value. Simulations start just before these numbers wrap.
    pub updates_after: u32,
    /// Limit on the operations in flight (1 to half of `rid_count`).
    pub outstanding_max: usize,
    /// Limit on the operations that are accepted but not yet sent (1 to 524 288). Operations are
    /// held while a session opens, while `outstanding_max` are in flight, or while the sequence
    /// window or a congestion window is full.
    pub held_max: usize,
    /// Limit on the admin requests in flight (1 to 1024, and at most a quarter of `rid_count`).
    /// They do not count as operations.
    pub admin_max: usize,
    /// Length of the queue of outgoing packets at which the client skips retransmissions and holds
    /// operations, until the caller takes packets (at least 1). The packets of one message may
    /// exceed it.
    pub transmits_max: usize,
    /// Size of the sequence window (at least 1): each operation's sequence number is below the
    /// first unacknowledged one plus `seq_window`. It must not exceed the window of the servers.
    pub seq_window: u64,
    /// Length limit of a request body in bytes. It is reduced to what 65 534 packets of
    /// `packet_max` can carry.
    pub request_max: usize,
    /// Length limit of a reply body in bytes. It replaces `reassembly.message_max`. A longer reply
    /// is refused and counted, and the operation ends as
    /// [`Outcome::Unknown`](super::Outcome::Unknown).
    pub reply_max: usize,
    /// Length limit of a sent UDP payload in bytes (at least 128).
    pub packet_max: usize,
    /// Idle time after which a session is replaced before the next operation. It must be well below
    /// the time after which the servers expire a session. A client with a
    /// [`session_expiry`](Self::session_expiry) asks the servers about its session instead.
    pub session_idle: Duration,
    /// Time without any request after which the servers end the session (100 ms to 120 s). Set it
    /// to get a shorter expiry than the servers' own. The client then keeps its session alive as
    /// long as the caller drives it, and [`Client::session_until`] says how long the session
    /// certainly exists.
    ///
    /// [`Client::session_until`]: super::Client::session_until
    pub session_expiry: Option<Duration>,
    /// On whose behalf the client sends operations: its own program, many unrelated callers, or one
    /// caller in another program.
    pub acts_for: ActsFor,
    /// Body of each request for a session: what the client tells the servers about itself. The
    /// servers define its meaning and its length limit; `request_max` does not apply.
    pub client_hello: Bytes,
    /// Number of timeouts after which retransmissions of an operation also go to single nodes by
    /// unicast, round-robin.
    pub unicast_after: u32,
    /// Settings for the probes with which the client tests which nodes its multicast reaches.
    /// Probes are admin requests, so use `None` for servers that do not support those.
    pub probing: Option<Probing>,
    /// Whether the nodes are on other machines, so that switches or NATs may block multicast. The
    /// client then tests which nodes its multicast reaches at startup and during normal operation,
    /// not only after timeouts.
    pub remote: bool,
    /// Seed from which a client with encrypted packets derives all its nonces. No earlier client
    /// with the same authentication key may have used this seed, so draw it at random.
    ///
    /// With a seed, requests without a session carry a nonce too. The client then ignores every
    /// packet that does not identify one of its requests (docs/internals/protocol/keys.md). This
    /// requires servers with the R2P2 extensions.
    pub nonce_seed: Option<u64>,
    /// Limits for multi-packet replies.
    pub reassembly: ReassemblyLimits,
}

impl Default for ClientConfig {
    /// Returns the configuration for a client of a group in `hovercraft` mode. The client uses
    /// sessions, assumes an MTU of 1500 bytes, and knows only the group's address.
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
            rid_count: RIDS,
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
            // One incomplete reply for each operation in flight, because a single server may send
            // them all.
            reassembly: ReassemblyLimits {
                slots_per_peer: 1024,
                ..ReassemblyLimits::default()
            },
        }
    }
}

impl ClientConfig {
    /// Returns whether the client sends to the servers by multicast, and can use probes to test
    /// which of them the multicast reaches.
    pub(super) fn has_multicast(&self) -> bool {
        self.probing
            .as_ref()
            .is_some_and(|probing| probing.delivery == Delivery::Multicast)
    }

    /// Returns whether packets for the group may pass through a gateway or router, whose failure
    /// shows only in late replies.
    pub(super) fn may_have_forwarder(&self) -> bool {
        self.probing
            .as_ref()
            .is_none_or(|probing| probing.delivery == Delivery::Forwarder)
    }

    /// Returns the configuration with every value in its documented range.
    pub(super) fn sanitized(mut self) -> Self {
        self.retransmit_min = self.retransmit_min.max(Duration::from_micros(1));
        self.retransmit_min = self.retransmit_min.min(WAIT_CEILING);
        self.retransmit_max = self.retransmit_max.clamp(self.retransmit_min, WAIT_CEILING);
        self.retransmit_initial = self
            .retransmit_initial
            .clamp(self.retransmit_min, self.retransmit_max);
        self.rid_count = self.rid_count.clamp(RIDS_FLOOR, RIDS).next_power_of_two();
        // A free rid always exists, and it was last used long ago.
        self.outstanding_max = self.outstanding_max.clamp(1, self.rid_count / 2);
        self.held_max = self.held_max.clamp(1, HELD_CEILING);
        self.admin_max = self
            .admin_max
            .clamp(1, ADMIN_CEILING.min(self.rid_count / 4));
        self.transmits_max = self.transmits_max.max(1);
        self.congestion_control &= self.sessions;
        self.bundle_max = self.bundle_max.clamp(1, BUNDLE_MAX.into());
        self.seq_window = self.seq_window.max(1);
        // The servers may end any session after `EXPIRY_MAX`. With a longer expiry, the client
        // would count on a session that has ended, and on its locks.
        self.session_expiry = self
            .session_expiry
            .map(|expiry| expiry.clamp(SessionTerms::EXPIRY_MIN, SessionTerms::EXPIRY_MAX));
        self.packet_max = self.packet_max.clamp(PACKET_FLOOR, UDP_PAYLOAD_CEILING);
        // Every packet carries at least this much, except the first one of a request with a
        // handshake.
        let message_ceiling =
            usize::from(u16::MAX - 1) * (self.packet_max - Extensions::HEADER_LEN_MAX);
        self.request_max = self.request_max.min(message_ceiling);
        self.client_hello.truncate(message_ceiling);
        self.reassembly.message_max = self.reply_max;
        self
    }
}

const WAIT_CEILING: Duration = Duration::from_secs(3600);
const RIDS_FLOOR: usize = 16;
const HELD_CEILING: usize = 1 << 19;
const ADMIN_CEILING: usize = 1 << 10;
const PACKET_FLOOR: usize = 128;
const UDP_PAYLOAD_CEILING: usize = 65_507;
const _: () = assert!(RIDS / 2 + ADMIN_CEILING + 2 < SLOTS_MAX);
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
