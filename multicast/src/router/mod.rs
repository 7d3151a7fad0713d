//! The router distributes requests with policy *load-balanced* over servers that are not replicated
//! (docs/internals/protocol/flow-control.md).
//!
//! Clients send their requests to a [`Router`], which performs no I/O. It forwards each request to
//! one worker, with the client's address in the extension *forwarded*. The worker answers the
//! client directly, and reports the reply to the router by FEEDBACK. All packets of a request go to
//! the same worker. The router does not read request bodies.
//!
//! # Choice of the worker
//!
//! With [`Choice::Jbsq`] each worker has at most `bound` unanswered requests, and the worker with
//! the fewest gets the next one. While all workers have `bound` requests, further ones wait in a
//! single queue *in the router* and go to the first worker that becomes free. So with a `bound` of
//! 1, no request waits behind a long one while another worker is idle.
//!
//! The other choices forward every request immediately: to the worker with the fewest unanswered
//! requests ([`Choice::ShortestQueue`]), in turn, or at random.
//!
//! # Workers
//!
//! A worker registers with a FEEDBACK that has the flag *registers*, from a permitted address. It
//! is evicted if it sends no FEEDBACK for `silence`. A worker that restarts has another epoch and
//! no unanswered requests.
//!
//! Plain R2P2 servers ([`RouterConfig::servers`]) support neither registrations nor the extension
//! *forwarded*. The configuration lists them, and they get requests unchanged, with the client as
//! the sender, which needs a raw socket. Such a server would take extensions for a part of the
//! body, so requests with extensions are refused.
//!
//! # Credits
//!
//! Each request holds one credit ([`crate::credit`]). It returns with FEEDBACK of the request's
//! worker, or at the deadline. With `Jbsq`, a worker that never answers therefore gets at most
//! `bound` requests per deadline.
//!
//! # Contract
//!
//! *Mutate, then drain.* After `handle_packet` and `handle_timeout` call [`Router::poll_transmit`]
//! until it returns `None`. Call `handle_timeout` at the time that [`Router::next_timeout`]
//! returns.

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

use crate::credit::{Credits, CreditsCounters, Held, RpcId};
use crate::{Output, Role, To};

pub use config::{Choice, RouterConfig};
pub use counters::{RouterCounters, RouterGauges, WorkerGauges};

use waiting::{Full, Waiting};
use workers::{WorkerRef, Workers};

/// The router's state machine, without I/O. It load-balances requests across unreplicated servers,
/// called workers. See the module documentation.
#[derive(Debug)]
pub struct Router {
    config: RouterConfig,
    workers: Workers,
    credits: Credits<WorkerRef>,
    waiting: Waiting,
    forwarder: Forwarder,
    transmits: VecDeque<Transmit>,
    counters: RouterCounters,
}

/// A packet to send.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transmit {
    /// Source address with which the packet must be sent; `None` for the router's own address.
    pub from: Option<Address>,
    /// Destination.
    pub to: Address,
    /// The complete UDP payload.
    pub packet: Bytes,
}

impl Router {
    /// Creates a router that initially distributes requests over the servers listed in `config`.
    /// `seed` seeds its random choices and its hashing of addresses.
    pub fn new(mut config: RouterConfig, seed: u64) -> Self {
        config.credit_deadline = config.credit_deadline.max(Duration::from_millis(1));
        let mut workers = Workers::new(config.choice, config.bound, config.workers_max, seed);
        config
            .servers
            .iter()
            .for_each(|server| workers.add_server(*server));
        Self {
            workers,
            credits: Credits::new(config.credit_deadline, config.in_flight_max, seed)
                .with_feedback_window(config.feedback_window),
            waiting: Waiting::new(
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

    /// Returns when to call [`handle_timeout`](Role::handle_timeout), or `None` if no timeout is
    /// needed.
    pub fn next_timeout(&self) -> Option<Instant> {
        let silent = self.workers.next_silent(self.config.silence);
        [self.credits.next_expiry(), silent, self.waiting.next_old()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the oldest packet to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &RouterCounters {
        &self.counters
    }

    /// Returns the counters of the router's flow-control credits. Each forwarded request holds one
    /// credit until it is reported as answered or times out.
    pub const fn credits_counters(&self) -> &CreditsCounters {
        self.credits.counters()
    }

    /// Returns the number of forwarded requests without a reply.
    pub fn in_flight(&self) -> usize {
        self.credits.out()
    }

    /// Returns the number of requests that wait in the router until it can forward them to a worker
    /// (a server behind the router).
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the address of each backend server (worker), and the number of requests that were
    /// forwarded to it and are unanswered.
    pub fn workers(&self) -> impl Iterator<Item = (Address, usize)> {
        self.workers.iter()
    }

    /// Checks the invariants of the router, for tests and simulations.
    ///
    /// # Errors
    /// A description of the first invariant that does not hold, which is a bug in the router.
    pub fn check(&self) -> Result<(), String> {
        let timeout = self.next_timeout().unwrap_or(Instant::FAR_FUTURE);
        for (rpc, held) in self.credits.iter() {
            invariant!(
                timeout <= held.since + self.config.credit_deadline,
                "the credit of {rpc:?} has no timer"
            );
            let is_at_worker = self.workers.address(held.owner).is_some();
            invariant!(
                !is_at_worker || !self.waiting.contains(rpc),
                "{rpc:?} waits, although a worker has it"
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

    /// Processes a UDP payload from `from`. No input causes a panic.
    fn handle_packet(&mut self, now: Instant, from: Address, bytes: &[u8]) {
        self.counters.packets_received += 1;
        let packet = match Packet::new_checked(bytes) {
            Ok(packet) => packet,
            Err(error) => return self.reject(error.into()),
        };
        match packet.kind() {
            MessageType::Request => match Header::parse(&packet) {
                Ok(header) => self.handle_request(now, from, &packet, &header),
                Err(error) => self.reject(error.into()),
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

    /// Stops counting requests as in flight if they are unanswered at their deadline. Also evicts
    /// workers (servers behind the router) that have gone silent, and refuses requests that have
    /// waited too long.
    fn handle_timeout(&mut self, now: Instant) {
        while let Some((_, Held { owner, .. })) = self.credits.pop_expired(now) {
            self.workers.relieve(owner);
        }
        for gone in self.workers.pop_silent(now, self.config.silence) {
            tracing::info!(worker = %gone, "worker evicted: it did not register again in time");
            self.counters.workers_evicted += 1;
            self.credits.forget_sender(gone);
        }
        self.send_waiting(now);
        while let Some((rpc, extensions)) = self.waiting.pop_old(now) {
            self.counters.requests_refused_waited_too_long += 1;
            self.refuse(rpc, &extensions);
        }
        verify!(
            self.next_timeout().is_none_or(|at| at > now),
            "a timeout handles all that is due"
        );
    }

    fn poll_output(&mut self, _: Instant) -> Output {
        match self.poll_transmit() {
            Some(Transmit {
                from: Some(from),
                to,
                packet,
            }) => Output::SendAs { from, to, packet },
            Some(Transmit {
                from: None,
                to,
                packet,
            }) => Output::Send {
                to: To::One(to),
                packet,
            },
            None => Output::Timeout(self.next_timeout().unwrap_or(Instant::FAR_FUTURE)),
        }
    }

    fn counters(&self) -> Vec<(String, u64)> {
        let all = Self::counters(self)
            .iter()
            .chain(self.credits_counters().iter());
        all.map(|(name, value)| (name.to_owned(), value)).collect()
    }

    fn gauges(&self) -> Vec<(String, u64)> {
        let own = RouterGauges {
            in_flight_requests: self.in_flight() as u64,
            waiting_requests: self.waiting() as u64,
            workers: self.workers().count() as u64,
        };
        let mut all: Vec<_> = own
            .iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect();
        for (address, unanswered) in self.workers() {
            let worker = WorkerGauges {
                worker_in_flight_requests: unanswered as u64,
            };
            all.extend(
                worker
                    .iter()
                    .map(|(name, value)| (format!("{name}.{address}"), value)),
            );
        }
        all
    }
}

/// The forwarding and queueing of client requests.
impl Router {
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
        let is_plain = packet.header_len() == HEADER_LEN;
        let bytes = match self.config.servers.is_empty() {
            true => self.forwarder.forward(packet, header, from),
            false => is_plain.then(|| Bytes::copy_from_slice(packet.bytes())),
        };
        let Some(bytes) = bytes else {
            self.counters.packets_refused_not_forwardable += 1;
            if !self.config.servers.is_empty() {
                self.refuse(rpc, &header.extensions);
            }
            return;
        };
        if let Some(worker) = self
            .credits
            .get(&rpc)
            .and_then(|held| self.workers.address(held.owner))
            && !mutated!(RouterTearsRequests)
        {
            // This is another packet or a copy of a request that a worker has.
            self.counters.packets_of_known_requests += 1;
            guard!("router-request-at-worker");
            self.pass_on(rpc, worker, bytes);
            return;
        }
        let is_new = !self.waiting.contains(&rpc);
        self.counters.requests_received += u64::from(is_new);
        if is_new && self.waiting.is_empty() && self.send(now, rpc, std::slice::from_ref(&bytes)) {
            return;
        }
        match self
            .waiting
            .push(now, rpc, if header.first { 0 } else { header.order }, bytes)
        {
            Ok(()) => self.counters.requests_waited += u64::from(is_new),
            Err(Full::Copy) => self.counters.packets_of_known_requests += 1,
            Err(Full::Requests | Full::Bytes) => {
                self.counters.requests_refused_full += 1;
                self.waiting.remove(&rpc);
                self.refuse(rpc, &header.extensions);
            }
        }
    }

    /// Sends a request to one of the router's backend servers (workers). Returns `false` if no
    /// worker is available, or if too many requests are in flight in total.
    fn send(&mut self, now: Instant, rpc: RpcId, packets: &[Bytes]) -> bool {
        let Some((worker, address)) = self.workers.choose() else {
            return false;
        };
        // If the request holds a credit already, it was for a worker that is gone.
        if !self.credits.charge(now, rpc, worker) {
            self.counters.credits_exhausted += 1;
            return false;
        }
        verify!(
            !matches!(self.config.choice, Choice::Jbsq | Choice::ShortestQueue)
                || self
                    .workers()
                    .map(|(at, unanswered)| (unanswered, at != address))
                    .min()
                    .is_some_and(|least| !least.1),
            "the chosen worker has the fewest unanswered requests"
        );
        self.workers.burden(worker);
        for packet in packets {
            self.pass_on(rpc, address, packet.clone());
        }
        true
    }

    fn pass_on(&mut self, rpc: RpcId, to: Address, packet: Bytes) {
        let from = (!self.config.servers.is_empty()).then_some(rpc.client);
        self.transmits.push_back(Transmit { from, to, packet });
    }

    fn send_waiting(&mut self, now: Instant) {
        while self.workers.any_free()
            && let Some((rpc, packets)) = self.waiting.first()
        {
            let packets = packets.to_vec();
            if !self.send(now, rpc, &packets) {
                return;
            }
            self.waiting.remove(&rpc);
        }
    }

    /// Refuses the request `rpc` by sending its client a DROP packet. The router has not forwarded
    /// this copy of the request, so it was certainly not executed.
    fn refuse(&mut self, rpc: RpcId, request: &Extensions) {
        let packet = self.forwarder.write_drop(rpc.rid, request);
        self.transmits.push_back(Transmit {
            from: None,
            to: rpc.client,
            packet,
        });
    }
}

/// Handling of FEEDBACK packets, with which backend servers (workers) register and report the
/// requests that they have answered.
impl Router {
    fn handle_feedback(&mut self, now: Instant, from: Address, packet: &Packet<&[u8]>) {
        let answered = match Answered::of(packet) {
            Ok(answered) => answered,
            Err(error) => return self.reject(error.into()),
        };
        let registration = answered.filter(|answered| answered.registers);
        let is_replaced =
            registration.is_some_and(|answered| !self.register(now, from, answered.epoch));
        if is_replaced || !self.workers.heard(now, from) {
            self.counters.feedback_ignored_unknown_sender += 1;
            return;
        }
        let workers = &mut self.workers;
        let mut returned = |_, held: Held<WorkerRef>| workers.relieve(held.owner);
        let has_it = |owner: &WorkerRef| owner.address == from;
        self.credits.feedback(from, packet, has_it, &mut returned);
        if let Some(leaving) = answered.filter(|answered| answered.leaves)
            && self.config.servers.is_empty()
            && self.workers.remove(from, leaving.epoch)
        {
            tracing::info!(worker = %from, "worker left");
            self.counters.workers_left += 1;
        }
        self.send_waiting(now);
    }

    /// Handles the registration of the worker at `from`. Returns `false` only if a later process at
    /// that address has replaced the sender.
    fn register(&mut self, now: Instant, from: Address, epoch: u64) -> bool {
        let permitted = self
            .config
            .permitted
            .as_ref()
            .is_none_or(|permitted| permitted.contains(&from));
        if !permitted || !self.config.servers.is_empty() || from.port() == 0 {
            self.counters.workers_refused_not_permitted += 1;
            return true;
        }
        match self.workers.register(now, from, epoch) {
            workers::Registration::Known => {}
            workers::Registration::Replaced => return false,
            workers::Registration::New => {
                tracing::info!(worker = %from, "worker registered");
                self.counters.workers_registered += 1;
            }
            workers::Registration::Full => self.counters.workers_refused_full += 1,
        }
        true
    }

    fn reject(&mut self, reject: Reject) {
        tracing::trace!(%reject, "packet refused");
        self.counters.packets_refused_malformed += 1;
    }
}
