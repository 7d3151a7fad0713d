//! [`Clients`]: threads that put a [`CheckedLoad`] on a cluster, and record what they observe.
//!
//! This one loop serves `demo`, the system tests and chaos. Each client keeps several operations in
//! flight on one socket, and retries them across failovers. A run has one or more rounds:
//!
//! 1. [`begin`](Clients::begin) starts the load, and the caller injects its faults.
//! 2. [`pause`](Clients::pause) ends the load, and [`finish`](Clients::finish) returns the history.
//! 3. [`read`](Clients::read) sends the final reads, and the load judges both histories.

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
use rand::{Rng, SeedableRng};

use super::load::{CheckedClient, CheckedLoad, ClientHistory, Judgement};
use crate::output::Failure;

/// Longest wait for completions before a client checks whether it may submit or has to pause.
const PACE: Duration = Duration::from_millis(2);
/// Maximum number of reads in flight while one client reads the final state, after the workload has
/// stopped.
const READS_IN_FLIGHT: usize = 64;
/// Shortest time without a reply that counts as a [`Gap`]. Shorter gaps are ignored, so that they
/// need not take the mutex.
const GAP_MIN: Duration = Duration::from_millis(10);

/// How many clients there are, and how they behave.
pub struct Plan {
    /// The clock of all times in the histories.
    pub clock: Clock,
    /// Number of clients, each with a thread of its own.
    pub clients: u64,
    /// Operations that each client keeps in flight.
    pub in_flight: usize,
    /// Returns the options of the client with this number, from 0. It runs on that client's thread,
    /// and may move the thread into a network namespace.
    pub options: Box<dyn Fn(u64) -> io::Result<ClientOptions> + Send + Sync>,
    /// Whether a client may submit another operation now. This limits the rate.
    pub may_submit: Box<dyn Fn(Progress) -> bool + Send + Sync>,
    /// Simulated crashes of clients, as `(n, seed)`; `None` for no crashes. After each wait for
    /// completions, a client crashes with probability 1/n. It then abandons its operations in
    /// flight, and a new client replaces it.
    pub crashes: Option<(u32, u64)>,
    /// Whether each call of [`read`](Clients::read) sends its requests through a newly created
    /// cluster client. Otherwise the workload's first client sends them. That client has learned
    /// the current members and authentication keys, even if the options that it was created with
    /// are outdated.
    pub reads_with_new_client: bool,
}

/// The elapsed time and the submitted operations of a round of test load. From them
/// [`Plan::may_submit`] decides whether a client may submit another operation.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// Time since the clients began the current round of submitting operations.
    pub elapsed: Duration,
    /// Number of operations that this client has submitted in the current round of test load.
    pub own: u64,
    /// Operations that all clients have submitted in this round.
    pub all: u64,
}

/// The results that one or more clients of a test load have recorded, such as their operations with
/// the replies and the count of each outcome.
#[derive(Debug, Default)]
pub struct Record {
    /// The operations with their replies.
    pub history: ClientHistory,
    /// Number of operations by the name of their outcome, such as "answered" or "unknown".
    pub outcomes: BTreeMap<&'static str, u64>,
    /// One of the operations that ended without a reply.
    pub unanswered: Option<Completion>,
    /// Descriptions of service errors, of requests that the cluster refused, and of failures of the
    /// clients themselves.
    pub errors: Vec<String>,
    /// Number of replies by the address of their sender.
    pub replies: BTreeMap<Address, u64>,
    /// Number of retransmissions.
    pub retransmitted: u64,
    /// Number of operations that were sent in a bundle (one request with several operations).
    pub bundled: u64,
    /// Number of simulated crashes, each of which replaced a client by a new one.
    pub crashes: u64,
    /// For each client, the epoch (version number) of the membership that it knew when it paused.
    pub epochs: Vec<u64>,
}

impl Record {
    fn add(&mut self, other: Self) {
        self.history.append(other.history);
        other
            .outcomes
            .into_iter()
            .for_each(|(outcome, count)| *self.outcomes.entry(outcome).or_default() += count);
        self.unanswered = self.unanswered.take().or(other.unanswered);
        self.errors.extend(other.errors);
        other
            .replies
            .into_iter()
            .for_each(|(from, count)| *self.replies.entry(from).or_default() += count);
        self.retransmitted += other.retransmitted;
        self.bundled += other.bundled;
        self.crashes += other.crashes;
        self.epochs.extend(other.epochs);
    }
}

/// A period in which no client got a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Gap {
    /// Length of the period in which no client got a reply.
    pub length: Duration,
    /// Time of the reply that ended this period without replies.
    pub until: Instant,
}

enum Task {
    /// Submit operations from this workload until the clients are paused. The `Instant` is the time
    /// at which this round of work began.
    Work(Arc<dyn CheckedLoad>, Instant),
    Read(Vec<Bytes>),
}

/// State that the clients share with their [`Clients`]. Times are in nanoseconds.
struct Shared {
    plan: Plan,
    is_paused: AtomicBool,
    /// Whether the clients have to end without waiting for their operations in flight.
    is_dropped: AtomicBool,
    /// Whether the rate limit [`Plan::may_submit`] has ever kept a client from submitting an
    /// operation.
    was_limited: AtomicBool,
    /// Operations submitted in this round.
    submitted: AtomicU64,
    /// Number of answered operations, by client.
    answered: Vec<AtomicU64>,
    /// Time of the last reply.
    last_reply: AtomicU64,
    longest_gap: Mutex<Gap>,
    /// The time given to [`Clients::note_fault`]; `u64::MAX` before that call.
    fault: AtomicU64,
    /// Time in nanoseconds of the first reply to an operation that was submitted after the injected
    /// fault; `u64::MAX` until then.
    recovered: AtomicU64,
}

impl Shared {
    fn note_reply(&self, client: u64, call: Instant, now: Instant) {
        self.answered[client as usize].fetch_add(1, Ordering::Relaxed);
        if call.as_nanos() >= self.fault.load(Ordering::SeqCst) {
            self.recovered.fetch_min(now.as_nanos(), Ordering::SeqCst);
        }
        let last = self.last_reply.fetch_max(now.as_nanos(), Ordering::Relaxed);
        let length = Duration::from_nanos(now.as_nanos().saturating_sub(last));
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

/// Running client threads. Dropping this value makes them end, with operations in flight.
pub struct Clients {
    shared: Arc<Shared>,
    tasks: Vec<Sender<Task>>,
    records: Receiver<Record>,
    /// Number of tasks (a round of load, or the final reads) given to client threads whose recorded
    /// operations have not been received back yet.
    working: usize,
}

impl Clients {
    /// Starts the client threads. They send no requests until `begin` is called.
    pub fn start(plan: Plan) -> Self {
        let shared = Arc::new(Shared {
            is_paused: AtomicBool::new(false),
            is_dropped: AtomicBool::new(false),
            was_limited: AtomicBool::new(false),
            submitted: AtomicU64::new(0),
            answered: (0..plan.clients).map(|_| AtomicU64::new(0)).collect(),
            last_reply: AtomicU64::new(0),
            longest_gap: Mutex::default(),
            fault: AtomicU64::new(u64::MAX),
            recovered: AtomicU64::new(u64::MAX),
            plan,
        });
        let (results, records) = mpsc::channel();
        let start = |number| {
            let (tasks, queue) = mpsc::channel();
            let shared = Arc::clone(&shared);
            let results = results.clone();
            thread::spawn(move || {
                let mut worker = Worker::new(number, &shared);
                queue
                    .iter()
                    .try_for_each(|task| results.send(worker.execute(task)).map_err(drop))
            });
            tasks
        };
        Self {
            tasks: (0..shared.plan.clients).map(start).collect(),
            shared,
            records,
            working: 0,
        }
    }

    /// Begins a round in which all clients submit the operations of `load`.
    pub fn begin(&mut self, load: &Arc<dyn CheckedLoad>) {
        self.shared.is_paused.store(false, Ordering::SeqCst);
        self.shared.submitted.store(0, Ordering::SeqCst);
        self.assign(self.tasks.len(), |now| Task::Work(Arc::clone(load), now));
    }

    /// Makes the first of the test clients send these read requests. Must be called only while all
    /// clients are idle.
    pub fn read(&mut self, requests: &[Bytes]) {
        self.assign(1, |_| Task::Read(requests.to_vec()));
    }

    fn assign(&mut self, clients: usize, task: impl Fn(Instant) -> Task) {
        // The time since the last task is not a gap.
        let now = self.shared.plan.clock.now();
        self.shared
            .last_reply
            .store(now.as_nanos(), Ordering::SeqCst);
        self.tasks
            .iter()
            .take(clients)
            .for_each(|tasks| _ = tasks.send(task(now)));
        self.working += clients.min(self.tasks.len());
    }

    /// Asks the clients to stop submitting operations. Each returns the record of what it has
    /// observed once it has no operation in flight.
    pub fn pause(&self) {
        self.shared.is_paused.store(true, Ordering::SeqCst);
    }

    /// Adds to `into` the observations of the load-generating clients that have finished their
    /// work, without waiting. Returns whether all clients have finished.
    pub fn collect(&mut self, into: &mut Record) -> bool {
        for record in self.records.try_iter() {
            into.add(record);
            self.working -= 1;
        }
        self.working == 0
    }

    /// Pauses the load-generating clients and waits until they have finished their current work.
    /// Returns their combined observations, such as operations, replies and errors.
    pub fn finish(&mut self) -> Record {
        self.pause();
        let mut all = Record::default();
        self.records
            .iter()
            .take(std::mem::take(&mut self.working))
            .for_each(|record| all.add(record));
        all
    }

    /// Lets `load` check the history of a finished round, and sends the final reads that `load`
    /// asks for.
    pub fn judge(&mut self, load: &dyn CheckedLoad, history: ClientHistory) -> Judgement {
        load.judge(history, &mut |requests| {
            self.read(&requests);
            let Record {
                history, errors, ..
            } = self.finish();
            errors
                .into_iter()
                .next()
                .map_or(Ok(history), |error| Err(Failure::new(error)))
        })
    }

    /// Number of answered operations so far, by client.
    pub fn answered(&self) -> Vec<u64> {
        self.shared
            .answered
            .iter()
            .map(|count| count.load(Ordering::Relaxed))
            .collect()
    }

    /// Number of answered operations of all clients so far.
    pub fn total(&self) -> u64 {
        self.answered().iter().sum()
    }

    /// Whether the rate limit [`Plan::may_submit`] has ever delayed an operation of a client.
    pub fn was_limited(&self) -> bool {
        self.shared.was_limited.load(Ordering::Relaxed)
    }

    /// The longest period without a reply so far, if one was longer than 10 ms.
    pub fn longest_gap(&self) -> Gap {
        *self
            .shared
            .longest_gap
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the time of the fault for [`recovered`](Self::recovered). Call this only once.
    pub fn note_fault(&self, at: Instant) {
        self.shared.fault.store(at.as_nanos(), Ordering::SeqCst);
    }

    /// Time of the first reply to an operation that was submitted after the
    /// [fault](Self::note_fault).
    pub fn recovered(&self) -> Option<Instant> {
        Some(self.shared.recovered.load(Ordering::SeqCst))
            .filter(|at| *at != u64::MAX)
            .map(Instant::from_nanos)
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.is_dropped.store(true, Ordering::Relaxed);
    }
}

/// One client, on its own thread.
struct Worker<'a> {
    /// Number of the client, from 0. Its id in histories is one more.
    number: u64,
    shared: &'a Shared,
    options: io::Result<ClientOptions>,
    /// Decides when the client crashes.
    rng: SmallRng,
    /// `None` before the first operation, and after a crash.
    client: Option<PipelinedClient>,
    /// The operations in flight, each with its handle in the history, its request and its
    /// submission time.
    waiting: BTreeMap<Ticket, (history::Ticket, Bytes, Instant)>,
    record: Record,
}

impl<'a> Worker<'a> {
    fn new(number: u64, shared: &'a Shared) -> Self {
        let seed = shared.plan.crashes.map_or(0, |(_, seed)| seed);
        let options = (shared.plan.options)(number);
        let rng = SmallRng::seed_from_u64(seed ^ number);
        Self {
            number,
            shared,
            options,
            rng,
            client: None,
            waiting: BTreeMap::new(),
            record: Record::default(),
        }
    }

    /// Runs this client's part of the workload, or a list of reads, and returns what the client has
    /// observed. A panic becomes an error in the result, so that no caller waits for ever.
    fn execute(&mut self, task: Task) -> Record {
        let execute = std::panic::AssertUnwindSafe(|| match task {
            Task::Work(load, began) => self.work(&mut *load.client(self.number + 1), began),
            Task::Read(requests) => self.read(requests),
        });
        if let Err(error) =
            std::panic::catch_unwind(execute).unwrap_or_else(|_| Err(io::Error::other("panicked")))
        {
            self.record
                .errors
                .push(format!("client {}: {error}", self.number + 1));
        }
        self.abandon_all();
        std::mem::take(&mut self.record)
    }

    fn work(&mut self, load: &mut dyn CheckedClient, began: Instant) -> io::Result<()> {
        let shared = self.shared;
        let plan = &self.shared.plan;
        let mut own = 0;
        while !shared.is_paused.load(Ordering::Relaxed) {
            while self.waiting.len() < plan.in_flight {
                let all = shared.submitted.load(Ordering::Relaxed);
                if !(plan.may_submit)(Progress {
                    elapsed: plan.clock.now().since(began),
                    own,
                    all,
                }) {
                    shared.was_limited.store(true, Ordering::Relaxed);
                    break;
                }
                shared.submitted.fetch_add(1, Ordering::Relaxed);
                own += 1;
                let (class, request) = load.draw();
                self.submit(class, request)?;
            }
            self.wait(|request, reply| load.answered(request, reply))?;
            if plan
                .crashes
                .is_some_and(|(once_in, _)| self.rng.random_ratio(1, once_in))
            {
                self.abandon_all();
                self.client = None;
                self.record.crashes += 1;
            }
        }
        while !self.waiting.is_empty() {
            self.wait(|request, reply| load.answered(request, reply))?;
        }
        self.record
            .epochs
            .extend(self.client.as_ref().map(PipelinedClient::epoch));
        Ok(())
    }

    fn read(&mut self, requests: Vec<Bytes>) -> io::Result<()> {
        let previous = self
            .client
            .take_if(|_| self.shared.plan.reads_with_new_client);
        let mut requests = requests.into_iter().peekable();
        while requests.peek().is_some() || !self.waiting.is_empty() {
            let room = READS_IN_FLIGHT - self.waiting.len();
            requests
                .by_ref()
                .take(room)
                .try_for_each(|request| self.submit(Class::Read, request))?;
            self.wait(|_, _| {})?;
        }
        // The previous client continues in the next round.
        self.client = previous.or(self.client.take());
        Ok(())
    }

    /// Gives up all operations in flight. Their outcome stays unknown.
    fn abandon_all(&mut self) {
        *self.record.outcomes.entry("abandoned").or_default() +=
            std::mem::take(&mut self.waiting).len() as u64;
    }

    fn client(&mut self) -> io::Result<&mut PipelinedClient> {
        let client = match &mut self.client {
            Some(client) => client,
            none => {
                let options = self
                    .options
                    .as_ref()
                    .map_err(|error| io::Error::other(error.to_string()))?;
                none.insert(PipelinedClient::connect(options).map_err(io::Error::other)?)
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
        self.waiting.insert(ticket, (recorded, request, call));
        Ok(())
    }

    /// Waits briefly for completions, and records them. `answered` gets each request that has a
    /// reply, and that reply.
    fn wait(&mut self, mut answered: impl FnMut(&Bytes, &Bytes)) -> io::Result<()> {
        if self.shared.is_dropped.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let client = self.client()?;
        let before = client.counters().bundled;
        let completions = client.wait(PACE)?;
        let bundled = client.counters().bundled - before;
        self.record.bundled += bundled;
        let now = self.shared.plan.clock.now();
        let record = &mut self.record;
        for completion in completions {
            let waiting = self.waiting.remove(&completion.ticket);
            let (recorded, request, call) =
                waiting.ok_or_else(|| io::Error::other("an operation completed twice"))?;
            record.retransmitted += u64::from(completion.attempts.saturating_sub(1));
            completion
                .from
                .into_iter()
                .for_each(|from| *record.replies.entry(from).or_default() += 1);
            let outcome = match &completion.result {
                Ok(reply) => {
                    self.shared.note_reply(self.number, call, now);
                    answered(&request, reply);
                    record.history.ret(recorded, now, reply.clone());
                    "answered"
                }
                Err(error) => {
                    match error.executed() {
                        Executed::No => record.history.not_executed(recorded),
                        Executed::Yes => record.history.executed(recorded, now),
                        Executed::Maybe => {}
                    }
                    name_of_expected(error).unwrap_or_else(|| {
                        record.errors.push(format!(
                            "the request {} has failed: {error}",
                            request.escape_ascii()
                        ));
                        "failed"
                    })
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

/// Names an error that faults of a cluster can cause. Returns `None` for one that shows a bug of
/// the service or the load.
fn name_of_expected(error: &CallError) -> Option<&'static str> {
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
