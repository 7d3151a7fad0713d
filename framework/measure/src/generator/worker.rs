//! A load generator thread.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::client::{Endpoint, EndpointOutput, LastError, Recipient};
use hovercraft_runtime::client::{CallError, CallErrorKind, ConnectError, Executed};
use r2p2::client::{Class, Completion, NotExecuted, Outcome, SubmitError, Ticket};
use r2p2::{Address, Instant};
use r2p2_udp::datapath::{Datapath, ReceiveBatch, SocketId, TransmitBatch};
use r2p2_udp::{Protected, Provider, Queues, Setup, SocketOptions};

use super::{Counts, Ended, GeneratorError, PROGRESS_INTERVAL, Requests, Shared};
use crate::load::{InFlight, Load, OperationOutcome, Plan, ThreadResults};
use hovercraft_platform::thread;

const RECEIVE_BUDGET: usize = 256;
const SUBMIT_BUDGET: usize = 256;
/// Scatters the seeds of different runs.
const SEED_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

pub(super) struct WorkerReport {
    pub(super) results: ThreadResults,
    pub(super) counts: Counts,
    pub(super) cpu_time: Duration,
    pub(super) replies: BTreeMap<Address, u64>,
    pub(super) failure: Option<String>,
}

pub(super) struct Worker<'a> {
    shared: &'a Shared<'a>,
    load: Load,
    clients: Vec<LogicalClient>,
    datapath: Protected<Box<dyn Datapath>>,
    received: ReceiveBatch,
    transmit: TransmitBatch,
    replies: BTreeMap<Address, u64>,
    failure: Option<String>,
    last_reply_at: Instant,
    silent_since: Option<Instant>,
    fatal_silence: Option<GeneratorError>,
    start_snapshot: Option<Snapshot>,
    end_snapshot: Option<Snapshot>,
}

#[derive(Clone, Default)]
struct Snapshot {
    counts: Counts,
    cpu_time: Duration,
}

struct LogicalClient {
    endpoint: Endpoint,
    deadline: Instant,
    needs_poll: bool,
    in_flight: InFlightTable,
}

struct PendingOperation {
    operation: InFlight,
    /// Boxed because most operations have none.
    continuation: Option<Box<Continuation>>,
}

struct Continuation {
    follow_up: Option<(Class, Bytes)>,
    /// A copy of the request, resubmitted if it times out without being sent.
    retry: Option<(Class, Bytes)>,
}

impl PendingOperation {
    #[inline]
    fn new(
        operation: InFlight,
        then: Option<(Class, Bytes)>,
        retry: Option<(Class, Bytes)>,
    ) -> Self {
        let sequel = if then.is_some() || retry.is_some() {
            Some(Box::new(Continuation {
                follow_up: then,
                retry,
            }))
        } else {
            None
        };
        Self {
            operation,
            continuation: sequel,
        }
    }
}

/// A client's operations in flight, with a slot for every ticket since the oldest. The client's
/// timeout bounds its size.
#[derive(Default)]
struct InFlightTable {
    first_ticket: u64,
    slots: VecDeque<Option<PendingOperation>>,
}

impl InFlightTable {
    /// Adds an operation.
    ///
    /// `ticket` must be the newest so far.
    #[inline]
    fn insert(&mut self, ticket: Ticket, waiting: PendingOperation) {
        if self.slots.is_empty() {
            self.first_ticket = ticket.0;
        }
        // Skip the tickets that the client used for its own requests.
        while self.first_ticket + (self.slots.len() as u64) < ticket.0 {
            self.slots.push_back(None);
        }
        self.slots.push_back(Some(waiting));
    }

    #[inline]
    fn remove(&mut self, ticket: Ticket) -> Option<PendingOperation> {
        let index = ticket.0.checked_sub(self.first_ticket)? as usize;
        let waiting = self.slots.get_mut(index)?.take();
        while let Some(None) = self.slots.front() {
            self.slots.pop_front();
            self.first_ticket += 1;
        }
        waiting
    }
}

impl<'a> Worker<'a> {
    /// Pins the calling thread and creates the clients for thread number `part`.
    pub(super) fn new(shared: &'a Shared<'a>, part: usize) -> Result<Self, GeneratorError> {
        let options = shared.options;
        thread::pin(&options.cores)?;
        if options.realtime {
            thread::become_realtime()?;
        }
        thread::exact_timers();

        // Clients are assigned round-robin, so the first threads may get an extra one.
        let client_count = (options.clients - part).div_ceil(options.threads);
        let mut setup = Setup::new(options.clock);
        setup.set_spin(options.spin);
        let mut clients = Vec::new();
        for index in 0..client_count {
            let client_number = (index * options.threads + part) as u64;
            let seed = options
                .seed
                .wrapping_mul(SEED_MULTIPLIER)
                .wrapping_add(client_number);
            let (core, socket) = options.target.create_client(seed)?;
            setup.add_socket(socket, SocketOptions::default());
            clients.push(LogicalClient {
                endpoint: core,
                deadline: Instant::FAR_FUTURE,
                needs_poll: false,
                in_flight: InFlightTable::default(),
            });
        }

        let protector = match options.target.cluster() {
            Some(cluster) => cluster.protector().map_err(ConnectError::from)?,
            None => None,
        };
        let provider = match options.target.cluster() {
            Some(cluster) => cluster.attach_datapath()?,
            None => Provider::default(),
        };

        let plan = Plan {
            pace: options.pace,
            clients: client_count,
            thread_index: part,
            thread_count: options.threads,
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
            clients,
            datapath: Protected::new(provider.open(setup)?, protector),
            received: ReceiveBatch::new(),
            transmit: TransmitBatch::new(),
            replies: BTreeMap::new(),
            failure: None,
            last_reply_at: Instant::ZERO,
            silent_since: None,
            fatal_silence: None,
            start_snapshot: None,
            end_snapshot: None,
        })
    }

    /// Runs the event loop until the load finishes or is stopped.
    pub(super) fn run(
        mut self,
        requests: &mut dyn Requests,
    ) -> Result<WorkerReport, GeneratorError> {
        let measured_from = self.shared.start + self.shared.options.warm_up;
        let measured_until = measured_from + self.shared.options.duration;
        loop {
            self.receive()?;

            let now = self.shared.options.clock.now();
            if self.start_snapshot.is_none() && now >= measured_from {
                self.start_snapshot = Some(self.snapshot());
            }
            if self.end_snapshot.is_none() && now >= measured_until {
                self.end_snapshot = Some(self.snapshot());
            }

            if self.shared.finish.load(Ordering::Relaxed) {
                self.load.finish(now);
            }

            for client in &mut self.clients {
                if now >= client.deadline {
                    client.endpoint.handle_timeout(now);
                    client.needs_poll = true;
                }
            }

            let has_backlog = self.submit_and_drain(now, requests)?;
            self.datapath.transmit(&mut self.transmit)?;

            if let Some(error) = self.fatal_silence.take() {
                return Err(error);
            }
            if self.load.is_finished(now) || self.shared.stop.load(Ordering::Relaxed) {
                return Ok(self.into_report());
            }

            let load_deadline = if has_backlog {
                now
            } else {
                self.load.next_deadline()
            };
            let deadline = self
                .clients
                .iter()
                .map(|client| client.deadline)
                .fold(load_deadline, Instant::min);
            // Wake up regularly to notice an abort.
            let wake_at = deadline.min(now + PROGRESS_INTERVAL);
            self.datapath.inner_mut().wait(Some(wake_at))?;
        }
    }

    /// Passes the datagrams from each readable socket to its client.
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
                client.endpoint.handle_waiting_datagram(
                    now,
                    received.arrived.unwrap_or(now),
                    received.from,
                    received.bytes,
                );
                client.needs_poll = true;
            }
            self.received.clear();
        }
        Ok(())
    }

    /// Repeats while completions make more operations due. Returns whether the budget ran out.
    fn submit_and_drain(
        &mut self,
        now: Instant,
        requests: &mut dyn Requests,
    ) -> Result<bool, GeneratorError> {
        let mut budget = SUBMIT_BUDGET;
        loop {
            while budget > 0
                && let Some(due) = self.load.poll_due(now)
            {
                budget -= 1;
                let request = requests.draw();
                let retry = if self.shared.options.retries_unsent {
                    Some((request.class, request.body.clone()))
                } else {
                    None
                };
                let client = &mut self.clients[due.client];
                match client.endpoint.submit(now, request.class, request.body) {
                    Ok(ticket) => {
                        client.needs_poll = true;
                        let operation = self
                            .load
                            .on_submitted(due, now)
                            .with_class(requests.label());
                        client.in_flight.insert(
                            ticket,
                            PendingOperation::new(operation, request.then, retry),
                        );
                    }
                    Err(SubmitError::Full { .. }) => self.load.on_queue_full(due),
                    Err(error) => return Err(GeneratorError::Submit(error)),
                }
            }

            let mut any_completed = false;
            for index in 0..self.clients.len() {
                if std::mem::take(&mut self.clients[index].needs_poll) {
                    any_completed |= self.drain_client(now, index, requests);
                }
            }
            if !any_completed || budget == 0 {
                return Ok(budget == 0);
            }
        }
    }

    /// Handles a client's output.
    ///
    /// Returns whether an operation completed.
    fn drain_client(&mut self, now: Instant, index: usize, requests: &mut dyn Requests) -> bool {
        let mut any_completed = false;
        loop {
            let client = &mut self.clients[index];
            match client.endpoint.poll_output(now) {
                EndpointOutput::Transmit {
                    to: Recipient::Group,
                    packet,
                } => {
                    self.transmit.push_many(
                        SocketId(index),
                        client.endpoint.group().addresses(),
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
                    any_completed = true;
                    self.handle_completion(now, index, completion, requests);
                }
                EndpointOutput::Timeout(at, _) => {
                    client.deadline = at;
                    return any_completed;
                }
            }
        }
    }

    /// Submits the operation's follow-up or retry if it has one, and otherwise records its result.
    fn handle_completion(
        &mut self,
        now: Instant,
        index: usize,
        completion: Completion,
        requests: &mut dyn Requests,
    ) {
        let client = &mut self.clients[index];
        let Some(PendingOperation {
            operation,
            continuation: sequel,
        }) = client.in_flight.remove(completion.ticket)
        else {
            return;
        };

        if let Some(from) = completion.from {
            *self.replies.entry(from).or_default() += 1;
            self.last_reply_at = now;
            self.silent_since = None;
            self.fatal_silence = None;
        } else if let Some(limit) = self.shared.options.silence_max {
            let silence_start = completion.submitted.max(self.last_reply_at);
            let silent_since = *self.silent_since.get_or_insert(silence_start);
            let silence = now.since(silent_since);
            let last_error = client.endpoint.last_error(now);
            if silence >= limit || matches!(last_error, LastError::Key(_)) {
                self.fatal_silence = Some(GeneratorError::Silent {
                    silence,
                    last_error,
                });
            }
        }

        if let Some(sequel) = sequel {
            let (next_request, follow_up) = match completion.outcome {
                Outcome::Ok(_) => (sequel.follow_up, None),
                Outcome::NotExecuted(NotExecuted::Overloaded | NotExecuted::NeverSent) => {
                    (sequel.retry, sequel.follow_up)
                }
                _ => (None, None),
            };
            if let Some((class, body)) = next_request
                && let Ok(ticket) = client.endpoint.submit(now, class, body.clone())
            {
                let retry = if self.shared.options.retries_unsent {
                    Some((class, body))
                } else {
                    None
                };
                client
                    .in_flight
                    .insert(ticket, PendingOperation::new(operation, follow_up, retry));
                return;
            }
        }

        let result = client.endpoint.result(now, completion.outcome);
        requests.ended(&Ended {
            sent: operation.sent(),
            at: now,
            result: result.as_ref(),
        });
        let end = match result {
            Ok(_) => {
                self.shared.answered.fetch_add(1, Ordering::Relaxed);
                OperationOutcome::Answered
            }
            Err(error) => self.classify_error(&error),
        };
        self.load.on_completed(operation, now, end);
    }

    /// Also remembers the first error that overload can't explain.
    fn classify_error(&mut self, error: &CallError) -> OperationOutcome {
        use CallErrorKind as Kind;

        match error.kind() {
            Kind::Timeout | Kind::Unauthenticated if error.executed() == Executed::Maybe => {
                OperationOutcome::TimedOut
            }
            Kind::Unavailable
            | Kind::Overloaded
            | Kind::Unauthenticated
            | Kind::RequestTooLarge => OperationOutcome::Refused,
            Kind::SessionExpired | Kind::ClusterReplaced | Kind::ReplyLost => {
                OperationOutcome::Failed
            }
            _ => {
                self.failure.get_or_insert_with(|| error.to_string());
                OperationOutcome::Failed
            }
        }
    }

    fn snapshot(&self) -> Snapshot {
        let mut counts = Counts::default();
        let datapath = self.datapath.inner();
        for (index, client) in self.clients.iter().enumerate() {
            let counters = client.endpoint.counters();
            let kernel_drops = if datapath.counts_drops() {
                Some(datapath.counters(SocketId(index)).datagrams_dropped_kernel)
            } else {
                None
            };
            counts.add(&Counts {
                retransmissions: counters.retransmissions,
                drops: counters.drops,
                packets_sent: counters.packets_sent,
                packets_received: counters.packets_received,
                kernel_drops,
            });
        }

        Snapshot {
            counts,
            cpu_time: thread::own_cpu_time(),
        }
    }

    fn into_report(self) -> WorkerReport {
        let end = self.end_snapshot.clone().unwrap_or_else(|| self.snapshot());
        let begin = self.start_snapshot.clone().unwrap_or_default();
        WorkerReport {
            results: self.load.into_results(),
            counts: end.counts.since(&begin.counts),
            cpu_time: end.cpu_time.saturating_sub(begin.cpu_time),
            replies: self.replies,
            failure: self.failure,
        }
    }
}
