use std::fmt;
use std::sync::Arc;

use super::case::Case;
use super::case::overrides::feature_names;
use super::options::Options;
use super::phases::{FurtherPhases, run_plan};
use super::report::Report;
use super::service::plan::{Formatters, Plan};
use crate::recording::{Recording, RecordingConfig};

/// A type-erased [`Check`](crate::Check), so that the `sim` commands work with any service.
#[derive(Clone)]
pub struct Simulation {
    plan: Arc<Plan>,
    phases: Option<&'static dyn FurtherPhases>,
    recorded_seeds: &'static str,
    judges_bounds: bool,
}

#[doc(hidden)]
impl Simulation {
    pub(crate) fn new(plan: Plan) -> Self {
        Self {
            plan: Arc::new(plan),
            phases: None,
            recorded_seeds: "",
            judges_bounds: false,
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

    /// Also judges runs on the bounds for speed and traffic.
    ///
    /// Only the project's own simulations do. The bounds test the protocol, and a correct cluster
    /// misses one now and then, so a service's author could do nothing about such a failure.
    #[must_use]
    pub fn with_bounds(self) -> Self {
        Self {
            judges_bounds: true,
            ..self
        }
    }

    /// Lets some upgrades change only the format, and not the service.
    ///
    /// The new build must then also work in format 1, which most services never have to.
    #[must_use]
    pub fn with_format_upgrades(mut self) -> Self {
        Arc::make_mut(&mut self.plan).has_format_upgrades = true;
        self
    }

    /// Returns whether a run that misses a bound has that as its verdict.
    pub fn judges_bounds(&self) -> bool {
        self.judges_bounds
    }

    /// Sets the seeds known to detect mutants, as lines of a mutant's name and a seed.
    #[must_use]
    pub fn with_recorded_seeds(self, recorded_seeds: &'static str) -> Self {
        Self {
            recorded_seeds,
            ..self
        }
    }

    /// Returns the recorded seed for a mutant. It may no longer detect it after a change to the
    /// protocol or the simulator.
    pub fn recorded_seed(&self, mutation: &str) -> Option<u64> {
        let mut lines = self
            .recorded_seeds
            .lines()
            .filter_map(|line| line.split_once(' '));
        lines.find(|(name, _)| *name == mutation)?.1.parse().ok()
    }

    /// Runs `case`.
    pub fn run(&self, case: &Case) -> Report {
        self.run_options(case, &case.options(), None).0
    }

    /// Runs `case` and records it, keeping the last `datagrams_max` datagrams. There is no
    /// recording if the run panics before its cluster exists.
    pub fn record(&self, case: &Case, datagrams_max: usize) -> (Report, Option<Recording>) {
        let options = case.options();
        let Formatters { request, reply, .. } = self.plan.for_run(&options).new.formatters;
        let recording = RecordingConfig {
            datagrams_max,
            request,
            reply,
            ..RecordingConfig::default()
        };
        self.run_options(case, &options, Some(recording))
    }

    /// Runs `case` with `options` instead of its own.
    pub fn run_options(
        &self,
        case: &Case,
        options: &Options,
        recording: Option<RecordingConfig>,
    ) -> (Report, Option<Recording>) {
        let (mut report, recorded) = run_plan(options, recording, &self.plan);
        let failure = match self.phases {
            Some(phases) if !report.has_failed() => {
                phases.run(case, options, recording, &mut report)
            }
            _ => None,
        };
        // This comes last, so that a missed bound can't keep a later phase from finding worse.
        if self.judges_bounds {
            report.judge_bounds();
        }
        (report, failure.or(recorded))
    }

    /// Describes the options of a run, one subject per line.
    pub fn describe(&self, case: &Case) -> String {
        let mut text = case.options().to_string();
        if let Some(phases) = self.phases {
            text += &phases.describe(case);
        }
        text
    }

    /// Parses a [`Case`] from its `Display` format. Fails if an option or value is unknown, or the
    /// seed is missing.
    pub fn parse(&self, text: &str) -> Result<Case, String> {
        Case::parse(&self.features(), text).map_err(|error| error.to_string())
    }

    /// Formats `case` as command-line arguments, listing the enabled features instead of the
    /// disabled ones if that's shorter.
    pub fn arguments(&self, case: &Case) -> String {
        let enabled = self
            .features()
            .into_iter()
            .filter(|feature| self.without(case, feature).is_some());
        let enabled: String = enabled.map(|feature| format!(",+{feature}")).collect();
        let long = case.to_string();
        let short = format!(
            "--seed {} --without all{enabled}{}",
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

    /// Returns the names of all features that a case can disable.
    pub fn features(&self) -> Vec<&'static str> {
        let mut names = feature_names();
        for name in self.phases.map(FurtherPhases::features).unwrap_or_default() {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names
    }

    /// Returns `case` with `feature` disabled, or `None` if it doesn't use that feature.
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

    /// Returns whether a seed is known to always produce the same run.
    pub fn is_deterministic(&self) -> bool {
        self.plan.is_deterministic
    }

    /// Disables the linearizability search, so that models only accept the log's order.
    #[must_use]
    pub fn without_search(self) -> Self {
        Self {
            plan: Arc::new(self.plan.without_search()),
            ..self
        }
    }

    /// Returns the seed for run `number` of a test. With an old binary, skips seeds without an
    /// upgrade.
    #[cfg(feature = "shell")]
    pub(crate) fn seed_of(&self, swarm: u64, number: u64) -> u64 {
        let mut seed = super::seeds::seed_of(swarm, number);
        while self.plan.old.is_some() && !Options::generate(seed).upgrades() {
            seed = super::seeds::seed_of(seed, 1);
        }
        seed
    }

    pub(crate) fn plan(self) -> Arc<Plan> {
        self.plan
    }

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
