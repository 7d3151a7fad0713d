//! Shrinks a failing run to make it easier to understand.
//!
//! A reduction is kept if the run still fails with the same [`VerdictKind`].

use std::collections::BTreeSet;
use std::time::Duration;

use crate::checkers::Violation;
use crate::swarm::case::Case;
use crate::swarm::case::overrides::QUANTITIES;
use crate::swarm::options::FaultId;
use crate::swarm::report::Report;
use crate::swarm::simulation::Simulation;
use crate::swarm::verdict::{Verdict, VerdictKind};

/// The result of shrinking.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shrunk {
    /// The smallest failing run.
    pub case: Case,
    /// Its report.
    pub report: Report,
    /// Number of runs tried.
    pub tried: u64,
    /// `false` if the search stopped before trying every reduction.
    pub complete: bool,
}

/// Progress while shrinking.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShrinkProgress {
    /// Number of runs tried.
    pub tried: u64,
    /// Number of reductions kept.
    pub kept: u64,
}

/// Shrinks `case`, which produced `report`. A case that didn't fail is returned unchanged.
///
/// `run` executes a case. `keep_going` is called before each run and can stop the search.
pub fn shrink(
    simulation: &Simulation,
    case: &Case,
    report: &Report,
    run: impl FnMut(&Case) -> Report,
    keep_going: impl FnMut(ShrinkProgress) -> bool,
) -> Shrunk {
    let mut shrinker = Shrinker {
        simulation,
        verdict_kind: report.verdict.kind(),
        smallest_case: case.clone(),
        report: report.clone(),
        progress: ShrinkProgress { tried: 0, kept: 0 },
        is_stopped: !report.has_failed(),
        run,
        keep_going,
    };
    while shrinker.round() {}

    Shrunk {
        case: shrinker.smallest_case,
        report: shrinker.report,
        tried: shrinker.progress.tried,
        complete: !shrinker.is_stopped,
    }
}

const FLAKY_ATTEMPTS: u32 = 8;

/// Like [`shrink`], but runs the cases with `simulation`.
///
/// If the failure may depend on more than the seed, such as `HashMap` order, each candidate gets
/// several attempts to fail.
pub fn shrink_simulation(
    simulation: &Simulation,
    case: &Case,
    report: &Report,
    keep_going: impl FnMut(ShrinkProgress) -> bool,
) -> Shrunk {
    let is_flaky = || {
        let is_reported_as_flaky = matches!(
            report.verdict,
            Verdict::Safety(
                Violation::NotDeterministic { .. } | Violation::UnexplainedDifference { .. }
            )
        );
        !simulation.is_deterministic() && (is_reported_as_flaky || simulation.run(case) != *report)
    };
    let attempts = if is_flaky() { FLAKY_ATTEMPTS } else { 1 };
    let fails_again = |again: &Report| again.verdict.kind() == report.verdict.kind();
    shrink(
        simulation,
        case,
        report,
        |case| run_until(attempts, || simulation.run(case), fails_again),
        keep_going,
    )
}

/// Repeats `run` a few times until `is_wanted` accepts the result, and returns the last result.
/// Runs only once if the simulation is deterministic.
pub fn run_again<T>(
    simulation: &Simulation,
    run: impl FnMut() -> T,
    is_wanted: impl Fn(&T) -> bool,
) -> T {
    let attempts = if simulation.is_deterministic() {
        1
    } else {
        FLAKY_ATTEMPTS
    };
    run_until(attempts, run, is_wanted)
}

fn run_until<T>(attempts: u32, mut run: impl FnMut() -> T, is_wanted: impl Fn(&T) -> bool) -> T {
    let mut result = run();
    for _ in 1..attempts {
        if is_wanted(&result) {
            break;
        }
        result = run();
    }
    result
}

struct Shrinker<'a, R, G> {
    simulation: &'a Simulation,
    verdict_kind: VerdictKind,
    smallest_case: Case,
    report: Report,
    progress: ShrinkProgress,
    is_stopped: bool,
    run: R,
    keep_going: G,
}

impl<R: FnMut(&Case) -> Report, G: FnMut(ShrinkProgress) -> bool> Shrinker<'_, R, G> {
    /// Tries every reduction once.
    ///
    /// Returns whether any reduction was kept.
    fn round(&mut self) -> bool {
        let kept = self.progress.kept;
        self.shorten_fault_phase();
        self.remove_faults();
        self.disable_features();
        self.reduce_quantities();
        self.progress.kept > kept && !self.is_stopped
    }

    /// Runs `case`, and keeps it if it fails in the same way.
    fn try_case(&mut self, case: Case) -> bool {
        self.is_stopped = self.is_stopped || !(self.keep_going)(self.progress);
        if self.is_stopped || case == self.smallest_case {
            return false;
        }

        self.progress.tried += 1;
        let report = (self.run)(&case);
        if report.verdict.kind() != self.verdict_kind {
            return false;
        }

        self.progress.kept += 1;
        self.smallest_case = case;
        self.report = report;
        true
    }

    fn with_quantity(&self, quantity: usize, value: u64) -> Case {
        Case {
            seed: self.smallest_case.seed,
            overrides: self.smallest_case.overrides.with(quantity, value),
        }
    }

    /// Ends the fault phase after the last fault, or at the time of the failure.
    fn shorten_fault_phase(&mut self) {
        let Some(quantity) = QUANTITIES
            .iter()
            .position(|quantity| quantity.name == "fault-time")
        else {
            return;
        };

        let options = self.smallest_case.options();
        let failed = self.report.time;
        // Add a microsecond, so that a fault at that very moment still happens.
        let micros = |at: Duration| at.as_micros() as u64 + 1;
        let last_fault_micros = options.faults().last().map_or(0, |fault| micros(fault.at));
        for value in [last_fault_micros, micros(failed)] {
            if value >= QUANTITIES[quantity].min && value < QUANTITIES[quantity].value_in(&options)
            {
                self.try_case(self.with_quantity(quantity, value));
            }
        }
    }

    /// Delta debugging: removes one chunk of faults at a time, and doubles the number of chunks
    /// whenever none can go.
    fn remove_faults(&mut self) {
        let options = self.smallest_case.options();
        let mut faults: Vec<FaultId> = options.faults().iter().map(|fault| fault.id).collect();
        let mut chunks = 1;

        while !faults.is_empty() && chunks <= faults.len() && !self.is_stopped {
            let chunk_len = faults.len().div_ceil(chunks);
            let reduced = (0..faults.len()).step_by(chunk_len).find_map(|from| {
                let mut remaining = faults.clone();
                remaining.drain(from..(from + chunk_len).min(faults.len()));
                let only: BTreeSet<FaultId> = remaining.iter().copied().collect();
                let case = Case {
                    seed: self.smallest_case.seed,
                    overrides: self.smallest_case.overrides.with_only_faults(only),
                };
                self.try_case(case).then_some(remaining)
            });
            match reduced {
                Some(remaining) => {
                    faults = remaining;
                    chunks = chunks.saturating_sub(1).max(1);
                }
                None if chunks == faults.len() => return,
                None => chunks = (chunks * 2).min(faults.len()),
            }
        }
    }

    fn disable_features(&mut self) {
        for feature in self.simulation.features() {
            if let Some(smaller) = self.simulation.without(&self.smallest_case, feature) {
                self.try_case(smaller);
            }
        }
    }

    fn reduce_quantities(&mut self) {
        for (index, quantity) in QUANTITIES.iter().enumerate() {
            let mut low = quantity.min;
            loop {
                let high = quantity.value_in(&self.smallest_case.options());
                if low >= high || self.is_stopped {
                    break;
                }

                // Failure isn't monotonic in the value, so this may not find the minimum.
                let candidate = if low == quantity.min {
                    low
                } else {
                    low + (high - low) / 2
                };
                if !self.try_case(self.with_quantity(index, candidate)) {
                    // Above 1,000, a precision of a tenth is enough.
                    let skipped = if candidate > 1_000 {
                        (high - candidate) / 10
                    } else {
                        0
                    };
                    low = candidate + 1 + skipped;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swarm::options::{FaultKind, Options};

    fn invalid_reply() -> Verdict {
        Verdict::Safety(Violation::InvalidReply {
            what: String::new(),
        })
    }

    /// Fails if the run has both needed faults, loss, and more than 10 operations.
    fn broken(options: &Options, needed: [FaultId; 2]) -> Verdict {
        let ids: Vec<FaultId> = options.faults().iter().map(|fault| fault.id).collect();
        if needed.iter().all(|id| ids.contains(id))
            && options.network.links.loss > 0.0
            && options.workload.operations > 10
        {
            invalid_reply()
        } else if options.clients.with_sessions == 1 {
            Verdict::Liveness("a different bug".to_owned())
        } else {
            Verdict::Clean
        }
    }

    fn needed() -> [FaultId; 2] {
        [
            FaultId {
                kind: FaultKind::Pause,
                number: 2,
            },
            FaultId {
                kind: FaultKind::Split,
                number: 1,
            },
        ]
    }

    fn a_failing_case() -> (Case, Report) {
        (0..)
            .map(Case::of)
            .find_map(|case| {
                let options = case.options();
                let report = Report::of(&options, broken(&options, needed()));
                (report.verdict == invalid_reply()
                    && options.faults().len() > 10
                    && options.cluster.nodes > 3)
                    .then_some((case, report))
            })
            .expect("some seed generates such a run")
    }

    #[test]
    fn irrelevant_parts_are_removed() {
        let (case, first) = a_failing_case();
        let run = |case: &Case| {
            let options = case.options();
            Report::of(&options, broken(&options, needed()))
        };
        let shrunk = shrink(&Simulation::of_registers(), &case, &first, run, |_| true);
        assert!(shrunk.complete && shrunk.report.verdict == invalid_reply());
        let options = shrunk.case.options();
        let left: BTreeSet<FaultId> = options.faults().iter().map(|fault| fault.id).collect();
        assert_eq!(left, BTreeSet::from(needed()), "{}", shrunk.case);
        assert_eq!(
            (
                options.workload.operations,
                options.cluster.nodes,
                options.workload.pipeline
            ),
            (11, 1, 1),
            "{}",
            shrunk.case
        );
        assert_eq!(
            (
                options.clients.plain,
                options.clients.with_sessions,
                options.processes.kills
            ),
            (0, 1, 0),
            "{}",
            shrunk.case
        );
        assert!(options.network.links.loss > 0.0 && options.network.links.duplicate == 0.0);
        assert!(shrunk.tried < 400, "{} runs", shrunk.tried);
    }

    #[test]
    fn the_caller_can_stop_the_search() {
        let (case, first) = a_failing_case();
        let shrunk = shrink(
            &Simulation::of_registers(),
            &case,
            &first,
            |_| first.clone(),
            |progress| progress.tried < 5,
        );
        assert_eq!((shrunk.tried, shrunk.complete), (5, false));
    }

    #[test]
    fn a_different_failure_is_not_kept() {
        let (case, first) = a_failing_case();
        let other = Report {
            verdict: Verdict::Liveness(String::new()),
            ..first.clone()
        };
        let shrunk = shrink(
            &Simulation::of_registers(),
            &case,
            &first,
            |_| other.clone(),
            |_| true,
        );
        assert_eq!(
            (&shrunk.case, &shrunk.report, shrunk.complete),
            (&case, &first, true)
        );
    }

    #[test]
    fn a_run_that_did_not_fail_stays_unchanged() {
        let clean = Report::of(&Options::generate(1), Verdict::Clean);
        let shrunk = shrink(
            &Simulation::of_registers(),
            &Case::of(1),
            &clean,
            |_| panic!("a run without a failure needs no search"),
            |_| true,
        );
        assert_eq!((shrunk.tried, shrunk.case), (0, Case::of(1)));
    }
}
