//! Replaying an archive up to an entry reproduces the cluster's state at that entry.
//!
//! The recorded states are keyed by cluster because, like an archive, they outlive restores and
//! recoveries. See docs/internals/protocol/archive.md#archive-and-replay.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::RangeInclusive;

use hovercraft_core::applier::{Applier, Committed};
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::node::SnapshotMeta;
use hovercraft_core::{ClusterId, LogIndex, Membership, NodeId, Settings, Term, UnixTime};
use r2p2::Instant;

use super::recent::trim_history;
use super::violation::{Result, Violation};
use super::{same_state, self_check};

type ClusterIndex = (ClusterId, LogIndex);

/// The state after each executed entry.
#[derive(Debug, Default)]
pub struct Archived {
    states: BTreeMap<ClusterIndex, State>,
    memberships: BTreeMap<ClusterIndex, Membership>,
    settings: BTreeMap<ClusterIndex, Settings>,
    replaced: BTreeSet<ClusterId>,
    has_damage: bool,
}

#[derive(Debug)]
struct State {
    term: Option<Term>,
    log_time: Instant,
    time: UnixTime,
    is_clock_set: bool,
    /// The state hash computed by each build version that executed the entry.
    hashes: BTreeMap<u32, u64>,
}

impl Archived {
    /// `is_damaged` means that an injected fault has corrupted the state, so its hash is left out.
    pub(super) fn record_applied(
        &mut self,
        operation: &Committed,
        term: Option<Term>,
        applier: &mut Applier,
        is_damaged: bool,
    ) {
        let cluster = applier.settings().cluster;
        if self.replaced.contains(&cluster) {
            return;
        }

        let key = (cluster, operation.index);
        match operation.entry.kind {
            EntryKind::Membership => {
                if let Some(membership) = Membership::parse(&operation.body) {
                    self.memberships.insert(key, membership);
                }
            }
            EntryKind::Settings => {
                if let Some(settings) = Settings::parse(&operation.body) {
                    self.settings.insert(key, settings);
                }
            }
            _ => {}
        }

        let log_time = applier.sessions().time();
        let clock = applier.apply_report().clock;
        let state = self.states.entry(key).or_insert(State {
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
        trim_history(&mut self.states);
    }

    /// Stops recording `cluster`, because its successor executes a few entries under the old id
    /// that belong to neither history.
    pub(super) fn mark_replaced(&mut self, cluster: ClusterId) {
        self.replaced.insert(cluster);
    }

    /// Returns whether a fault has corrupted any replica. The damage can spread to bases and
    /// hashes.
    pub(crate) fn has_damage(&self) -> bool {
        self.has_damage
    }

    pub(crate) fn time_of_day(&self, cluster: ClusterId, index: LogIndex) -> Option<UnixTime> {
        self.states.get(&(cluster, index)).map(|state| state.time)
    }

    pub(crate) fn has_time_of_day(&self, cluster: ClusterId, index: LogIndex) -> bool {
        self.states
            .get(&(cluster, index))
            .is_some_and(|state| state.is_clock_set)
    }

    pub(crate) fn has_time_gone_back(&self, cluster: ClusterId) -> bool {
        !self
            .states
            .range(up_to(cluster, LogIndex::MAX))
            .map(|(_, state)| state.time)
            .is_sorted()
    }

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

    /// Checks that a backup of `cluster`, loaded into `applier`, matches the state recorded at its
    /// index.
    pub(super) fn check_loaded(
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
        self_check::check_applier(NodeId(1), applier)?;

        compare(index, "cluster", &meta.settings.cluster, Some(&cluster))?;
        compare(index, "term", &meta.term, state.term.as_ref())?;
        compare(index, "log time", &meta.log_time, Some(&state.log_time))?;

        let time = applier.apply_report().clock.at(meta.log_time);
        compare(index, "time of day", &time, Some(&state.time))?;
        let membership = value_at(&self.memberships, cluster, index);
        compare(index, "membership", &meta.membership, membership)?;
        let settings = value_at(&self.settings, cluster, index);
        compare(index, "settings", &meta.settings, settings)?;

        let hash = if is_damaged {
            None
        } else {
            state.hashes.get(&applier.service().version())
        };
        compare(index, "state hash", &same_state::hash_of(applier), hash)
    }
}

fn up_to(cluster: ClusterId, index: LogIndex) -> RangeInclusive<ClusterIndex> {
    (cluster, 0)..=(cluster, index)
}

/// The value in effect after entry `index`.
fn value_at<T>(
    changes: &BTreeMap<ClusterIndex, T>,
    cluster: ClusterId,
    index: LogIndex,
) -> Option<&T> {
    changes
        .range(up_to(cluster, index))
        .next_back()
        .map(|(_, value)| value)
}

/// Fails if a replayed value differs from the recorded one, if any.
fn compare<T: PartialEq + Debug>(
    index: LogIndex,
    name: &str,
    found: &T,
    recorded: Option<&T>,
) -> Result {
    match recorded {
        Some(recorded) if recorded != found => Err(Violation::ArchiveFails {
            what: format!(
                "replaying to entry {index} produced {name} {found:?}, expected {recorded:?}"
            ),
        }),
        _ => Ok(()),
    }
}
