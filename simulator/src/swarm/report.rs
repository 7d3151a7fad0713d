use std::time::Duration;

use hovercraft_core::Mode;

use super::verdict::Verdict;
use crate::check::Exercised;
use crate::world::{CounterTotals, Faults, MissedBound, Traffic};

/// The outcome and statistics of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The cluster's replication mode.
    pub mode: Mode,
    /// The verdict.
    pub verdict: Verdict,
    /// The first bound that the run missed, whatever its verdict.
    pub missed_bound: Option<MissedBound>,
    /// Counts of injected faults.
    pub faults: Faults,
    /// Statistics per message kind.
    pub traffic: Traffic,
    /// Counters, summed over all cores.
    pub tally: CounterTotals,
    /// Number of datagrams delivered.
    pub delivered: u64,
    /// Hash of everything delivered, in order.
    pub trace: u64,
    /// Simulated duration of the run.
    pub time: Duration,
    /// Failover durations. See [`Observer::failovers`](crate::world::Observer::failovers).
    pub failovers: Vec<Duration>,
    /// Number of operations that may have been executed.
    pub operations: u64,
    /// Number of operations that got a successful reply.
    pub answered: u64,
    /// The methods and callbacks that were executed.
    pub exercised: Exercised,
    /// Most recent events, oldest first.
    pub recent: Vec<String>,
    /// For a failed run, the last writes that the service executed, with their replies.
    pub log: Vec<String>,
}

impl Report {
    #[cfg(test)]
    pub(super) fn of(options: &super::options::Options, verdict: Verdict) -> Self {
        Self {
            seed: options.seed,
            mode: options.cluster.mode,
            verdict,
            missed_bound: None,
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

    /// Makes a missed bound the verdict of a finished run that is otherwise clean.
    pub(super) fn judge_bounds(&mut self) {
        if let (Verdict::Clean, Some(missed)) = (&self.verdict, &self.missed_bound) {
            self.verdict = Verdict::MissedBound(missed.what.clone());
            self.recent.clone_from(&missed.recent);
        }
    }

    /// Returns whether the run failed either verdict. A history that was too hard to check isn't a
    /// failure.
    pub fn has_failed(&self) -> bool {
        !matches!(self.verdict, Verdict::Clean | Verdict::Undecided(_))
    }
}
