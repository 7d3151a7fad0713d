//! Choice of the seeds of a swarm, guided by coverage.
//!
//! A *situation* is a coverage target: one of the event counters of a run has counted a few times,
//! or often. The explorer keeps a seed for each situation that a run has reached. Up to every
//! second run is a variation of such a seed, and rare situations and short runs are preferred. All
//! other runs have new seeds.
//!
//! A seed depends only on the reports of runs well before it, which are evaluated in the order of
//! their numbers. So a swarm has the same runs on any number of threads.

use std::collections::{BTreeMap, VecDeque};

use rand::seq::IndexedRandom;

use crate::streams::stream;
use crate::swarm::report::Report;
use crate::swarm::seeds::{PARENT, VARIATIONS, seed_of, variation};

/// Initial limit on the runs that may be in progress at once. The limit grows with the number of
/// finished runs, to use many processors.
const AHEAD_MIN: u64 = 24;
/// Upper bound on the number of runs that may be in progress at once.
const AHEAD_MAX: u64 = 1024;

/// A coverage target: the name of a counter that is not 0, and whether it has reached [`OFTEN`].
type Situation = (&'static str, bool);
/// Count from which a counter is a separate coverage target ("often" instead of "a few times").
/// More thresholds would only favour long runs.
const OFTEN: u64 = 16;

/// Chooses the seeds of a swarm: new ones, and variations of those that have reached rare
/// situations.
#[derive(Debug)]
pub struct Explorer {
    swarm: u64,
    first: u64,
    /// Runs that may begin, with number and seed.
    ready: VecDeque<(u64, u64)>,
    /// Number of the first run that has no seed yet.
    planned: u64,
    /// Number of the first run whose report has not been evaluated yet. Reports are evaluated in
    /// the order of their numbers.
    counted: u64,
    /// Finished runs that wait until the reports of all earlier runs are evaluated, by number, with
    /// the situations that each has reached.
    ended: BTreeMap<u64, (Kept, Vec<Situation>)>,
    reached: BTreeMap<Situation, Reached>,
    /// Number of variations of each kept seed so far.
    varied: BTreeMap<u64, u64>,
}

#[derive(Debug)]
struct Reached {
    /// Number of runs that have reached this situation, plus the variations that were planned to
    /// reach it.
    runs: u64,
    /// The run that has reached this situation and is cheapest to vary; see `Kept::price`.
    kept: Kept,
}

/// A run that is kept for variation: its parent seed, and its number of delivered datagrams as a
/// measure of its cost.
#[derive(Clone, Copy, Debug)]
struct Kept {
    seed: u64,
    datagrams: u64,
}

impl Kept {
    /// Returns the cost of varying this seed once more. It grows with the run's datagrams, and with
    /// the number of variations so far.
    fn price(self, varied: &BTreeMap<u64, u64>) -> u64 {
        (self.datagrams + 1_000) * (2 + varied.get(&self.seed).unwrap_or(&0))
    }
}

impl Explorer {
    /// Creates the explorer of a swarm that begins with the run of number `first`.
    pub fn new(swarm: u64, first: u64) -> Self {
        let (ready, ended, reached, varied) = Default::default();
        let mut explorer = Self {
            swarm,
            first,
            ready,
            planned: first,
            counted: first,
            ended,
            reached,
            varied,
        };
        explorer.plan();
        explorer
    }

    /// Returns number and seed of the next run, or `None` if an earlier run must end first.
    pub fn begin(&mut self) -> Option<(u64, u64)> {
        self.ready.pop_front()
    }

    /// Records the report of the finished run `number`, and plans further runs.
    pub fn end(&mut self, number: u64, report: &Report) {
        let situations = report
            .tally
            .iter()
            .filter(|(_, count)| **count > 0)
            .map(|(name, count)| (*name, *count >= OFTEN));
        self.ended.insert(
            number,
            (
                Kept {
                    seed: report.seed & PARENT,
                    datagrams: report.delivered,
                },
                situations.collect(),
            ),
        );
        while let Some((kept, situations)) = self.ended.remove(&self.counted) {
            for situation in situations {
                let reached = self
                    .reached
                    .entry(situation)
                    .or_insert(Reached { runs: 0, kept });
                reached.runs += 1;
                if kept.price(&self.varied) < reached.kept.price(&self.varied) {
                    reached.kept = kept;
                }
            }
            self.counted += 1;
            self.plan();
        }
    }

    fn plan(&mut self) {
        let ahead = (AHEAD_MIN + (self.counted - self.first) / 4).min(AHEAD_MAX);
        while self.planned < self.counted + ahead {
            let number = self.planned;
            let varied = if number % 2 == 1 {
                self.vary(number)
            } else {
                None
            };
            self.ready.push_back((
                number,
                varied.unwrap_or(seed_of(self.swarm, number) & PARENT),
            ));
            self.planned += 1;
        }
    }

    /// Returns a new variation of a seed that has reached a rare situation.
    fn vary(&mut self, number: u64) -> Option<u64> {
        let known = self.counted - self.first;
        let rare = self
            .reached
            .iter()
            .filter(|(_, reached)| reached.runs * 10 <= known);
        let weight =
            |reached: &Reached| (1 << 50) / reached.runs / reached.kept.price(&self.varied);
        let rare: Vec<(_, u64)> = rare
            .map(|(situation, reached)| (*situation, weight(reached)))
            .collect();
        let (situation, _) = rare
            .choose_weighted(&mut stream(self.swarm, "situation", number), |rare| rare.1)
            .ok()?;
        let reached = self.reached.get_mut(situation)?;
        reached.runs += 1;
        let varied = self.varied.entry(reached.kept.seed).or_default();
        *varied += 1;
        (*varied < VARIATIONS).then(|| variation(reached.kept.seed, *varied))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::swarm::options::Options;
    use crate::swarm::verdict::Verdict;

    /// Returns the seeds of a swarm in which only run 2 reaches some situation. So many runs are
    /// under way at once, and end in reverse order.
    fn seeds(at_once: usize) -> Vec<u64> {
        let mut report = Report::of(&Options::draw(1), Verdict::Clean);
        let mut explorer = Explorer::new(1, 0);
        let mut seeds = Vec::new();
        while seeds.len() < 200 {
            let runs: Vec<_> = (0..at_once).map(|_| explorer.begin().unwrap()).collect();
            seeds.extend(runs.iter().map(|(_, seed)| seed));
            for (number, seed) in runs.into_iter().rev() {
                (report.seed, report.tally) = (
                    seed,
                    [("common", 1), ("rare", u64::from(number == 2))].into(),
                );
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
            .filter(|seed| **seed > PARENT)
            .map(|seed| seed & PARENT)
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
