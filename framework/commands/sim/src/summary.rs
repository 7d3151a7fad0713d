use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_commands::output::{Table, group_digits};
use serde::Serialize;
use serde_json::{Value, json};
use simulator::check::Exercised;
use simulator::flight::KINDS;
use simulator::swarm::Report;
use simulator::swarm::search::coverage::STATES;

use crate::report;
use crate::verdicts::Verdicts;

#[derive(Debug, Default)]
pub(crate) struct Summary {
    pub(crate) runs: u64,
    pub(crate) verdicts: Verdicts,
    pub(crate) delivered: u64,
    operations: u64,
    answered: u64,
    pub(crate) virtual_time: Duration,
    modes: BTreeMap<&'static str, u64>,
    faults: BTreeMap<&'static str, Count>,
    /// For each kind of message, how often it met each of the [`FATES`].
    messages: BTreeMap<&'static str, [Count; 5]>,
    tally: BTreeMap<&'static str, Count>,
    /// How long clients went without replies after each leader failure.
    failovers: Vec<Duration>,
    /// Seeds of runs whose history was too complex to check.
    pub(crate) undecided: Vec<u64>,
    pub(crate) exercised: Exercised,
    #[cfg(feature = "mutations")]
    pub(crate) guards: crate::guards::GuardCounts,
}

pub(crate) struct Failovers {
    pub(crate) count: usize,
    pub(crate) percentiles: [(&'static str, Duration); 4],
}

/// A total, and the number of runs that contributed to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
struct Count {
    #[serde(rename = "count")]
    sum: u64,
    runs: u64,
}

impl Count {
    fn add(&mut self, count: u64) {
        self.sum += count;
        if count > 0 {
            self.runs += 1;
        }
    }

    /// Zero is shown as "never", so that it stands out.
    fn cells(self) -> [String; 2] {
        if self.sum == 0 {
            ["never".to_owned(), String::new()]
        } else {
            [group_digits(self.sum), group_digits(self.runs)]
        }
    }
}

const FATES: [&str; 5] = ["delivered", "reordered", "lost", "duplicated", "corrupted"];

impl Summary {
    /// Adds the run that just finished on this thread.
    pub(crate) fn add(&mut self, report: &Report) {
        #[cfg(feature = "mutations")]
        self.guards.add_run();

        self.runs += 1;
        self.verdicts.add(report.seed, &report.verdict);
        self.delivered += report.delivered;
        self.operations += report.operations;
        self.answered += report.answered;
        self.virtual_time += report.time;
        self.exercised.merge(&report.exercised);
        self.failovers.extend(&report.failovers);
        *self.modes.entry(report.mode.name()).or_default() += 1;

        for (name, count) in report::injected_faults(report) {
            self.faults.entry(name).or_default().add(count);
        }
        for (kind, fates) in report.traffic.iter() {
            let counts = self.messages.entry(kind).or_default();
            let fates = [
                fates.delivered,
                fates.reordered,
                fates.lost,
                fates.duplicated,
                fates.corrupted,
            ];
            for (count, fate) in counts.iter_mut().zip(fates) {
                count.add(fate);
            }
        }
        for (&name, &count) in &report.tally {
            self.tally.entry(name).or_default().add(count);
        }
    }

    pub(crate) fn failovers(&self) -> Option<Failovers> {
        let mut gaps = self.failovers.clone();
        gaps.sort_unstable();
        let last = gaps.len().checked_sub(1)?;

        let percentiles = [("p50", 50), ("p90", 90), ("p99", 99), ("longest", 100)];
        Some(Failovers {
            count: gaps.len(),
            percentiles: percentiles.map(|(name, percent)| (name, gaps[last * percent / 100])),
        })
    }

    /// Returns the coverage tables: injected faults, message fates and reached states.
    pub(crate) fn tables(&self) -> [Table; 3] {
        let mut faults = Table::new(&["injected fault", "total", "runs"]);
        for (name, count) in &self.faults {
            faults.row([(*name).to_owned()].into_iter().chain(count.cells()));
        }

        let mut messages = Table::new(&[&["message"], &FATES[..], &["runs"]].concat());
        for (kind, _) in KINDS {
            let [delivered, other_fates @ ..] =
                self.messages.get(kind).copied().unwrap_or_default();
            let [delivered, runs] = delivered.cells();

            let mut row = vec![kind.to_owned(), delivered];
            row.extend(other_fates.map(|count| count.cells()[0].clone()));
            row.push(runs);
            messages.row(row);
        }

        let mut states = Table::new(&["reached state", "total", "runs"]);
        for (mode, runs) in &self.modes {
            states.row([format!("mode {mode}"), String::new(), group_digits(*runs)]);
        }
        for (name, counter) in STATES {
            let count = self.tally.get(counter).copied().unwrap_or_default();
            states.row([(*name).to_owned()].into_iter().chain(count.cells()));
        }

        [faults, messages, states]
    }

    pub(crate) fn to_json(&self, swarm_seed: u64) -> Value {
        let by_fate =
            |counts: [Count; 5]| FATES.into_iter().zip(counts).collect::<BTreeMap<_, _>>();
        let messages: BTreeMap<_, _> = self
            .messages
            .iter()
            .map(|(kind, counts)| (kind, by_fate(*counts)))
            .collect();

        let failovers = self.failovers().map(|failovers| {
            let micros = failovers
                .percentiles
                .map(|(name, gap)| (name, gap.as_micros()));
            json!({ "count": failovers.count, "micros": BTreeMap::from(micros) })
        });
        json!({
            "seed": swarm_seed,
            "runs": self.runs,
            "modes": self.modes,
            "delivered": self.delivered,
            "operations": self.operations,
            "answered": self.answered,
            "virtual_seconds": self.virtual_time.as_secs_f64(),
            "failovers": failovers,
            "faults": self.faults,
            "messages": messages,
            "counters": self.tally,
            "never_ran": self.exercised.never_ran(),
            "never_succeeded": self.exercised.never_succeeded(),
            "undecided": self.undecided,
            "verdicts": self.verdicts,
        })
    }
}

#[cfg(test)]
mod tests {
    use simulator::swarm;

    use super::*;

    #[test]
    fn totals_include_every_run() {
        let seed = (0..)
            .map(|number| swarm::seed_of(1, number))
            .find(|seed| swarm::Options::generate(*seed).cluster.nodes >= 3);
        let report = crate::target::registers().run(&swarm::Case::of(
            seed.expect("some seed draws three nodes or more"),
        ));

        let mut summary = Summary::default();
        summary.add(&report);
        summary.add(&report);
        assert_eq!((summary.runs, summary.delivered), (2, 2 * report.delivered));
        assert_eq!(summary.faults.len(), report::injected_faults(&report).len());

        let [_, messages, states] = summary.tables().map(|table| table.to_string());
        assert!(
            messages
                .lines()
                .any(|line| line.starts_with("feedback") && line.contains("never")),
            "{messages}"
        );
        assert_eq!(messages.lines().count(), 1 + KINDS.len());
        assert_eq!(states.lines().count(), 1 + 1 + STATES.len());

        let json = summary.to_json(1);
        assert_eq!(json["messages"]["append"]["delivered"]["runs"], 2);
        assert_eq!(
            json["counters"]["writes_applied"]["count"],
            2 * report.tally["writes_applied"]
        );
    }
}
