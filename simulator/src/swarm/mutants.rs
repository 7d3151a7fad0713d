//! A test of the swarm itself: each deliberate bug ([`Mutation`]) must make one of its runs fail.

use std::time::Duration;

use hovercraft_core::mutation::{self, Mutation};

use super::{Explorer, Report, Verdict, run};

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
/// A run that also fails without the mutation proves nothing and does not count.
pub fn hunt(mutation: Mutation, swarm: u64, mut go_on: impl FnMut(u64) -> bool) -> Hunt {
    let mut hunt = Hunt { mutation, found: None, runs: 0, time: Duration::ZERO };
    let mut explorer = Explorer::new(swarm, 0);
    while hunt.found.is_none()
        && go_on(hunt.runs)
        && let Some((number, seed)) = explorer.begin()
    {
        let report = run_mutated(seed, mutation);
        explorer.end(number, &report);
        hunt.runs += 1;
        hunt.time += report.time;
        let failed = !matches!(report.verdict, Verdict::Clean | Verdict::Undecided(_));
        if failed && run(seed).verdict == Verdict::Clean {
            hunt.found = Some(report);
        }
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
        let hunt = hunt(Mutation::QueueUnbounded, 1, |runs| runs < 100);
        let found = hunt.found.unwrap();
        assert_eq!(kind(&found.verdict), "QueueTooLong");
        assert_eq!(mutation::active(), None);
        assert_eq!(run_mutated(found.seed, Mutation::QueueUnbounded), found, "equal seeds lead to equal runs");
        assert_eq!(run(found.seed).verdict, Verdict::Clean);
    }

    #[test]
    fn kinds_are_short_names() {
        assert_eq!(kind(&Verdict::Liveness("there is no leader".to_owned())), "Liveness");
        assert_eq!(kind(&Verdict::Panic("oh (no) (a/b/c.rs:7)".to_owned())), "Panic b/c.rs:7");
    }
}
