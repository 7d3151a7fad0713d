//! Phases of a failover, as reported by the new leader.

use std::time::Duration;

use hovercraft_core::node::ElectionStatus;
use hovercraft_measure::outage::{Outage, serialize_us};
use r2p2::Instant;
use serde::Serialize;

/// Consecutive phases from the fault to the first reply.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(super) struct FailoverPhases {
    pub(super) because: String,
    /// Until the new leader suspected the old one.
    #[serde(rename = "detection_us", serialize_with = "serialize_us")]
    pub(super) detection: Duration,
    /// Until it won the election.
    #[serde(rename = "election_us", serialize_with = "serialize_us")]
    pub(super) election: Duration,
    /// Until it committed its first entry.
    #[serde(rename = "first_commit_us", serialize_with = "serialize_us")]
    pub(super) first_commit: Duration,
    /// Until a client got a reply.
    #[serde(rename = "reply_us", serialize_with = "serialize_us")]
    pub(super) answer: Duration,
}

impl FailoverPhases {
    /// `status` was taken at `now`. Returns `None` if the election predates the fault.
    pub(super) fn new(
        status: &ElectionStatus,
        now: Instant,
        fault_began: Instant,
        outage: &Outage,
    ) -> Option<Self> {
        let to_instant =
            |ns_ago: Option<u64>| now.as_nanos().checked_sub(ns_ago?).map(Instant::from_nanos);
        let elected = to_instant(status.elected_ns_ago).filter(|elected| *elected > fault_began)?;
        let committed = to_instant(status.committed_ns_ago)?;
        // Another node may have prompted the new leader to campaign before it suspected the old
        // one.
        let suspected = to_instant(status.suspected_ns_ago)
            .unwrap_or(elected)
            .max(fault_began)
            .min(elected);

        Some(Self {
            because: status.suspected_because.clone(),
            detection: suspected.since(fault_began),
            election: elected.since(suspected),
            first_commit: committed.since(elected),
            answer: (fault_began + outage.until_answered).since(committed),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn us(us: u64) -> Duration {
        Duration::from_micros(us)
    }

    #[test]
    fn the_phases_add_up_to_the_time_until_the_first_reply() {
        let status = ElectionStatus {
            suspected_ns_ago: Some(900_000),
            suspected_because: "silence".to_owned(),
            elected_ns_ago: Some(600_000),
            committed_ns_ago: Some(500_000),
        };
        let now = Instant::from_nanos(9_000_000);
        let began = Instant::from_nanos(8_000_000);
        let outage = Outage {
            until_answered: us(550),
            silence: Duration::ZERO,
            silence_before: Duration::ZERO,
            slowest: Duration::ZERO,
        };
        let phases = FailoverPhases::new(&status, now, began, &outage)
            .expect("the election was after the fault");
        let FailoverPhases {
            detection,
            election,
            first_commit,
            answer,
            ..
        } = phases;
        assert_eq!(
            [detection, election, first_commit, answer],
            [us(100), us(300), us(100), us(50)]
        );
        assert_eq!(
            FailoverPhases::new(&status, now, now, &outage),
            None,
            "elected before the fault"
        );
    }
}
