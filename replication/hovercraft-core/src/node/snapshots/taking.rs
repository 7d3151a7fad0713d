//! Takes snapshots of the state after the entries that the applier was given.

use std::collections::BTreeSet;

use r2p2::Instant;

use super::meta::{Meta, SESSIONLESS_MAX};
use super::{Growth, KEPT_MAX};
use crate::applier::Work;
use crate::id::{LogIndex, Term};
use crate::node::Node;
use crate::settings::Settings;
use crate::snapshot::{SnapshotInfo, SnapshotWanted};

/// Factor by which the journal may grow beyond its limit while another node reads a snapshot, which
/// a new one would remove.
const GROWTH_WHILE_READ: usize = 4;

impl Node {
    /// Takes a snapshot as soon as possible. Returns false if it would contain nothing new.
    pub fn take_snapshot(&mut self) -> bool {
        let is_new = self.has_snapshots() && self.execution.dispatched > self.snapshots.newest();
        if is_new {
            self.snapshots.wanted = self.snapshots.wanted.max(Some(self.execution.dispatched));
            self.snapshots.retry_at = None;
            self.is_unsettled = true;
        }
        is_new
    }

    /// Takes a snapshot if the journal has grown enough, or if another node or an operator wants
    /// one.
    pub(in crate::node) fn take_snapshot_if_due(&mut self, now: Instant) {
        let (limits, log) = (&self.config.limits.snapshots, self.consensus.log());
        let index = self.execution.dispatched;
        let snapshots = &mut self.snapshots;
        let newest = snapshots.newest();
        snapshots.wanted = snapshots.wanted.filter(|wanted| *wanted > newest);
        let is_wanted = snapshots.wanted.is_some_and(|wanted| wanted <= index);
        let times = if snapshots.is_read(now, limits) { GROWTH_WHILE_READ } else { 1 };
        let is_due = self.config.durable && snapshots.written.reaches(limits, times);
        let is_possible = snapshots.taking.is_none()
            && snapshots.retry_at.is_none_or(|at| now >= at)
            && snapshots.kept.len() < KEPT_MAX
            && index > newest
            && self.execution.halted.is_none()
            && self.divergence.diverged_at.is_none()
            // A node that has not seen the decision to skip an entry may have executed the entry.
            && (log.settings().skipped.is_empty() || log.settings_since() <= index);
        if !self.has_snapshots() || !is_possible || !(is_wanted || is_due) {
            return;
        }
        let Some(term) = self.consensus.log().term_at(index) else { return };
        let meta = self.snapshot_meta(now, index, term).emit();
        let snapshots = &mut self.snapshots;
        snapshots.taking = Some((index, term));
        snapshots.retry_at = None;
        snapshots.written_since_taking = Growth::default();
        let log = self.consensus.log();
        for record in (index + 1..=self.consensus.persisted()).filter_map(|at| log.get(at)) {
            snapshots.written_since_taking.add(record);
        }
        self.outbox.apply(Work::Snapshot(SnapshotWanted { index, term, meta }));
    }

    /// Makes the metadata with which a node core can continue from a snapshot of this index.
    fn snapshot_meta(&self, now: Instant, index: LogIndex, term: Term) -> Meta {
        let log = self.consensus.log();
        // Later entries may still be replaced. Their requests would then count as ordered although
        // they are not.
        let later: BTreeSet<_> = (index + 1..=log.last())
            .filter_map(|at| log.get(at))
            .filter(|record| record.entry.is_request() && record.entry.request.session.is_none())
            .map(|record| record.entry.request.identity)
            .collect();
        let ordered = self.sessionless.newest(now, SESSIONLESS_MAX);
        Meta {
            index,
            term,
            known_in: self.consensus.term(),
            log_time: log.time_at(index),
            membership: log.membership_at(index).clone(),
            settings: if mutated!(SnapshotWithoutVersion) {
                Settings { service_version: 0, ..log.settings_at(index).clone() }
            } else {
                log.settings_at(index).clone()
            },
            sessionless: ordered.filter(|(_, identity, _)| !later.contains(identity)).collect(),
        }
    }

    pub(super) fn snapshot_taken(&mut self, now: Instant, info: SnapshotInfo) {
        self.counters.snapshots_taken += 1;
        self.snapshots.taking = None;
        self.snapshots.written = self.snapshots.written_since_taking;
        self.snapshots.keep(now, info);
        self.remove_snapshots(now);
    }

    pub(super) fn snapshot_not_taken(&mut self, now: Instant, index: LogIndex) {
        tracing::warn!(node = %self.config.me.node(), index, "no room for a snapshot; the journal keeps growing");
        self.counters.snapshots_out_of_space += 1;
        self.snapshots.taking = None;
        self.snapshots.retry_at = Some(now + self.config.limits.snapshots.retry_after);
    }
}
