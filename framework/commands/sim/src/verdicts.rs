//! Counts how the runs of a swarm ended, and groups their failures by cause.
//!
//! See docs/internals/simulation.md#two-verdicts.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use hovercraft_commands::output::{EXIT_FAILED, group_digits, pluralize};
use serde::{Deserialize, Serialize};
use simulator::swarm::Verdict;

use crate::report::{EXIT_BOUND, EXIT_UNDECIDED};

/// With fresh seeds, one in this many runs may miss a bound.
const RUNS_PER_MISS: u64 = 1_000;

/// Runs with further causes, or further seeds of a cause, are only counted.
const CAUSES_MAX: usize = 1_000;
const SEEDS_MAX: usize = 100;

const SEEDS_SHOWN: usize = 3;

/// The runs that weren't clean.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Verdicts {
    /// Runs that failed the first verdict, on safety and recovery.
    failed: u64,
    /// Runs that passed the first verdict, but missed a bound.
    missed_bounds: u64,
    undecided: u64,
    /// Keyed by the verdict's name and cause.
    causes: BTreeMap<String, Cause>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Cause {
    runs: u64,
    /// The full verdict of the first run.
    example: String,
    seeds: Vec<u64>,
}

impl Verdicts {
    pub(crate) fn failed(&self) -> u64 {
        self.failed
    }

    pub(crate) fn missed_bounds(&self) -> u64 {
        self.missed_bounds
    }

    pub(crate) fn add(&mut self, seed: u64, verdict: &Verdict) {
        let count = match verdict {
            Verdict::Clean => return,
            Verdict::Safety(_) | Verdict::Liveness(_) | Verdict::Panic(_) => &mut self.failed,
            Verdict::MissedBound(_) => &mut self.missed_bounds,
            Verdict::Undecided(_) => &mut self.undecided,
        };
        let name = format!("{}: {}", verdict.name(), verdict.cause());
        let known = self.causes.get(&name);
        // A resumed swarm may repeat runs that had finished out of order.
        if known.is_some_and(|cause| cause.seeds.contains(&seed)) {
            return;
        }

        *count += 1;
        if known.is_none() && self.causes.len() == CAUSES_MAX {
            return;
        }
        let cause = self.causes.entry(name).or_insert_with(|| Cause {
            runs: 0,
            example: verdict.to_string(),
            seeds: Vec::new(),
        });
        cause.runs += 1;
        if cause.seeds.len() < SEEDS_MAX {
            cause.seeds.push(seed);
        }
    }

    /// Returns the exit code of a swarm of `runs` runs that may miss bounds at a low rate.
    pub(crate) fn exit_code(&self, runs: u64) -> u8 {
        if self.failed > 0 {
            EXIT_FAILED
        } else if self.misses_too_often(runs) {
            EXIT_BOUND
        } else if self.undecided > 0 {
            EXIT_UNDECIDED
        } else {
            0
        }
    }

    fn misses_too_often(&self, runs: u64) -> bool {
        // However short the swarm, a single miss doesn't show that the rate is too high.
        self.missed_bounds > (runs / RUNS_PER_MISS).max(1)
    }

    /// Describes each cause, the most frequent first, with the commands that `replay` a few seeds.
    pub(crate) fn describe_causes(&self, replay: impl Fn(u64) -> String) -> Vec<String> {
        let mut causes: Vec<_> = self.causes.iter().collect();
        causes.sort_by_key(|(_, cause)| Reverse(cause.runs));

        let describe = |(name, cause): (&String, &Cause)| {
            let example = cause.example.lines().next().unwrap_or_default();
            let mut text = format!(
                "{}, {name}\n  first: {example}",
                pluralize(cause.runs, "run")
            );
            for seed in cause.seeds.iter().take(SEEDS_SHOWN) {
                text += "\n  ";
                text += &replay(*seed);
            }
            text
        };
        causes.into_iter().map(describe).collect()
    }

    pub(crate) fn describe_first_verdict(&self, runs: u64) -> String {
        let mut text = format!(
            "safety and recovery: failed in {}",
            share(self.failed, runs)
        );
        if self.undecided > 0 {
            text += &format!(", undecided in {}", group_digits(self.undecided));
        }
        text
    }

    pub(crate) fn describe_second_verdict(&self, runs: u64) -> String {
        let mut text = format!(
            "bounds on speed and traffic: missed in {}",
            share(self.missed_bounds, runs)
        );
        if self.misses_too_often(runs) {
            text += &format!(", but the limit is 1 in {}", group_digits(RUNS_PER_MISS));
        }
        text
    }
}

fn share(count: u64, runs: u64) -> String {
    let share = format!("{} of {} runs", group_digits(count), group_digits(runs));
    match runs.checked_div(count) {
        Some(rate) => format!("{share} (1 in {})", group_digits(rate)),
        None => share,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn late(seed: u64) -> Verdict {
        Verdict::MissedBound(format!("after 20s, {seed} operations have not ended"))
    }

    fn with_misses(count: u64) -> Verdicts {
        let mut verdicts = Verdicts::default();
        for seed in 0..count {
            verdicts.add(seed, &late(seed));
        }
        verdicts
    }

    #[test]
    fn bounds_may_be_missed_in_one_of_a_thousand_runs() {
        assert_eq!(with_misses(100).exit_code(100_000), 0);
        assert_eq!(with_misses(101).exit_code(100_000), EXIT_BOUND);
        assert_eq!(with_misses(1).exit_code(10), 0);
        assert_eq!(with_misses(2).exit_code(1_999), EXIT_BOUND);
        assert_eq!(
            with_misses(200).describe_second_verdict(100_000),
            "bounds on speed and traffic: missed in 200 of 100,000 runs (1 in 500), but the limit \
             is 1 in 1,000"
        );
    }

    #[test]
    fn a_single_stall_fails_any_swarm() {
        let mut verdicts = Verdicts::default();
        verdicts.add(1, &Verdict::Liveness("there is no leader".to_owned()));
        assert_eq!(verdicts.exit_code(100_000), EXIT_FAILED);
        assert_eq!(
            verdicts.describe_first_verdict(100_000),
            "safety and recovery: failed in 1 of 100,000 runs (1 in 100,000)"
        );
    }

    #[test]
    fn runs_are_grouped_by_cause_and_counted_once() {
        let mut verdicts = with_misses(4);
        verdicts.add(2, &late(2));
        verdicts.add(8, &Verdict::Clean);
        verdicts.add(9, &Verdict::Panic("oh no (a.rs:7)".to_owned()));
        assert_eq!(
            verdicts.describe_causes(|seed| format!("replay {seed}")),
            [
                "4 runs, bound: after #, # operations have not ended\n  first: missed bound: after \
                 20s, 0 operations have not ended\n  replay 0\n  replay 1\n  replay 2",
                "1 run, panic: a.rs:7\n  first: panic: oh no (a.rs:7)\n  replay 9"
            ]
        );
    }

    #[test]
    fn causes_and_seeds_beyond_the_limits_are_only_counted() {
        let mut verdicts = with_misses(SEEDS_MAX as u64 + 1);
        for line in 0..CAUSES_MAX as u64 {
            verdicts.add(line, &Verdict::Panic(format!("oh no (a.rs:{line})")));
        }
        assert_eq!(verdicts.failed, CAUSES_MAX as u64);
        assert_eq!(verdicts.causes.len(), CAUSES_MAX);

        let late = verdicts
            .causes
            .values()
            .next()
            .expect("`bound` sorts first");
        assert_eq!(
            (late.runs, late.seeds.len()),
            (SEEDS_MAX as u64 + 1, SEEDS_MAX)
        );
    }
}
