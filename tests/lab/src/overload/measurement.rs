//! The record of operations, and its statistics.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use r2p2::Instant;

/// The outcome of an answered operation.
pub(super) const OK: &str = "ok";

/// The record of one operation of an experiment. The time of an event that has not happened yet is
/// `FAR_FUTURE`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operation {
    pub(super) client: u32,
    /// Index of the operation's flow in the list of offered flows.
    pub(super) flow: u32,
    pub(super) submitted: Instant,
    /// Time at which the first packet of the request's first transmission left the client.
    pub(super) sent: Instant,
    pub(super) ended: Instant,
    pub(super) outcome: &'static str,
}

/// Statistics of one flow during a span of time.
#[derive(Clone, Debug)]
pub struct Measurement {
    time: Duration,
    /// Number of replies for each client that submitted an operation or got a reply.
    answers: BTreeMap<u32, u64>,
    /// Sorted times from the first sending to the end, for the operations sent during the span.
    latencies: Vec<Duration>,
    outcomes: BTreeMap<&'static str, u64>,
    longest_hold: Duration,
}

impl Measurement {
    /// Computes the statistics of `operations` during `span`. An unfinished operation counts as if
    /// it ended at `now`.
    pub(super) fn new<'a>(
        operations: impl Iterator<Item = &'a Operation>,
        span: &Range<Instant>,
        now: Instant,
    ) -> Self {
        let (answers, latencies, outcomes, longest_hold) = Default::default();
        let mut new = Self {
            time: span.end.since(span.start),
            answers,
            latencies,
            outcomes,
            longest_hold,
        };
        for operation in operations {
            let has_ended = span.contains(&operation.ended);
            if has_ended || span.contains(&operation.submitted) {
                *new.answers.entry(operation.client).or_default() +=
                    u64::from(has_ended && operation.outcome == OK);
            }
            if has_ended {
                *new.outcomes.entry(operation.outcome).or_default() += 1;
            }
            if span.contains(&operation.sent) {
                new.longest_hold = new
                    .longest_hold
                    .max(operation.sent.since(operation.submitted));
                new.latencies
                    .push(operation.ended.min(now).since(operation.sent));
            }
        }
        new.latencies.sort_unstable();
        new
    }

    /// Returns the number of operations that were answered before their clients gave up.
    pub fn answered(&self) -> u64 {
        self.answers.values().sum()
    }

    /// Returns the [answered](Self::answered) operations per second.
    pub fn goodput(&self) -> f64 {
        self.answered() as f64 / self.time.as_secs_f64()
    }

    /// Returns a quantile (0 to 1) of the time from the first sending of an operation to its end,
    /// whatever its outcome was. It is zero if no operation was sent.
    pub fn latency(&self, quantile: f64) -> Duration {
        let at = (self.latencies.len() as f64 * quantile) as usize;
        self.latencies
            .get(at)
            .or(self.latencies.last())
            .copied()
            .unwrap_or_default()
    }

    /// Returns the longest time for which an operation waited in its client before it was sent.
    pub fn longest_hold(&self) -> Duration {
        self.longest_hold
    }

    /// Returns Jain's index of the replies: 1 if all clients got equally many, and 1/n if one of n
    /// clients got all. It is 0 without replies.
    pub fn fairness(&self) -> f64 {
        let squares: u64 = self.answers.values().map(|count| count * count).sum();
        self.answered().pow(2) as f64 / (squares * self.answers.len() as u64).max(1) as f64
    }

    /// Returns the number of operations that ended, by outcome. `full` counts those that a client
    /// did not accept.
    pub fn outcomes(&self) -> &BTreeMap<&'static str, u64> {
        &self.outcomes
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let goodput = self.goodput();
        let p50 = self.latency(0.5);
        let p99 = self.latency(0.99);
        write!(
            f,
            "{goodput:.0}/s, p50 {p50:.1?}, p99 {p99:.1?}, fairness {:.2}, {:?}",
            self.fairness(),
            self.outcomes
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_without_answers_counts_for_fairness_and_its_wait_for_latency() {
        let at = |millis| Instant::ZERO + Duration::from_millis(millis);
        let answered = Operation {
            client: 0,
            flow: 0,
            submitted: at(0),
            sent: at(5),
            ended: at(6),
            outcome: OK,
        };
        let waiting = Operation {
            client: 1,
            ended: Instant::FAR_FUTURE,
            outcome: "",
            ..answered
        };
        let measured = Measurement::new([answered, waiting].iter(), &(at(0)..at(500)), at(905));
        assert_eq!((measured.goodput(), measured.fairness()), (2.0, 0.5));
        assert_eq!(
            [0.0, 1.0].map(|quantile| measured.latency(quantile).as_millis()),
            [1, 900]
        );
    }
}
