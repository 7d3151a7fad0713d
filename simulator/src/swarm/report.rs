//! Report on a run.

use std::time::Duration;

use hovercraft_core::Mode;

use super::service::exercised::Exercised;
use super::verdict::Verdict;
use crate::world::{CounterTotals, Faults, Traffic};

/// Report on a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Replication mode of the cluster.
    pub mode: Mode,
    /// The verdict.
    pub verdict: Verdict,
    /// Numbers of injected faults.
    pub faults: Faults,
    /// Statistics of every kind of message.
    pub traffic: Traffic,
    /// Counter totals of all cores.
    pub tally: CounterTotals,
    /// Number of datagrams delivered.
    pub delivered: u64,
    /// Hash of everything delivered, in order.
    pub trace: u64,
    /// Virtual duration of the run.
    pub time: Duration,
    /// Durations of all failovers; see [`Observer::failovers`](crate::world::Observer::failovers).
    pub failovers: Vec<Duration>,
    /// Number of operations that may have been executed.
    pub operations: u64,
    /// Number of operations that ended with a successful reply.
    pub answered: u64,
    /// The request variants and callbacks that the run has executed.
    pub exercised: Exercised,
    /// Most recent events, oldest first.
    pub recent: Vec<String>,
    /// If the run failed: the last writes that the service has executed, with their replies.
    pub log: Vec<String>,
}

impl Report {
    /// Returns a made-up report of a run, for tests.
    #[cfg(test)]
    pub(super) fn of(options: &super::options::Options, verdict: Verdict) -> Self {
        Self {
            seed: options.seed,
            mode: options.cluster.mode,
            verdict,
            faults: Default::default(),
            traffic: Default::default(),
            tally: Default::default(),
            delivered: 0,
            trace: 0,
            time: Duration::from_secs(1),
            failovers: Vec::new(),
            operations: 0,
            answered: 0,
            exercised: Exercised::default(),
            recent: Vec::new(),
            log: Vec::new(),
        }
    }

    /// Returns whether the run has failed. A history that was too hard to check is no failure.
    pub fn has_failed(&self) -> bool {
        !matches!(self.verdict, Verdict::Clean | Verdict::Undecided(_))
    }
}
