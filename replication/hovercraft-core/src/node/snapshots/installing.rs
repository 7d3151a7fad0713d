//! Continues from a snapshot: one that was received, or the newest one after a restart.

use std::time::Duration;

use bytes::Bytes;
use r2p2::{Address, Digest, Instant};

use super::Growth;
use super::meta::{self, Meta};
use crate::applier::Work;
use crate::consensus::Role;
use crate::id::LogIndex;
use crate::log::Log;
use crate::membership::Membership;
use crate::node::Node;
use crate::sessionless_dedup::{SessionlessDedup, SessionlessDedupLimits};
use crate::snapshot::{ArchiveWork, SnapshotInfo};
use crate::storage::StorageError;

impl Node {
    /// The archive has a received snapshot, complete and checked.
    pub(super) fn snapshot_received(&mut self, now: Instant, info: SnapshotInfo, meta: Option<Bytes>) {
        self.snapshots.receiver = None;
        self.snapshots.keep(now, info);
        self.counters.snapshots_received += 1;
        match parse_meta(&info, meta.as_deref()) {
            Ok(meta) => self.continue_from(now, info, meta),
            Err(error) => self.stop(error.into()),
        }
        self.remove_snapshots(now);
    }

    /// Continues from a received snapshot, if it goes beyond the commit index of this node.
    fn continue_from(&mut self, now: Instant, info: SnapshotInfo, meta: Meta) {
        let SnapshotInfo { index, term, .. } = info;
        if self.consensus.role() == Role::Leader || index <= self.consensus.commit() {
            self.counters.snapshots_outdated += 1;
            return;
        }
        if self.consensus.log().term_at(index) == Some(term) {
            // The log has the last entry of the snapshot already, so it stays as it is. The entries
            // behind that may have been acknowledged and counted, and must not be lost.
            self.counters.snapshots_outdated += 1;
            self.consensus.commit_known(index, meta.known_in);
            self.advance(now);
            return;
        }
        if !self.can_execute(meta.settings.service_version) {
            return;
        }
        tracing::info!(node = %self.config.me.node(), index, term, len = info.len, "goes on from a snapshot");
        self.counters.snapshots_installed += 1;
        let commit = self.consensus.commit();
        let replaced = self.consensus.log_mut().truncate(commit + 1);
        self.consensus.restore(log_after(&info, &meta, &self.config.membership), meta.known_in);
        self.persistence.log_replaced();
        self.execution.dispatched = index;
        let restored = self.execution.restored;
        self.execution.restored = self.execution.restored.min(index);
        self.pending_appends.clear();
        self.fetcher.clear();
        // The snapshot does not say which of these requests it contains. As the next leader this
        // node would order them again, and until then they would take the room of new ones.
        self.counters.unordered_requests_expired += self.unordered.expire_older(now, Duration::ZERO) as u64;
        self.sessionless = remembered(now, self.config.limits.plain, &meta.sessionless);
        let last = commit + replaced.len() as u64;
        for (record, at) in replaced.into_iter().zip((0..=last).rev()) {
            let request = record.entry.request;
            self.counters.entries_replaced += 1;
            // Entries from before this process started were mostly executed long ago. They may be
            // older than anything that a leader remembers, so ordering them again could execute
            // them twice.
            let mut is_remembered =
                || request.session.is_none() && self.sessionless.knows(now, request.client, &request.identity);
            let is_done = at <= restored || is_remembered();
            if record.entry.is_request() && !is_done {
                self.unordered.put_back(record.at, request, record.body);
            }
        }
        self.snapshots.written = Growth::default();
        self.snapshots.written_since_taking = Growth::default();
        self.install(info);
        self.roster.invalidate();
        self.advance(now);
        self.report_installed();
    }

    /// After a restart: continues from the snapshot in the archive, if there is one.
    pub(in crate::node) fn resume_snapshots(&mut self, snapshot: Option<SnapshotInfo>) {
        if let Some(info) = snapshot {
            if !self.can_execute(self.consensus.log().settings_at(info.index).service_version) {
                return;
            }
            self.outbox.archive(ArchiveWork::RemoveBefore(info.index));
            self.install(info);
            self.is_unsettled = true;
        }
        let log = self.consensus.log();
        for record in (log.first()..=log.last()).filter_map(|index| log.get(index)) {
            self.snapshots.written(record);
        }
    }

    /// Lets the applier continue from a snapshot.
    pub(in crate::node) fn install(&mut self, info: SnapshotInfo) {
        self.note_state_replaced(info.index);
        self.snapshots.installing = Some(info.index);
        self.outbox.apply(Work::Install(info));
        let epoch = self.consensus.log().membership_at(info.index).epoch;
        self.outbox.apply(Work::Epoch(epoch));
    }

    /// Notes that the applier has installed the snapshot of `index`, or executed entries beyond it.
    pub(in crate::node) fn snapshot_installed(&mut self, index: LogIndex) {
        if self.snapshots.installing.is_some_and(|installing| installing <= index) {
            self.snapshots.installing = None;
        }
    }
}

/// Parses the metadata of a snapshot.
///
/// # Errors
/// [`StorageError::Version`] if another version has written it, [`StorageError::Damaged`] if it
/// belongs to another snapshot.
pub(in crate::node) fn parse_meta(info: &SnapshotInfo, meta: Option<&[u8]>) -> Result<Meta, StorageError> {
    if let Some(found) = meta.and_then(meta::version_of).filter(|found| *found != meta::VERSION) {
        return Err(StorageError::Version { found, known: meta::VERSION });
    }
    meta.and_then(Meta::parse).filter(|meta| (meta.index, meta.term) == (info.index, info.term)).ok_or_else(|| {
        StorageError::Damaged(format!("the metadata of the snapshot of entry {} cannot be read", info.index))
    })
}

/// The sessionless requests that were remembered when a snapshot was taken. They are remembered a
/// little longer than necessary, because the age of the snapshot is not known.
pub(in crate::node) fn remembered(
    now: Instant,
    limits: SessionlessDedupLimits,
    requests: &[(Address, Digest, Duration)],
) -> SessionlessDedup {
    let mut dedup = SessionlessDedup::new(limits);
    let mut last = Instant::ZERO;
    for (client, identity, age) in requests {
        // They are listed from the oldest to the newest. Ages that contradict this are corrected.
        last = last.max(now - *age);
        dedup.remember(last, *client, *identity);
    }
    dedup
}

/// The empty log of a node that continues from this snapshot.
///
/// If the snapshot has the membership with which the node was started, the addresses are taken from
/// `configured`, because they may have changed since.
pub(in crate::node) fn log_after(info: &SnapshotInfo, meta: &Meta, configured: &Membership) -> Log {
    let membership = if meta.membership.epoch == configured.epoch { configured } else { &meta.membership };
    Log::after((info.index, info.term), membership.clone())
        .with_settings(meta.settings.clone())
        .with_time(meta.log_time)
}
