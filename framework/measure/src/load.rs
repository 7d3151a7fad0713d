//! One thread's load, sans-IO: schedules operations and records their results.
//!
//! Submit each operation from [`Load::due`], report it with [`Load::submitted`] or
//! [`Load::refused`], and call [`Load::ended`] when it completes. Poll again no later than
//! [`Load::wake`]. Once [`Load::finished`], collect the results with [`Load::into_part`].
//!
//! In an open loop, latency is measured from the due time, so a slow generator or system can't hide
//! the wait that a real client would have seen. In a closed loop, each client keeps a window of
//! operations in flight, so latency mostly follows from throughput.
//!
//! Only operations due during the measurement count. The latency of an unanswered one is the time
//! until it was abandoned.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::arrivals::{Arrivals, Process};
use crate::latencies::{Latencies, Run};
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
    pub part: usize,
    /// Number of threads.
    pub parts: usize,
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
    pub fn in_class(self, class: Option<&'static str>) -> Self {
        Self { class, ..self }
    }

    /// Returns when the operation was submitted.
    pub fn sent(&self) -> Instant {
        self.sent
    }
}

/// How an operation ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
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
pub struct Part {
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

/// One thread's load. See the [module documentation](self).
#[derive(Debug)]
pub struct Load {
    plan: Plan,
    arrivals: Option<Arrivals>,
    rng: SmallRng,
    /// Open loop only.
    last_sent: Vec<Option<Instant>>,
    /// A client index for each free window slot. Closed loop only.
    idle: Vec<usize>,
    in_flight: usize,
    issued: u64,
    measured_from: Instant,
    measured_until: Instant,
    part: Part,

    /// Pending updates to the histograms in `part`.
    from_due: Run,
    from_sent: Run,
    lag: Run,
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
                    process, rate, start, plan.seed, plan.part, plan.parts,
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
            rng: SmallRng::seed_from_u64(plan.seed.rotate_left(32) ^ plan.part as u64),
            last_sent: vec![None; plan.clients],
            idle,
            in_flight: 0,
            issued: 0,
            measured_from,
            measured_until: measured_from + plan.duration,
            part: Part::default(),
            from_due: Run::default(),
            from_sent: Run::default(),
            lag: Run::default(),
            plan,
        }
    }

    /// Returns the next operation to submit, if one is due.
    #[inline]
    pub fn due(&mut self, now: Instant) -> Option<Due> {
        if self.all_issued() {
            return None;
        }

        let due = match &mut self.arrivals {
            Some(arrivals) => {
                let at = arrivals.due();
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
                client: self.idle.pop()?,
                at: now,
            },
        };

        self.issued += 1;
        if self.is_measured(due.at) {
            self.part.offered += 1;
        }
        Some(due)
    }

    /// Reports that an operation was submitted to its client.
    #[inline]
    pub fn submitted(&mut self, due: Due, now: Instant) -> InFlight {
        self.in_flight += 1;
        if self.is_measured(due.at) {
            self.lag.record(due.at, now, &mut self.part.lag);
        }

        if let Some(arrivals) = &self.arrivals {
            let client_mean_gap = arrivals.mean_gap().as_nanos() as f64 * self.plan.clients as f64;
            let previous_sent = self.last_sent[due.client].replace(now);
            if let Some(previous_sent) = previous_sent
                && self.is_measured(due.at)
                && self.part.gaps.len() < GAPS_MAX
            {
                let gap = now.since(previous_sent).max(GAP_MIN);
                self.part.gaps.push(gap.as_nanos() as f64 / client_mean_gap);
            }
        }

        InFlight {
            due,
            sent: now,
            class: None,
        }
    }

    /// Reports that the client rejected an operation because its queue was full.
    pub fn refused(&mut self, due: Due) {
        if self.is_measured(due.at) {
            self.part.overrun += 1;
        }
        self.free_slot(due.client);
    }

    /// Reports that an operation completed.
    #[inline]
    pub fn ended(&mut self, operation: InFlight, now: Instant, end: End) {
        self.in_flight -= 1;
        self.free_slot(operation.due.client);
        if end == End::Answered && self.is_measured(now) {
            self.part.completed += 1;
        }

        let due = operation.due.at;
        if !self.is_measured(due) {
            return;
        }

        match end {
            End::Answered => self.part.answered += 1,
            End::TimedOut => self.part.timed_out += 1,
            End::Refused => self.part.refused += 1,
            End::Failed => self.part.failed += 1,
        }

        self.from_due.record(due, now, &mut self.part.from_due);
        if let Some(class) = operation.class {
            self.part
                .classes
                .entry(class)
                .or_default()
                .record(now.since(due));
        }
        self.from_sent
            .record(operation.sent, now, &mut self.part.from_sent);
        self.part.samples.push(Sample {
            due,
            nanos: now.as_nanos().saturating_sub(due.as_nanos()),
        });
    }

    /// Returns the deadline for the next call to [`Load::due`].
    pub fn wake(&self) -> Instant {
        match &self.arrivals {
            Some(arrivals) if !self.all_issued() => arrivals.due().min(self.measured_until),
            _ => self.measured_until,
        }
    }

    /// Whether all operations have been issued and completed.
    pub fn finished(&self, now: Instant) -> bool {
        (now >= self.measured_until || self.all_issued()) && self.in_flight == 0
    }

    /// Returns the results.
    pub fn into_part(mut self) -> Part {
        self.from_due.flush(&mut self.part.from_due);
        self.from_sent.flush(&mut self.part.from_sent);
        self.lag.flush(&mut self.part.lag);
        self.part
    }

    fn all_issued(&self) -> bool {
        self.plan
            .operations_max
            .is_some_and(|max| self.issued >= max)
    }

    fn is_measured(&self, at: Instant) -> bool {
        self.measured_from <= at && at < self.measured_until
    }

    fn free_slot(&mut self, client: usize) {
        if self.arrivals.is_none() {
            self.idle.push(client);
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
            part: 0,
            parts: 1,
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
        while let Some(due) = load.due(at(50)) {
            in_flight.push(load.submitted(due, at(50)));
        }
        assert_eq!(in_flight.len(), 50);
        assert_eq!(load.wake(), at(51));
        for operation in in_flight {
            load.ended(operation, at(60), End::Answered);
        }

        let part = load.into_part();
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
        let all: Vec<Due> = std::iter::from_fn(|| load.due(at(20))).collect();
        let of_client = |client| all.iter().filter(|due| due.client == client).count();
        assert_eq!((of_client(0), of_client(1)), (3, 3));
        let in_flight: Vec<InFlight> = all.iter().map(|&due| load.submitted(due, at(20))).collect();
        load.ended(in_flight[0], at(21), End::Answered);
        assert_eq!(
            load.due(at(21)),
            Some(Due {
                client: all[0].client,
                at: at(21)
            })
        );
        assert_eq!(load.due(at(21)), None);
    }

    #[test]
    fn operations_due_outside_the_measured_time_do_not_count() {
        let mut load = Load::new(plan(Pace::Closed { window: 1 }), Instant::ZERO);
        let early = load.due(at(9)).expect("an operation is due");
        let early = load.submitted(early, at(9));
        let late = load.due(at(109)).expect("an operation is due");
        let late = load.submitted(late, at(109));
        load.ended(early, at(20), End::Answered);
        assert_eq!(load.due(at(110)), None);
        assert!(!load.finished(at(110)), "one operation is still in flight");
        load.ended(late, at(500), End::TimedOut);
        assert!(load.finished(at(500)));

        let part = load.into_part();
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
        let all: Vec<Due> = std::iter::from_fn(|| load.due(at(20))).collect();
        assert_eq!(all.len(), 3);
        for due in all {
            load.refused(due);
        }
        assert!(load.finished(at(21)));
        assert_eq!(load.into_part().overrun, 3);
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
            now = load.wake();
            while let Some(due) = load.due(now) {
                let operation = load.submitted(due, now);
                load.ended(operation, now, End::Answered);
            }
        }

        let part = load.into_part();
        let mean = part.gaps.iter().sum::<f64>() / part.gaps.len() as f64;
        assert!(
            part.gaps.len() > 9000 && (mean - 1.0).abs() < 0.05,
            "{mean} of {}",
            part.gaps.len()
        );
    }
}
