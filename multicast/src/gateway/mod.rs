//! The gateway admits requests to a group, so that overload is refused before it reaches the nodes
//! (docs/internals/protocol/flow-control.md). It also sends requests to all nodes for clients that
//! cannot do so themselves.
//!
//! Clients with sessions slow down by themselves. The gateway protects a group from clients that do
//! not, such as the C implementation, and from floods.
//!
//! Clients send their requests to a [`Gateway`] as to a single server. It forwards admitted
//! requests to all nodes, with the client's address in the extension *forwarded*. Nodes identify
//! the request by that address and answer the client directly, so replies do not pass through the
//! gateway. It answers a request that it does not admit with DROP, and nodes never receive it.
//!
//! # Admission
//! Each request needs a *credit* ([`crate::credit`]), and the number of credits is limited. A
//! credit returns when a node reports by FEEDBACK that it has answered or refused the request. If
//! the replier has died or its FEEDBACK is lost, the credit returns at a deadline.
//!
//! The gateway remembers admitted operations for as long as clients may retransmit them. A
//! retransmission passes without another credit, even if no new request is admitted: the group
//! knows the operation, and usually replies from its cache. A request without a session is
//! remembered only while it holds a credit, because its client may reuse the rid afterwards. The
//! packets of a multi-packet message are all admitted or all refused, in whatever order they
//! arrive.
//!
//! A session update needs no credit either. Otherwise overload would end the sessions of idle
//! clients. The leader keeps one update for each session, and orders up to 256 in one entry. Beyond
//! 4096 updates in 100 ms, of which each client key has a share, they are treated like other
//! requests.
//!
//! # Limit
//! The limit is [`GatewayConfig::in_flight_max`]. With [`GatewayConfig::delay_target`] it is also
//! the number of requests that the group can answer within that time, according to its latest rate
//! of replies. Requests that would be answered too late are refused immediately.
//!
//! # Nodes
//! Initially the gateway uses the nodes of its configuration. Nodes report the members of their
//! group every 250 ms and after each change. The gateway accepts such reports from every address
//! that it knows as a node, and uses the latest one. So all nodes can be replaced one by one.
//!
//! # Meaning of a DROP
//! The gateway drops only requests that it has not admitted. A dropped request without a session
//! was therefore certainly not executed, if its client sent one copy and the gateway has neither
//! restarted nor forgotten the operation. With a session, DROP means *not accepted now*.

mod config;
mod counters;
mod directory;
mod pace;
mod reach;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::reassembly::COPY_AGE_MAX;
use r2p2::wire::{Header, MessageType, Nodes, Packet, ParseError, Policy};
use r2p2::{Address, Forwarder, Instant, Shares};

use crate::credit::{Credits, ExpiringMap, RpcId};
use crate::{Output, Role, To};

pub use config::GatewayConfig;
pub use counters::{GatewayCounters, GatewayGauges};

use directory::{Directory, Update};
use pace::Pace;

/// Maximum number of refused multi-packet messages that the gateway remembers, so that it refuses
/// their remaining packets too. Beyond it the oldest is forgotten, and its next packet needs
/// admission again.
const REFUSED_MAX: usize = 4096;
/// Maximum number of session updates, such as keep-alives, that bypass admission control within
/// [`UPDATES_WINDOW`]. SACKs have a separate budget of the same size.
const UPDATES_MAX: usize = 4096;
const UPDATES_WINDOW: Duration = Duration::from_millis(100);
/// Maximum length of a session update's body, including the authentication tag, in bytes.
const UPDATE_LEN_MAX: usize = 9 + 16;
/// Maximum length of a client's selective acknowledgement (SACK) in bytes, including the
/// authentication tag. A SACK is always longer than a session update such as a keep-alive, so the
/// length tells them apart.
const SACK_LEN_MAX: usize = r2p2::wire::Sack::LEN_MAX + 16;
const _: () = assert!(UPDATE_LEN_MAX < r2p2::wire::Sack::LEN_MIN);
/// Time by which the gateway delays the handling of its timeouts, so that it can process several of
/// them together.
const SLACK: Duration = Duration::from_millis(1);

/// State machine, without I/O, of a gateway: a proxy in front of the cluster that protects the
/// nodes from overload. It admits or refuses client requests, and forwards the admitted ones to all
/// nodes. See the module.
#[derive(Debug)]
pub struct Gateway {
    config: GatewayConfig,
    directory: Directory,
    credits: Credits<Owned>,
    /// Number of admitted requests in flight, counted separately for each authentication key that
    /// clients use.
    shares: Shares,
    /// Rate-limiting state: the start of the current time window, and two sets of message counts
    /// for that window, each kept per client credential. The first set counts session updates such
    /// as keep-alives. The second counts selective acknowledgements (SACKs).
    updates: (Instant, [Shares; 2]),
    /// The operations that the gateway has recently admitted, so that it recognises their further
    /// packets and retransmissions.
    admitted: ExpiringMap<Owned, Admitted>,
    /// Recently refused multi-packet messages.
    refused: ExpiringMap<Owned, ()>,
    pace: Option<Pace>,
    forwarder: Forwarder,
    outputs: VecDeque<Output>,
    counters: GatewayCounters,
}

/// The id of a client's authentication key, and the id of an operation of that client. The key id
/// is needed because a client with another key may use the same session id.
type Owned = (u32, Operation);

/// Identity of a client's operation, the same for all its retransmissions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Operation {
    Session {
        client: u64,
        seq: u64,
    },
    /// Request for a new session.
    Opening {
        client: Address,
        nonce: u64,
    },
    /// Request without a session.
    Plain(RpcId),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Admitted {
    /// Whether a node has reported the operation as answered, so that it no longer counts against
    /// the gateway's limit on requests in flight.
    answered: bool,
}

impl Gateway {
    /// Creates a gateway without admitted requests. `seed` randomises the hashes of addresses.
    pub fn new(config: GatewayConfig, seed: u64) -> Self {
        let config = config.sanitized();
        Self {
            credits: Credits::new(config.credit_deadline, config.in_flight_max, seed)
                .with_feedback_window(config.feedback_window),
            shares: Shares::default(),
            updates: Default::default(),
            admitted: ExpiringMap::new(config.remember, config.remembered_max, seed),
            refused: ExpiringMap::new(COPY_AGE_MAX, REFUSED_MAX, seed),
            pace: config
                .delay_target
                .map(|target| Pace::new(target, config.in_flight_max)),
            forwarder: Forwarder::new(),
            outputs: VecDeque::new(),
            counters: GatewayCounters::default(),
            directory: Directory::new(&config),
            config,
        }
    }

    /// Returns the epoch (version number) of the membership that the gateway knows, or 0 while it
    /// uses the configured nodes.
    pub fn epoch(&self) -> u64 {
        self.directory.epoch()
    }

    /// Returns the number of admitted requests without a reply.
    pub fn in_flight(&self) -> usize {
        self.credits.out()
    }

    /// Returns the current limit on requests in flight.
    pub fn limit(&self) -> usize {
        self.pace
            .as_ref()
            .map_or(self.config.in_flight_max, Pace::limit)
    }

    /// Returns the gateway's counters, except those of credits (the slots that limit the requests
    /// in flight).
    pub const fn gateway_counters(&self) -> &GatewayCounters {
        &self.counters
    }

    /// Returns the effective configuration, in which values that were too small have been raised.
    pub const fn config(&self) -> &GatewayConfig {
        &self.config
    }

    /// Returns the counters of the gateway's credits. A credit is the right of one request to be in
    /// flight behind the gateway.
    pub const fn credits(&self) -> &crate::credit::CreditsCounters {
        self.credits.counters()
    }

    /// Returns whether this request holds a credit, which means that it counts as in flight.
    pub fn has_credit(&self, rpc: &RpcId) -> bool {
        self.credits.get(rpc).is_some()
    }

    /// Checks the invariants of the gateway, for tests and simulations.
    ///
    /// # Errors
    /// A description of the first invariant that does not hold, which is a bug in the gateway.
    pub fn check(&self) -> Result<(), String> {
        let credits = || self.credits.iter().map(|(_, held)| held);
        let timeout = self.next_timeout();
        invariant!(
            self.shares.are(credits().map(|held| (held.owner.0, 1))),
            "the shares differ from the credits"
        );
        let deadlines = credits().map(|held| held.since + self.config.credit_deadline);
        let mut ends = deadlines.chain(self.refused.iter().map(|(.., end)| end));
        invariant!(
            ends.all(|end| timeout <= end + SLACK),
            "a credit or a refusal ends before {timeout:?}"
        );
        self.directory.check()
    }

    fn next_timeout(&self) -> Instant {
        let ends = [
            self.credits.next_expiry(),
            self.admitted.next_end(),
            self.refused.next_end(),
        ];
        ends.into_iter()
            .flatten()
            .min()
            .map_or(Instant::FAR_FUTURE, |end| end + SLACK)
    }
}

impl Role for Gateway {
    const NAME: &'static str = "gateway";

    fn handle_packet(&mut self, now: Instant, from: Address, bytes: &[u8]) {
        self.counters.packets_received += 1;
        let packet = match Packet::new_checked(bytes) {
            Ok(packet) => packet,
            Err(error) => return self.reject(error),
        };
        match packet.kind() {
            MessageType::Request => match Header::parse(&packet) {
                Ok(header) => self.handle_request(now, from, &packet, &header),
                Err(error) => self.reject(error),
            },
            MessageType::Feedback => self.handle_feedback(now, from, &packet),
            MessageType::Response
            | MessageType::Ack
            | MessageType::Drop
            | MessageType::RaftRequest
            | MessageType::RaftReply
            | MessageType::RaftMessage
            | MessageType::Event => self.counters.packets_refused_unexpected_type += 1,
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.expire(now);
        while self.refused.pop_ended(now).is_some() {}
        verify!(
            self.next_timeout() > now,
            "a timeout handles all that is due"
        );
    }

    fn poll_output(&mut self, _: Instant) -> Output {
        self.outputs
            .pop_front()
            .unwrap_or_else(|| Output::Timeout(self.next_timeout()))
    }

    fn counters(&self) -> Vec<(String, u64)> {
        let credits = self
            .credits
            .counters()
            .iter()
            .chain(self.credits.inbox_counters().iter());
        let all = self.counters.iter().chain(credits);
        all.map(|(name, value)| (name.to_owned(), value)).collect()
    }

    fn gauges(&self) -> Vec<(String, u64)> {
        let gauges = GatewayGauges {
            in_flight_requests: self.in_flight() as u64,
            in_flight_requests_limit: self.limit() as u64,
            remembered_operations: self.admitted.len() as u64,
            membership_epoch: self.epoch(),
            nodes_without_multicast: self.directory.unreached().count() as u64,
        };
        gauges
            .iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }
}

/// Admission control: which requests are forwarded, and which are refused.
impl Gateway {
    fn handle_request(
        &mut self,
        now: Instant,
        from: Address,
        packet: &Packet<&[u8]>,
        header: &Header,
    ) {
        if !matches!(
            header.policy,
            Policy::Replicated | Policy::ReplicatedNoSideEffects
        ) {
            self.counters.packets_refused_wrong_policy += 1;
            return;
        }
        if from.port() == 0 || from.ip().is_unspecified() {
            self.counters.packets_refused_unusable_source += 1;
            return;
        }
        if header
            .extensions
            .cluster
            .is_some_and(|cluster| !self.directory.serves(cluster))
        {
            guard!("gateway-other-cluster");
            self.counters.packets_refused_other_cluster += 1;
            return;
        }
        // After a pause, requests come before the timeout. A copy must not pass on a credit that is
        // overdue, because that credit would admit a second request a moment later.
        self.expire(now - SLACK);
        let rpc = RpcId {
            client: from,
            rid: header.rid,
        };
        let operation = match header.extensions.session {
            Some(session) if session.client != 0 => Operation::Session {
                client: session.client,
                seq: session.seq,
            },
            Some(opening) => Operation::Opening {
                client: from,
                nonce: opening.seq,
            },
            None => Operation::Plain(rpc),
        };
        let operation = (header.extensions.key.map_or(0, |key| key.number), operation);
        let known = self
            .admitted
            .get(&operation)
            .copied()
            .filter(|_| !mutated!(GatewayForgetsAdmitted));
        let is_update =
            matches!(operation.1, Operation::Session { seq: 0, .. }) && header.first && header.last;
        let len = packet.payload().len();
        if is_update
            && len <= SACK_LEN_MAX
            && self.admit_update(now, operation.0, len > UPDATE_LEN_MAX)
        {
            self.counters.packets_of_session_updates += 1;
        } else if is_update && len > UPDATE_LEN_MAX {
            // No node answers a SACK, so its credit would not return.
            self.counters.sacks_dropped += 1;
            return;
        } else if let Some(Admitted { answered }) = known {
            self.counters.packets_of_known_requests += 1;
            // The credit returned at its deadline, so the group may not know the operation yet and
            // will execute it now.
            if !answered
                && self.credits.get(&rpc).is_none()
                && self.shares.admits(operation.0, 1, self.limit())
            {
                self.counters.credits_charged_again += u64::from(self.charge(now, rpc, operation));
            }
        } else if self.refused.get(&operation).is_some() && !mutated!(GatewayTearsMessages) {
            guard!("gateway-rest-of-refused-request");
            self.counters.packets_after_refusal += 1;
            return;
        } else if !self.admit(now, rpc, operation) {
            self.counters.requests_refused += 1;
            // No packet follows one that waits for an ACK, but a new request with its id may.
            let is_last_packet = header.first && header.last || header.wants_ack();
            if !is_last_packet {
                if self.refused.is_full() {
                    self.refused.pop_oldest();
                }
                _ = self.refused.insert(now, operation, ());
            }
            let packet = self.forwarder.write_drop(header.rid, &header.extensions);
            self.outputs.push_back(Output::Send {
                to: To::One(from),
                packet,
            });
            return;
        }
        match self.forwarder.forward(packet, header, from) {
            Some(packet) => {
                self.counters.packets_forwarded += 1;
                self.outputs.push_back(Output::Send {
                    to: To::Each(self.directory.receivers()),
                    packet,
                });
            }
            None => self.counters.packets_refused_not_forwardable += 1,
        }
    }

    /// Stops counting requests as in flight if they are still unanswered at their deadline, which
    /// makes room for new requests. Also removes old entries from the record of admitted
    /// operations.
    fn expire(&mut self, now: Instant) {
        while let Some((_, held)) = self.credits.pop_expired(now) {
            self.shares.remove(held.owner.0, 1);
            if let Operation::Plain(_) = held.owner.1 {
                self.admitted.remove(&held.owner);
            }
        }
        while self.admitted.pop_ended(now).is_some() {}
    }

    /// Applies a rate limit to a session update such as a keep-alive, or to a selective
    /// acknowledgement if `is_sack` is set. The packet counts against the share of the client
    /// credential `key`. Returns whether the packet is within the limit, and so bypasses admission
    /// control.
    fn admit_update(&mut self, now: Instant, key: u32, is_sack: bool) -> bool {
        if now.since(self.updates.0) >= UPDATES_WINDOW {
            self.updates = (now, Default::default());
        }
        let shares = &mut self.updates.1[usize::from(is_sack)];
        let is_free = shares.admits(key, 1, UPDATES_MAX);
        shares.add(key, usize::from(is_free));
        is_free
    }

    /// Admits a request: gives it a credit (a slot among the requests in flight) and remembers its
    /// operation. Returns `false` if no credit is available.
    fn admit(&mut self, now: Instant, rpc: RpcId, operation: Owned) -> bool {
        // A credit of the same RPC id belongs to an earlier operation, for which the client no
        // longer waits.
        let replaced = self.credits.get(&rpc).map(|held| held.owner.0);
        let takes_over = replaced.is_some();
        let limit = self.limit();
        let is_full = !self
            .shares
            .admits(operation.0, usize::from(!takes_over), limit);
        if let Some(pace) = &mut self.pace {
            pace.wanted(now, is_full);
        }
        if is_full || !self.charge(now, rpc, operation) {
            return false;
        }
        if let Some(key) = replaced {
            self.shares.remove(key, 1);
        }
        self.counters.requests_admitted += 1;
        if self.admitted.is_full() {
            self.counters.operations_forgotten += 1;
            self.admitted.pop_oldest();
        }
        _ = self
            .admitted
            .insert(now, operation, Admitted { answered: false });
        true
    }

    fn charge(&mut self, now: Instant, rpc: RpcId, operation: Owned) -> bool {
        let is_charged = self.credits.charge(now, rpc, operation);
        self.shares.add(operation.0, usize::from(is_charged));
        is_charged
    }

    fn handle_feedback(&mut self, now: Instant, from: Address, packet: &Packet<&[u8]>) {
        let nodes = Nodes::of(packet);
        let has_moved =
            matches!(&nodes, Ok(Some(nodes)) if self.directory.has_moved(now, from, nodes));
        if !self.directory.is_node(from) && !has_moved && !mutated!(GatewayBelievesStrangers) {
            guard!("gateway-feedback-of-stranger");
            self.counters.feedback_ignored_unknown_sender += 1;
            return;
        }
        match nodes {
            Ok(None) => {}
            Ok(Some(nodes)) => {
                self.update_nodes(now, &nodes);
                return self
                    .directory
                    .compare(from, nodes.shared, self.counters.packets_forwarded);
            }
            Err(error) => return self.reject(error),
        }
        let Self {
            shares,
            credits,
            admitted,
            pace,
            ..
        } = self;
        credits.feedback(from, packet, |_| true, &mut |_, held| {
            shares.remove(held.owner.0, 1);
            if let Operation::Plain(_) = held.owner.1 {
                admitted.remove(&held.owner);
            } else if let Some(admitted) = admitted.get_mut(&held.owner) {
                admitted.answered = true;
            }
            if let Some(pace) = pace {
                pace.completed(now);
            }
        });
    }

    /// Processes a node's report of the group's members.
    fn update_nodes(&mut self, now: Instant, nodes: &Nodes) {
        match self.directory.update(now, nodes) {
            Update::Unchanged => {}
            Update::Outdated => self.counters.nodes_outdated += 1,
            Update::Changed { forgotten } => {
                self.counters.nodes_changed += 1;
                tracing::info!(
                    epoch = nodes.epoch,
                    nodes = nodes.nodes.len(),
                    "the members of the group changed"
                );
                for gone in forgotten {
                    self.credits.forget_sender(gone);
                }
            }
        }
    }

    fn reject(&mut self, error: ParseError) {
        tracing::trace!(%error, "packet refused");
        self.counters.rejected.count(&error);
    }
}
