//! A replay of an archive gives the state that the cluster had at that entry
//! (docs/internals/protocol/archive.md#archive-and-replay).
//!
//! An archive outlives restores and recoveries, so this record does too. It keeps the entries of
//! each cluster apart.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::RangeInclusive;

use hovercraft_core::applier::{Applier, Committed};
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::node::SnapshotMeta;
use hovercraft_core::{ClusterId, LogIndex, Membership, NodeId, Settings, Term, UnixTime};
use r2p2::Instant;

use super::recent::bound;
use super::violation::{Result, Violation};
use super::{same_state, self_check};

/// An entry of one cluster.
type Place = (ClusterId, LogIndex);

/// The state after each entry that any node has executed.
#[derive(Debug, Default)]
pub struct Archived {
    states: BTreeMap<Place, State>,
    memberships: BTreeMap<Place, Membership>,
    settings: BTreeMap<Place, Settings>,
    replaced: BTreeSet<ClusterId>,
    has_damage: bool,
}

#[derive(Debug)]
struct State {
    term: Option<Term>,
    log_time: Instant,
    time: UnixTime,
    is_clock_set: bool,
    /// The state hash for each version of the program that has executed the entry.
    hashes: BTreeMap<u32, u64>,
}

impl Archived {
    /// Records an entry that `applier` has just completed. `is_damaged` says that a fault has
    /// changed its state.
    pub(super) fn applied(
        &mut self,
        entry: &Committed,
        term: Option<Term>,
        applier: &mut Applier,
        is_damaged: bool,
    ) {
        let place = (applier.settings().cluster, entry.index);
        if self.replaced.contains(&place.0) {
            return;
        }
        match entry.entry.kind {
            EntryKind::Membership => self
                .memberships
                .extend(Membership::parse(&entry.body).map(|new| (place, new))),
            EntryKind::Settings => self
                .settings
                .extend(Settings::parse(&entry.body).map(|new| (place, new))),
            _ => {}
        }

        let log_time = applier.sessions().time();
        let clock = applier.apply_report().clock;
        let state = self.states.entry(place).or_insert(State {
            term,
            log_time,
            time: clock.at(log_time),
            is_clock_set: clock.is_set(),
            hashes: BTreeMap::new(),
        });
        state.term = state.term.or(term);
        if is_damaged {
            self.has_damage = true;
        } else {
            state
                .hashes
                .entry(applier.service().version())
                .or_insert_with(|| same_state::hash_of(applier));
        }
        bound(&mut self.states);
    }

    /// Ends the record of `cluster`. Its successor executes a few entries before its state names
    /// its own id, and those are not part of either history.
    pub(super) fn replace(&mut self, cluster: ClusterId) {
        self.replaced.insert(cluster);
    }

    /// Returns whether a fault has damaged the state of any replica. It can spread to bases and
    /// hashes.
    pub(crate) fn has_damage(&self) -> bool {
        self.has_damage
    }

    /// Returns the time of day of an entry, or `None` if no node has executed it.
    pub(crate) fn time(&self, cluster: ClusterId, index: LogIndex) -> Option<UnixTime> {
        self.states.get(&(cluster, index)).map(|state| state.time)
    }

    /// Returns whether the cluster had agreed on a time of day when it executed an entry.
    pub(crate) fn has_time_of_day(&self, cluster: ClusterId, index: LogIndex) -> bool {
        self.states
            .get(&(cluster, index))
            .is_some_and(|state| state.is_clock_set)
    }

    /// Returns whether the time of day has ever gone back in `cluster`.
    pub(crate) fn has_gone_back(&self, cluster: ClusterId) -> bool {
        !self
            .states
            .range(up_to(cluster, LogIndex::MAX))
            .map(|(_, state)| state.time)
            .is_sorted()
    }

    /// Returns whether a program with this `version` has executed an entry.
    pub(crate) fn was_executed_by(
        &self,
        cluster: ClusterId,
        index: LogIndex,
        version: u32,
    ) -> bool {
        self.states
            .get(&(cluster, index))
            .is_some_and(|state| state.hashes.contains_key(&version))
    }

    /// Checks a backup of `cluster` that has the metadata `meta`, and that `applier` has loaded.
    pub(super) fn loaded(
        &self,
        cluster: ClusterId,
        meta: &SnapshotMeta,
        applier: &mut Applier,
        is_damaged: bool,
    ) -> Result {
        let index = meta.index;
        let Some(state) = self.states.get(&(cluster, index)) else {
            return Err(Violation::ArchiveFails {
                what: format!("no node has executed entry {index} of {cluster}"),
            });
        };
        self_check::applier(NodeId(1), applier)?;

        compare(index, "cluster", &meta.settings.cluster, Some(&cluster))?;
        compare(index, "term", &meta.term, state.term.as_ref())?;
        compare(index, "log time", &meta.log_time, Some(&state.log_time))?;
        compare(
            index,
            "time of day",
            &applier.apply_report().clock.at(meta.log_time),
            Some(&state.time),
        )?;
        compare(
            index,
            "membership",
            &meta.membership,
            latest(&self.memberships, cluster, index),
        )?;
        compare(
            index,
            "settings",
            &meta.settings,
            latest(&self.settings, cluster, index),
        )?;

        let hash = state
            .hashes
            .get(&applier.service().version())
            .filter(|_| !is_damaged);
        compare(index, "state hash", &same_state::hash_of(applier), hash)
    }
}

fn up_to(cluster: ClusterId, index: LogIndex) -> RangeInclusive<Place> {
    (cluster, 0)..=(cluster, index)
}

/// Returns the value that is active after the entry `index`, unless it is older than the cluster.
fn latest<T>(changes: &BTreeMap<Place, T>, cluster: ClusterId, index: LogIndex) -> Option<&T> {
    changes
        .range(up_to(cluster, index))
        .next_back()
        .map(|(_, value)| value)
}

fn compare<T: PartialEq + Debug>(
    index: LogIndex,
    name: &str,
    found: &T,
    recorded: Option<&T>,
) -> Result {
    match recorded {
        Some(recorded) if recorded != found => Err(Violation::ArchiveFails {
            what: format!(
                "a replay to entry {index} has the {name} {found:?} instead of {recorded:?}"
            ),
        }),
        _ => Ok(()),
    }
}
