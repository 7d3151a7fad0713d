//! Counts power cuts by where they landed, and recognizes the harm that they must not do.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::{Value, json};

use super::schedule::{Moment, Scope};
use super::setup::Setup;

/// Log messages about damaged, lost or stale data. Nodes go on to repair that from their peers, so
/// clients would never notice.
const HARM: [&str; 8] = [
    " ERROR ",
    "Check the disk",
    "cannot be read",
    "is damaged",
    "is missing",
    "are missing",
    "is stale",
    "its stale store",
];
const HARMLESS: [&str; 2] = [
    // A write that a cut interrupted was never acknowledged.
    "dropped an incomplete or damaged end of the WAL",
    // The supervisor checks whether it asked for that.
    "has been removed from the group",
];

/// Whether a line of a node's log reports something that a power cut must not cause with `sync`.
pub fn reports_harm(line: &str) -> bool {
    let has_any = |phrases: &[&str]| phrases.iter().any(|phrase| line.contains(phrase));
    has_any(&HARM) && !has_any(&HARMLESS)
}

/// The power cuts of a run. Each machine counts, even if several lose power together.
#[derive(Clone, Debug, Default)]
pub struct Cuts {
    by_scope: BTreeMap<Scope, u64>,
    by_moment: BTreeMap<Moment, u64>,
}

impl Cuts {
    /// Records a simultaneous cut, with what each of its nodes was doing.
    pub fn record(&mut self, scope: Scope, landed: &[BTreeSet<Moment>]) {
        *self.by_scope.entry(scope).or_default() += landed.len() as u64;
        for moment in landed.iter().flatten() {
            *self.by_moment.entry(*moment).or_default() += 1;
        }
    }

    /// Number of cuts.
    pub fn total(&self) -> u64 {
        self.by_scope.values().sum()
    }

    /// Lists what is still missing for the cuts that `setup` asks for.
    pub fn missing(&self, setup: &Setup) -> Vec<String> {
        let mut missing = Vec::new();
        if !setup.has_power_cuts() {
            return missing;
        }

        if self.total() < setup.power_cuts {
            missing.push(format!(
                "only {} of {} power cuts happened",
                self.total(),
                setup.power_cuts
            ));
        }
        for scope in Scope::ALL {
            if scope.happens_to(setup) && !self.by_scope.contains_key(&scope) {
                missing.push(format!("no power cut had the scope `{}`", scope.name()));
            }
        }
        for moment in Moment::ALL {
            if moment.happens_to(setup) && !self.by_moment.contains_key(&moment) {
                missing.push(format!("no power cut landed in a {}", moment.name()));
            }
        }
        missing
    }

    /// Returns the counts as a JSON object.
    pub fn to_json(&self) -> Value {
        json!({
            "total": self.total(),
            "scope": BTreeMap::from(self.scopes()),
            "during": BTreeMap::from(self.moments()),
        })
    }

    fn scopes(&self) -> [(&'static str, u64); 3] {
        Scope::ALL.map(|it| (it.name(), self.by_scope.get(&it).copied().unwrap_or(0)))
    }

    fn moments(&self) -> [(&'static str, u64); 4] {
        Moment::ALL.map(|it| (it.name(), self.by_moment.get(&it).copied().unwrap_or(0)))
    }
}

impl fmt::Display for Cuts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |counts: &[(&str, u64)]| {
            let items = counts.iter().map(|(name, count)| format!("{name} {count}"));
            Vec::from_iter(items).join(", ")
        };
        writeln!(f, "power cuts       {} machines", self.total())?;
        writeln!(f, "  scope          {}", list(&self.scopes()))?;
        writeln!(f, "  during         {}", list(&self.moments()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::setup::Overrides;
    use super::*;

    #[test]
    fn a_run_needs_its_number_of_cuts_with_every_scope_and_moment() {
        let mut cuts = Cuts::default();
        assert!(
            cuts.missing(&Setup::draw(1, Overrides::default()))
                .is_empty()
        );

        let overrides = Overrides {
            power_cuts: 6,
            ..Overrides::default()
        };
        let setup = Setup::draw(1, overrides);
        cuts.record(Scope::One, &[[Moment::Checkpoint, Moment::Merge].into()]);
        cuts.record(Scope::Majority, &[[Moment::Recovery].into(), [].into()]);
        assert_eq!(
            cuts.missing(&setup),
            [
                "only 3 of 6 power cuts happened",
                "no power cut had the scope `all`",
                "no power cut landed in a transfer"
            ]
        );
        cuts.record(
            Scope::All,
            &[[Moment::Transfer].into(), [].into(), [].into()],
        );
        assert!(cuts.missing(&setup).is_empty());
    }
}
