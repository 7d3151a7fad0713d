//! The load: client threads in a network namespace of their own. They get, set, compare-and-swap,
//! delete and increment a few keys, and record what they observe. Every round has its own keys, so
//! its history can be checked as soon as the round is over.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use history::linearizability::kv::Op;
use hovercraft_apps::kv::checked::{self, Seen, Shares};
use hovercraft_runtime::client::{ClientOptions, Completion, Outcome, PipelinedClient, Ticket};
use r2p2::Instant;
use r2p2_udp::Clock;
use rand::Rng;
use rand::rngs::SmallRng;
use simulator::streams::stream;

use super::judge::KvHistory;
use super::lab::Lab;
use super::setup::{Host, Setup};

/// Number of registers in use at a time.
const REGISTERS: u64 = 8;
/// Number of counters in use at a time.
const COUNTERS: u64 = 4;
/// Shares of the kinds of operations.
const SHARES: Shares = Shares { incr: 22, count: 8, set: 20, cas: 15, del: 3 };
/// Number of recent values that a client remembers. Values of earlier generations are useless.
const SEEN_MAX: usize = 4 * REGISTERS as usize;
/// Operations over all keys of a generation, before new keys replace them. Short histories keep the
/// linearizability check fast.
const OPERATIONS_PER_GENERATION: u64 = 5_000;
/// Maximum rate over all clients in a round. Bounds memory and the time for the check.
const OPERATIONS_PER_SECOND_MAX: u64 = 20_000;
/// Maximum time of one wait for answers.
const PACE: Duration = Duration::from_millis(5);
/// Time after which the patient half of the clients gives up. The others give up early.
const PATIENT: Duration = Duration::from_secs(20);
/// Average number of turns after which a client is replaced, together with its operations in
/// flight.
const CRASH_ONCE_IN: u32 = 4_000;

/// Task of a client thread.
enum Task {
    /// Use the keys of this round until paused.
    Work(u64),
    /// Read these keys.
    Read(Vec<Bytes>),
}

/// Observations of a client.
#[derive(Debug, Default)]
pub struct Record {
    /// History of its operations.
    pub history: KvHistory,
    /// Number of operations by outcome.
    pub outcomes: BTreeMap<&'static str, u64>,
    /// Invalid replies, and errors of the client itself.
    pub wrong: Vec<String>,
    /// Number of retransmissions.
    pub repeated: u64,
    /// Number of times that it was replaced by a new client.
    pub crashes: u64,
}

impl Record {
    fn add(&mut self, other: Self) {
        self.history.append(other.history);
        for (outcome, count) in other.outcomes {
            *self.outcomes.entry(outcome).or_default() += count;
        }
        self.wrong.extend(other.wrong);
        self.repeated += other.repeated;
        self.crashes += other.crashes;
    }
}

/// Longest period without a completed operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Gap {
    /// Length in nanoseconds.
    pub nanos: u64,
    /// End of the period.
    pub until: u64,
}

#[derive(Debug)]
struct Shared {
    clock: Clock,
    pause: AtomicBool,
    /// Operations submitted in this round.
    submitted: AtomicU64,
    /// Start of the round, in nanoseconds.
    began: AtomicU64,
    /// Time of the last completed operation, in nanoseconds.
    last: AtomicU64,
    longest: Mutex<Gap>,
    /// Number of answered operations, by client.
    answered: Vec<AtomicU64>,
}

/// Handle for the client threads.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    clients: Vec<(Sender<Task>, JoinHandle<()>)>,
    records: Receiver<Record>,
    working: usize,
}

impl Load {
    /// Starts the clients. They wait for the first round.
    pub fn new(setup: &Setup, options: &ClientOptions, clock: Clock) -> Self {
        let shared = Arc::new(Shared {
            clock,
            pause: AtomicBool::new(false),
            submitted: AtomicU64::new(0),
            began: AtomicU64::new(0),
            last: AtomicU64::new(0),
            longest: Mutex::default(),
            answered: (0..setup.clients).map(|_| AtomicU64::new(0)).collect(),
        });
        let (results, records) = mpsc::channel();
        let client = |id: u64| {
            let (tasks, queue) = mpsc::channel();
            let mut rng = stream(setup.seed, "client", id);
            let patience =
                if id.is_multiple_of(2) { PATIENT } else { Duration::from_millis(rng.random_range(300..3_000)) };
            let options = ClientOptions { give_up: patience, ..options.clone() };
            let (shared, results, in_flight) = (Arc::clone(&shared), results.clone(), setup.in_flight);
            let work = move || {
                let moved = Lab::move_thread(Host::Clients);
                let mut worker = Worker {
                    id,
                    shared,
                    options,
                    in_flight,
                    rng,
                    client: None,
                    waiting: HashMap::new(),
                    seen: Seen::new(SEEN_MAX),
                    record: Record::default(),
                };
                if let Err(error) = moved {
                    worker.record.wrong.push(format!("client {id} cannot enter its namespace: {error}"));
                }
                for task in queue {
                    if let Err(error) = worker.execute(task) {
                        worker.record.wrong.push(format!("client {id}: {error}"));
                    }
                    worker.abandon_all();
                    _ = results.send(std::mem::take(&mut worker.record));
                }
            };
            (tasks, thread::spawn(work))
        };
        Self { shared: Arc::clone(&shared), clients: (0..setup.clients).map(client).collect(), records, working: 0 }
    }

    /// Begins a round.
    pub fn begin(&mut self, round: u64) {
        let now = self.shared.clock.now().as_nanos();
        self.shared.pause.store(false, Ordering::SeqCst);
        self.shared.submitted.store(0, Ordering::SeqCst);
        for time in [&self.shared.began, &self.shared.last] {
            time.store(now, Ordering::SeqCst);
        }
        for (tasks, _) in &self.clients {
            _ = tasks.send(Task::Work(round));
            self.working += 1;
        }
    }

    /// Number of answered operations so far, by client.
    pub fn answered(&self) -> Vec<u64> {
        self.shared.answered.iter().map(|of| of.load(Ordering::Relaxed)).collect()
    }

    /// Longest period without a completed operation so far.
    pub fn longest_gap(&self) -> Gap {
        *self.shared.longest.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Asks the clients to finish their operations in flight and return their records.
    pub fn pause(&self) {
        self.shared.pause.store(true, Ordering::SeqCst);
    }

    /// Lets one client read these keys. No other client may be working.
    pub fn read(&mut self, keys: Vec<Bytes>) {
        // The time since the last round is not a gap.
        self.shared.last.store(self.shared.clock.now().as_nanos(), Ordering::SeqCst);
        if let Some((tasks, _)) = self.clients.first() {
            _ = tasks.send(Task::Read(keys));
            self.working += 1;
        }
    }

    /// Waits up to `patience` for the record of one client and adds it to `into`. Returns whether
    /// all clients have returned their records.
    pub fn collect(&mut self, patience: Duration, into: &mut Record) -> bool {
        if self.working > 0
            && let Ok(record) = self.records.recv_timeout(patience)
        {
            into.add(record);
            self.working -= 1;
        }
        self.working == 0
    }
}

struct Worker {
    id: u64,
    shared: Arc<Shared>,
    options: ClientOptions,
    in_flight: usize,
    rng: SmallRng,
    client: Option<PipelinedClient>,
    waiting: HashMap<Ticket, (history::Ticket, Op)>,
    seen: Seen,
    record: Record,
}

impl Worker {
    fn execute(&mut self, task: Task) -> io::Result<()> {
        match task {
            Task::Work(round) => {
                self.seen = Seen::new(SEEN_MAX);
                while !self.shared.pause.load(Ordering::Relaxed) {
                    while self.waiting.len() < self.in_flight && !self.exceeds_rate_limit() {
                        let op = self.choose(round);
                        self.submit(op)?;
                    }
                    self.wait()?;
                    if self.rng.random_ratio(1, CRASH_ONCE_IN) {
                        self.abandon_all();
                        self.client = None;
                        self.record.crashes += 1;
                    }
                }
            }
            Task::Read(keys) => {
                // A new client does the reads, and the previous one continues afterwards. Only
                // worker 0 gets this task. It is one of the patient ones, so its reads do not time
                // out early.
                let previous = self.client.take();
                for key in keys {
                    self.submit(Op::get(key))?;
                    while self.waiting.len() >= 64 {
                        self.wait()?;
                    }
                }
                self.drain()?;
                self.client = previous;
                return Ok(());
            }
        }
        self.drain()
    }

    /// Abandons all operations in flight. Their outcome stays unknown.
    fn abandon_all(&mut self) {
        *self.record.outcomes.entry("abandoned").or_default() += self.waiting.len() as u64;
        self.waiting.clear();
    }

    fn drain(&mut self) -> io::Result<()> {
        while !self.waiting.is_empty() {
            self.wait()?;
        }
        Ok(())
    }

    fn client(&mut self) -> io::Result<&mut PipelinedClient> {
        let client = match self.client.take() {
            Some(client) => client,
            None => PipelinedClient::connect(&self.options).map_err(io::Error::other)?,
        };
        Ok(self.client.insert(client))
    }

    fn exceeds_rate_limit(&self) -> bool {
        let began = Instant::from_nanos(self.shared.began.load(Ordering::Relaxed));
        let since = self.shared.clock.now().since(began).as_millis() as u64;
        self.shared.submitted.load(Ordering::Relaxed) > (since + 500) * OPERATIONS_PER_SECOND_MAX / 1000
    }

    /// Chooses the next operation. All clients use the same few keys.
    fn choose(&mut self, round: u64) -> Op {
        let number = self.shared.submitted.fetch_add(1, Ordering::Relaxed);
        // The first generations are short, so that even a slow run has keys whose operations are
        // all answered. Only those can be read again at the end.
        let generation = number.min(200) / 25 + number / OPERATIONS_PER_GENERATION;
        let key = |rng: &mut SmallRng, counter| {
            let (name, count) = if counter { ("counter", COUNTERS) } else { ("register", REGISTERS) };
            Bytes::from(format!("{round}-{generation}-{name}-{}", rng.random_range(0..count)))
        };
        // Some values do not fit into one packet.
        let fresh = |rng: &mut SmallRng| {
            let padding = if rng.random_ratio(1, 50) { rng.random_range(1_000..6_000) } else { 0 };
            Bytes::from(format!("{}.{:016x}{}", self.id, rng.random::<u64>(), ".".repeat(padding)))
        };
        SHARES.draw(&mut self.rng, &self.seen, key, fresh)
    }

    fn submit(&mut self, op: Op) -> io::Result<()> {
        let called = self.record.history.call(self.id, self.shared.clock.now(), op.clone());
        let ticket = self.client()?.submit(checked::kind(&op), &checked::encode(&op)).map_err(io::Error::other)?;
        self.waiting.insert(ticket, (called, op));
        Ok(())
    }

    fn wait(&mut self) -> io::Result<()> {
        let completions = self.client()?.wait(PACE)?;
        let now = self.shared.clock.now();
        for completion in completions {
            if let Some((called, op)) = self.waiting.remove(&completion.ticket) {
                self.completed(now, called, &op, &completion);
            }
        }
        Ok(())
    }

    fn completed(&mut self, now: Instant, called: history::Ticket, op: &Op, completion: &Completion) {
        self.record.repeated += u64::from(completion.attempts.saturating_sub(1));
        let history = &mut self.record.history;
        let outcome = match &completion.outcome {
            Outcome::Ok(body) => {
                self.shared.answered(self.id, now);
                match checked::decode(op, body) {
                    Ok(ret) => {
                        self.seen.remember(op, &ret);
                        history.ret(called, now, ret);
                    }
                    Err(why) => {
                        history.executed(called, now);
                        self.record.wrong.push(format!("invalid reply to {op:?}: {why}"));
                    }
                }
                "answered"
            }
            Outcome::ReplyGone => {
                history.executed(called, now);
                "reply gone"
            }
            Outcome::NotExecuted(_) | Outcome::TooLarge { .. } => {
                history.not_executed(called);
                "not executed"
            }
            Outcome::Unknown => "unknown",
            Outcome::Expired => "session expired",
            Outcome::ClusterReplaced => "cluster replaced",
            Outcome::ServiceError(why) => {
                self.record.wrong.push(format!("service error for {op:?}: {}", why.escape_ascii()));
                "service error"
            }
        };
        *self.record.outcomes.entry(outcome).or_default() += 1;
    }
}

impl Shared {
    fn answered(&self, client: u64, now: Instant) {
        self.answered[client as usize].fetch_add(1, Ordering::Relaxed);
        let until = now.as_nanos();
        let nanos = until.saturating_sub(self.last.fetch_max(until, Ordering::Relaxed));
        // Rare: only periods of more than 10 ms are worth the lock.
        if nanos > 10_000_000 {
            let mut longest = self.longest.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            if nanos > longest.nanos {
                *longest = Gap { nanos, until };
            }
        }
    }
}
