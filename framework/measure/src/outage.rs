//! Effect of a fault on clients, computed from the times of their operations.
//!
//! A leader that has been stopped cannot order an operation that is sent afterwards. So the first
//! reply to such an operation proves that a new leader is ordering, whichever node sends the reply.

use std::time::Duration;

use r2p2::Instant;
use serde::{Serialize, Serializer};

/// Times of an operation that was answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Answered {
    /// Time at which the operation was first sent.
    pub sent: Instant,
    /// Time at which the operation's reply arrived.
    pub at: Instant,
}

/// Times of a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fault {
    /// Earliest time at which the fault can have taken effect.
    pub began: Instant,
    /// Time by which the fault had taken effect.
    pub done: Instant,
    /// End of the load. A period without replies after this time does not count as an outage.
    pub until: Instant,
}

/// Effect of a fault, as seen by clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Outage {
    /// Time from the fault to the first reply to an operation that was sent after the fault.
    #[serde(rename = "until_answered_us", serialize_with = "serialize_us")]
    pub until_answered: Duration,
    /// Longest period without a reply that ended after the fault began.
    #[serde(rename = "silence_us", serialize_with = "serialize_us")]
    pub silence: Duration,
    /// Longest period without a reply before the fault: the normal value for this load and machine.
    #[serde(rename = "silence_before_us", serialize_with = "serialize_us")]
    pub silence_before: Duration,
    /// Duration of the slowest operation that was in flight at the fault or sent after it.
    #[serde(rename = "slowest_us", serialize_with = "serialize_us")]
    pub slowest: Duration,
}

impl Outage {
    /// Computes the effect of a fault from all `replies`. Returns `None` if no operation that was
    /// sent after the fault was answered.
    pub fn new(replies: &[Answered], fault: Fault) -> Option<Self> {
        let Fault { began, done, until } = fault;
        let first = replies
            .iter()
            .filter(|reply| reply.sent >= done)
            .map(|reply| reply.at)
            .min()?;
        let mut times: Vec<Instant> = replies.iter().map(|reply| reply.at).collect();
        times.sort_unstable();
        let longest = |after: bool| {
            let pairs = times.windows(2).filter(|pair| (pair[1] > began) == after);
            // Some replies may arrive long after the load has ended.
            pairs
                .map(|pair| pair[1].min(until.max(first)).since(pair[0]))
                .max()
                .unwrap_or_default()
        };
        let affected = replies.iter().filter(|reply| reply.at > began);
        Some(Self {
            until_answered: first.since(began),
            silence: longest(true),
            silence_before: longest(false),
            slowest: affected
                .map(|reply| reply.at.since(reply.sent))
                .max()
                .unwrap_or_default(),
        })
    }
}

/// Serializes a time as µs.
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
            sent: at(sent),
            at: at(done),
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
        // Killed at 1000, dead at 1010. The remaining nodes still answer entries that were
        // committed before.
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
