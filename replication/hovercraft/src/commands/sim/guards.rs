//! `sim swarm --guards`: counts the runs in which each [safety guard](r2p2::guard) decides.

use std::collections::BTreeMap;

use hovercraft_program::output::{Table, grouped};
use r2p2::guard::{self, Guard};

/// A guard must decide in one of this many runs on average, unless it names a scenario.
const RUNS_PER_DECISION: u64 = 1000;

/// The number of runs in which each guard has decided.
#[derive(Debug, Default)]
pub(super) struct GuardCounts {
    runs: u64,
    by_name: BTreeMap<&'static str, u64>,
}

impl GuardCounts {
    /// Adds the run that this thread has just finished.
    pub(super) fn add_run(&mut self) {
        self.runs += 1;
        for guard in guard::take_decided() {
            *self.by_name.entry(guard.name()).or_default() += 1;
        }
    }

    /// Returns all guards with their counts, rarest first.
    fn rarest_first(&self) -> Vec<(&'static Guard, u64)> {
        let count = |guard: &Guard| self.by_name.get(guard.name()).copied().unwrap_or(0);
        let mut guards: Vec<_> = guard::all().map(|guard| (guard, count(guard))).collect();
        guards.sort_by_key(|(guard, count)| (*count, guard.name()));
        guards
    }

    pub(super) fn table(&self) -> Table {
        let mut table = Table::new(&["guard", "runs", "location", "scenario"]);
        for (guard, count) in self.rarest_first() {
            let scenario = guard.scenario().unwrap_or_default();
            table.row([guard.name().to_owned(), grouped(count), guard.location(), scenario.to_owned()]);
        }
        table
    }

    /// Describes the guards that have decided too rarely, if there are any.
    pub(super) fn shortfall(&self) -> Option<String> {
        let required = self.runs.div_ceil(RUNS_PER_DECISION);
        let is_rare = |(guard, count): &(&Guard, u64)| *count < required && guard.scenario().is_none();
        let rare: Vec<_> = self.rarest_first().into_iter().filter(is_rare).map(|(guard, _)| guard.name()).collect();
        if rare.is_empty() {
            return None;
        }
        Some(format!(
            "these guards decided in fewer than {required} of {} runs: {}. Generate the fault that each one \
             prevents, or name its scenario (docs/simulation/coverage.md)",
            grouped(self.runs),
            rare.join(", ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique() {
        let mut locations = BTreeMap::new();
        for guard in guard::all() {
            let other = locations.insert(guard.name(), guard.location());
            assert_eq!(other, None, "{} is also at {}", guard.name(), guard.location());
        }
    }

    #[test]
    fn a_guard_must_decide_once_in_a_thousand_runs() {
        let mut counts = GuardCounts { runs: 5000, by_name: guard::all().map(|guard| (guard.name(), 5)).collect() };
        assert_eq!(counts.shortfall(), None);

        let guard = guard::all().find(|guard| guard.scenario().is_none()).expect("the cores have guards");
        counts.by_name.insert(guard.name(), 4);
        assert!(counts.shortfall().is_some_and(|text| text.contains(guard.name())));
    }
}
