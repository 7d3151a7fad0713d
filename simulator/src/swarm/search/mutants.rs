//! Mutation testing of the swarm itself: every [`Mutation`] must make some run fail.

use std::time::Duration;

use hovercraft_core::mutation::{self, Mutation};

use super::explorer::Explorer;
use crate::swarm::case::Case;
use crate::swarm::report::Report;
use crate::swarm::simulation::Simulation;
use crate::swarm::verdict::Verdict;

/// The result of searching for a run that detects a mutant.
#[derive(Clone, Debug)]
pub struct Hunt {
    /// The mutant.
    pub mutation: Mutation,
    /// A run that fails with the mutant and passes without it.
    pub found: Option<Report>,
    /// Number of runs with the mutant, including the last.
    pub runs: u64,
    /// Total simulated time of those runs.
    pub time: Duration,
}

impl Hunt {
    fn try_seed(&mut self, simulation: &Simulation, seed: u64) -> Report {
        let report = run_mutated(simulation, seed, self.mutation);
        self.runs += 1;
        self.time += report.time;
        if report.has_failed() && simulation.run(&Case::of(seed)).verdict == Verdict::Clean {
            self.found = Some(report.clone());
        }
        report
    }
}

/// Runs `seed` with `mutation` active.
pub fn run_mutated(simulation: &Simulation, seed: u64, mutation: Mutation) -> Report {
    struct Active(Option<Mutation>);
    impl Drop for Active {
        fn drop(&mut self) {
            mutation::set(self.0);
        }
    }

    let _active = Active(mutation::active());
    mutation::set(Some(mutation));
    simulation.run(&Case::of(seed))
}

/// Runs a swarm with `mutation` until a run fails or `keep_going(runs_so_far)` returns `false`.
///
/// The seed `first` is tried beforehand, and doesn't affect the other runs. See
/// [`Simulation::recorded_seed`].
pub fn hunt(
    simulation: &Simulation,
    mutation: Mutation,
    first: Option<u64>,
    swarm: u64,
    mut keep_going: impl FnMut(u64) -> bool,
) -> Hunt {
    let mut hunt = Hunt {
        mutation,
        found: None,
        runs: 0,
        time: Duration::ZERO,
    };
    if let Some(seed) = first {
        hunt.try_seed(simulation, seed);
    }

    let mut explorer = Explorer::new(swarm, 0);
    let runs_before = hunt.runs;
    while hunt.found.is_none()
        && keep_going(hunt.runs - runs_before)
        && let Some(run) = explorer.begin()
    {
        explorer.end(run.number, &hunt.try_seed(simulation, run.seed));
    }
    hunt
}

/// Returns a short label for a failure: the violation's name, `Liveness`, or a panic's location.
pub fn kind(verdict: &Verdict) -> String {
    let text = match verdict {
        Verdict::Safety(violation) => format!("{violation:?}"),
        Verdict::Panic(message) => {
            let location = message
                .rsplit_once(" (")
                .map_or("", |(_, location)| location.trim_end_matches(')'));
            let path: Vec<&str> = location.rsplitn(3, '/').take(2).collect();
            return format!(
                "Panic {}",
                path.into_iter().rev().collect::<Vec<_>>().join("/")
            );
        }
        other => format!("{other:?}"),
    };
    text.split(|c: char| !c.is_alphanumeric())
        .next()
        .unwrap_or_default()
        .to_owned()
}
