//! A test of the swarm itself: each deliberate bug ([`Mutation`]) must make one of its runs fail.

use std::time::Duration;

use hovercraft_core::mutation::{self, Mutation};

use super::{Explorer, Report, Verdict, run};

/// For each mutation, the seed of a run that has found it. A line has the name and the seed.
const RECORDED: &str = include_str!("mutants.txt");

/// Result of a search for a mutation.
#[derive(Clone, Debug)]
pub struct Hunt {
    /// The deliberate bug.
    pub mutation: Mutation,
    /// The run that fails with the mutation and succeeds without it, if there is one.
    pub found: Option<Report>,
    /// Number of runs with the mutation, including the last one.
    pub runs: u64,
    /// Total virtual time of these runs.
    pub time: Duration,
}

impl Hunt {
    /// Executes the run of a seed with the mutation, and returns its report. A run that also fails
    /// without the mutation proves nothing, and finds nothing.
    fn try_seed(&mut self, seed: u64) -> Report {
        let report = run_mutated(seed, self.mutation);
        self.runs += 1;
        self.time += report.time;
        if report.has_failed() && run(seed).verdict == Verdict::Clean {
            self.found = Some(report.clone());
        }
        report
    }
}

/// Returns the seed of the run that found a mutation when the seeds were last recorded. After a
/// change of the protocol or the swarm, that run may no longer find it.
pub fn recorded_seed(mutation: Mutation) -> Option<u64> {
    let mut lines = RECORDED.lines().filter_map(|line| line.split_once(' '));
    lines.find(|(name, _)| *name == mutation.name())?.1.parse().ok()
}

/// Executes the run of a seed with a mutation.
pub fn run_mutated(seed: u64, mutation: Mutation) -> Report {
    /// Restores the thread's previous mutation, also after a panic.
    struct Active(Option<Mutation>);
    impl Drop for Active {
        fn drop(&mut self) {
            mutation::set(self.0);
        }
    }
    let _active = Active(mutation::active());
    mutation::set(Some(mutation));
    run(seed)
}

/// Executes runs of a swarm with a mutation until one fails, as long as `go_on(runs so far)`
/// returns true.
///
/// The run of the seed `first` comes before them; see [`recorded_seed`]. If it finds nothing, the
/// swarm has the same runs as without it.
pub fn hunt(mutation: Mutation, first: Option<u64>, swarm: u64, mut go_on: impl FnMut(u64) -> bool) -> Hunt {
    let mut hunt = Hunt { mutation, found: None, runs: 0, time: Duration::ZERO };
    if let Some(seed) = first {
        hunt.try_seed(seed);
    }
    let (mut explorer, before) = (Explorer::new(swarm, 0), hunt.runs);
    while hunt.found.is_none()
        && go_on(hunt.runs - before)
        && let Some((number, seed)) = explorer.begin()
    {
        explorer.end(number, &hunt.try_seed(seed));
    }
    hunt
}

/// Returns the kind of a failure in a word or two: the name of the violation, `Liveness`, or the
/// source location of a panic.
pub fn kind(verdict: &Verdict) -> String {
    let text = match verdict {
        Verdict::Safety(violation) => format!("{violation:?}"),
        Verdict::Panic(message) => {
            let place = message.rsplit_once(" (").map_or("", |(_, place)| place.trim_end_matches(')'));
            let path: Vec<&str> = place.rsplitn(3, '/').take(2).collect();
            return format!("Panic {}", path.into_iter().rev().collect::<Vec<_>>().join("/"));
        }
        other => format!("{other:?}"),
    };
    text.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mutation_is_found_and_the_previous_one_restored() {
        let hunt = hunt(Mutation::QueueUnbounded, None, 1, |runs| runs < 100);
        let found = hunt.found.unwrap();
        assert_eq!(kind(&found.verdict), "QueueTooLong");
        assert_eq!(mutation::active(), None);
        assert_eq!(run_mutated(found.seed, Mutation::QueueUnbounded), found, "equal seeds lead to equal runs");
        assert_eq!(run(found.seed).verdict, Verdict::Clean);
    }

    #[test]
    fn a_good_first_seed_ends_the_search_and_a_stale_one_costs_one_run() {
        let mutation = Mutation::QueueUnbounded;
        let plain = hunt(mutation, None, 1, |runs| runs < 100);
        let good = hunt(mutation, plain.found.as_ref().map(|report| report.seed), 1, |_| false);
        assert_eq!((good.runs, &good.found), (1, &plain.found));
        let stale = (0..).find(|seed| run_mutated(*seed, mutation).verdict == Verdict::Clean);
        let late = hunt(mutation, stale, 1, |runs| runs < plain.runs);
        assert_eq!((late.runs, &late.found), (plain.runs + 1, &plain.found));
    }

    #[test]
    fn kinds_are_short_names() {
        assert_eq!(kind(&Verdict::Liveness("there is no leader".to_owned())), "Liveness");
        assert_eq!(kind(&Verdict::Panic("oh (no) (a/b/c.rs:7)".to_owned())), "Panic b/c.rs:7");
    }
}
