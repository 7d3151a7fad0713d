//! Computes a fault's effect on clients from the times of their operations.
//!
//! Clients can tell when a failover has finished. A stopped leader can't order operations that were
//! sent after the fault. As soon as any node answers such an operation, a new leader must have
//! taken over.

use std::time::Duration;

use r2p2::Instant;
use serde::{Serialize, Serializer};

/// The times of an answered operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Answered {
    /// When it was first sent.
    pub sent_at: Instant,
    /// When its reply arrived.
    pub answered_at: Instant,
}

/// The times of a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault {
    /// The earliest it can have taken effect.
    pub began: Instant,
    /// The latest it can have taken effect.
    pub done: Instant,
    /// The end of the load. Silence after this isn't an outage.
    pub until: Instant,
}

/// A fault's effect on clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Outage {
    /// From the fault to the first reply to an operation sent after it.
    #[serde(rename = "until_answered_us", serialize_with = "serialize_us")]
    pub until_answered: Duration,
    /// The longest gap between replies that ended after the fault began.
    #[serde(rename = "silence_us", serialize_with = "serialize_us")]
    pub silence: Duration,
    /// The longest gap before the fault, as a baseline.
    #[serde(rename = "silence_before_us", serialize_with = "serialize_us")]
    pub silence_before: Duration,
    /// The slowest operation in flight during the fault or sent after it.
    #[serde(rename = "slowest_us", serialize_with = "serialize_us")]
    pub slowest: Duration,
}

impl Outage {
    /// Measures the outage from all `replies`. Returns `None` if no operation sent after the fault
    /// was answered.
    pub fn new(replies: &[Answered], fault: Fault) -> Option<Self> {
        let Fault { began, done, until } = fault;
        let recovered_at = replies
            .iter()
            .filter(|reply| reply.sent_at >= done)
            .map(|reply| reply.answered_at)
            .min()?;

        let mut reply_times: Vec<Instant> = replies.iter().map(|reply| reply.answered_at).collect();
        reply_times.sort_unstable();

        // Ignore the wait for stragglers after the load has ended.
        let cutoff = until.max(recovered_at);
        let mut silence = Duration::ZERO;
        let mut silence_before = Duration::ZERO;
        for pair in reply_times.windows(2) {
            let gap_start = pair[0];
            let gap_end = pair[1];
            let gap = gap_end.min(cutoff).since(gap_start);
            if gap_end > began {
                silence = silence.max(gap);
            } else {
                silence_before = silence_before.max(gap);
            }
        }

        let affected = replies.iter().filter(|reply| reply.answered_at > began);
        Some(Self {
            until_answered: recovered_at.since(began),
            silence,
            silence_before,
            slowest: affected
                .map(|reply| reply.answered_at.since(reply.sent_at))
                .max()
                .unwrap_or_default(),
        })
    }
}

/// Serializes a duration in µs.
pub fn serialize_us<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(time.as_nanos() as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(us: u64) -> Instant {
        Instant::from_nanos(us * 1000)
    }

    fn answered((sent, done): (u64, u64)) -> Answered {
        Answered {
            sent_at: at(sent),
            answered_at: at(done),
        }
    }

    fn outage(replies: &[(u64, u64)], [began, done, until]: [u64; 3]) -> Option<Outage> {
        let replies: Vec<_> = replies.iter().copied().map(answered).collect();
        Outage::new(
            &replies,
            Fault {
                began: at(began),
                done: at(done),
                until: at(until),
            },
        )
    }

    fn us(us: u64) -> Duration {
        Duration::from_micros(us)
    }

    #[test]
    fn answers_to_earlier_operations_do_not_end_the_outage() {
        // Killed at 1000, dead at 1010. The other nodes still answer entries committed earlier.
        let replies = [
            (800, 900),
            (850, 930),
            (940, 1020),
            (1005, 1090),
            (960, 1800),
            (1100, 1750),
            (1200, 1760),
        ];
        let outage = outage(&replies, [1000, 1010, 1500]).expect("the outage has ended");
        assert_eq!(outage.until_answered, us(750));
        assert_eq!((outage.silence, outage.silence_before), (us(660), us(30)));
        assert_eq!(outage.slowest, us(840));
    }

    #[test]
    fn a_silence_that_began_before_the_fault_counts_in_full() {
        let replies = [(0, 100), (400, 900), (910, 950)];
        let outage = outage(&replies, [500, 500, 2000]).expect("the outage has ended");
        assert_eq!((outage.until_answered, outage.silence), (us(450), us(800)));
    }

    #[test]
    fn a_late_reply_after_the_load_counts_as_slow_but_not_as_silence() {
        let outage = outage(
            &[(0, 100), (510, 600), (590, 690), (490, 9000)],
            [500, 500, 700],
        )
        .expect("the outage has ended");
        assert_eq!((outage.silence, outage.slowest), (us(500), us(8510)));
    }

    #[test]
    fn an_outage_without_later_replies_has_no_end() {
        assert_eq!(outage(&[(0, 100), (400, 900)], [500, 500, 2000]), None);
        assert_eq!(outage(&[], [500, 500, 2000]), None);
    }
}
