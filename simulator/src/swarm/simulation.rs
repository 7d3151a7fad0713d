//! A check without the type of its service: [`Simulation`].

use std::fmt;
use std::sync::Arc;

use super::case::Case;
use super::case::overrides::feature_names;
use super::options::Options;
use super::phases::{FurtherPhases, run_plan};
use super::report::Report;
use super::service::plan::{Plan, Texts};
use crate::recording::{Recording, RecordingConfig};

/// A [`Check`](crate::Check) without the type of its service. The commands of `sim` work with it,
/// so they are the same for every program.
#[derive(Clone)]
pub struct Simulation {
    plan: Arc<Plan>,
    phases: Option<&'static dyn FurtherPhases>,
    recorded_seeds: &'static str,
}

#[doc(hidden)]
impl Simulation {
    pub(crate) fn new(plan: Plan) -> Self {
        Self {
            plan: Arc::new(plan),
            phases: None,
            recorded_seeds: "",
        }
    }

    /// Adds phases that follow each clean run.
    #[must_use]
    pub fn with_phases(self, phases: &'static dyn FurtherPhases) -> Self {
        Self {
            phases: Some(phases),
            ..self
        }
    }

    /// Sets the seeds of the runs that have found mutations (deliberate bugs). Each line has a
    /// mutation's name and a seed.
    #[must_use]
    pub fn with_recorded_seeds(self, recorded_seeds: &'static str) -> Self {
        Self {
            recorded_seeds,
            ..self
        }
    }

    /// Returns the seed of the run that found a mutation (a deliberate bug) when the seeds were
    /// last recorded. After a change to the protocol or to the random choice of runs, that run may
    /// no longer find it.
    pub fn recorded_seed(&self, mutation: &str) -> Option<u64> {
        let mut lines = self
            .recorded_seeds
            .lines()
            .filter_map(|line| line.split_once(' '));
        lines.find(|(name, _)| *name == mutation)?.1.parse().ok()
    }

    /// Executes a run.
    pub fn run(&self, case: &Case) -> Report {
        self.run_options(case, &case.options(), None).0
    }

    /// Executes a run and records it, with the last `datagrams_max` datagrams. A run that panics
    /// before its cluster exists has no recording.
    pub fn record(&self, case: &Case, datagrams_max: usize) -> (Report, Option<Recording>) {
        let options = case.options();
        let Texts { request, reply, .. } = self.plan.of_run(&options).new.texts;
        let recording = RecordingConfig {
            datagrams_max,
            request,
            reply,
            ..RecordingConfig::default()
        };
        self.run_options(case, &options, Some(recording))
    }

    /// Executes a run with `options` in place of those of the case. Records it if `recording` is
    /// set.
    pub fn run_options(
        &self,
        case: &Case,
        options: &Options,
        recording: Option<RecordingConfig>,
    ) -> (Report, Option<Recording>) {
        let (mut report, recorded) = run_plan(options, recording, &self.plan);
        let phases = self.phases.filter(|_| !report.has_failed());
        let failure = phases.and_then(|phases| phases.run(case, options, recording, &mut report));
        (report, failure.or(recorded))
    }

    /// Describes the options of a run, with one subject on each line.
    pub fn describe(&self, case: &Case) -> String {
        format!(
            "{}{}",
            case.options(),
            self.phases
                .map(|phases| phases.describe(case))
                .unwrap_or_default()
        )
    }

    /// Parses the command-line arguments that select a run, as [`Case`] displays them.
    ///
    /// # Errors
    /// An option or its value is unknown, or the seed is missing.
    pub fn parse(&self, text: &str) -> Result<Case, String> {
        Case::parse(&self.features(), text)
    }

    /// Formats a run as command-line arguments, as [`Case`] displays it. If it is shorter, it lists
    /// the features that the run keeps instead of those that it leaves out.
    pub fn arguments(&self, case: &Case) -> String {
        let kept = self
            .features()
            .into_iter()
            .filter(|feature| self.without(case, feature).is_some());
        let kept: String = kept.map(|feature| format!(",+{feature}")).collect();
        let long = case.to_string();
        let short = format!(
            "--seed {} --without all{kept}{}",
            case.seed,
            case.overrides.with_all_features()
        );

        let is_same = |other: Case| {
            other.options() == case.options() && self.describe(&other) == self.describe(case)
        };
        if short.len() < long.len() && self.parse(&short).is_ok_and(is_same) {
            short
        } else {
            long
        }
    }

    /// Returns the names of all features that a case can leave out.
    pub fn features(&self) -> Vec<&'static str> {
        let mut names = feature_names();
        for name in self.phases.map(FurtherPhases::features).unwrap_or_default() {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    /// Returns `case` with `feature` disabled too, or `None` if its run does not use that feature.
    pub fn without(&self, case: &Case, feature: &'static str) -> Option<Case> {
        let smaller = Case {
            seed: case.seed,
            overrides: case.overrides.without(feature),
        };
        let has_other_phases = || {
            self.phases
                .is_some_and(|phases| !phases.are_equal(case, &smaller))
        };
        (smaller.options() != case.options() || has_other_phases()).then_some(smaller)
    }

    /// Returns whether equal seeds are known to give equal runs. Otherwise a run may have to be
    /// repeated until it fails again.
    pub fn is_deterministic(&self) -> bool {
        self.plan.is_deterministic
    }

    /// Returns the same simulation with a budget of 0 for the linearizability search. Its models
    /// then accept only the order of the log.
    #[must_use]
    pub fn without_search(self) -> Self {
        Self {
            plan: Arc::new(self.plan.without_search()),
            ..self
        }
    }

    /// Returns the seed of run `number` in a test whose own seed is `swarm`. If the test has an old
    /// program, the seed is chosen so that the run performs an upgrade.
    #[cfg(feature = "shell")]
    pub(crate) fn seed_of(&self, swarm: u64, number: u64) -> u64 {
        let mut seed = super::seeds::seed_of(swarm, number);
        while self.plan.old.is_some() && !Options::draw(seed).upgrades() {
            seed = super::seeds::seed_of(seed, 1);
        }
        seed
    }

    pub(crate) fn plan(self) -> Arc<Plan> {
        self.plan
    }

    /// Returns a simulation for tests that execute no run.
    #[cfg(test)]
    pub(crate) fn of_registers() -> Self {
        Self::new(Plan::of(crate::Registers::default))
    }
}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_with_few_features_names_those() {
        let simulation = Simulation::of_registers();
        for seed in 0..20 {
            let case = simulation
                .parse(&format!("--seed {seed} --without all,+loss --faults none"))
                .unwrap();
            let kept = if case.options().network.links.loss > 0.0 {
                ",+loss"
            } else {
                ""
            };
            assert_eq!(
                simulation.arguments(&case),
                format!("--seed {seed} --without all{kept} --faults none")
            );
        }
    }
}
