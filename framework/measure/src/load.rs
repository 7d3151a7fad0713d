//! Schedules one thread's operations and records their results, without doing any I/O.
//!
//! Submit each operation from [`Load::poll_due`], and report what becomes of it. Poll again no
//! later than [`Load::next_deadline`], until [`Load::is_finished`].
//!
//! In an *open loop*, operations are due on a schedule, regardless of replies. Latency is measured
//! from the time an operation was due, so a slow generator or system can't hide the wait that a
//! real client would have seen. In a *closed loop*, each client keeps a fixed number of operations
//! in flight, so latency mostly follows from throughput.
//!
//! An operation counts only if it was due during the measurement. If it's never answered, its
//! latency is the time until it was abandoned.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::arrivals::{Arrivals, Process};
use crate::latencies::{Latencies, LatencyBatch};
use crate::samples::{Sample, Samples};

/// What makes an operation due.
#[derive(Clone, Copy, PartialEq, Debug, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Pace {
    /// Open loop: a schedule, regardless of earlier operations.
    Open {
        /// The distribution of inter-arrival times.
        process: Process,
        /// Operations per second across all threads.
        rate: f64,
    },
    /// Closed loop: the completion of one of the client's earlier operations.
    Closed {
        /// Operations in flight per client.
        window: usize,
    },
}

impl fmt::Display for Pace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Open { process, rate } => {
                let process = match process {
                    Process::Poisson => "poisson",
                    Process::Fixed => "fixed",
                };
                write!(f, "open loop, {process} arrivals, {rate:.0} operations/s")
            }
            Self::Closed { window } => write!(f, "closed loop, window {window}"),
        }
    }
}

/// Parameters of one thread's load.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// Open or closed loop.
    pub pace: Pace,
    /// Logical clients on this thread.
    pub clients: usize,
    /// This thread's index.
    pub thread_index: usize,
    /// Number of threads.
    pub thread_count: usize,
    /// Time under load before measuring starts.
    pub warm_up: Duration,
    /// Duration of the measurement.
    pub duration: Duration,
    /// Stop this thread early after this many operations.
    pub operations_max: Option<u64>,
    /// Seed for arrivals and for the choice of clients.
    pub seed: u64,
}

/// An operation that is due.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Due {
    /// Index of the client that submits it.
    pub client: usize,
    /// When it became due.
    pub at: Instant,
}

/// An operation in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InFlight {
    due: Due,
    sent: Instant,
    class: Option<&'static str>,
}

impl InFlight {
    /// Additionally records the operation's latency under `class`.
    #[must_use]
    pub fn with_class(self, class: Option<&'static str>) -> Self {
        Self { class, ..self }
    }

    /// Returns when the operation was submitted.
    pub fn sent(&self) -> Instant {
        self.sent
    }
}

/// How an operation ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OperationOutcome {
    /// A reply arrived.
    Answered,
    /// No reply arrived in time.
    TimedOut,
    /// It was rejected or never sent.
    Refused,
    /// A service error, an expired session, or a reply that is no longer cached.
    Failed,
}

/// How many inter-arrival gaps each thread keeps for checking their distribution.
pub const GAPS_MAX: usize = 1 << 16;

/// The smallest recorded gap. Requests in one batch share a timestamp, but the arrival check would
/// treat a zero gap as nearly impossible.
const GAP_MIN: Duration = Duration::from_micros(1);

/// One thread's results.
#[derive(Debug, Default)]
pub struct ThreadResults {
    /// Operations due during the measurement.
    pub offered: u64,
    /// Offered operations that found their client's queue full.
    pub overrun: u64,
    /// Offered operations that were answered.
    pub answered: u64,
    /// Offered operations that timed out.
    pub timed_out: u64,
    /// Offered operations that were refused.
    pub refused: u64,
    /// Offered operations that failed in any other way.
    pub failed: u64,
    /// Replies received during the measurement, whenever their operations were due.
    pub completed: u64,
    /// Latency from the due time.
    pub from_due: Latencies,
    /// The same, per class.
    pub classes: BTreeMap<&'static str, Latencies>,
    /// Latency from submission, which is the send time unless the client's window is full.
    pub from_sent: Latencies,
    /// Delay from the due time to submission.
    pub lag: Latencies,
    /// Individual latencies from the due time, in completion order.
    pub samples: Samples,
    /// Gaps between each client's requests, relative to the expected mean. Open loop only.
    pub gaps: Vec<f64>,
}

/// One thread's load.
#[derive(Debug)]
pub struct Load {
    plan: Plan,
    arrivals: Option<Arrivals>,
    rng: SmallRng,
    last_sent: Vec<Option<Instant>>,
    /// A client index for each free window slot. Closed loop only.
    free_slots: Vec<usize>,
    in_flight: usize,
    issued: u64,
    measured_from: Instant,
    measured_until: Instant,
    results: ThreadResults,

    /// Pending updates to the histograms in `results`.
    from_due: LatencyBatch,
    from_sent: LatencyBatch,
    lag: LatencyBatch,
}

impl Load {
    /// Creates a load. Panics unless the client count and the window or rate are positive.
    pub fn new(plan: Plan, start: Instant) -> Self {
        assert!(plan.clients > 0, "a load needs at least one client");

        let mut arrivals = None;
        let mut idle = Vec::new();
        match plan.pace {
            Pace::Open { process, rate } => {
                arrivals = Some(Arrivals::new(
                    process,
                    rate,
                    start,
                    plan.seed,
                    plan.thread_index,
                    plan.thread_count,
                ));
            }
            Pace::Closed { window } => {
                assert!(window > 0, "the window must hold at least one operation");
                let slots = 0..plan.clients * window;
                idle = slots.map(|slot| slot % plan.clients).rev().collect();
            }
        }

        let measured_from = start + plan.warm_up;
        Self {
            arrivals,
            rng: SmallRng::seed_from_u64(plan.seed.rotate_left(32) ^ plan.thread_index as u64),
            last_sent: vec![None; plan.clients],
            free_slots: idle,
            in_flight: 0,
            issued: 0,
            measured_from,
            measured_until: measured_from + plan.duration,
            results: ThreadResults::default(),
            from_due: LatencyBatch::default(),
            from_sent: LatencyBatch::default(),
            lag: LatencyBatch::default(),
            plan,
        }
    }

    /// Returns the next operation to submit, if one is due.
    #[inline]
    pub fn poll_due(&mut self, now: Instant) -> Option<Due> {
        if self.has_issued_all() {
            return None;
        }

        let due = match &mut self.arrivals {
            Some(arrivals) => {
                let at = arrivals.next_due();
                if at > now || at >= self.measured_until {
                    return None;
                }
                arrivals.advance();
                let client = match self.plan.pace {
                    // A random choice makes each client's arrivals Poisson too.
                    Pace::Open {
                        process: Process::Poisson,
                        ..
                    } => self.rng.random_range(0..self.plan.clients),
                    _ => (self.issued % self.plan.clients as u64) as usize,
                };
                Due { client, at }
            }
            None if now >= self.measured_until => return None,
            None => Due {
                client: self.free_slots.pop()?,
                at: now,
            },
        };

        self.issued += 1;
        if self.is_measured(due.at) {
            self.results.offered += 1;
        }
        Some(due)
    }

    /// Reports that an operation was submitted to its client.
    #[inline]
    pub fn on_submitted(&mut self, due: Due, now: Instant) -> InFlight {
        self.in_flight += 1;
        if self.is_measured(due.at) {
            self.lag.record(due.at, now, &mut self.results.lag);
        }

        if let Some(arrivals) = &self.arrivals {
            let client_mean_gap = arrivals.mean_gap().as_nanos() as f64 * self.plan.clients as f64;
            let previous_sent = self.last_sent[due.client].replace(now);
            if let Some(previous_sent) = previous_sent
                && self.is_measured(due.at)
                && self.results.gaps.len() < GAPS_MAX
            {
                let gap = now.since(previous_sent).max(GAP_MIN);
                self.results
                    .gaps
                    .push(gap.as_nanos() as f64 / client_mean_gap);
            }
        }

        InFlight {
            due,
            sent: now,
            class: None,
        }
    }

    /// Reports that the client rejected an operation because its queue was full.
    pub fn on_queue_full(&mut self, due: Due) {
        if self.is_measured(due.at) {
            self.results.overrun += 1;
        }
        self.release_slot(due.client);
    }

    /// Reports that an operation completed.
    #[inline]
    pub fn on_completed(&mut self, operation: InFlight, now: Instant, end: OperationOutcome) {
        self.in_flight -= 1;
        self.release_slot(operation.due.client);
        if end == OperationOutcome::Answered && self.is_measured(now) {
            self.results.completed += 1;
        }

        let due = operation.due.at;
        if !self.is_measured(due) {
            return;
        }

        match end {
            OperationOutcome::Answered => self.results.answered += 1,
            OperationOutcome::TimedOut => self.results.timed_out += 1,
            OperationOutcome::Refused => self.results.refused += 1,
            OperationOutcome::Failed => self.results.failed += 1,
        }

        self.from_due.record(due, now, &mut self.results.from_due);
        if let Some(class) = operation.class {
            self.results
                .classes
                .entry(class)
                .or_default()
                .record(now.since(due));
        }
        self.from_sent
            .record(operation.sent, now, &mut self.results.from_sent);
        self.results.samples.push(Sample {
            due,
            nanos: now.as_nanos().saturating_sub(due.as_nanos()),
        });
    }

    /// Returns the deadline for the next call to [`Load::poll_due`].
    pub fn next_deadline(&self) -> Instant {
        match &self.arrivals {
            Some(arrivals) if !self.has_issued_all() => {
                arrivals.next_due().min(self.measured_until)
            }
            _ => self.measured_until,
        }
    }

    /// Ends the measurement early. Operations in flight still count once they complete.
    pub fn finish(&mut self, now: Instant) {
        self.measured_until = self.measured_until.min(now);
    }

    /// Whether all operations have been issued and completed.
    pub fn is_finished(&self, now: Instant) -> bool {
        (now >= self.measured_until || self.has_issued_all()) && self.in_flight == 0
    }

    /// Returns the results.
    pub fn into_results(mut self) -> ThreadResults {
        self.from_due.flush(&mut self.results.from_due);
        self.from_sent.flush(&mut self.results.from_sent);
        self.lag.flush(&mut self.results.lag);
        self.results
    }

    fn has_issued_all(&self) -> bool {
        self.plan
            .operations_max
            .is_some_and(|max| self.issued >= max)
    }

    fn is_measured(&self, at: Instant) -> bool {
        self.measured_from <= at && at < self.measured_until
    }

    fn release_slot(&mut self, client: usize) {
        if self.arrivals.is_none() {
            self.free_slots.push(client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn plan(pace: Pace) -> Plan {
        Plan {
            pace,
            clients: 2,
            thread_index: 0,
            thread_count: 1,
            warm_up: 10 * MS,
            duration: 100 * MS,
            operations_max: None,
            seed: 1,
        }
    }

    fn at(millis: u64) -> Instant {
        Instant::from_nanos(millis * 1_000_000)
    }

    #[test]
    fn open_loop_keeps_its_schedule_without_answers_and_measures_from_the_due_time() {
        let mut load = Load::new(
            plan(Pace::Open {
                process: Process::Fixed,
                rate: 1000.0,
            }),
            Instant::ZERO,
        );
        let mut in_flight = Vec::new();
        // A single late call returns all operations that were due by then.
        while let Some(due) = load.poll_due(at(50)) {
            in_flight.push(load.on_submitted(due, at(50)));
        }
        assert_eq!(in_flight.len(), 50);
        assert_eq!(load.next_deadline(), at(51));
        for operation in in_flight {
            load.on_completed(operation, at(60), OperationOutcome::Answered);
        }

        let part = load.into_results();
        // Due at 10, 11, ... 50 ms.
        assert_eq!((part.offered, part.answered, part.completed), (41, 41, 50));
        let nanos = |millis: u64| Duration::from_millis(millis).as_nanos() as f64;
        assert!((part.from_due.quantile(1.0).as_nanos() as f64 / nanos(50) - 1.0).abs() < 1e-3);
        assert!((part.from_sent.quantile(1.0).as_nanos() as f64 / nanos(10) - 1.0).abs() < 1e-3);
        assert!((part.lag.quantile(1.0).as_nanos() as f64 / nanos(40) - 1.0).abs() < 1e-3);
    }

    #[test]
    fn closed_loop_keeps_its_window_full() {
        let mut load = Load::new(plan(Pace::Closed { window: 3 }), Instant::ZERO);
        let all: Vec<Due> = std::iter::from_fn(|| load.poll_due(at(20))).collect();
        let of_client = |client| all.iter().filter(|due| due.client == client).count();
        assert_eq!((of_client(0), of_client(1)), (3, 3));
        let in_flight: Vec<InFlight> = all
            .iter()
            .map(|&due| load.on_submitted(due, at(20)))
            .collect();
        load.on_completed(in_flight[0], at(21), OperationOutcome::Answered);
        assert_eq!(
            load.poll_due(at(21)),
            Some(Due {
                client: all[0].client,
                at: at(21)
            })
        );
        assert_eq!(load.poll_due(at(21)), None);
    }

    #[test]
    fn operations_due_outside_the_measured_time_do_not_count() {
        let mut load = Load::new(plan(Pace::Closed { window: 1 }), Instant::ZERO);
        let early = load.poll_due(at(9)).expect("an operation is due");
        let early = load.on_submitted(early, at(9));
        let late = load.poll_due(at(109)).expect("an operation is due");
        let late = load.on_submitted(late, at(109));
        load.on_completed(early, at(20), OperationOutcome::Answered);
        assert_eq!(load.poll_due(at(110)), None);
        assert!(
            !load.is_finished(at(110)),
            "one operation is still in flight"
        );
        load.on_completed(late, at(500), OperationOutcome::TimedOut);
        assert!(load.is_finished(at(500)));

        let part = load.into_results();
        assert_eq!(
            (part.offered, part.answered, part.timed_out, part.completed),
            (1, 0, 1, 1)
        );
        assert_eq!(
            part.from_due.count(),
            1,
            "operations that timed out count with their waiting time"
        );
    }

    #[test]
    fn load_ends_after_the_maximum_number_of_operations() {
        let mut load = Load::new(
            Plan {
                operations_max: Some(3),
                ..plan(Pace::Closed { window: 2 })
            },
            Instant::ZERO,
        );
        let all: Vec<Due> = std::iter::from_fn(|| load.poll_due(at(20))).collect();
        assert_eq!(all.len(), 3);
        for due in all {
            load.on_queue_full(due);
        }
        assert!(load.is_finished(at(21)));
        assert_eq!(load.into_results().overrun, 3);
    }

    #[test]
    fn gaps_between_requests_of_each_client_are_recorded() {
        let mut load = Load::new(
            plan(Pace::Open {
                process: Process::Poisson,
                rate: 100_000.0,
            }),
            Instant::ZERO,
        );
        let mut now = Instant::ZERO;
        while now < at(110) {
            now = load.next_deadline();
            while let Some(due) = load.poll_due(now) {
                let operation = load.on_submitted(due, now);
                load.on_completed(operation, now, OperationOutcome::Answered);
            }
        }

        let part = load.into_results();
        let mean = part.gaps.iter().sum::<f64>() / part.gaps.len() as f64;
        assert!(
            part.gaps.len() > 9000 && (mean - 1.0).abs() < 0.05,
            "{mean} of {}",
            part.gaps.len()
        );
    }
}
