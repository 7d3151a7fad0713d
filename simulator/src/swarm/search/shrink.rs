//! Reduction of a failing run. A smaller run that fails in the same way is easier to understand.
//!
//! The shrinker tries one reduction after the other. It keeps those with which the run still fails
//! with a verdict of the same [`VerdictKind`]. It ends when no reduction helps, or when the caller
//! stops it.
//!
//! It removes single faults by delta debugging (Zeller and Hildebrandt, "Simplifying and Isolating
//! Failure-Inducing Input", TSE 2002), and everything else greedily.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::checkers::Violation;
use crate::swarm::case::Case;
use crate::swarm::case::overrides::QUANTITIES;
use crate::swarm::options::FaultId;
use crate::swarm::report::Report;
use crate::swarm::simulation::Simulation;
use crate::swarm::verdict::{Verdict, VerdictKind};

/// Result of a reduction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shrunk {
    /// The smallest failing run.
    pub case: Case,
    /// Report of the smallest failing run.
    pub report: Report,
    /// Number of runs that were tried.
    pub tried: u64,
    /// Whether all reductions were tried. Otherwise the caller has stopped the search.
    pub complete: bool,
}

/// Progress of a reduction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// Number of runs tried.
    pub tried: u64,
    /// Number of reductions kept.
    pub kept: u64,
}

/// Reduces a `case` of `simulation`, whose report is `report`. `run` executes a case; `goes_on` is
/// called before each run and may stop the search. A run that did not fail, or that was too hard to
/// check, stays unchanged.
pub fn shrink(
    simulation: &Simulation,
    case: &Case,
    report: &Report,
    run: impl FnMut(&Case) -> Report,
    goes_on: impl FnMut(Progress) -> bool,
) -> Shrunk {
    let mut shrinker = Shrinker {
        simulation,
        kind: report.verdict.kind(),
        best: (case.clone(), report.clone()),
        progress: Progress { tried: 0, kept: 0 },
        over: !report.has_failed(),
        run,
        goes_on,
    };
    while shrinker.round() {}
    let (case, report) = shrinker.best;
    Shrunk {
        case,
        report,
        tried: shrinker.progress.tried,
        complete: !shrinker.over,
    }
}

/// Number of attempts to repeat a failure that does not occur every time.
const ATTEMPTS: u32 = 8;

/// Reduces a run of any service.
///
/// If the failure may depend on something beside the seed, such as the order of a `HashMap`, each
/// smaller run is repeated several times until it fails.
pub fn shrink_simulation(
    simulation: &Simulation,
    case: &Case,
    report: &Report,
    goes_on: impl FnMut(Progress) -> bool,
) -> Shrunk {
    let is_random = || {
        let is_known = matches!(
            report.verdict,
            Verdict::Safety(Violation::NotDeterministic { .. })
        );
        !simulation.is_deterministic() && (is_known || simulation.run(case) != *report)
    };
    let attempts = if is_random() { ATTEMPTS } else { 1 };
    let fails = |again: &Report| again.verdict.kind() == report.verdict.kind();
    shrink(
        simulation,
        case,
        report,
        |case| run_until(attempts, || simulation.run(case), fails),
        goes_on,
    )
}

/// Calls `run` until `is_wanted` accepts its result, at most `ATTEMPTS` times; only once if the
/// simulation is deterministic. Returns the last result.
pub fn run_again<T>(
    simulation: &Simulation,
    run: impl FnMut() -> T,
    is_wanted: impl Fn(&T) -> bool,
) -> T {
    run_until(
        if simulation.is_deterministic() {
            1
        } else {
            ATTEMPTS
        },
        run,
        is_wanted,
    )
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
    /// Kind of verdict that a smaller run must have.
    kind: VerdictKind,
    best: (Case, Report),
    progress: Progress,
    /// Whether the search has ended early.
    over: bool,
    run: R,
    goes_on: G,
}

impl<R: FnMut(&Case) -> Report, G: FnMut(Progress) -> bool> Shrinker<'_, R, G> {
    /// Tries every reduction once. Returns whether any was kept.
    fn round(&mut self) -> bool {
        let kept = self.progress.kept;
        self.end_sooner();
        self.fewer_faults();
        self.fewer_features();
        self.smaller_quantities();
        self.progress.kept > kept && !self.over
    }

    /// Tries a run, and keeps it if it fails in the same way. Returns whether it was kept.
    fn keeps(&mut self, case: Case) -> bool {
        self.over = self.over || !(self.goes_on)(self.progress);
        if self.over || case == self.best.0 {
            return false;
        }
        self.progress.tried += 1;
        let report = (self.run)(&case);
        let same = report.verdict.kind() == self.kind;
        if same {
            self.progress.kept += 1;
            self.best = (case, report);
        }
        same
    }

    fn with(&self, quantity: usize, value: u64) -> Case {
        let (case, _) = &self.best;
        Case {
            seed: case.seed,
            overrides: case.overrides.with(quantity, value),
        }
    }

    /// Ends the fault phase after the last fault, or when the run failed.
    fn end_sooner(&mut self) {
        let Some(quantity) = QUANTITIES
            .iter()
            .position(|quantity| quantity.name == "fault-time")
        else {
            return;
        };
        let (case, report) = &self.best;
        let options = case.options();
        let failed = report.time;
        // One microsecond later, so that a fault at that very moment still happens.
        let micros = |at: Duration| at.as_micros() as u64 + 1;
        let last = options.faults().last().map_or(0, |fault| micros(fault.at));
        for value in [last, micros(failed)] {
            if value >= QUANTITIES[quantity].least && value < QUANTITIES[quantity].of(&options) {
                self.keeps(self.with(quantity, value));
            }
        }
    }

    /// Removes temporary faults by delta debugging.
    fn fewer_faults(&mut self) {
        let mut faults: Vec<FaultId> = self
            .best
            .0
            .options()
            .faults()
            .iter()
            .map(|fault| fault.id)
            .collect();
        let mut parts = 1;
        while !faults.is_empty() && parts <= faults.len() && !self.over {
            let len = faults.len().div_ceil(parts);
            let found = (0..faults.len()).step_by(len).find_map(|from| {
                let mut rest = faults.clone();
                rest.drain(from..(from + len).min(faults.len()));
                let (case, _) = &self.best;
                let only: BTreeSet<FaultId> = rest.iter().copied().collect();
                let case = Case {
                    seed: case.seed,
                    overrides: case.overrides.only(only),
                };
                self.keeps(case).then_some(rest)
            });
            match found {
                Some(rest) => {
                    faults = rest;
                    parts = parts.saturating_sub(1).max(1);
                }
                None if parts == faults.len() => return,
                None => parts = (parts * 2).min(faults.len()),
            }
        }
    }

    fn fewer_features(&mut self) {
        for feature in self.simulation.features() {
            if let Some(smaller) = self.simulation.without(&self.best.0, feature) {
                self.keeps(smaller);
            }
        }
    }

    fn smaller_quantities(&mut self) {
        for (at, quantity) in QUANTITIES.iter().enumerate() {
            // Lower bound of the search. The upper bound is the value of the smallest failing run.
            let mut low = quantity.least;
            loop {
                let high = quantity.of(&self.best.0.options());
                if low >= high || self.over {
                    break;
                }
                // Failing is not monotonic in the value, so the search finds a small value, but not
                // always the smallest.
                let candidate = if low == quantity.least {
                    low
                } else {
                    low + (high - low) / 2
                };
                if !self.keeps(self.with(at, candidate)) {
                    // For values above 1000, a precision of a tenth is enough.
                    low = candidate
                        + 1
                        + if candidate > 1_000 {
                            (high - candidate) / 10
                        } else {
                            0
                        };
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
            .expect("some seed draws such a run")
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
        let clean = Report::of(&Options::draw(1), Verdict::Clean);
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
