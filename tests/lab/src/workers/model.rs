//! Models one node's execution in virtual time.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::applier::{
    Applier, ApplierConfig, Committed, Job, Overlap, Part, SchedulerAction, SlowRead, Step, Work,
    WorkQueue, poll_time,
};
use hovercraft_core::log::entry::{Entry, EntryKind, RequestHead};
use hovercraft_core::service::{BoxError, Bytewise, Needs, Parallel, ParallelMachine};
use hovercraft_core::{Class, Context, NodeId, QueryContext, Reply, StateMachine};
use r2p2::wire::Session;
use r2p2::{Address, Instant};
use rand::RngExt;
use rand::rngs::SmallRng;

use simulator::streams::stream;

/// The threads' overhead on top of the service's own work.
#[derive(Clone, Copy, Debug)]
pub struct Costs {
    /// The apply thread's time per request, for the session check, reply cache and response.
    pub entry: Duration,
    /// Extra time for a request that goes through the scheduler.
    pub dispatch: Duration,
    /// Time to pass a job between the apply thread and a worker, paid by both.
    pub queue: Duration,
    /// Duration of the system call that wakes a thread.
    pub wake_call: Duration,
    /// Time until a woken thread runs.
    pub wake_delay: Duration,
}

impl Costs {
    /// The costs behind docs/reference/performance.md, measured by the `workers` benchmark.
    pub const RECORDED: Self = Self {
        entry: Duration::from_nanos(475),
        dispatch: Duration::from_nanos(799),
        queue: Duration::from_nanos(88),
        wake_call: Duration::from_nanos(7_190),
        wake_delay: Duration::from_nanos(10_782),
    };
}

/// An operation to execute.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    /// Whether the operation reads or writes.
    pub class: Class,
    /// The partition that it accesses, modulo 64.
    pub partition: u8,
    /// Its service time.
    pub cost: Duration,
}

/// When operations arrive.
#[derive(Clone, Copy, Debug)]
pub enum Load {
    /// Poisson arrivals at this rate per second.
    Open(f64),
    /// All operations are queued from the start.
    Saturated,
}

/// A node's apply thread and workers, each on its own core, driven by the real applier.
///
/// There is no network, so latency is measured from commit to reply.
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
    samples: Vec<Sample>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    cost: Duration,
    latency: Duration,
}

impl Measured {
    /// Returns the p99 latency of the operations with this service time.
    pub fn p99(&self, cost: Duration) -> Option<Duration> {
        let mut latencies: Vec<_> = self
            .samples
            .iter()
            .filter(|sample| sample.cost == cost)
            .map(|sample| sample.latency)
            .collect();
        latencies.sort_unstable();
        latencies.get(latencies.len() * 99 / 100).copied()
    }
}

/// The default limit on unapplied entries with three nodes: 32 per replier.
const IN_FLIGHT_MAX: u64 = 96;

impl Model {
    /// Executes `count` operations from `generate`.
    pub fn run(
        self,
        seed: u64,
        load: Load,
        count: usize,
        generate: impl Fn(&mut SmallRng) -> Operation,
    ) -> Measured {
        let mut rng = stream(seed, "model", 0);
        let mut at = Instant::ZERO;
        let arrive = |_| {
            if let Load::Open(rate) = load {
                at += Duration::from_secs_f64(-(1.0 - rng.random::<f64>()).ln() / rate);
            }
            Arrival {
                at,
                operation: generate(&mut rng),
            }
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
            backlog: WorkQueue::new(Overlap::Full),
            now: Instant::ZERO,
            free_at: vec![Instant::ZERO; self.workers],
            running: VecDeque::new(),
            answered: Vec::new(),
        };
        run.backlog.push(entry(1, None));

        let mut samples = Vec::with_capacity(count);
        while samples.len() < count {
            run.turn();
            for number in run.answered.drain(..) {
                let Arrival { at, operation } = run.arrivals[number];
                samples.push(Sample {
                    cost: operation.cost,
                    latency: run.now.since(at),
                });
            }
        }
        Measured {
            rate: count as f64 / run.now.since(Instant::ZERO).as_secs_f64(),
            samples,
        }
    }
}

/// Index of the first operation. The entry before it opens the session.
const FIRST: u64 = 2;

#[derive(Clone, Copy)]
struct Arrival {
    at: Instant,
    operation: Operation,
}

struct Running {
    end: Instant,
    worker: usize,
    task: Task,
}

enum Task {
    Job(Box<Job>),
    Read(Box<SlowRead>),
}

struct Run {
    costs: Costs,
    applier: Applier,
    arrivals: Vec<Arrival>,
    arrived: usize,
    backlog: WorkQueue,
    /// The apply thread's clock.
    now: Instant,
    /// When each worker finishes its last job.
    free_at: Vec<Instant>,
    /// Ordered by end time.
    running: VecDeque<Running>,
    /// The operations answered in the current turn.
    answered: Vec<usize>,
}

impl Run {
    /// Runs one step of the apply thread.
    fn turn(&mut self) {
        while self.next_arrival().is_some_and(|at| at <= self.now) {
            let operation = self.arrivals[self.arrived].operation;
            self.backlog
                .push(entry(FIRST + self.arrived as u64, Some(operation)));
            self.arrived += 1;
        }

        let send = &mut |_, packet: Bytes| self.answered.extend(number_in(&packet));
        let step = self.backlog.poll(&mut self.applier, send);
        match step.expect("the service does not panic") {
            Step::Scheduled(..) => self.now += self.costs.entry + self.costs.dispatch,
            Step::Execute => {
                if let Some(Work::Apply(committed)) = self.backlog.first().map(|it| &it.work) {
                    self.now += self.costs.entry + Timed::cost(&committed.body);
                }
                self.backlog
                    .execute(&mut self.applier, send, &mut |_, _, _| true)
                    .expect("the service does not panic");
            }
            Step::Scheduler(action) => match action {
                SchedulerAction::Dispatch(job) => self.dispatch(job.cost(), Task::Job(job)),
                SchedulerAction::Read(read) => {
                    self.dispatch(Timed::cost(&read.body()), Task::Read(read))
                }
                SchedulerAction::Executed(_, cost) => self.now += cost,
                SchedulerAction::Retired => {}
            },
            Step::Idle => self.wait(),
            step => unreachable!("the model has no bundles or snapshots: {step:?}"),
        }
    }

    fn next_arrival(&self) -> Option<Instant> {
        // Count unanswered slow reads too, because nobody here would retransmit a dropped one.
        let slow_reads = self.applier.slow_reads().count();
        if FIRST + (self.arrived + slow_reads) as u64 > self.applier.applied() + IN_FLIGHT_MAX {
            return None;
        }
        Some(self.arrivals.get(self.arrived)?.at)
    }

    fn dispatch(&mut self, cost: Duration, task: Task) {
        self.now += self.costs.queue;
        let now = self.now;
        let poll = poll_time(self.free_at.len());
        let is_asleep = |free_at: &Instant| *free_at + poll < now;
        let has_poller = self.free_at.iter().any(|at| *at <= now && !is_asleep(at));
        if !has_poller && let Some(sleeper) = self.free_at.iter_mut().find(|at| is_asleep(at)) {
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
        *free_at = now.max(*free_at) + self.costs.queue + cost;

        let end = *free_at;
        let earlier = self.running.iter().rposition(|running| running.end <= end);
        let index = earlier.map_or(0, |earlier| earlier + 1);
        self.running.insert(index, Running { end, worker, task });
    }

    /// Advances the clock to the next arrival or finished job.
    fn wait(&mut self) {
        let (end, worker) = self
            .running
            .front()
            .map_or((Instant::FAR_FUTURE, 0), |running| {
                (running.end, running.worker)
            });
        if end > self.now {
            let next = self.next_arrival().map_or(end, |at| at.min(end));
            let sleeps = self.running.is_empty() || next > self.now + poll_time(self.free_at.len());
            if sleeps && next == end {
                self.free_at[worker] += self.costs.wake_call;
            }
            let delay = if sleeps {
                self.costs.wake_delay
            } else {
                self.costs.queue
            };
            self.now = next + delay;
        }
        self.collect();
    }

    /// Completes the jobs that have finished by now.
    fn collect(&mut self) {
        while self
            .running
            .front()
            .is_some_and(|running| running.end <= self.now)
            && let Some(Running { task, .. }) = self.running.pop_front()
        {
            let send = &mut |_, packet: Bytes| self.answered.extend(number_in(&packet));
            match task {
                Task::Job(mut job) => {
                    job.run();
                    self.applier.complete(job, send);
                }
                Task::Read(mut read) => {
                    read.run();
                    self.applier.finish_slow_read(*read, send);
                }
            }
        }
    }
}

/// Returns the committed entry for `operation`, or for opening the session if it's `None`.
fn entry(index: u64, operation: Option<Operation>) -> Work {
    let word = operation.map_or(0, |operation| {
        (operation.cost.as_nanos() as u64) << 8 | u64::from(operation.partition)
    });
    let session = operation.map(|_| Session {
        client: 1,
        seq: index,
        first_unacked: index.saturating_sub(IN_FLIGHT_MAX),
    });
    let body = operation.map_or_else(Bytes::new, |_| {
        Bytes::from([index, word].map(u64::to_be_bytes).concat())
    });
    let body_len = body.len() as u32;
    let entry = Entry {
        mark: r2p2::wire::Mark::NONE,
        kind: if operation.is_some() {
            EntryKind::Request
        } else {
            EntryKind::SessionOpen
        },
        read_only: operation.is_some_and(|operation| operation.class == Class::Read),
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

/// Returns the number of the operation that `packet` answers.
fn number_in(packet: &[u8]) -> Option<usize> {
    last_word(packet)
        .checked_sub(FIRST)
        .map(|number| number as usize)
}

/// A service whose requests specify their own reply, cost and partition.
#[derive(Default)]
struct Timed;

impl StateMachine for Timed {
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        self.query(request, context, reply);
    }

    fn query(&self, request: &Bytes, _: &QueryContext, reply: &mut Reply) {
        reply.write(&request[..8]);
    }

    fn read_view(&self, request: &[u8]) -> Option<Self> {
        (Self::cost(request) >= Duration::from_micros(50)).then_some(Self)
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
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Eight cores, minus the network and apply threads.
    const WORKERS: usize = 6;

    fn us(us: u64) -> Duration {
        Duration::from_micros(us)
    }

    #[test]
    fn long_operations_do_not_delay_short_ones() {
        for class in [Class::Read, Class::Write] {
            let p99 = |workers, share| {
                let generate = |rng: &mut SmallRng| Operation {
                    class,
                    partition: rng.random(),
                    cost: us(if rng.random_bool(share) { 1000 } else { 1 }),
                };
                Model {
                    workers,
                    costs: Costs::RECORDED,
                }
                .run(1, Load::Open(5000.0), 10_000, generate)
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
            let generate = |rng: &mut SmallRng| Operation {
                class: Class::Write,
                partition: rng.random_range(0..partitions),
                cost: us(cost),
            };
            let rate = |workers| {
                Model {
                    workers,
                    costs: Costs::RECORDED,
                }
                .run(1, Load::Saturated, 10_000, generate)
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
