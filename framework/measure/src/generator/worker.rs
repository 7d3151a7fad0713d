//! One thread of the generator.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::client::{Endpoint, EndpointOutput, LastError, Recipient};
use hovercraft_runtime::client::{CallErrorKind, ConnectError, Executed};
use r2p2::client::{Class, Completion, NotExecuted, Outcome, SubmitError, Ticket};
use r2p2::{Address, Instant};
use r2p2_udp::datapath::{Datapath, ReceiveBatch, SocketId, TransmitBatch};
use r2p2_udp::{Protected, Provider, Queues, Setup, SocketOptions};

use super::{Counts, Ended, GeneratorError, PROGRESS, Requests, Shared};
use crate::load::{End, InFlight, Load, Part, Plan};
use hovercraft_platform::thread;

/// Maximum number of datagrams per receive call.
const RECEIVE_BUDGET: usize = 256;
/// Maximum number of operations submitted before the sockets are read again.
const SUBMIT_BUDGET: usize = 256;

/// Results of one thread.
pub(super) struct WorkerReport {
    pub(super) part: Part,
    pub(super) counts: Counts,
    pub(super) processor_time: Duration,
    pub(super) replies: BTreeMap<Address, u64>,
    pub(super) failure: Option<String>,
}

/// State of one thread.
pub(super) struct Worker<'a> {
    shared: &'a Shared<'a>,
    load: Load,
    clients: Vec<LogicalClient>,
    datapath: Protected<Box<dyn Datapath>>,
    received: ReceiveBatch,
    transmit: TransmitBatch,
    replies: BTreeMap<Address, u64>,
    failure: Option<String>,
    /// Time of the last reply. `silent_since` is the time since which operations have ended without
    /// a reply.
    replied: Instant,
    silent_since: Option<Instant>,
    /// The error that ends the run, because the system is silent.
    silent: Option<GeneratorError>,
    /// Counters and processor time at the beginning and at the end of the measured time.
    begin: Option<(Counts, Duration)>,
    end: Option<(Counts, Duration)>,
}

struct LogicalClient {
    core: Endpoint,
    timeout: Instant,
    /// Whether the client's state machine `core` may have new output.
    touched: bool,
    waiting: Ring,
}

/// An operation that was submitted to its client and has not completed yet.
struct Waiting {
    operation: InFlight,
    /// The follow-up request and the request to retry. `None` if the operation has neither.
    sequel: Option<Box<Sequel>>,
}

/// The requests that an operation may still send.
struct Sequel {
    /// Request to send after the reply.
    then: Option<(Class, Bytes)>,
    /// A copy of the submitted request, to resubmit it if the client gives up without having sent
    /// it.
    again: Option<(Class, Bytes)>,
}

impl Waiting {
    #[inline]
    fn new(
        operation: InFlight,
        then: Option<(Class, Bytes)>,
        again: Option<(Class, Bytes)>,
    ) -> Self {
        Self {
            operation,
            sequel: (then.is_some() || again.is_some()).then(|| Box::new(Sequel { then, again })),
        }
    }
}

/// The pending operations of a client, indexed by their increasing ticket numbers. There is a slot
/// for each ticket since the oldest operation, so the client's timeout bounds the size.
#[derive(Default)]
struct Ring {
    /// Ticket of the first slot.
    first: u64,
    slots: VecDeque<Option<Waiting>>,
}

impl Ring {
    /// Adds the newest operation.
    #[inline]
    fn insert(&mut self, ticket: Ticket, waiting: Waiting) {
        if self.slots.is_empty() {
            self.first = ticket.0;
        }
        // The client takes tickets for requests of its own too.
        while self.first + (self.slots.len() as u64) < ticket.0 {
            self.slots.push_back(None);
        }
        self.slots.push_back(Some(waiting));
    }

    #[inline]
    fn remove(&mut self, ticket: Ticket) -> Option<Waiting> {
        let waiting = self
            .slots
            .get_mut(ticket.0.checked_sub(self.first)? as usize)?
            .take();
        while let Some(None) = self.slots.front() {
            self.slots.pop_front();
            self.first += 1;
        }
        waiting
    }
}

impl<'a> Worker<'a> {
    pub(super) fn new(shared: &'a Shared<'a>, part: usize) -> Result<Self, GeneratorError> {
        let options = shared.options;
        thread::pin(&options.cores)?;
        if options.realtime {
            thread::become_realtime()?;
        }
        thread::exact_timers();
        // Clients are dealt out in turn, so the first threads may have one more.
        let clients = (options.clients - part).div_ceil(options.threads);
        let mut setup = Setup::new(options.clock);
        setup.set_spin(options.spin);
        let mut own = Vec::new();
        for client in 0..clients {
            let number = (client * options.threads + part) as u64;
            let seed = options
                .seed
                .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                .wrapping_add(number);
            let (core, socket) = options.target.client(seed)?;
            setup.add_socket(socket, SocketOptions::default());
            own.push(LogicalClient {
                core,
                timeout: Instant::FAR_FUTURE,
                touched: false,
                waiting: Ring::default(),
            });
        }
        let protector = options
            .target
            .cluster()
            .map(|client| client.protector())
            .transpose()
            .map_err(ConnectError::from)?
            .flatten();
        let provider = match options.target.cluster() {
            Some(client) => client.attach_datapath()?,
            None => Provider::default(),
        };
        let plan = Plan {
            pace: options.pace,
            clients,
            part,
            parts: options.threads,
            warm_up: options.warm_up,
            duration: options.duration,
            operations_max: options
                .operations_max
                .map(|max| max.div_ceil(options.threads as u64)),
            seed: options.seed,
        };
        Ok(Self {
            shared,
            load: Load::new(plan, shared.start),
            clients: own,
            datapath: Protected::new(provider.open(setup)?, protector),
            received: ReceiveBatch::new(),
            transmit: TransmitBatch::new(),
            replies: BTreeMap::new(),
            failure: None,
            replied: Instant::ZERO,
            silent_since: None,
            silent: None,
            begin: None,
            end: None,
        })
    }

    pub(super) fn run(
        mut self,
        requests: &mut dyn Requests,
    ) -> Result<WorkerReport, GeneratorError> {
        let measured_from = self.shared.start + self.shared.options.warm_up;
        let measured_until = measured_from + self.shared.options.duration;
        loop {
            self.receive()?;
            let now = self.shared.options.clock.now();
            if self.begin.is_none() && now >= measured_from {
                self.begin = Some(self.snapshot());
            }
            if self.end.is_none() && now >= measured_until {
                self.end = Some(self.snapshot());
            }
            for client in &mut self.clients {
                if now >= client.timeout {
                    client.core.handle_timeout(now);
                    client.touched = true;
                }
            }
            let more = self.submit_and_drain(now, requests)?;
            self.datapath.transmit(&mut self.transmit)?;
            if let Some(error) = self.silent.take() {
                return Err(error);
            }
            if self.load.finished(now) || self.shared.stop.load(Ordering::Relaxed) {
                return Ok(self.into_report());
            }
            let wake = if more { now } else { self.load.wake() };
            let wake = self
                .clients
                .iter()
                .map(|client| client.timeout)
                .fold(wake, Instant::min);
            // Wake up regularly, so that an abort is noticed when nothing else happens.
            let wake = wake.min(now + PROGRESS);
            self.datapath.inner_mut().wait(Some(wake))?;
        }
    }

    /// Passes received datagrams to the state machines of the clients.
    fn receive(&mut self) -> Result<(), GeneratorError> {
        for (index, client) in self.clients.iter_mut().enumerate() {
            let socket = SocketId(index);
            if !self.datapath.inner().readable(socket) {
                continue;
            }
            self.datapath
                .receive(socket, RECEIVE_BUDGET, &mut self.received)?;
            let now = self
                .received
                .read_at()
                .unwrap_or_else(|| self.shared.options.clock.now());
            for received in self.received.iter() {
                client.core.handle_waiting_datagram(
                    now,
                    received.arrived.unwrap_or(now),
                    received.from,
                    received.bytes,
                );
                client.touched = true;
            }
            self.received.clear();
        }
        Ok(())
    }

    /// Submits the due operations, and handles the packets and completions that the clients
    /// produce. Returns whether more operations are due.
    fn submit_and_drain(
        &mut self,
        now: Instant,
        requests: &mut dyn Requests,
    ) -> Result<bool, GeneratorError> {
        let mut budget = SUBMIT_BUDGET;
        loop {
            while budget > 0
                && let Some(due) = self.load.due(now)
            {
                budget -= 1;
                let request = requests.draw();
                let again = self
                    .shared
                    .options
                    .retries_unsent
                    .then(|| (request.class, request.body.clone()));
                let client = &mut self.clients[due.client];
                match client.core.submit(now, request.class, request.body) {
                    Ok(ticket) => {
                        client.touched = true;
                        let operation = self.load.submitted(due, now).in_class(requests.label());
                        client
                            .waiting
                            .insert(ticket, Waiting::new(operation, request.then, again));
                    }
                    Err(SubmitError::Full { .. }) => self.load.refused(due),
                    Err(error) => return Err(GeneratorError::Submit(error)),
                }
            }
            let mut completed = false;
            for index in 0..self.clients.len() {
                completed |= std::mem::take(&mut self.clients[index].touched)
                    && self.drain(now, index, requests);
            }
            if !completed || budget == 0 {
                return Ok(budget == 0);
            }
        }
    }

    /// Handles the packets and completions that the client `index` has produced. Returns whether an
    /// operation has ended.
    fn drain(&mut self, now: Instant, index: usize, requests: &mut dyn Requests) -> bool {
        let mut completed = false;
        loop {
            let client = &mut self.clients[index];
            match client.core.poll_output(now) {
                EndpointOutput::Transmit {
                    to: Recipient::Group,
                    packet,
                } => {
                    self.transmit.push_many(
                        SocketId(index),
                        client.core.group().addresses(),
                        packet,
                    );
                }
                EndpointOutput::Transmit {
                    to: Recipient::Address(address),
                    packet,
                } => {
                    self.transmit.push(SocketId(index), address, packet);
                }
                EndpointOutput::Done(completion) => {
                    completed = true;
                    self.done(now, index, completion, requests);
                }
                EndpointOutput::Timeout(at, _) => {
                    client.timeout = at;
                    return completed;
                }
            }
        }
    }

    fn done(
        &mut self,
        now: Instant,
        index: usize,
        completion: Completion,
        requests: &mut dyn Requests,
    ) {
        let client = &mut self.clients[index];
        let Some(Waiting { operation, sequel }) = client.waiting.remove(completion.ticket) else {
            return;
        };
        if let Some(from) = completion.from {
            *self.replies.entry(from).or_default() += 1;
            (self.replied, self.silent_since, self.silent) = (now, None, None);
        } else if let Some(limit) = self.shared.options.silence_max {
            let silence = now.since(
                *self
                    .silent_since
                    .get_or_insert(completion.submitted.max(self.replied)),
            );
            let last_error = client.core.last_error(now);
            if silence >= limit || matches!(last_error, LastError::Key(_)) {
                self.silent = Some(GeneratorError::Silent {
                    silence,
                    last_error,
                });
            }
        }
        if let Some(sequel) = sequel {
            let (next, then) = match completion.outcome {
                Outcome::Ok(_) => (sequel.then, None),
                Outcome::NotExecuted(NotExecuted::Overloaded | NotExecuted::NeverSent) => {
                    (sequel.again, sequel.then)
                }
                _ => (None, None),
            };
            if let Some((class, body)) = next
                && let Ok(ticket) = client.core.submit(now, class, body.clone())
            {
                let again = self.shared.options.retries_unsent.then_some((class, body));
                return client
                    .waiting
                    .insert(ticket, Waiting::new(operation, then, again));
            }
        }

        let result = client.core.result(now, completion.outcome);
        requests.ended(&Ended {
            sent: operation.sent(),
            at: now,
            result: result.as_ref(),
        });
        let end = match result {
            Ok(_) => {
                self.shared.answered.fetch_add(1, Ordering::Relaxed);
                End::Answered
            }
            Err(error) => match (error.kind(), error.executed()) {
                (CallErrorKind::Timeout | CallErrorKind::Unauthenticated, Executed::Maybe) => {
                    End::TimedOut
                }
                (
                    CallErrorKind::Unavailable
                    | CallErrorKind::Overloaded
                    | CallErrorKind::Unauthenticated
                    | CallErrorKind::RequestTooLarge,
                    _,
                ) => End::Refused,
                (
                    CallErrorKind::SessionExpired
                    | CallErrorKind::ClusterReplaced
                    | CallErrorKind::ReplyLost,
                    _,
                ) => End::Failed,
                // This is no sign of overload: the request would fail at any rate.
                _ => {
                    self.failure.get_or_insert_with(|| error.to_string());
                    End::Failed
                }
            },
        };
        self.load.ended(operation, now, end);
    }

    fn snapshot(&self) -> (Counts, Duration) {
        let mut counts = Counts::default();
        let datapath = self.datapath.inner();
        for (index, client) in self.clients.iter().enumerate() {
            let counted = client.core.counters();
            counts.add(&Counts {
                retransmissions: counted.retransmissions,
                drops: counted.drops,
                packets_sent: counted.packets_sent,
                packets_received: counted.packets_received,
                kernel_drops: datapath
                    .counts_drops()
                    .then(|| datapath.counters(SocketId(index)).datagrams_dropped_kernel),
            });
        }
        (counts, thread::own_time())
    }

    fn into_report(self) -> WorkerReport {
        let (end, time) = self.end.clone().unwrap_or_else(|| self.snapshot());
        let (begin, time_before) = self.begin.clone().unwrap_or_default();
        WorkerReport {
            part: self.load.into_part(),
            counts: end.since(&begin),
            processor_time: time.saturating_sub(time_before),
            replies: self.replies,
            failure: self.failure,
        }
    }
}
