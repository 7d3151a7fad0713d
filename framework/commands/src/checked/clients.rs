//! Client threads that run a [`CheckedLoad`] against a cluster and record what they observe. Shared
//! by `demo`, the system tests and the chaos tests.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::ClientOptions;
use hovercraft_runtime::client::{
    CallError, CallErrorKind, Class, Completion, Executed, PipelinedClient, Ticket,
};
use r2p2::{Address, Instant};
use r2p2_udp::Clock;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::load::{CheckedClient, CheckedLoad, ClientHistory, Judgement};
use crate::output::Failure;

const POLL_INTERVAL: Duration = Duration::from_millis(2);
const FINAL_READS_IN_FLIGHT_MAX: usize = 64;
/// Shorter [`Gap`]s are ignored, so that most replies don't take the mutex.
const GAP_MIN: Duration = Duration::from_millis(10);

/// Simulated client crashes, in which a client abandons its operations and is replaced.
#[derive(Clone, Copy, Debug)]
pub struct Crashes {
    /// After each wait for completions, a client crashes with probability `1 / one_in`.
    pub one_in: u32,
    /// Seeds the random choice of when to crash.
    pub seed: u64,
}

/// The number and behaviour of the clients.
pub struct Plan {
    /// Timestamps the histories.
    pub clock: Clock,
    /// Number of clients, each on its own thread.
    pub clients: u64,
    /// Operations that each client keeps in flight.
    pub in_flight: usize,
    /// Returns the options for a client, numbered from 0. Runs on the client's thread, so it can
    /// move that thread into a network namespace.
    pub options: Box<dyn Fn(u64) -> io::Result<ClientOptions> + Send + Sync>,
    /// Rate limit: whether a client may submit another operation now.
    pub may_submit: Box<dyn Fn(RoundProgress) -> bool + Send + Sync>,
    /// Simulated crashes, if any.
    pub crashes: Option<Crashes>,
    /// Whether each [`read`](Clients::read) connects a new client. Otherwise it reuses the first
    /// client, which knows the current members and keys even if its options are stale.
    pub reads_with_new_client: bool,
}

/// Progress of the current round, for [`Plan::may_submit`].
#[derive(Clone, Copy, Debug)]
pub struct RoundProgress {
    /// Time since the round started.
    pub elapsed: Duration,
    /// Operations submitted by this client.
    pub submitted_by_client: u64,
    /// Operations submitted by all clients.
    pub submitted_total: u64,
}

/// What one or more clients observed.
#[derive(Debug, Default)]
pub struct Record {
    /// The operations with their replies.
    pub history: ClientHistory,
    /// Operations per outcome, such as "answered" or "unknown".
    pub outcomes: BTreeMap<&'static str, u64>,
    /// One of the operations that ended without a reply.
    pub unanswered: Option<Completion>,
    /// Service errors, rejected requests, and failures of the clients themselves.
    pub errors: Vec<String>,
    /// Replies per sender.
    pub replies: BTreeMap<Address, u64>,
    /// Number of retransmissions.
    pub retransmitted: u64,
    /// Operations that were sent in bundles.
    pub bundled: u64,
    /// Number of simulated crashes.
    pub crashes: u64,
    /// The membership epoch that each client knew when it paused.
    pub epochs: Vec<u64>,
}

impl Record {
    fn merge(&mut self, other: Self) {
        self.history.append(other.history);
        for (outcome, count) in other.outcomes {
            *self.outcomes.entry(outcome).or_default() += count;
        }
        self.unanswered = self.unanswered.take().or(other.unanswered);
        self.errors.extend(other.errors);
        for (from, count) in other.replies {
            *self.replies.entry(from).or_default() += count;
        }
        self.retransmitted += other.retransmitted;
        self.bundled += other.bundled;
        self.crashes += other.crashes;
        self.epochs.extend(other.epochs);
    }
}

/// A period in which no client got a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Gap {
    /// How long it lasted.
    pub length: Duration,
    /// When the next reply arrived.
    pub until: Instant,
}

enum Task {
    /// Run a round, which started at the given time, until paused.
    Work(Arc<dyn CheckedLoad>, Instant),
    Read(Vec<Bytes>),
}

/// State shared by all client threads. Times are in nanoseconds.
struct Shared {
    plan: Plan,
    is_paused: AtomicBool,
    /// Tells the clients to exit without waiting for operations in flight.
    is_dropped: AtomicBool,
    was_limited: AtomicBool,
    submitted: AtomicU64,
    replies_per_client: Vec<AtomicU64>,
    last_reply_at: AtomicU64,
    longest_gap: Mutex<Gap>,
    /// `u64::MAX` until [`Clients::set_fault_time`] is called.
    fault_at: AtomicU64,
    /// See [`Clients::recovered_at`]. `u64::MAX` until then.
    recovered_at: AtomicU64,
}

impl Shared {
    fn record_reply(&self, client: u64, submitted_at: Instant, now: Instant) {
        self.replies_per_client[client as usize].fetch_add(1, Ordering::Relaxed);
        if submitted_at.as_nanos() >= self.fault_at.load(Ordering::SeqCst) {
            self.recovered_at
                .fetch_min(now.as_nanos(), Ordering::SeqCst);
        }

        let previous_reply = self
            .last_reply_at
            .fetch_max(now.as_nanos(), Ordering::Relaxed);
        let length = Duration::from_nanos(now.as_nanos().saturating_sub(previous_reply));
        if length > GAP_MIN {
            let mut longest = self
                .longest_gap
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            if length > longest.length {
                *longest = Gap { length, until: now };
            }
        }
    }
}

/// Running client threads. Dropping this stops them, abandoning any operations in flight.
pub struct Clients {
    shared: Arc<Shared>,
    tasks: Vec<Sender<Task>>,
    records: Receiver<Record>,
    pending_tasks: usize,
}

impl Clients {
    /// Starts the client threads, which stay idle until [`begin`](Self::begin).
    pub fn start(plan: Plan) -> Self {
        let shared = Arc::new(Shared {
            is_paused: AtomicBool::new(false),
            is_dropped: AtomicBool::new(false),
            was_limited: AtomicBool::new(false),
            submitted: AtomicU64::new(0),
            replies_per_client: (0..plan.clients).map(|_| AtomicU64::new(0)).collect(),
            last_reply_at: AtomicU64::new(0),
            longest_gap: Mutex::default(),
            fault_at: AtomicU64::new(u64::MAX),
            recovered_at: AtomicU64::new(u64::MAX),
            plan,
        });

        let (record_sender, records) = mpsc::channel();
        let spawn_worker = |number| {
            let (task_sender, tasks) = mpsc::channel();
            let shared = Arc::clone(&shared);
            let record_sender = record_sender.clone();
            thread::spawn(move || {
                let mut worker = Worker::new(number, &shared);
                for task in tasks {
                    if record_sender.send(worker.execute(task)).is_err() {
                        break;
                    }
                }
            });
            task_sender
        };

        Self {
            tasks: (0..shared.plan.clients).map(spawn_worker).collect(),
            shared,
            records,
            pending_tasks: 0,
        }
    }

    /// Starts a round of `load` on all clients.
    pub fn begin(&mut self, load: &Arc<dyn CheckedLoad>) {
        self.shared.is_paused.store(false, Ordering::SeqCst);
        self.shared.submitted.store(0, Ordering::SeqCst);
        self.assign(self.tasks.len(), |now| Task::Work(Arc::clone(load), now));
    }

    /// Has the first client send these reads. All clients must be idle.
    pub fn read(&mut self, requests: &[Bytes]) {
        self.assign(1, |_| Task::Read(requests.to_vec()));
    }

    fn assign(&mut self, client_count: usize, task: impl Fn(Instant) -> Task) {
        // Idle time between tasks isn't a gap.
        let now = self.shared.plan.clock.now();
        self.shared
            .last_reply_at
            .store(now.as_nanos(), Ordering::SeqCst);

        for tasks in self.tasks.iter().take(client_count) {
            _ = tasks.send(task(now));
        }
        self.pending_tasks += client_count.min(self.tasks.len());
    }

    /// Tells the clients to stop submitting. Each finishes once its operations have completed.
    pub fn pause(&self) {
        self.shared.is_paused.store(true, Ordering::SeqCst);
    }

    /// Merges the records of finished clients without blocking, and returns whether all are done.
    pub fn collect(&mut self, into: &mut Record) -> bool {
        for record in self.records.try_iter() {
            into.merge(record);
            self.pending_tasks -= 1;
        }
        self.pending_tasks == 0
    }

    /// Pauses the clients, waits for them to finish, and returns their merged records.
    pub fn finish(&mut self) -> Record {
        self.pause();
        let mut merged = Record::default();
        let pending = std::mem::take(&mut self.pending_tasks);
        for record in self.records.iter().take(pending) {
            merged.merge(record);
        }
        merged
    }

    /// Has `load` check a finished round's history, sending any final reads that it asks for.
    pub fn judge(&mut self, load: &dyn CheckedLoad, history: ClientHistory) -> Judgement {
        load.judge(history, &mut |requests| {
            self.read(&requests);
            let Record {
                history, errors, ..
            } = self.finish();
            match errors.into_iter().next() {
                Some(error) => Err(Failure::new(error)),
                None => Ok(history),
            }
        })
    }

    /// Returns the number of answered operations per client.
    pub fn answered_per_client(&self) -> Vec<u64> {
        self.shared
            .replies_per_client
            .iter()
            .map(|count| count.load(Ordering::Relaxed))
            .collect()
    }

    /// Returns the total number of answered operations.
    pub fn total_answered(&self) -> u64 {
        self.answered_per_client().iter().sum()
    }

    /// Whether [`Plan::may_submit`] has ever delayed an operation.
    pub fn was_limited(&self) -> bool {
        self.shared.was_limited.load(Ordering::Relaxed)
    }

    /// Returns the longest gap so far, ignoring those up to 10 ms.
    pub fn longest_gap(&self) -> Gap {
        *self
            .shared
            .longest_gap
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the time of the fault for [`recovered_at`](Self::recovered_at). Call this only once.
    pub fn set_fault_time(&self, at: Instant) {
        self.shared.fault_at.store(at.as_nanos(), Ordering::SeqCst);
    }

    /// Returns the time of the first reply to an operation submitted after the
    /// [fault](Self::set_fault_time).
    pub fn recovered_at(&self) -> Option<Instant> {
        match self.shared.recovered_at.load(Ordering::SeqCst) {
            u64::MAX => None,
            nanos => Some(Instant::from_nanos(nanos)),
        }
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.is_dropped.store(true, Ordering::Relaxed);
    }
}

struct InFlight {
    history_ticket: history::Ticket,
    request: Bytes,
    submitted_at: Instant,
}

struct Worker<'a> {
    /// Counts from 0, whereas ids in histories count from 1.
    number: u64,
    shared: &'a Shared,
    options: io::Result<ClientOptions>,
    rng: SmallRng,
    /// `None` before the first operation and after a crash.
    client: Option<PipelinedClient>,
    in_flight: BTreeMap<Ticket, InFlight>,
    record: Record,
}

impl<'a> Worker<'a> {
    fn new(number: u64, shared: &'a Shared) -> Self {
        let seed = shared.plan.crashes.map_or(0, |crashes| crashes.seed);
        let options = (shared.plan.options)(number);
        let rng = SmallRng::seed_from_u64(seed ^ number);
        Self {
            number,
            shared,
            options,
            rng,
            client: None,
            in_flight: BTreeMap::new(),
            record: Record::default(),
        }
    }

    /// Runs a task. A panic is recorded as an error, so that the caller doesn't wait forever.
    fn execute(&mut self, task: Task) -> Record {
        let execute = std::panic::AssertUnwindSafe(|| match task {
            Task::Work(load, started) => self.run_load(&mut *load.client(self.number + 1), started),
            Task::Read(requests) => self.read(requests),
        });
        let result =
            std::panic::catch_unwind(execute).unwrap_or_else(|_| Err(io::Error::other("panicked")));
        if let Err(error) = result {
            self.record
                .errors
                .push(format!("client {}: {error}", self.number + 1));
        }

        self.abandon_all();
        std::mem::take(&mut self.record)
    }

    /// Keeps operations in flight until the clients are paused, then waits for the last ones to
    /// complete.
    fn run_load(&mut self, load: &mut dyn CheckedClient, started: Instant) -> io::Result<()> {
        let shared = self.shared;
        let plan = &self.shared.plan;
        let mut submitted = 0;

        while !shared.is_paused.load(Ordering::Relaxed) {
            while self.in_flight.len() < plan.in_flight {
                let progress = RoundProgress {
                    submitted_by_client: submitted,
                    submitted_total: shared.submitted.load(Ordering::Relaxed),
                    elapsed: plan.clock.now().since(started),
                };
                if !(plan.may_submit)(progress) {
                    shared.was_limited.store(true, Ordering::Relaxed);
                    break;
                }

                shared.submitted.fetch_add(1, Ordering::Relaxed);
                submitted += 1;
                let (class, request) = load.next_request();
                self.submit(class, request)?;
            }

            self.poll_completions(|request, reply| load.on_reply(request, reply))?;
            if let Some(crashes) = plan.crashes
                && self.rng.random_ratio(1, crashes.one_in)
            {
                self.abandon_all();
                self.client = None;
                self.record.crashes += 1;
            }
        }

        while !self.in_flight.is_empty() {
            self.poll_completions(|request, reply| load.on_reply(request, reply))?;
        }
        if let Some(client) = &self.client {
            self.record.epochs.push(client.epoch());
        }
        Ok(())
    }

    fn read(&mut self, requests: Vec<Bytes>) -> io::Result<()> {
        let previous_client = if self.shared.plan.reads_with_new_client {
            self.client.take()
        } else {
            None
        };

        let mut requests = requests.into_iter().peekable();
        while requests.peek().is_some() || !self.in_flight.is_empty() {
            let free_slots = FINAL_READS_IN_FLIGHT_MAX - self.in_flight.len();
            for request in requests.by_ref().take(free_slots) {
                self.submit(Class::Read, request)?;
            }
            self.poll_completions(|_, _| {})?;
        }

        self.client = previous_client.or(self.client.take());
        Ok(())
    }

    fn abandon_all(&mut self) {
        let abandoned = std::mem::take(&mut self.in_flight).len() as u64;
        *self.record.outcomes.entry("abandoned").or_default() += abandoned;
    }

    fn client(&mut self) -> io::Result<&mut PipelinedClient> {
        let client = match &mut self.client {
            Some(client) => client,
            slot => {
                let options = self
                    .options
                    .as_ref()
                    .map_err(|error| io::Error::other(error.to_string()))?;
                // Each operation stands for an independent caller.
                let options = ClientOptions {
                    ordered: false,
                    ..options.clone()
                };
                slot.insert(PipelinedClient::connect(&options).map_err(io::Error::other)?)
            }
        };
        Ok(client)
    }

    fn submit(&mut self, class: Class, request: Bytes) -> io::Result<()> {
        let call = self.shared.plan.clock.now();
        let ticket = self
            .client()?
            .submit_as(class, &request)
            .map_err(io::Error::other)?;
        let recorded = self
            .record
            .history
            .call(self.number + 1, call, (class, request.clone()));
        let operation = InFlight {
            history_ticket: recorded,
            request,
            submitted_at: call,
        };
        self.in_flight.insert(ticket, operation);
        Ok(())
    }

    /// Waits briefly for completions and records them, passing each request and its reply to
    /// `on_reply`.
    fn poll_completions(&mut self, mut on_reply: impl FnMut(&Bytes, &Bytes)) -> io::Result<()> {
        if self.shared.is_dropped.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::Interrupted.into());
        }

        let client = self.client()?;
        let bundled_before = client.counters().bundled;
        let completions = client.wait(POLL_INTERVAL)?;
        let bundled = client.counters().bundled - bundled_before;
        self.record.bundled += bundled;

        let now = self.shared.plan.clock.now();
        let record = &mut self.record;
        for completion in completions {
            let Some(InFlight {
                history_ticket: recorded,
                request,
                submitted_at,
            }) = self.in_flight.remove(&completion.ticket)
            else {
                return Err(io::Error::other("an operation completed twice"));
            };
            record.retransmitted += u64::from(completion.attempts.saturating_sub(1));
            if let Some(from) = completion.from {
                *record.replies.entry(from).or_default() += 1;
            }

            let outcome = match &completion.result {
                Ok(reply) => {
                    self.shared.record_reply(self.number, submitted_at, now);
                    on_reply(&request, reply);
                    record.history.ret(recorded, now, reply.clone());
                    "answered"
                }
                Err(error) => {
                    match error.executed() {
                        Executed::No => record.history.record_not_executed(recorded),
                        Executed::Yes => record.history.record_executed(recorded, now),
                        Executed::Maybe => {}
                    }
                    if let Some(outcome) = expected_outcome_name(error) {
                        outcome
                    } else {
                        record.errors.push(format!(
                            "the request {} failed: {error}",
                            request.escape_ascii()
                        ));
                        "failed"
                    }
                }
            };

            *record.outcomes.entry(outcome).or_default() += 1;
            if completion.result.is_err() {
                record.unanswered.get_or_insert(completion);
            }
        }
        Ok(())
    }
}

/// Returns the outcome's name for an error that cluster faults can cause. `None` indicates a bug in
/// the service or the workload.
fn expected_outcome_name(error: &CallError) -> Option<&'static str> {
    use CallErrorKind as Kind;

    Some(match error.kind() {
        Kind::ReplyLost => "reply gone",
        Kind::SessionExpired => "session expired",
        Kind::ClusterReplaced => "cluster replaced",
        Kind::Timeout | Kind::Unauthenticated if error.executed() == Executed::Maybe => "unknown",
        Kind::Unavailable | Kind::Overloaded | Kind::Unauthenticated | Kind::RequestTooLarge => {
            "not executed"
        }
        _ => return None,
    })
}
