//! Admission control in front of a group, so that overload never reaches the nodes.
//!
//! Clients with sessions slow down by themselves when the group is busy. The gateway protects the
//! group against clients that don't, and against floods. See
//! docs/internals/protocol/flow-control.md.
//!
//! To clients, a [`Gateway`] looks like a single server. It forwards each admitted request to all
//! nodes, with the client's address in the *forwarded* extension so that the nodes can reply
//! directly. It answers all other requests with a DROP message.
//!
//! # Admission
//! Each request needs a [credit](crate::credit). Retransmissions of an admitted operation pass even
//! at the limit, since the group usually answers them from its cache. A sessionless request is only
//! remembered while it holds a credit, because its rid may be reused afterwards. The packets of a
//! message are admitted or refused together.
//!
//! Session updates need no credit, because otherwise overload would expire the sessions of idle
//! clients. This exemption covers 4,096 updates per 100 ms, shared among the client keys. Further
//! updates are treated like other requests.
//!
//! # Meaning of a DROP
//! A DROP for a sessionless request proves that the request wasn't executed, provided that it was
//! sent only once and the gateway has neither restarted nor forgotten the operation. For a request
//! with a session, a DROP only means *not accepted now*.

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
use r2p2::wire::{Extensions, Header, MessageType, Nodes, Packet, ParseError, Policy};
use r2p2::{Address, Forwarder, Instant, Shares};

use crate::credit::{Credits, ExpiringMap, RpcId};
use crate::{Output, Role, To};

pub use config::GatewayConfig;
pub use counters::{GatewayCounters, GatewayGauges};

use directory::{Directory, Update};
use pace::AdaptiveLimit;

/// Limits the refused multi-packet messages that we remember. Once one is evicted, its next packet
/// goes through admission again.
const REFUSED_MAX: usize = 4096;
/// Session updates that may bypass admission per [`UPDATES_WINDOW`]. SACKs get a separate budget of
/// the same size.
const UPDATES_MAX: usize = 4096;
const UPDATES_WINDOW: Duration = Duration::from_millis(100);
const AUTH_TAG_LEN: usize = 16;
const UPDATE_LEN_MAX: usize = 9 + AUTH_TAG_LEN;
/// SACKs are always longer than session updates, which is how we tell them apart.
const SACK_LEN_MAX: usize = r2p2::wire::Sack::LEN_MAX + AUTH_TAG_LEN;
const _: () = assert!(UPDATE_LEN_MAX < r2p2::wire::Sack::LEN_MIN);
/// Delays timeouts so that several are handled together.
const TIMER_SLACK: Duration = Duration::from_millis(1);

/// The gateway's sans-I/O state machine.
#[derive(Debug)]
pub struct Gateway {
    config: GatewayConfig,
    directory: Directory,
    credits: Credits<OperationId>,
    /// Requests in flight per client key.
    shares: Shares,
    update_budget: UpdateBudget,
    admitted: ExpiringMap<OperationId, Admitted>,
    refused: ExpiringMap<OperationId, ()>,
    adaptive_limit: Option<AdaptiveLimit>,
    forwarder: Forwarder,
    /// Packets sent to the nodes, for comparison with the number that they report.
    packets_sent: u64,
    outputs: VecDeque<Output>,
    counters: GatewayCounters,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct OperationId {
    /// Clients with different keys may use the same session id.
    key: u64,
    operation: Operation,
}

impl OperationId {
    fn new(rpc: RpcId, extensions: &Extensions) -> Self {
        let operation = match extensions.session {
            Some(session) if session.client != 0 => Operation::Session {
                client: session.client,
                seq: session.seq,
            },
            Some(opening) => Operation::Opening {
                client: rpc.client,
                nonce: opening.seq,
            },
            None => Operation::Sessionless(rpc),
        };
        Self {
            key: extensions.key.map_or(0, |key| key.number),
            operation,
        }
    }

    fn is_sessionless(&self) -> bool {
        matches!(self.operation, Operation::Sessionless(_))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Operation {
    Session {
        client: u64,
        seq: u64,
    },
    /// A request to open a session.
    Opening {
        client: Address,
        nonce: u64,
    },
    Sessionless(RpcId),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Admitted {
    /// Whether a node has reported a reply.
    answered: bool,
}

/// Packets that have bypassed admission in the current [`UPDATES_WINDOW`], per client key.
#[derive(Debug, Default)]
struct UpdateBudget {
    window_start: Instant,
    updates: Shares,
    sacks: Shares,
}

impl UpdateBudget {
    /// Charges a session update or SACK of `len` bytes to `key`, or returns `false` if it's over
    /// budget.
    fn try_charge(&mut self, now: Instant, key: u64, len: usize) -> bool {
        if now.since(self.window_start) >= UPDATES_WINDOW {
            *self = Self {
                window_start: now,
                ..Self::default()
            };
        }

        let shares = if len > UPDATE_LEN_MAX {
            &mut self.sacks
        } else {
            &mut self.updates
        };
        if !shares.admits(key, 1, UPDATES_MAX) {
            return false;
        }
        shares.add(key, 1);
        true
    }
}

impl Gateway {
    /// Creates a gateway. `seed` randomizes its hashes.
    pub fn new(config: GatewayConfig, seed: u64) -> Self {
        let config = config.sanitized();
        Self {
            credits: Credits::new(config.credit_deadline, config.in_flight_max, seed)
                .with_feedback_window(config.feedback_window),
            shares: Shares::default(),
            update_budget: UpdateBudget::default(),
            admitted: ExpiringMap::new(config.remember, config.remembered_max, seed),
            refused: ExpiringMap::new(COPY_AGE_MAX, REFUSED_MAX, seed),
            adaptive_limit: config
                .delay_target
                .map(|target| AdaptiveLimit::new(target, config.in_flight_max)),
            forwarder: Forwarder::new(),
            packets_sent: 0,
            outputs: VecDeque::new(),
            counters: GatewayCounters::default(),
            directory: Directory::new(&config),
            config,
        }
    }

    /// Returns the latest known membership epoch, or 0 while using the configured nodes.
    pub fn epoch(&self) -> u64 {
        self.directory.epoch()
    }

    /// Returns the cluster id that the nodes have announced, or 0 until they have.
    pub fn cluster(&self) -> u64 {
        self.directory.cluster()
    }

    /// Returns the number of requests in flight.
    pub fn in_flight(&self) -> usize {
        self.credits.in_use()
    }

    /// Returns the current limit on requests in flight.
    pub fn limit(&self) -> usize {
        self.adaptive_limit
            .as_ref()
            .map_or(self.config.in_flight_max, AdaptiveLimit::limit)
    }

    /// Returns all counters except those for [credits](Self::credits).
    pub const fn gateway_counters(&self) -> &GatewayCounters {
        &self.counters
    }

    /// Returns the effective configuration, after clamping.
    pub const fn config(&self) -> &GatewayConfig {
        &self.config
    }

    /// Returns the credit counters.
    pub const fn credits(&self) -> &crate::credit::CreditsCounters {
        self.credits.counters()
    }

    /// Returns whether `rpc` is in flight.
    pub fn has_credit(&self, rpc: &RpcId) -> bool {
        self.credits.get(rpc).is_some()
    }

    /// Checks internal invariants for tests and simulations, and describes the first violation.
    pub fn check(&self) -> Result<(), String> {
        let credits = || self.credits.iter().map(|(_, held)| held);
        invariant!(
            self.shares
                .matches(credits().map(|held| (held.owner.key, 1))),
            "the shares differ from the credits"
        );

        let timeout = self.next_timeout();
        let mut deadlines = credits()
            .map(|held| held.charged_at + self.config.credit_deadline)
            .chain(self.refused.iter().map(|(.., expires_at)| expires_at));
        invariant!(
            deadlines.all(|deadline| timeout <= deadline + TIMER_SLACK),
            "a credit or refusal expires before the timeout at {timeout:?}"
        );

        self.directory.check()
    }

    fn next_timeout(&self) -> Instant {
        let deadlines = [
            self.credits.next_expiry(),
            self.admitted.next_expiry(),
            self.refused.next_expiry(),
        ];
        deadlines
            .into_iter()
            .flatten()
            .min()
            .map_or(Instant::FAR_FUTURE, |deadline| deadline + TIMER_SLACK)
    }
}

impl Role for Gateway {
    const NAME: &'static str = "gateway";

    fn handle_packet(&mut self, now: Instant, from: Address, bytes: &[u8]) {
        self.counters.packets_received += 1;
        let packet = match Packet::new_checked(bytes) {
            Ok(packet) => packet,
            Err(error) => {
                self.count_malformed(error);
                return;
            }
        };

        match packet.kind() {
            MessageType::Request => match Header::parse(&packet) {
                Ok(header) => self.handle_request(now, from, &packet, &header),
                Err(error) => self.count_malformed(error),
            },
            MessageType::Feedback => self.handle_feedback(now, from, &packet),
            MessageType::Response
            | MessageType::Ack
            | MessageType::Drop
            | MessageType::InProgress
            | MessageType::RaftRequest
            | MessageType::RaftReply
            | MessageType::RaftMessage
            | MessageType::Event => self.counters.packets_refused_unexpected_type += 1,
        }
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.expire(now);
        while self.refused.pop_expired(now).is_some() {}
        verify!(
            self.next_timeout() > now,
            "no deadline is overdue after a timeout"
        );
    }

    fn poll_output(&mut self, _: Instant) -> Output {
        self.outputs
            .pop_front()
            .unwrap_or_else(|| Output::Timeout(self.next_timeout()))
    }

    fn counters(&self) -> Vec<(String, u64)> {
        self.counters
            .iter()
            .chain(self.credits.counters().iter())
            .chain(self.credits.inbox_counters().iter())
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }

    fn gauges(&self) -> Vec<(String, u64)> {
        let gauges = GatewayGauges {
            in_flight_requests: self.in_flight() as u64,
            in_flight_requests_limit: self.limit() as u64,
            remembered_operations: self.admitted.len() as u64,
            membership_epoch: self.epoch(),
            nodes_without_multicast: self.directory.nodes_without_multicast().count() as u64,
        };
        gauges
            .iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }
}

impl Gateway {
    /// Forwards a request packet to the nodes if it's valid and passes admission.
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
        if let Some(cluster) = header.extensions.cluster
            && !self.directory.accepts_cluster(cluster)
        {
            guard!("gateway-other-cluster");
            self.counters.packets_refused_other_cluster += 1;
            return;
        }

        // After the process was paused, requests are handled before the overdue timeout. Expire
        // credits first, or a duplicate could be let through on a credit that is then reclaimed and
        // given to another request.
        self.expire(now - TIMER_SLACK);
        if !self.admit_packet(now, from, header, packet.payload().len()) {
            return;
        }

        let Some(packet) = self.forwarder.forward(packet, header, from) else {
            self.counters.packets_refused_not_forwardable += 1;
            return;
        };
        self.counters.packets_forwarded += 1;
        self.packets_sent += 1;
        self.outputs.push_back(Output::Send {
            to: To::Each(self.directory.receivers()),
            packet,
        });
    }

    /// Decides whether to forward a request packet, charging a credit or sending a DROP as needed.
    fn admit_packet(
        &mut self,
        now: Instant,
        from: Address,
        header: &Header,
        payload_len: usize,
    ) -> bool {
        let rpc = RpcId {
            client: from,
            rid: header.rid,
        };
        let id = OperationId::new(rpc, &header.extensions);

        // Session updates and SACKs use seq 0, and have their own budget.
        let is_update = matches!(id.operation, Operation::Session { seq: 0, .. });
        if is_update && header.first && header.last {
            if payload_len <= SACK_LEN_MAX
                && self.update_budget.try_charge(now, id.key, payload_len)
            {
                self.counters.packets_of_session_updates += 1;
                return true;
            }
            if payload_len > UPDATE_LEN_MAX {
                // Nodes don't answer SACKs, so a credit wouldn't be returned.
                self.counters.sacks_dropped += 1;
                return false;
            }
        }

        if let Some(&Admitted { answered }) = self.admitted.get(&id)
            && !mutated!(GatewayForgetsAdmitted)
        {
            self.counters.packets_of_known_requests += 1;
            // If the credit expired unanswered, the group may be seeing the operation for the first
            // time.
            let needs_credit = !answered && self.credits.get(&rpc).is_none();
            if needs_credit && self.shares.admits(id.key, 1, self.limit()) {
                let is_charged = self.try_charge_credit(now, rpc, id);
                if is_charged {
                    self.counters.credits_charged_again += 1;
                }
            }
            return true;
        }

        if self.refused.get(&id).is_some() && !mutated!(GatewayTearsMessages) {
            guard!("gateway-rest-of-refused-request");
            self.counters.packets_after_refusal += 1;
            return false;
        }

        if !self.admit_operation(now, rpc, id) {
            self.refuse(now, from, header, id);
            return false;
        }
        true
    }

    /// Charges a credit to a new operation and remembers it, or returns `false` if none is
    /// available.
    fn admit_operation(&mut self, now: Instant, rpc: RpcId, id: OperationId) -> bool {
        // If the RPC id already holds a credit, the client has abandoned that operation and we can
        // take the credit over.
        let replaced_key = self.credits.get(&rpc).map(|held| held.owner.key);
        let credits_needed = if replaced_key.is_some() { 0 } else { 1 };
        let limit = self.limit();
        let is_full = !self.shares.admits(id.key, credits_needed, limit);
        if let Some(pace) = &mut self.adaptive_limit {
            pace.record_request(now, is_full);
        }
        if is_full || !self.try_charge_credit(now, rpc, id) {
            return false;
        }

        if let Some(key) = replaced_key {
            self.shares.remove(key, 1);
        }
        self.counters.requests_admitted += 1;

        if self.admitted.is_full() {
            self.counters.operations_forgotten += 1;
            self.admitted.pop_oldest();
        }
        _ = self.admitted.insert(now, id, Admitted { answered: false });
        true
    }

    /// Answers a request with DROP, and remembers to ignore its remaining packets.
    fn refuse(&mut self, now: Instant, client: Address, header: &Header, id: OperationId) {
        self.counters.requests_refused += 1;

        // A client waiting for an ACK won't send the rest, but may reuse the id for a new request.
        let is_last_packet = (header.first && header.last) || header.wants_ack();
        if !is_last_packet {
            if self.refused.is_full() {
                self.refused.pop_oldest();
            }
            _ = self.refused.insert(now, id, ());
        }

        let packet = self.forwarder.write_drop(header.rid, &header.extensions);
        self.outputs.push_back(Output::Send {
            to: To::One(client),
            packet,
        });
    }

    fn try_charge_credit(&mut self, now: Instant, rpc: RpcId, id: OperationId) -> bool {
        if !self.credits.charge(now, rpc, id) {
            return false;
        }
        self.shares.add(id.key, 1);
        true
    }

    fn expire(&mut self, now: Instant) {
        while let Some((_, held)) = self.credits.pop_expired(now) {
            self.shares.remove(held.owner.key, 1);
            if held.owner.is_sessionless() {
                self.admitted.remove(&held.owner);
            }
        }
        while self.admitted.pop_expired(now).is_some() {}
    }

    /// Handles FEEDBACK from a node, which reports either answered requests or the membership.
    fn handle_feedback(&mut self, now: Instant, from: Address, packet: &Packet<&[u8]>) {
        let report = Nodes::of(packet);
        let is_moved_node = match &report {
            Ok(Some(nodes)) => self.directory.is_from_moved_member(now, from, nodes),
            _ => false,
        };
        if !self.directory.is_node(from) && !is_moved_node && !mutated!(GatewayTrustsNonMembers) {
            guard!("gateway-feedback-of-non-member");
            self.counters.feedback_ignored_unknown_sender += 1;
            return;
        }

        match report {
            Ok(None) => self.release_credits(now, from, packet),
            Ok(Some(nodes)) => {
                self.update_nodes(now, &nodes);
                self.directory
                    .update_reachability(from, nodes.shared, self.packets_sent);
            }
            Err(error) => self.count_malformed(error),
        }
    }

    fn release_credits(&mut self, now: Instant, from: Address, packet: &Packet<&[u8]>) {
        let any_node_may_release = |_: &OperationId| true;
        self.credits
            .handle_feedback(from, packet, any_node_may_release, &mut |_, held| {
                self.shares.remove(held.owner.key, 1);
                if held.owner.is_sessionless() {
                    self.admitted.remove(&held.owner);
                } else if let Some(admitted) = self.admitted.get_mut(&held.owner) {
                    admitted.answered = true;
                }

                if let Some(pace) = &mut self.adaptive_limit {
                    pace.record_reply(now);
                }
            });
    }

    fn update_nodes(&mut self, now: Instant, nodes: &Nodes) {
        match self.directory.update(now, nodes) {
            Update::Unchanged => {}
            Update::Outdated => self.counters.nodes_outdated += 1,
            Update::Changed { forgotten } => {
                self.counters.nodes_changed += 1;
                tracing::info!(
                    epoch = nodes.epoch,
                    nodes = nodes.nodes.len(),
                    "group membership changed"
                );
                for address in forgotten {
                    self.credits.forget_sender(address);
                }
            }
        }
    }

    fn count_malformed(&mut self, error: ParseError) {
        tracing::trace!(%error, "packet refused");
        self.counters.rejected.count(&error);
    }
}
