//! A test of the swarm itself: each deliberate bug ([`Mutation`]) must make one of its runs fail.

use std::time::Duration;

use hovercraft_core::mutation::{self, Mutation};

use super::explorer::Explorer;
use crate::swarm::case::Case;
use crate::swarm::report::Report;
use crate::swarm::simulation::Simulation;
use crate::swarm::verdict::Verdict;

/// Result of a search for a run that detects a mutation (a deliberate bug).
#[derive(Clone, Debug)]
pub struct Hunt {
    /// The deliberate bug.
    pub mutation: Mutation,
    /// The run that fails with the mutation and succeeds without it, if there is one.
    pub found: Option<Report>,
    /// Number of runs with the mutation, including the last one.
    pub runs: u64,
    /// Total virtual time of all runs with the mutation.
    pub time: Duration,
}

impl Hunt {
    /// Executes the run of `seed` with the mutation, and returns its report. The run counts as a
    /// detection only if it fails with the mutation and succeeds without it.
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

/// Executes the run of a seed with a mutation.
pub fn run_mutated(simulation: &Simulation, seed: u64, mutation: Mutation) -> Report {
    /// Restores the thread's previous mutation, also after a panic.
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

/// Executes runs of a swarm with a mutation (a deliberate bug) until one fails, as long as
/// `go_on(runs so far)` returns true.
///
/// The run with the seed `first`, if given, is tried before the others; see
/// [`Simulation::recorded_seed`]. It does not change which other runs follow.
pub fn hunt(
    simulation: &Simulation,
    mutation: Mutation,
    first: Option<u64>,
    swarm: u64,
    mut go_on: impl FnMut(u64) -> bool,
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
    let before = hunt.runs;
    while hunt.found.is_none()
        && go_on(hunt.runs - before)
        && let Some((number, seed)) = explorer.begin()
    {
        explorer.end(number, &hunt.try_seed(simulation, seed));
    }
    hunt
}

/// Returns the kind of a failure in a word or two: the name of the violation, `Liveness`, or the
/// source location of a panic.
pub fn kind(verdict: &Verdict) -> String {
    let text = match verdict {
        Verdict::Safety(violation) => format!("{violation:?}"),
        Verdict::Panic(message) => {
            let place = message
                .rsplit_once(" (")
                .map_or("", |(_, place)| place.trim_end_matches(')'));
            let path: Vec<&str> = place.rsplitn(3, '/').take(2).collect();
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
