//! Chooses the seeds of a swarm so that rare situations are tested more often.
//!
//! Up to half of all runs are variations of earlier seeds that reached a rare situation. Runs
//! execute in parallel and may finish in any order, so the explorer evaluates their results in the
//! order they were planned, and bases each new seed only on much earlier runs. A swarm therefore
//! uses the same seeds on any number of threads.

use std::collections::{BTreeMap, VecDeque};

use rand::seq::IndexedRandom;

use crate::streams::stream;
use crate::swarm::report::Report;
use crate::swarm::seeds::{PARENT_MASK, VARIATIONS, seed_of, variation};

/// Bounds on the number of runs in flight. The limit grows as runs finish, to use more CPUs.
const IN_FLIGHT_MIN: u64 = 24;
const IN_FLIGHT_MAX: u64 = 1024;

/// A coverage target: a nonzero counter, and whether it reached [`FREQUENT_COUNT`].
type Situation = (&'static str, bool);
/// A single threshold, because more would only favor long runs.
const FREQUENT_COUNT: u64 = 16;

/// A run that the [`Explorer`] has picked a seed for.
#[derive(Clone, Copy, Debug)]
pub struct PlannedRun {
    /// The run's number within the swarm.
    pub number: u64,
    /// The seed to run.
    pub seed: u64,
}

/// Picks the seeds of a swarm.
#[derive(Debug)]
pub struct Explorer {
    swarm: u64,
    first: u64,
    ready: VecDeque<PlannedRun>,
    next_to_plan: u64,
    next_to_evaluate: u64,
    ended: BTreeMap<u64, Finished>,
    reached: BTreeMap<Situation, Reached>,
    variation_counts: BTreeMap<u64, u64>,
}

#[derive(Debug)]
struct Finished {
    parent: Parent,
    situations: Vec<Situation>,
}

#[derive(Debug)]
struct Reached {
    /// Runs that reached the situation, plus variations planned for it.
    runs: u64,
    /// The cheapest seed to vary that reaches the situation.
    parent: Parent,
}

#[derive(Clone, Copy, Debug)]
struct Parent {
    seed: u64,
    datagrams: u64,
}

impl Parent {
    fn variation_cost(self, varied: &BTreeMap<u64, u64>) -> u64 {
        (self.datagrams + 1_000) * (2 + varied.get(&self.seed).unwrap_or(&0))
    }
}

impl Explorer {
    /// Creates an explorer for `swarm`, starting at run number `first`.
    pub fn new(swarm: u64, first: u64) -> Self {
        let mut explorer = Self {
            swarm,
            first,
            ready: VecDeque::new(),
            next_to_plan: first,
            next_to_evaluate: first,
            ended: BTreeMap::new(),
            reached: BTreeMap::new(),
            variation_counts: BTreeMap::new(),
        };
        explorer.plan();
        explorer
    }

    /// Returns the next run, or `None` if an earlier run must finish first.
    pub fn begin(&mut self) -> Option<PlannedRun> {
        self.ready.pop_front()
    }

    /// Records the report of run `number`, and plans further runs.
    pub fn end(&mut self, number: u64, report: &Report) {
        let situations = report
            .tally
            .iter()
            .filter(|(_, count)| **count > 0)
            .map(|(name, count)| (*name, *count >= FREQUENT_COUNT))
            .collect();
        let kept = Parent {
            seed: report.seed & PARENT_MASK,
            datagrams: report.delivered,
        };
        self.ended.insert(
            number,
            Finished {
                parent: kept,
                situations,
            },
        );

        while let Some(Finished {
            parent: kept,
            situations,
        }) = self.ended.remove(&self.next_to_evaluate)
        {
            for situation in situations {
                let reached = self.reached.entry(situation).or_insert(Reached {
                    runs: 0,
                    parent: kept,
                });
                reached.runs += 1;
                if kept.variation_cost(&self.variation_counts)
                    < reached.parent.variation_cost(&self.variation_counts)
                {
                    reached.parent = kept;
                }
            }
            self.next_to_evaluate += 1;
            self.plan();
        }
    }

    /// Picks seeds until the limit on runs in flight is reached.
    fn plan(&mut self) {
        let ahead = (IN_FLIGHT_MIN + (self.next_to_evaluate - self.first) / 4).min(IN_FLIGHT_MAX);
        while self.next_to_plan < self.next_to_evaluate + ahead {
            let number = self.next_to_plan;
            let varied = if number % 2 == 1 {
                self.vary(number)
            } else {
                None
            };
            let seed = varied.unwrap_or(seed_of(self.swarm, number) & PARENT_MASK);
            self.ready.push_back(PlannedRun { number, seed });
            self.next_to_plan += 1;
        }
    }

    /// Varies a seed that reached a rare situation, one that at most a tenth of all runs reach.
    fn vary(&mut self, number: u64) -> Option<u64> {
        let evaluated_runs = self.next_to_evaluate - self.first;
        let mut rare = Vec::new();
        for (situation, reached) in &self.reached {
            if reached.runs * 10 <= evaluated_runs {
                // The large numerator keeps the integer weights precise.
                let weight: u64 = (1 << 50)
                    / reached.runs
                    / reached.parent.variation_cost(&self.variation_counts);
                rare.push((*situation, weight));
            }
        }

        let mut rng = stream(self.swarm, "situation", number);
        let (situation, _) = rare.choose_weighted(&mut rng, |(_, weight)| *weight).ok()?;

        let reached = self.reached.get_mut(situation)?;
        reached.runs += 1;
        let varied = self
            .variation_counts
            .entry(reached.parent.seed)
            .or_default();
        *varied += 1;
        if *varied >= VARIATIONS {
            return None;
        }
        Some(variation(reached.parent.seed, *varied))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::swarm::options::Options;
    use crate::swarm::verdict::Verdict;

    /// Returns the seeds of a swarm in which only run 2 reaches a rare situation. Runs start in
    /// groups of `at_once` and finish in reverse order.
    fn seeds(at_once: usize) -> Vec<u64> {
        let mut report = Report::of(&Options::generate(1), Verdict::Clean);
        let mut explorer = Explorer::new(1, 0);
        let mut seeds = Vec::new();
        while seeds.len() < 200 {
            let runs: Vec<_> = (0..at_once).map(|_| explorer.begin().unwrap()).collect();
            seeds.extend(runs.iter().map(|run| run.seed));
            for PlannedRun { number, seed } in runs.into_iter().rev() {
                report.seed = seed;
                report.tally = [("common", 1), ("rare", u64::from(number == 2))].into();
                explorer.end(number, &report);
            }
        }
        seeds
    }

    #[test]
    fn the_seed_with_a_rare_situation_is_varied_and_no_run_is_repeated() {
        let seeds = seeds(1);
        let parents: Vec<u64> = seeds
            .iter()
            .filter(|seed| **seed > PARENT_MASK)
            .map(|seed| seed & PARENT_MASK)
            .collect();
        assert!(
            parents.len() >= 10 && parents.iter().all(|parent| *parent == seeds[2]),
            "{parents:?}"
        );
        assert_eq!(BTreeSet::from_iter(&seeds).len(), seeds.len());
    }

    #[test]
    fn the_seeds_do_not_depend_on_the_order_in_which_runs_end() {
        assert_eq!(seeds(1), seeds(20));
    }
}
