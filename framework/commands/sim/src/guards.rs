//! `sim swarm --guards`: counts the runs that trigger each [safety guard](mod@r2p2::guard).

use std::collections::BTreeMap;

use hovercraft_commands::output::{Table, group_digits};
use r2p2::guard::{self, Guard};

#[derive(Debug, Default)]
pub(crate) struct GuardCounts {
    by_name: BTreeMap<&'static str, u64>,
}

impl GuardCounts {
    pub(crate) fn add_run(&mut self) {
        for guard in guard::take_decided() {
            *self.by_name.entry(guard.name()).or_default() += 1;
        }
    }

    fn rarest_first(&self) -> Vec<(&'static Guard, u64)> {
        let count = |guard: &Guard| self.by_name.get(guard.name()).copied().unwrap_or(0);
        let mut guards: Vec<_> = guard::all().map(|guard| (guard, count(guard))).collect();
        guards.sort_by_key(|(guard, count)| (*count, guard.name()));
        guards
    }

    pub(crate) fn table(&self) -> Table {
        let mut table = Table::new(&["guard", "runs", "location"]);
        for (guard, count) in self.rarest_first() {
            table.row([
                guard.name().to_owned(),
                group_digits(count),
                guard.location(),
            ]);
        }
        table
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
            assert_eq!(
                other,
                None,
                "{} is also at {}",
                guard.name(),
                guard.location()
            );
        }
    }
}
