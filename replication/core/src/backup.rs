//! Choosing a backup to restore, and starting a new group from it.
//!
//! Every `cluster init`, restore or recovery starts a new *timeline*, and log indexes are only
//! comparable within one. A newer timeline may even hold less data than an older one, for example
//! after an accidental `cluster init`. [`latest`] therefore never chooses between timelines.

use bytes::Bytes;
use hovercraft_multicast::message::NUMBER_MAX;

use crate::id::{ClusterId, LogIndex, MemberId, NodeId, Term};
use crate::membership::Membership;
use crate::node::for_new_group;
use crate::snapshot::SnapshotInfo;

/// The metadata by which backups are ordered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BackupMetadata {
    /// The cluster that took the snapshot.
    pub cluster: ClusterId,
    /// Index of the last entry in the snapshot.
    pub index: LogIndex,
    /// Term of the last entry in the snapshot.
    pub term: Term,
    /// When the backup was written, in microseconds since the Unix epoch.
    pub written_us: Option<u64>,
}

impl BackupMetadata {
    /// Whether this backup is later in the same timeline as `old`.
    ///
    /// Write times must agree with the indexes, because a rolled-back VM keeps its cluster id, and
    /// can leave a stale backup with a higher index.
    fn supersedes(&self, old: &Self) -> bool {
        let was_written_earlier = self
            .written_us
            .zip(old.written_us)
            .is_some_and(|(new, old)| new < old);
        self.index > old.index
            && (!guard!(
                "backup-of-other-timeline",
                self.cluster != old.cluster || was_written_earlier
            ) || mutated!(BackupsOrderedByIndex))
    }
}

/// Returns the latest backup of each timeline, ordered by write time.
pub fn latest<T>(all: &[T], metadata_of: impl Fn(&T) -> BackupMetadata) -> Vec<&T> {
    let metadata: Vec<BackupMetadata> = all.iter().map(&metadata_of).collect();

    // Different nodes write different files for the same entry. Keep the one written last, and
    // break ties by position in the list.
    let last_entry = |backup: &BackupMetadata| (backup.cluster, backup.index, backup.term);
    let has_newer_copy = |i: usize, backup: &BackupMetadata| {
        metadata.iter().enumerate().any(|(j, other)| {
            last_entry(other) == last_entry(backup)
                && (other.written_us, j) > (backup.written_us, i)
        })
    };
    let is_superseded =
        |backup: &BackupMetadata| metadata.iter().any(|other| other.supersedes(backup));

    let mut latest: Vec<&T> = (0..all.len())
        .filter(|&i| !has_newer_copy(i, &metadata[i]) && !is_superseded(&metadata[i]))
        .map(|i| &all[i])
        .collect();
    latest.sort_by_key(|backup| metadata_of(backup).written_us);
    latest
}

/// Chooses the latest backup. Of several timelines, `prefer_newest` selects the one written last,
/// if all write times are known. Otherwise the error lists the candidates, if any.
pub fn choose<T>(
    all: &[T],
    prefer_newest: bool,
    metadata_of: impl Fn(&T) -> BackupMetadata,
) -> Result<&T, Vec<&T>> {
    let candidates = latest(all, &metadata_of);
    let all_have_times = candidates
        .iter()
        .all(|backup| metadata_of(backup).written_us.is_some());
    match candidates[..] {
        [only] => Ok(only),
        [.., last] if prefer_newest && all_have_times => Ok(last),
        _ => Err(candidates),
    }
}

/// The initial state of a node in a cluster restored from a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Restored {
    /// The node's new member id, never used by the old group.
    pub member: MemberId,
    /// The members of the new group.
    pub membership: Membership,
    /// The snapshot's metadata, rewritten with the new members and a new cluster id.
    pub meta: Bytes,
    /// The node's initial term.
    pub term: Term,
}

/// Why a node can't be restored from a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreRefusal {
    /// The backup's index or term is out of range.
    Damaged,
    /// The backup was written by an incompatible version.
    Version,
    /// The node is not one of the initial members.
    NotMember,
}

impl Restored {
    /// Computes the state in which `node` resumes from a snapshot. All `founders` of the new group
    /// derive the same membership.
    pub fn new(
        node: NodeId,
        founders: &Membership,
        info: &SnapshotInfo,
        meta: &[u8],
    ) -> Result<Self, RestoreRefusal> {
        if info.index.max(info.term) >= NUMBER_MAX {
            return Err(RestoreRefusal::Damaged);
        }

        let founder_addresses = || {
            founders
                .members
                .iter()
                .map(|(id, member)| (id.node(), member.addresses))
        };
        let (meta, membership, known_term) =
            for_new_group(meta, &|old| old.for_new_group(founder_addresses()))
                .ok_or(RestoreRefusal::Version)?;
        let (member, _) = membership
            .member_of(node)
            .ok_or(RestoreRefusal::NotMember)?;

        guard!("restore-below-known-term", known_term > info.term);
        Ok(Self {
            member,
            membership,
            meta,
            term: known_term.max(info.term),
        })
    }
}
