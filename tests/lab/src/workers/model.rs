//! The execution of one node in virtual time: [`Model`].

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::applier::{
    Applier, ApplierConfig, Committed, Job, Part, Route, Step, Work, poll_time,
};
use hovercraft_core::log::entry::{Entry, EntryKind, RequestHead};
use hovercraft_core::service::{BoxError, Bytewise, Needs, Parallel, ParallelMachine};
use hovercraft_core::{Class, Context, NodeId, QueryContext, Reply, StateMachine};
use r2p2::wire::Session;
use r2p2::{Address, Instant};
use rand::Rng;
use rand::rngs::SmallRng;

use simulator::streams::stream;

/// The time that threads spend beside the service's own work.
#[derive(Clone, Copy, Debug)]
pub struct Costs {
    /// Time for each request on the apply thread: the session check, the cached reply and the
    /// response.
    pub entry: Duration,
    /// Additional time for each request that goes through the scheduler.
    pub dispatch: Duration,
    /// Time to pass a job through the queue between the apply thread and a worker. Both threads pay
    /// it.
    pub queue: Duration,
    /// Duration of the system call that wakes a thread.
    pub wake_call: Duration,
    /// Time until a woken thread runs.
    pub wake_delay: Duration,
}

impl Costs {
    /// The costs in docs/reference/performance/models.md, as the `workers` benchmark has measured
    /// them.
    pub const RECORDED: Self = Self {
        entry: Duration::from_nanos(475),
        dispatch: Duration::from_nanos(799),
        queue: Duration::from_nanos(88),
        wake_call: Duration::from_nanos(7_190),
        wake_delay: Duration::from_nanos(10_782),
    };
}

/// An operation of a load.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// Whether the operation reads or writes.
    pub class: Class,
    /// The partition that the operation accesses, modulo 64.
    pub partition: u8,
    /// The time that the service needs to execute the operation.
    pub cost: Duration,
}

/// When operations arrive.
#[derive(Clone, Copy, Debug)]
pub enum Load {
    /// Poisson arrivals at this rate per second.
    Open(f64),
    /// All operations wait from the beginning.
    Saturated,
}

/// The apply thread of a node and its workers, each on a core of its own. The real applier makes
/// all decisions. The model has no network, so a latency lasts from the commit to the reply.
#[derive(Clone, Copy, Debug)]
pub struct Model {
    /// Number of workers; 0 executes everything on one thread.
    pub workers: usize,
    /// The overheads to charge.
    pub costs: Costs,
}

/// Result of a [`Model`].
#[derive(Clone, Debug)]
pub struct Measured {
    /// Operations per second.
    pub rate: f64,
    /// Latency and service time of each operation.
    latencies: Vec<(Duration, Duration)>,
}

impl Measured {
    /// The 99th percentile of the latency of the operations with this service time.
    pub fn p99(&self, cost: Duration) -> Option<Duration> {
        let mut class: Vec<_> = self
            .latencies
            .iter()
            .filter(|of| of.1 == cost)
            .map(|of| of.0)
            .collect();
        class.sort_unstable();
        class.get(class.len() * 99 / 100).copied()
    }
}

/// Number of unapplied entries that the leader of three nodes permits by default: 32 for each node
/// that can be chosen to reply.
const IN_FLIGHT_MAX: u64 = 96;

impl Model {
    /// Executes `count` operations.
    pub fn run(
        self,
        seed: u64,
        load: Load,
        count: usize,
        draw: impl Fn(&mut SmallRng) -> Operation,
    ) -> Measured {
        let mut rng = stream(seed, "model", 0);
        let mut at = Instant::ZERO;
        let arrive = |_| {
            if let Load::Open(rate) = load {
                at += Duration::from_secs_f64(-(1.0 - rng.random::<f64>()).ln() / rate);
            }
            (at, draw(&mut rng))
        };
        let config = ApplierConfig {
            workers: self.workers,
            ..ApplierConfig::new(NodeId(1))
        };
        let mut run = Run {
            costs: self.costs,
            applier: Applier::new(Parallel::<Timed, Bytewise>::default(), config),
            arrivals: (0..count).map(arrive).collect(),
            arrived: 0,
            backlog: VecDeque::from([entry(1, None)]),
            now: Instant::ZERO,
            free_at: vec![Instant::ZERO; self.workers],
            running: VecDeque::new(),
            answered: Vec::new(),
        };
        let mut latencies = Vec::with_capacity(count);
        while latencies.len() < count {
            run.turn();
            let answered = run.answered.drain(..).map(|number| run.arrivals[number]);
            latencies.extend(answered.map(|(at, operation)| (run.now.since(at), operation.cost)));
        }
        Measured {
            rate: count as f64 / run.now.since(Instant::ZERO).as_secs_f64(),
            latencies,
        }
    }
}

/// Index of the first operation. The entry before it opens the session.
const FIRST: u64 = 2;

struct Run {
    costs: Costs,
    applier: Applier,
    arrivals: Vec<(Instant, Operation)>,
    arrived: usize,
    backlog: VecDeque<Work>,
    /// The current virtual time of the apply thread.
    now: Instant,
    /// When each worker ends its last job.
    free_at: Vec<Instant>,
    /// The dispatched jobs, each with its end time and the index of its worker, ordered by end
    /// time.
    running: VecDeque<((Instant, usize), Box<Job>)>,
    /// Numbers of the operations that were answered in the current step of the apply thread.
    answered: Vec<usize>,
}

impl Run {
    /// Executes one step of the apply thread, with the same priorities as the real runtime.
    fn turn(&mut self) {
        while self.next_arrival().is_some_and(|at| at <= self.now) {
            self.backlog.push_back(entry(
                FIRST + self.arrived as u64,
                Some(self.arrivals[self.arrived].1),
            ));
            self.arrived += 1;
        }
        let send = &mut |_, packet: Bytes| self.answered.extend(number_in(&packet));
        let route = self.applier.route(self.backlog.iter());
        match (
            route,
            (route != Route::Wait)
                .then(|| self.backlog.pop_front())
                .flatten(),
        ) {
            (Route::Schedule(plan), Some(work)) => {
                self.now += self.costs.entry + self.costs.dispatch;
                self.applier.schedule(work, plan);
            }
            (_, Some(work)) => {
                if let Work::Apply(committed) = &work {
                    self.now += self.costs.entry + Timed::cost(&committed.body);
                }
                self.applier
                    .handle(work, send)
                    .expect("the service does not panic");
            }
            (_, None) => match self.applier.step(send).expect("the service does not panic") {
                Some(Step::Dispatch(job)) => self.dispatch(job),
                Some(Step::Executed(_, cost)) => self.now += cost,
                Some(Step::Retired) => {}
                None => self.wait(),
            },
        }
    }

    fn next_arrival(&self) -> Option<Instant> {
        let has_room = FIRST + self.arrived as u64 <= self.applier.applied() + IN_FLIGHT_MAX;
        self.arrivals
            .get(self.arrived)
            .filter(|_| has_room)
            .map(|(at, _)| *at)
    }

    fn dispatch(&mut self, job: Box<Job>) {
        self.now += self.costs.queue;
        let now = self.now;
        let poll = poll_time(self.free_at.len());
        let is_asleep = |free_at: &Instant| *free_at + poll < now;
        let has_poller = self.free_at.iter().any(|at| *at <= now && !is_asleep(at));
        if let Some(sleeper) = self
            .free_at
            .iter_mut()
            .find(|at| is_asleep(at) && !has_poller)
        {
            *sleeper = now + self.costs.wake_delay;
            self.now += self.costs.wake_call;
        }
        let awake = self
            .free_at
            .iter_mut()
            .enumerate()
            .filter(|(_, at)| !is_asleep(at));
        let (worker, free_at) = awake
            .min_by_key(|(_, at)| **at)
            .expect("a worker is awake now");
        *free_at = now.max(*free_at) + self.costs.queue + job.cost();
        let earlier = self
            .running
            .iter()
            .rposition(|((end, _), _)| end <= free_at);
        self.running.insert(
            earlier.map_or(0, |earlier| earlier + 1),
            ((*free_at, worker), job),
        );
    }

    /// Waits until there is work.
    fn wait(&mut self) {
        let (end, worker) = self
            .running
            .front()
            .map_or((Instant::FAR_FUTURE, 0), |(key, _)| *key);
        if end > self.now {
            let next = self.next_arrival().map_or(end, |at| at.min(end));
            let sleeps = self.running.is_empty() || next > self.now + poll_time(self.free_at.len());
            if sleeps && next == end {
                self.free_at[worker] += self.costs.wake_call;
            }
            self.now = next
                + if sleeps {
                    self.costs.wake_delay
                } else {
                    self.costs.queue
                };
        }
        self.collect();
    }

    /// Completes the jobs that have ended.
    fn collect(&mut self) {
        while self
            .running
            .front()
            .is_some_and(|((end, _), _)| *end <= self.now)
            && let Some((_, mut job)) = self.running.pop_front()
        {
            job.run();
            self.applier.complete(job, &mut |_, packet| {
                self.answered.extend(number_in(&packet))
            });
        }
    }
}

/// Returns the committed entry at `index` for `operation`. With `None`, returns the entry that
/// opens the session.
fn entry(index: u64, operation: Option<Operation>) -> Work {
    let word = operation.map_or(0, |of| {
        (of.cost.as_nanos() as u64) << 8 | u64::from(of.partition)
    });
    let session = operation.map(|_| Session {
        client: 1,
        seq: index,
        first_unacked: index.saturating_sub(IN_FLIGHT_MAX),
    });
    let body = operation.map_or_else(Bytes::new, |_| Bytes::copy_from_slice(&word.to_be_bytes()));
    let body_len = body.len() as u32;
    let entry = Entry {
        mark: r2p2::wire::Mark::NONE,
        kind: if operation.is_some() {
            EntryKind::Request
        } else {
            EntryKind::SessionOpen
        },
        read_only: operation.is_some_and(|of| of.class == Class::Read),
        replier: NodeId(1),
        request: RequestHead {
            client: Address::v4(Ipv4Addr::LOCALHOST, 1),
            session,
            body_len,
            ..RequestHead::NONE
        },
        time: Instant::ZERO,
    };
    Work::Apply(Committed {
        index,
        entry,
        body,
        received: Instant::ZERO,
        replayed: false,
        part: Part::WHOLE,
    })
}

fn last_word(bytes: &[u8]) -> u64 {
    bytes
        .last_chunk()
        .map_or(0, |word| u64::from_be_bytes(*word))
}

/// Number of the operation that a packet answers.
fn number_in(packet: &[u8]) -> Option<usize> {
    last_word(packet)
        .checked_sub(FIRST)
        .map(|number| number as usize)
}

/// A service whose requests state their cost and partition, and take only virtual time.
#[derive(Default)]
struct Timed;

impl StateMachine for Timed {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        self.query(request, context, reply);
    }

    fn query(&self, _: &Bytes, context: &QueryContext, reply: &mut Reply) {
        reply.write(&context.index().to_be_bytes());
    }

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

impl ParallelMachine for Timed {
    const PARTITIONS: usize = 64;

    fn cost(request: &[u8]) -> Duration {
        Duration::from_nanos(last_word(request) >> 8)
    }

    fn needs(request: &[u8]) -> Needs {
        Needs::one(last_word(request))
    }

    fn read_view(&self) -> Option<Self> {
        Some(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Eight cores: the network thread and the apply thread have one each.
    const WORKERS: usize = 6;

    fn us(us: u64) -> Duration {
        Duration::from_micros(us)
    }

    #[test]
    fn long_operations_do_not_delay_short_ones() {
        for class in [Class::Read, Class::Write] {
            let p99 = |workers, share| {
                let draw = |rng: &mut SmallRng| Operation {
                    class,
                    partition: rng.random(),
                    cost: us(if rng.random_bool(share) { 1000 } else { 1 }),
                };
                Model {
                    workers,
                    costs: Costs::RECORDED,
                }
                .run(1, Load::Open(5000.0), 10_000, draw)
                .p99(us(1))
                .unwrap()
            };
            let [alone, mixed, one_thread] = [p99(WORKERS, 0.0), p99(WORKERS, 0.01), p99(0, 0.01)];
            assert!(
                mixed <= 3 * alone && one_thread > 10 * alone,
                "{class:?}: {alone:?}, {mixed:?}, {one_thread:?}"
            );
        }
    }

    #[test]
    fn independent_writes_scale_and_dependent_ones_lose_nothing() {
        for (cost, partitions, gain_min) in [
            (100, 64, 5.0),
            (10, 64, 5.0),
            (10, 1, 1.0),
            (1000, 1, 0.99),
            (1, 64, 1.0),
        ] {
            let draw = |rng: &mut SmallRng| Operation {
                class: Class::Write,
                partition: rng.random_range(0..partitions),
                cost: us(cost),
            };
            let rate = |workers| {
                Model {
                    workers,
                    costs: Costs::RECORDED,
                }
                .run(1, Load::Saturated, 10_000, draw)
                .rate
            };
            let gain = rate(WORKERS) / rate(0);
            assert!(
                gain >= gain_min,
                "{cost} µs on {partitions} partitions: {gain}"
            );
        }
    }
}
