//! Clients that send requests to the key-value store and record the results. No operation may fail,
//! and the history must be linearizable. At the end, all keys are read once more, so a missing
//! acknowledged write is always found.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::Bytes;
use history::History;
use history::linearizability::BUDGET_DEFAULT;
use history::linearizability::kv::{self, Op, Ret};
use hovercraft_apps::kv::{Request, Response};
use hovercraft_runtime::client::{ClientOptions, Completion, Kind, Outcome, PipelinedClient, Ticket};
use r2p2::Instant;
use r2p2_udp::Clock;

use crate::until;

/// Number of operations on a key before a new key replaces it. Short histories keep the
/// linearizability check fast.
const OPERATIONS_PER_KEY: u64 = 400;

/// Maximum mean rate of a client, in operations per second. Unlimited clients use up all
/// processors. Then a restarted node has no time left to catch up, and other tests stall.
const RATE_MAX: f64 = 500.0;

/// Maximum time of one wait for answers.
const PATIENCE: Duration = Duration::from_millis(2);

/// Running clients.
#[derive(Debug)]
pub struct Load {
    clock: Clock,
    shared: Arc<Shared>,
    clients: Vec<(JoinHandle<Record>, Sender<u64>)>,
}

#[derive(Debug)]
struct Shared {
    stop: AtomicBool,
    /// Number of answered operations, by client.
    answered: Vec<AtomicU64>,
    /// Latest generation of keys that a client has used.
    generation: AtomicU64,
}

/// Observations of a client.
#[derive(Debug, Default)]
struct Record {
    history: History<Op, Ret>,
    failed: Vec<Completion>,
    epoch: u64,
}

impl Load {
    /// Starts clients with one operation in flight each. `options` has their initial knowledge of
    /// the group.
    pub fn start(options: &ClientOptions, clients: u64) -> Self {
        Self::pipelined(options, clients, 1)
    }

    /// Starts clients with up to `in_flight` operations in flight each, at a limited rate.
    pub fn pipelined(options: &ClientOptions, clients: u64, in_flight: usize) -> Self {
        Self::with_rate(options, clients, in_flight, RATE_MAX)
    }

    /// Starts clients that have `in_flight` operations in flight at every moment.
    pub fn saturating(options: &ClientOptions, clients: u64, in_flight: usize) -> Self {
        Self::with_rate(options, clients, in_flight, f64::MAX)
    }

    fn with_rate(options: &ClientOptions, clients: u64, in_flight: usize, rate_max: f64) -> Self {
        let clock = Clock::new();
        let answered = (0..clients).map(|_| AtomicU64::new(0)).collect();
        let shared = Arc::new(Shared { stop: AtomicBool::new(false), answered, generation: AtomicU64::new(0) });
        let run = |id: u64| {
            let (options, shared) = (options.clone(), Arc::clone(&shared));
            let (last_generation, generation_receiver) = mpsc::channel();
            let work = move || {
                let client = PipelinedClient::connect(&options).expect("a client socket can be opened");
                let worker = Worker { id, rate_max, clock, client, waiting: HashMap::new(), record: Record::default() };
                worker.run(&shared, in_flight, &generation_receiver)
            };
            (thread::spawn(work), last_generation)
        };
        Self { clock, clients: (0..clients).map(run).collect(), shared }
    }

    /// Waits until every client has received `more` further answers.
    #[track_caller]
    pub fn answered(&self, more: u64) {
        let before = self.counts();
        until("all clients get answers", || {
            let now = self.counts();
            now.iter().zip(&before).all(|(now, before)| *now >= before + more)
        });
    }

    /// Number of answered operations so far.
    pub fn total(&self) -> u64 {
        self.counts().iter().sum()
    }

    fn counts(&self) -> Vec<u64> {
        self.shared.answered.iter().map(|of| of.load(Ordering::Relaxed)).collect()
    }

    /// Stops the clients, reads all keys once more, and checks the history. Returns the number of
    /// operations, and the lowest membership epoch that a client knows.
    ///
    /// # Panics
    /// If an operation failed or the history is not linearizable.
    #[track_caller]
    pub fn finish(self) -> (u64, u64) {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut history = History::new();
        let mut epochs = Vec::new();
        // Worker 0 is last: it reads all keys after the other clients have finished.
        for (client, last_generation) in self.clients.into_iter().rev() {
            _ = last_generation.send(self.shared.generation.load(Ordering::Relaxed));
            let record = client.join().expect("the client thread does not panic");
            assert_eq!(record.failed, [], "failed operations, at {:?}", self.clock.now());
            history.append(record.history);
            epochs.push(record.epoch);
        }
        let report = kv::check(&history, BUDGET_DEFAULT);
        assert!(report.verdict.is_linearizable(), "{}", report.verdict);
        (history.operations().count() as u64, epochs.into_iter().min().unwrap_or(0))
    }
}

/// State of one client.
struct Worker {
    id: u64,
    rate_max: f64,
    clock: Clock,
    client: PipelinedClient,
    waiting: HashMap<Ticket, history::Ticket>,
    record: Record,
}

impl Worker {
    fn run(mut self, shared: &Shared, in_flight: usize, generation_receiver: &Receiver<u64>) -> Record {
        let answered = &shared.answered[self.id as usize];
        let mut number = 0;
        while !shared.stop.load(Ordering::Relaxed) {
            let permitted = (self.clock.now().since(Instant::ZERO).as_secs_f64() * self.rate_max) as u64;
            while self.waiting.len() < in_flight && number <= permitted {
                let generation = number * shared.answered.len() as u64 / OPERATIONS_PER_KEY;
                shared.generation.fetch_max(generation, Ordering::Relaxed);
                let (op, request) = choose(self.id, number, generation);
                self.submit(op, &request);
                number += 1;
            }
            answered.fetch_add(self.wait(), Ordering::Relaxed);
        }
        self.drain(0);
        let generation = generation_receiver.recv().expect("`finish` sends the last generation");
        if self.id == 0 {
            for generation in 0..=generation {
                for key in [counter(generation), register(generation)] {
                    self.submit(Op::get(key.clone()), &Request::Get { key });
                    self.drain(in_flight);
                }
            }
            self.drain(0);
        }
        self.record.epoch = self.client.epoch();
        self.record
    }

    fn submit(&mut self, op: Op, request: &Request) {
        let kind = if request.is_read() { Kind::Read } else { Kind::Write };
        let called = self.record.history.call(self.id, self.clock.now(), op);
        let ticket = self.client.submit(kind, &request.encode()).expect("the request is short and the window has room");
        self.waiting.insert(ticket, called);
    }

    /// Waits until at most `left` operations are in flight.
    fn drain(&mut self, left: usize) {
        while self.waiting.len() > left {
            self.wait();
        }
    }

    /// Waits for answers and returns their number.
    fn wait(&mut self) -> u64 {
        let mut answers = 0;
        for completion in self.client.wait(PATIENCE).expect("the socket works") {
            let called = self.waiting.remove(&completion.ticket).expect("each operation completes once");
            let reply = match &completion.outcome {
                Outcome::Ok(body) => Response::decode(body).ok().and_then(returned),
                _ => None,
            };
            match reply {
                Some(reply) => {
                    self.record.history.ret(called, self.clock.now(), reply);
                    answers += 1;
                }
                None => self.record.failed.push(completion),
            }
        }
        answers
    }
}

fn counter(generation: u64) -> Bytes {
    Bytes::from(format!("counter-{generation}"))
}

fn register(generation: u64) -> Bytes {
    Bytes::from(format!("register-{generation}"))
}

/// Chooses operation `number` of a client. All clients use the same few keys.
fn choose(id: u64, number: u64, generation: u64) -> (Op, Request) {
    let (counter, register) = (counter(generation), register(generation));
    match (number + id) % 4 {
        0 => (Op::incr(counter.clone(), 1), Request::Incr { key: counter, delta: 1 }),
        1 => {
            let value = Bytes::from(format!("{id}.{number}"));
            (Op::set(register.clone(), value.clone()), Request::Set { key: register, value })
        }
        2 => (Op::get(counter.clone()), Request::Get { key: counter }),
        _ => (Op::get(register.clone()), Request::Get { key: register }),
    }
}

fn returned(response: Response) -> Option<Ret> {
    Some(match response {
        Response::Value(value) => Ret::Value(value),
        Response::Stored => Ret::Stored,
        Response::Number(sum) => Ret::Number(sum),
        _ => return None,
    })
}
