//! Load of one thread, sans-IO: decides when each logical client submits an operation, and records
//! the results.
//!
//! The caller takes operations from [`Load::due`] until it returns `None`, submits them, and
//! reports [`Load::submitted`] or [`Load::refused`] for each. When an operation ends, the caller
//! reports [`Load::ended`]. It calls [`Load::due`] again at [`Load::wake`] at the latest. Once
//! [`Load::finished`] returns true, [`Load::into_part`] returns the results.
//!
//! In an open loop, a schedule decides when operations are due, regardless of the system's speed.
//! Latency counts from the due time. An operation that is sent late because the generator or the
//! system is slow has therefore waited, as it would have at a real client. In a closed loop, every
//! logical client keeps a window of operations in flight, so latency says little more than
//! throughput does.
//!
//! An operation counts if it was due in the measured time, not in the warm-up. An operation without
//! a reply counts with the time until the client gave up.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::arrivals::{Arrivals, Process};
use crate::latencies::{Latencies, Run};
use crate::samples::{Sample, Samples};

/// How operations are paced: by a schedule, or by the completion of earlier operations.
#[derive(Clone, Copy, PartialEq, Debug, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Pace {
    /// Open loop: operations are due on a schedule, whether or not earlier operations have ended.
    Open {
        /// Distribution of the gaps between operations.
        process: Process,
        /// Operations per second, over all threads.
        rate: f64,
    },
    /// Closed loop: an operation is due when an earlier operation of the same client has ended.
    Closed {
        /// Operations in flight per client.
        window: usize,
    },
}

impl fmt::Display for Pace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Open {
                process: Process::Poisson,
                rate,
            } => {
                write!(f, "open loop, poisson arrivals, {rate:.0} operations/s")
            }
            Self::Open {
                process: Process::Fixed,
                rate,
            } => {
                write!(f, "open loop, fixed arrivals, {rate:.0} operations/s")
            }
            Self::Closed { window } => write!(f, "closed loop, window {window}"),
        }
    }
}

/// Parameters of the load of one thread.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// How operations are paced: in an open loop at a fixed rate, or in a closed loop.
    pub pace: Pace,
    /// Logical clients of this thread.
    pub clients: usize,
    /// Number of this thread, from 0.
    pub part: usize,
    /// Number of threads.
    pub parts: usize,
    /// Time under load before measuring starts.
    pub warm_up: Duration,
    /// Duration of the measurement, after the warm-up.
    pub duration: Duration,
    /// Number of operations after which this thread stops early.
    pub operations_max: Option<u64>,
    /// Seed for arrivals and for the choice of clients.
    pub seed: u64,
}

/// An operation that is due.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Due {
    /// Index of the logical client that submits the operation.
    pub client: usize,
    /// Time at which the operation became due.
    pub at: Instant,
}

/// A submitted operation that has not ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InFlight {
    due: Due,
    sent: Instant,
    class: Option<&'static str>,
}

impl InFlight {
    /// Sets the class of the operation. Its latency is then also recorded for that class.
    #[must_use]
    pub fn in_class(self, class: Option<&'static str>) -> Self {
        Self { class, ..self }
    }

    /// Time at which the operation was submitted to its client.
    pub fn sent(&self) -> Instant {
        self.sent
    }
}

/// How an operation ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// The client received a reply.
    Answered,
    /// The client received no reply and gave up.
    TimedOut,
    /// The operation was not executed, because it was refused or never sent.
    Refused,
    /// Any other response: a service error, an expired session, or a reply that is no longer
    /// cached.
    Failed,
}

/// Maximum number of gaps between requests that a thread keeps, for the statistical check of their
/// distribution.
pub const GAPS_MAX: usize = 1 << 16;

/// Assumed gap between two requests that are sent in one batch, and so get the same timestamp. The
/// statistical check of the arrivals would treat a gap of zero as nearly impossible.
const GAP_MIN: Duration = Duration::from_micros(1);

/// Results of one thread.
#[derive(Debug, Default)]
pub struct Part {
    /// Operations that were due in the measured time.
    pub offered: u64,
    /// Offered operations that their client rejected because its queue was full.
    pub overrun: u64,
    /// Offered operations that ended with a reply.
    pub answered: u64,
    /// Offered operations that timed out.
    pub timed_out: u64,
    /// Offered operations that were refused.
    pub refused: u64,
    /// Offered operations that failed in any other way.
    pub failed: u64,
    /// Operations whose reply arrived in the measured time, whenever they were due.
    pub completed: u64,
    /// Latency from the due time.
    pub from_due: Latencies,
    /// Latency from the due time for each class of operations.
    pub classes: BTreeMap<&'static str, Latencies>,
    /// Latency from submission to the client, which sends the request at once unless its window is
    /// full.
    pub from_sent: Latencies,
    /// Delay between the due time and submission to the client.
    pub lag: Latencies,
    /// Individual latencies, measured from the due time, in the order in which the operations
    /// ended.
    pub samples: Samples,
    /// Gaps between consecutive requests of a client, as multiples of the expected mean. Open loop
    /// only.
    pub gaps: Vec<f64>,
}

/// The load of one generator thread. It decides when each logical client submits an operation, and
/// records the results. See the module documentation.
#[derive(Debug)]
pub struct Load {
    plan: Plan,
    arrivals: Option<Arrivals>,
    rng: SmallRng,
    /// Time at which each client last sent an operation of an open loop.
    last_sent: Vec<Option<Instant>>,
    /// Clients with room in their window; one element per free slot. Closed loop only.
    idle: Vec<usize>,
    in_flight: usize,
    issued: u64,
    measured_from: Instant,
    measured_until: Instant,
    part: Part,
    /// The latest run of equal latencies, not yet recorded in `part.from_due`. The next two fields
    /// do the same for their histograms.
    from_due: Run,
    from_sent: Run,
    lag: Run,
}

impl Load {
    /// Creates a load that starts at `start`.
    ///
    /// # Panics
    /// If there are no clients, the window is empty, or the rate is not positive.
    pub fn new(plan: Plan, start: Instant) -> Self {
        assert!(plan.clients > 0, "a load needs at least one client");
        let (arrivals, idle) = match plan.pace {
            Pace::Open { process, rate } => (
                Some(Arrivals::new(
                    process, rate, start, plan.seed, plan.part, plan.parts,
                )),
                Vec::new(),
            ),
            Pace::Closed { window } => {
                assert!(window > 0, "the window must hold at least one operation");
                (
                    None,
                    (0..plan.clients * window)
                        .map(|slot| slot % plan.clients)
                        .rev()
                        .collect(),
                )
            }
        };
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
                    // This makes the arrivals of each client a Poisson process as well.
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
        self.part.offered += u64::from(self.counts(due.at));
        Some(due)
    }

    /// Reports that an operation was submitted to its client.
    #[inline]
    pub fn submitted(&mut self, due: Due, now: Instant) -> InFlight {
        self.in_flight += 1;
        if self.counts(due.at) {
            self.lag.record(due.at, now, &mut self.part.lag);
        }
        if let Some(arrivals) = &self.arrivals {
            let gap = arrivals.mean_gap().as_nanos() as f64 * self.plan.clients as f64;
            let last = self.last_sent[due.client].replace(now);
            if let (Some(last), true) =
                (last, self.counts(due.at) && self.part.gaps.len() < GAPS_MAX)
            {
                self.part
                    .gaps
                    .push(now.since(last).max(GAP_MIN).as_nanos() as f64 / gap);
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
        self.part.overrun += u64::from(self.counts(due.at));
        self.free(due.client);
    }

    /// Reports the end of an operation.
    #[inline]
    pub fn ended(&mut self, operation: InFlight, now: Instant, end: End) {
        self.in_flight -= 1;
        self.free(operation.due.client);
        let due = operation.due.at;
        self.part.completed += u64::from(end == End::Answered && self.counts(now));
        if !self.counts(due) {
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

    /// Latest time for the next call of [`Load::due`], unless an operation ends earlier.
    pub fn wake(&self) -> Instant {
        match &self.arrivals {
            Some(arrivals) if !self.all_issued() => arrivals.due().min(self.measured_until),
            _ => self.measured_until,
        }
    }

    /// Whether the load is complete: all operations were issued and have ended.
    pub fn finished(&self, now: Instant) -> bool {
        (now >= self.measured_until || self.all_issued()) && self.in_flight == 0
    }

    /// Results of this thread.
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

    fn counts(&self, at: Instant) -> bool {
        self.measured_from <= at && at < self.measured_until
    }

    fn free(&mut self, client: usize) {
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
        let mut under_way = Vec::new();
        // A single late call returns all operations that were due by then.
        while let Some(due) = load.due(at(50)) {
            under_way.push(load.submitted(due, at(50)));
        }
        assert_eq!(under_way.len(), 50);
        assert_eq!(load.wake(), at(51));
        for operation in under_way {
            load.ended(operation, at(60), End::Answered);
        }
        let part = load.into_part();
        // Due at 10, 11, ... 50 ms.
        assert_eq!((part.offered, part.answered, part.completed), (41, 41, 50));
        let us = |millis: u64| Duration::from_millis(millis).as_nanos() as f64;
        assert!((part.from_due.quantile(1.0).as_nanos() as f64 / us(50) - 1.0).abs() < 1e-3);
        assert!((part.from_sent.quantile(1.0).as_nanos() as f64 / us(10) - 1.0).abs() < 1e-3);
        assert!((part.lag.quantile(1.0).as_nanos() as f64 / us(40) - 1.0).abs() < 1e-3);
    }

    #[test]
    fn closed_loop_keeps_its_window_full() {
        let mut load = Load::new(plan(Pace::Closed { window: 3 }), Instant::ZERO);
        let all: Vec<Due> = std::iter::from_fn(|| load.due(at(20))).collect();
        let of_client = |client| all.iter().filter(|due| due.client == client).count();
        assert_eq!((of_client(0), of_client(1)), (3, 3));
        let under_way: Vec<InFlight> = all.iter().map(|&due| load.submitted(due, at(20))).collect();
        load.ended(under_way[0], at(21), End::Answered);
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
