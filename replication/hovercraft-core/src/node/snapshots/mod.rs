//! Snapshots from the node core's point of view (protocol.md §7.4): when one is taken, which ones
//! are kept, how one is received, and how a node continues from one. [`crate::snapshot`] describes
//! their format and the archive.
//!
//! A snapshot is taken at one index of the log, and nothing waits for it. When the archive has it,
//! the journal may drop the entries that it covers. A durable node takes a snapshot when its
//! journal has grown by a limit; every node takes one when another node needs a newer one than it
//! has. If the disk has no room for a snapshot, nothing is lost: the node counts that, goes on, and
//! tries again later. The group should not lose a member while its journal still has room. When the
//! journal is full too, the node stops ([`crate::storage`]).
//!
//! A received snapshot replaces the log, the state of the service, and the remembered sessionless
//! requests. The archive has it safely before that. So a crash at any moment leaves either the old
//! state or the snapshot, and [`Node::restart`](super::Node::restart) continues from the newer one.

mod installing;
mod leader;
mod meta;
mod receiver;
mod receiving;
mod serving;
mod taking;
#[cfg(test)]
mod tests;

use r2p2::Instant;

pub(super) use installing::{log_after, parse_meta, remembered};
pub use meta::{cluster_of_snapshot, for_new_group};
pub(super) use receiver::Receiver;

use super::Node;
use crate::config::{Mode, SnapshotLimits};
use crate::entry::ENTRY_LEN;
use crate::id::{LogIndex, Term};
use crate::log::LogRecord;
use crate::snapshot::{ArchiveEvent, ArchiveWork, Sealed, SnapshotInfo};

/// Maximum number of snapshots that a node keeps, including the one that it is taking: the newest,
/// and older ones while other nodes read them.
pub(super) const KEPT_MAX: usize = 4;

/// State of a node's snapshots.
#[derive(Debug)]
pub(super) struct Snapshots {
    /// The snapshots in the archive, by index.
    kept: Vec<Kept>,
    /// Index and term of the snapshot that is being taken.
    taking: Option<(LogIndex, Term)>,
    /// Minimum index of a snapshot that another node or an operator wants.
    wanted: Option<LogIndex>,
    /// Growth of the journal since the last snapshot.
    written: Growth,
    /// The part of it that remains when the snapshot that is being taken is complete.
    written_since_taking: Growth,
    /// When another snapshot may be taken after a failure.
    retry_at: Option<Instant>,
    /// The journal was told to drop the entries up to this index.
    compacted: LogIndex,
    /// Index of the snapshot that the applier is installing.
    pub(super) installing: Option<LogIndex>,
    /// The transfer of a snapshot to this node.
    pub(super) receiver: Option<Receiver>,
    /// Number of chunks that the archive is reading for others.
    reads: usize,
}

/// A snapshot in the archive.
#[derive(Clone, Copy, Debug)]
struct Kept {
    info: SnapshotInfo,
    /// When it was added, or last read by others.
    used: Instant,
    /// Whether it was read by others.
    is_read: bool,
}

/// Growth of the journal.
#[derive(Clone, Copy, Debug, Default)]
struct Growth {
    bytes: usize,
    entries: u64,
}

impl Growth {
    fn add(&mut self, record: &LogRecord) {
        self.bytes += ENTRY_LEN + record.body.len();
        self.entries += 1;
    }

    /// Whether the journal has grown by `times` the limit.
    fn reaches(&self, limits: &SnapshotLimits, times: usize) -> bool {
        self.bytes >= limits.after_bytes.saturating_mul(times)
            || self.entries >= limits.after_entries.saturating_mul(times as u64)
    }
}

impl Snapshots {
    /// State after a start. `kept` is the snapshot in the archive, if there is one. The journal
    /// begins after `compacted`.
    pub(super) fn new(now: Instant, kept: Option<SnapshotInfo>, compacted: LogIndex) -> Self {
        Self {
            kept: kept.into_iter().map(|info| Kept { info, used: now, is_read: false }).collect(),
            taking: None,
            wanted: None,
            written: Growth::default(),
            written_since_taking: Growth::default(),
            retry_at: None,
            compacted,
            installing: None,
            receiver: None,
            reads: 0,
        }
    }

    /// Notes that a record was given to the journal.
    pub(super) fn written(&mut self, record: &LogRecord) {
        self.written.add(record);
        self.written_since_taking.add(record);
    }

    /// Index and term up to which the journal may now drop its entries; `None` if it was told
    /// before. `persisted` is the last persisted index: a batch must not bring entries that it
    /// drops.
    pub(super) fn compaction(&mut self, persisted: LogIndex) -> Option<(LogIndex, Term)> {
        if mutated!(CompactedBeforeSafe)
            && let Some(taking) = self.taking
        {
            return Some(taking);
        }
        let info = self.kept.iter().rev().map(|kept| kept.info).find(|info| info.index <= persisted)?;
        let is_news = info.index > self.compacted;
        self.compacted = self.compacted.max(info.index);
        is_news.then_some((info.index, info.term))
    }

    /// Notes that the applier does not take the snapshot that it was asked for.
    pub(super) fn forget_taking(&mut self) {
        self.taking = None;
    }

    /// Number of snapshots in the archive.
    pub(super) fn kept_count(&self) -> usize {
        self.kept.len()
    }

    /// Number of chunks that the archive is reading for others.
    pub(super) fn reads(&self) -> usize {
        self.reads
    }

    /// Index of the newest snapshot; 0 if there is none.
    fn newest(&self) -> LogIndex {
        self.kept.last().map_or(0, |kept| kept.info.index)
    }

    /// Index of the newest snapshot, including one that is being taken; 0 if there is none.
    pub(super) fn newest_begun(&self) -> LogIndex {
        self.newest().max(self.taking.map_or(0, |(index, _)| index))
    }

    fn keep(&mut self, now: Instant, info: SnapshotInfo) {
        if self.kept.iter().all(|kept| kept.info != info) {
            self.kept.push(Kept { info, used: now, is_read: false });
            self.kept.sort_by_key(|kept| kept.info.index);
        }
    }

    /// Whether others have read any of the snapshots lately.
    fn is_read(&self, now: Instant, limits: &SnapshotLimits) -> bool {
        self.kept.iter().any(|kept| kept.is_read && now.since(kept.used) < limits.keep_after_use)
    }

    /// The index below which snapshots can be removed; `None` if there are none.
    fn removable(&self, now: Instant, limits: &SnapshotLimits, durable: bool) -> Option<LogIndex> {
        let newest = self.newest();
        let in_use = |kept: &&Kept| now.since(kept.used) < limits.keep_after_use && (kept.is_read || !durable);
        let oldest_used = self.kept.iter().find(in_use).map(|kept| kept.info.index);
        let needed = durable || self.taking.is_some() || self.installing.is_some();
        let before = match oldest_used {
            Some(index) => index,
            None if needed => newest,
            None => newest + 1,
        };
        // There is always room for one more, because another node may need one that is newer than
        // all of these.
        let crowded =
            (self.kept.len() + 1).checked_sub(KEPT_MAX).and_then(|over| Some(self.kept.get(over)?.info.index));
        let before = crowded.map_or(before, |index| before.max(index.min(newest)));
        self.kept.first().is_some_and(|kept| kept.info.index < before).then_some(before)
    }
}

impl Node {
    /// The snapshots in the archive, by index, without those that may contain a diverged state.
    pub fn snapshots(&self) -> impl Iterator<Item = SnapshotInfo> {
        self.snapshots.kept.iter().map(|kept| kept.info).filter(|info| info.index >= self.divergence.trusted_from)
    }

    /// Whether this node takes, gives and receives snapshots.
    pub(super) fn has_snapshots(&self) -> bool {
        self.config.mode != Mode::Unreplicated
    }

    /// Handles a report of the archive about work of [`Output::Archive`](super::Output::Archive),
    /// or of the applier about [`Work::Snapshot`](crate::applier::Work::Snapshot) and
    /// [`Work::Install`](crate::applier::Work::Install).
    pub fn handle_archive(&mut self, now: Instant, event: ArchiveEvent) {
        if self.is_stopped {
            return;
        }
        self.is_unsettled = true;
        match event {
            ArchiveEvent::Taken(info) => self.snapshot_taken(now, info),
            ArchiveEvent::NotTaken(index) => self.snapshot_not_taken(now, index),
            ArchiveEvent::Read { to, info, chunk } => self.send_chunk(to, info, chunk),
            ArchiveEvent::NotHere { to, id, .. } => self.refuse_chunk(to, id),
            ArchiveEvent::Received { number, received } => self.chunk_written(now, number, received),
            ArchiveEvent::NotReceived(info) => self.not_received(now, info),
            ArchiveEvent::Sealed { sealed: Sealed::Whole(info), meta } => self.snapshot_received(now, info, meta),
            ArchiveEvent::Sealed { sealed, .. } => self.not_sealed(now, sealed),
            ArchiveEvent::Installed(info) => {
                self.snapshot_installed(info.index);
                self.handle_applied(now, info.index);
            }
        }
    }

    /// Does what snapshots need at every tick.
    pub(super) fn maintain_snapshots(&mut self, now: Instant) {
        self.remove_snapshots(now);
        if self.snapshots.retry_at.is_some_and(|at| now >= at) {
            self.snapshots.retry_at = None;
        }
    }

    /// Removes the snapshots that are no longer needed.
    fn remove_snapshots(&mut self, now: Instant) {
        let before = self.snapshots.removable(now, &self.config.limits.snapshots, self.config.durable);
        if let Some(before) = before {
            self.snapshots.kept.retain(|kept| kept.info.index >= before);
            self.outbox.archive(ArchiveWork::RemoveBefore(before));
        }
    }
}
