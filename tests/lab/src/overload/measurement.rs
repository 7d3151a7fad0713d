//! Statistics over recorded operations.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use r2p2::Instant;

/// The outcome of an answered operation.
pub(super) const OK: &str = "ok";

/// Times that haven't happened yet are `FAR_FUTURE`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operation {
    pub(super) client: u32,
    /// Index into the offered flows.
    pub(super) flow: u32,
    pub(super) submitted: Instant,
    /// When the request's first packet first left the client.
    pub(super) sent: Instant,
    pub(super) ended: Instant,
    pub(super) outcome: &'static str,
}

/// Statistics of one flow during a span of time.
#[derive(Clone, Debug)]
pub struct Measurement {
    time: Duration,
    /// Replies per client, for every client that submitted or completed an operation.
    answers: BTreeMap<u32, u64>,
    /// Sorted times since submission of the operations answered during the span.
    latencies: Vec<Duration>,
    /// Sorted times in flight of the operations first sent during the span.
    flight_times: Vec<Duration>,
    outcomes: BTreeMap<&'static str, u64>,
    longest_hold: Duration,
}

impl Measurement {
    /// Unfinished operations count as ending at `now`.
    pub(super) fn new<'a>(
        operations: impl Iterator<Item = &'a Operation>,
        span: &Range<Instant>,
        now: Instant,
    ) -> Self {
        let mut measurement = Self {
            time: span.end.since(span.start),
            answers: BTreeMap::new(),
            latencies: Vec::new(),
            flight_times: Vec::new(),
            outcomes: BTreeMap::new(),
            longest_hold: Duration::ZERO,
        };

        for operation in operations {
            let has_ended = span.contains(&operation.ended);
            if has_ended || span.contains(&operation.submitted) {
                let answers = measurement.answers.entry(operation.client).or_default();
                if has_ended && operation.outcome == OK {
                    *answers += 1;
                    let latency = operation.ended.since(operation.submitted);
                    measurement.latencies.push(latency);
                }
            }
            if has_ended {
                *measurement.outcomes.entry(operation.outcome).or_default() += 1;
            }
            if span.contains(&operation.sent) {
                let hold = operation.sent.since(operation.submitted);
                measurement.longest_hold = measurement.longest_hold.max(hold);
                let flight_time = operation.ended.min(now).since(operation.sent);
                measurement.flight_times.push(flight_time);
            }
        }

        measurement.latencies.sort_unstable();
        measurement.flight_times.sort_unstable();
        measurement
    }

    /// Returns the number of operations answered before they timed out.
    pub fn answered(&self) -> u64 {
        self.answers.values().sum()
    }

    /// Returns the [answered](Self::answered) operations per second.
    pub fn goodput(&self) -> f64 {
        self.answered() as f64 / self.time.as_secs_f64()
    }

    /// Returns a quantile (0 to 1) of the time from submission to reply, or zero if nothing was
    /// answered. This is what callers see.
    pub fn latency(&self, quantile: f64) -> Duration {
        quantile_of(&self.latencies, quantile)
    }

    /// Returns a quantile (0 to 1) of the time from first transmission to completion, whatever the
    /// outcome, or zero if nothing was sent. This shows the queues outside the clients.
    pub fn flight_time(&self, quantile: f64) -> Duration {
        quantile_of(&self.flight_times, quantile)
    }

    /// Returns the longest time that a client held an operation before sending it.
    pub fn longest_hold(&self) -> Duration {
        self.longest_hold
    }

    /// Returns Jain's fairness index of the replies: 1 if all clients got equally many, 1/n if one
    /// of n got them all, and 0 if there were none.
    pub fn fairness(&self) -> f64 {
        let squares: u64 = self.answers.values().map(|count| count * count).sum();
        self.answered().pow(2) as f64 / (squares * self.answers.len() as u64).max(1) as f64
    }

    /// Counts the completed operations by outcome. `full` means that the client rejected the
    /// submission.
    pub fn outcomes(&self) -> &BTreeMap<&'static str, u64> {
        &self.outcomes
    }
}

fn quantile_of(sorted: &[Duration], quantile: f64) -> Duration {
    let index = (sorted.len() as f64 * quantile) as usize;
    let time = sorted.get(index).or(sorted.last());
    time.copied().unwrap_or_default()
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let goodput = self.goodput();
        let p50 = self.latency(0.5);
        let p99 = self.latency(0.99);
        let in_flight = self.flight_time(0.9);
        write!(
            f,
            "{goodput:.0}/s, p50 {p50:.1?}, p99 {p99:.1?}, p90 in flight {in_flight:.1?}, \
             fairness {:.2}, {:?}",
            self.fairness(),
            self.outcomes
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_without_answers_counts_for_fairness_and_its_wait_for_the_flight_time() {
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
            [0.0, 1.0].map(|quantile| measured.flight_time(quantile).as_millis()),
            [1, 900]
        );
        assert_eq!(measured.latency(1.0).as_millis(), 6);
    }
}
