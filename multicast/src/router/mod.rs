//! The router spreads requests over unreplicated servers, called *workers*. It handles the requests
//! whose R2P2 policy is *load-balanced*.
//!
//! All packets of a request go to one worker, which replies to the client directly and notifies the
//! router by FEEDBACK. Until then, the request holds a [credit](crate::credit). See
//! docs/internals/protocol/flow-control.md.
//!
//! Plain R2P2 servers ([`RouterConfig::servers`]) can't register with the router, and would mistake
//! header extensions for part of the body. The router therefore forwards requests to them
//! unchanged, and refuses requests that have extensions. It uses the client's address as the
//! source, which needs a raw socket.

mod config;
mod counters;
mod waiting;
mod workers;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use r2p2::reassembly::Reject;
use r2p2::wire::{Answered, Extensions, HEADER_LEN, Header, MessageType, Packet, Policy};
use r2p2::{Address, Forwarder, Instant};

use crate::credit::{Credit, Credits, CreditsCounters, RpcId};
use crate::{Output, Role, To};

pub use config::{Choice, RouterConfig};
pub use counters::{RouterCounters, RouterGauges, WorkerGauges};

use waiting::{PushError, WaitQueue};
use workers::{Registration, WorkerRef, Workers};

/// The router's sans-I/O state machine.
#[derive(Debug)]
pub struct Router {
    config: RouterConfig,
    workers: Workers,
    credits: Credits<WorkerRef>,
    waiting: WaitQueue,
    forwarder: Forwarder,
    transmits: VecDeque<Transmit>,
    counters: RouterCounters,
}

/// A packet to send.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transmit {
    /// The source address to use instead of the router's own.
    pub from: Option<Address>,
    /// The destination.
    pub to: Address,
    /// The UDP payload.
    pub packet: Bytes,
}

impl Router {
    /// Creates a router. `seed` drives its random choices and hashes.
    pub fn new(mut config: RouterConfig, seed: u64) -> Self {
        config.credit_deadline = config.credit_deadline.max(Duration::from_millis(1));

        let mut workers = Workers::new(config.choice, config.bound, config.workers_max, seed);
        for server in &config.servers {
            workers.add_server(*server);
        }

        Self {
            workers,
            credits: Credits::new(config.credit_deadline, config.in_flight_max, seed)
                .with_feedback_window(config.feedback_window),
            waiting: WaitQueue::new(
                config.waiting_max,
                config.waiting_bytes_max,
                config.waiting_age_max,
                seed,
            ),
            forwarder: Forwarder::new(),
            transmits: VecDeque::new(),
            counters: RouterCounters::default(),
            config,
        }
    }

    /// Returns when to next call [`handle_timeout`](Role::handle_timeout).
    pub fn next_timeout(&self) -> Option<Instant> {
        let eviction = self.workers.next_eviction(self.config.silence);
        [
            self.credits.next_expiry(),
            eviction,
            self.waiting.next_expiry(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the next packet to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &RouterCounters {
        &self.counters
    }

    /// Returns the credit counters.
    pub const fn credits_counters(&self) -> &CreditsCounters {
        self.credits.counters()
    }

    /// Returns the number of requests in flight.
    pub fn in_flight(&self) -> usize {
        self.credits.in_use()
    }

    /// Returns the number of requests waiting for a worker.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Returns each worker's address and number of requests in flight.
    pub fn workers(&self) -> impl Iterator<Item = (Address, usize)> {
        self.workers.iter()
    }

    /// Checks internal invariants for tests and simulations, and describes the first violation.
    pub fn check(&self) -> Result<(), String> {
        let timeout = self.next_timeout().unwrap_or(Instant::FAR_FUTURE);
        for (rpc, held) in self.credits.iter() {
            invariant!(
                timeout <= held.charged_at + self.config.credit_deadline,
                "the credit of {rpc:?} has no timer"
            );
            let is_at_worker = self.workers.address(held.owner).is_some();
            invariant!(
                !is_at_worker || !self.waiting.contains(rpc),
                "{rpc:?} is both queued and at a worker"
            );
        }

        let credits_of = |worker| {
            self.credits
                .iter()
                .filter(|(_, held)| held.owner == worker)
                .count()
        };
        self.workers
            .check(timeout, self.config.silence, credits_of)?;
        self.waiting.check(timeout)
    }
}

impl Role for Router {
    const NAME: &'static str = "router";

    fn handle_packet(&mut self, now: Instant, from: Address, bytes: &[u8]) {
        self.counters.packets_received += 1;
        let packet = match Packet::new_checked(bytes) {
            Ok(packet) => packet,
            Err(error) => {
                self.count_malformed(error.into());
                return;
            }
        };

        match packet.kind() {
            MessageType::Request => match Header::parse(&packet) {
                Ok(header) => self.handle_request(now, from, &packet, &header),
                Err(error) => self.count_malformed(error.into()),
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

    /// Reclaims overdue credits, evicts silent workers and refuses requests that have waited too
    /// long.
    fn handle_timeout(&mut self, now: Instant) {
        while let Some((_, Credit { owner, .. })) = self.credits.pop_expired(now) {
            self.workers.finish_request(owner);
        }

        for address in self.workers.evict_silent(now, self.config.silence) {
            tracing::info!(worker = %address, "worker evicted: it did not register again in time");
            self.counters.workers_evicted += 1;
            self.credits.forget_sender(address);
        }

        self.dispatch_waiting(now);
        while let Some((rpc, extensions)) = self.waiting.pop_expired(now) {
            self.counters.requests_refused_waited_too_long += 1;
            self.refuse(rpc, &extensions);
        }

        verify!(
            self.next_timeout().is_none_or(|at| at > now),
            "no deadline is overdue after a timeout"
        );
    }

    fn poll_output(&mut self, _: Instant) -> Output {
        let Some(Transmit { from, to, packet }) = self.poll_transmit() else {
            return Output::Timeout(self.next_timeout().unwrap_or(Instant::FAR_FUTURE));
        };

        match from {
            Some(from) => Output::SendAs { from, to, packet },
            None => Output::Send {
                to: To::One(to),
                packet,
            },
        }
    }

    fn counters(&self) -> Vec<(String, u64)> {
        self.counters
            .iter()
            .chain(self.credits_counters().iter())
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }

    fn gauges(&self) -> Vec<(String, u64)> {
        let router = RouterGauges {
            in_flight_requests: self.in_flight() as u64,
            waiting_requests: self.waiting() as u64,
            workers: self.workers().count() as u64,
        };
        let mut gauges: Vec<_> = router
            .iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect();

        for (address, in_flight) in self.workers() {
            let worker = WorkerGauges {
                worker_in_flight_requests: in_flight as u64,
            };
            gauges.extend(
                worker
                    .iter()
                    .map(|(name, value)| (format!("{name}.{address}"), value)),
            );
        }
        gauges
    }
}

impl Router {
    /// Forwards a request packet to the worker that is handling its request, or finds it a worker.
    fn handle_request(
        &mut self,
        now: Instant,
        from: Address,
        packet: &Packet<&[u8]>,
        header: &Header,
    ) {
        if header.policy != Policy::LoadBalanced {
            self.counters.packets_refused_wrong_policy += 1;
            return;
        }
        if from.port() == 0 || from.ip().is_unspecified() {
            self.counters.packets_refused_unusable_source += 1;
            return;
        }

        let rpc = RpcId {
            client: from,
            rid: header.rid,
        };
        // Plain servers get the packet unchanged, so it must have no extensions.
        let bytes = if !self.has_plain_servers() {
            self.forwarder.forward(packet, header, from)
        } else if packet.header_len() == HEADER_LEN {
            Some(Bytes::copy_from_slice(packet.bytes()))
        } else {
            None
        };
        let Some(bytes) = bytes else {
            self.counters.packets_refused_not_forwardable += 1;
            if self.has_plain_servers() {
                self.refuse(rpc, &header.extensions);
            }
            return;
        };

        // Further packets and duplicates follow the request to its worker.
        if let Some(held) = self.credits.get(&rpc)
            && let Some(worker) = self.workers.address(held.owner)
            && !mutated!(RouterTearsRequests)
        {
            self.counters.packets_of_known_requests += 1;
            guard!("router-request-at-worker");
            self.forward(rpc, worker, bytes);
            return;
        }

        self.dispatch_or_queue(now, rpc, header, bytes);
    }

    /// Sends a new request straight to a free worker if nothing is queued ahead of it.
    fn dispatch_or_queue(&mut self, now: Instant, rpc: RpcId, header: &Header, packet: Bytes) {
        let is_new = !self.waiting.contains(&rpc);
        if is_new {
            self.counters.requests_received += 1;
            if self.waiting.is_empty() {
                let is_dispatched = self.dispatch(now, rpc, std::slice::from_ref(&packet));
                if is_dispatched {
                    return;
                }
            }
        }

        // In a first packet, `order` holds the packet count instead of a position.
        let order = if header.first { 0 } else { header.order };
        match self.waiting.push(now, rpc, order, packet) {
            Ok(()) if is_new => self.counters.requests_waited += 1,
            Ok(()) => {}
            Err(PushError::Duplicate) => self.counters.packets_of_known_requests += 1,
            Err(PushError::TooManyRequests | PushError::TooManyBytes) => {
                self.counters.requests_refused_full += 1;
                self.waiting.remove(&rpc);
                self.refuse(rpc, &header.extensions);
            }
        }
    }

    /// Sends a request to a worker, or returns `false` if no worker or credit is available.
    fn dispatch(&mut self, now: Instant, rpc: RpcId, packets: &[Bytes]) -> bool {
        let Some(worker) = self.workers.choose() else {
            return false;
        };
        let address = worker.address;

        // Any credit that this replaces was for a worker that's gone.
        if !self.credits.charge(now, rpc, worker) {
            self.counters.credits_exhausted += 1;
            return false;
        }
        verify!(
            !matches!(self.config.choice, Choice::Jbsq | Choice::ShortestQueue)
                || self
                    .workers()
                    .map(|(other, in_flight)| (in_flight, other != address))
                    .min()
                    .is_some_and(|(_, is_other)| !is_other),
            "the chosen worker has the fewest unanswered requests"
        );

        self.workers.add_request(worker);
        for packet in packets {
            self.forward(rpc, address, packet.clone());
        }
        true
    }

    fn forward(&mut self, rpc: RpcId, to: Address, packet: Bytes) {
        let from = if self.has_plain_servers() {
            Some(rpc.client)
        } else {
            None
        };
        self.transmits.push_back(Transmit { from, to, packet });
    }

    fn has_plain_servers(&self) -> bool {
        !self.config.servers.is_empty()
    }

    fn dispatch_waiting(&mut self, now: Instant) {
        while self.workers.has_free_worker()
            && let Some((rpc, packets)) = self.waiting.first()
        {
            let packets = packets.to_vec();
            if !self.dispatch(now, rpc, &packets) {
                return;
            }
            self.waiting.remove(&rpc);
        }
    }

    /// Sends a DROP. This copy of the request was never forwarded, so it certainly wasn't executed.
    fn refuse(&mut self, rpc: RpcId, request: &Extensions) {
        let packet = self.forwarder.write_drop(rpc.rid, request);
        self.transmits.push_back(Transmit {
            from: None,
            to: rpc.client,
            packet,
        });
    }
}

impl Router {
    /// Handles a worker's FEEDBACK, which may register it, report answered requests or deregister
    /// it.
    fn handle_feedback(&mut self, now: Instant, from: Address, packet: &Packet<&[u8]>) {
        let answered = match Answered::of(packet) {
            Ok(answered) => answered,
            Err(error) => {
                self.count_malformed(error.into());
                return;
            }
        };

        let is_replaced = match answered {
            Some(answered) if answered.registers => !self.register(now, from, answered.epoch),
            _ => false,
        };
        if is_replaced || !self.workers.mark_heard(now, from) {
            self.counters.feedback_ignored_unknown_sender += 1;
            return;
        }

        let is_sender = |owner: &WorkerRef| owner.address == from;
        let mut on_release = |_, held: Credit<WorkerRef>| self.workers.finish_request(held.owner);
        self.credits
            .handle_feedback(from, packet, is_sender, &mut on_release);

        if let Some(answered) = answered
            && answered.leaves
            && !self.has_plain_servers()
            && self.workers.remove(from, answered.epoch)
        {
            tracing::info!(worker = %from, "worker left");
            self.counters.workers_left += 1;
        }

        self.dispatch_waiting(now);
    }

    /// Registers `from` as a worker if that's permitted. Returns `false` if the message is stale
    /// because a newer process at `from` has replaced its sender.
    fn register(&mut self, now: Instant, from: Address, epoch: u64) -> bool {
        let permitted = self
            .config
            .permitted
            .as_ref()
            .is_none_or(|permitted| permitted.contains(&from));
        if !permitted || self.has_plain_servers() || from.port() == 0 {
            self.counters.workers_refused_not_permitted += 1;
            return true;
        }

        match self.workers.register(now, from, epoch) {
            Registration::AlreadyRegistered => {}
            Registration::Replaced => return false,
            Registration::New => {
                tracing::info!(worker = %from, "worker registered");
                self.counters.workers_registered += 1;
            }
            Registration::Full => self.counters.workers_refused_full += 1,
        }
        true
    }

    fn count_malformed(&mut self, reject: Reject) {
        tracing::trace!(%reject, "packet refused");
        self.counters.packets_refused_malformed += 1;
    }
}
