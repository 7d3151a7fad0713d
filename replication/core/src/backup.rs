//! Choosing a backup to restore, and starting a new group from it.
//!
//! Log indexes are only comparable within a timeline
//! (docs/internals/protocol/clusters.md#timelines). A restored, recovered or freshly initialized
//! cluster continues from an unrelated index, and its more recent backup may well be the worthless
//! one, so [`latest`] never chooses between timelines.

use bytes::Bytes;
use hovercraft_multicast::message::NUMBER_MAX;

use crate::id::{ClusterId, LogIndex, MemberId, NodeId, Term};
use crate::membership::Membership;
use crate::node::for_new_group;
use crate::snapshot::SnapshotInfo;

/// The metadata by which backups are ordered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BackupPlace {
    /// The cluster that took the snapshot.
    pub cluster: ClusterId,
    /// Index of the last entry in the snapshot.
    pub index: LogIndex,
    /// Term of the last entry in the snapshot.
    pub term: Term,
    /// When the backup was written, in microseconds since the Unix epoch.
    pub written_us: Option<u64>,
}

impl BackupPlace {
    /// A higher index isn't enough: if a cluster is rolled back without changing its id, say from
    /// VM snapshots, a stale backup can have the higher index. We compare write times too.
    fn supersedes(&self, old: &Self) -> bool {
        let is_earlier = self
            .written_us
            .zip(old.written_us)
            .is_some_and(|(new, old)| new < old);
        self.index > old.index
            && (!guard!(
                "backup-of-other-timeline",
                self.cluster != old.cluster || is_earlier
            ) || mutated!(BackupsOrderedByIndex))
    }
}

/// Returns the latest backup of each timeline, ordered by write time.
pub fn latest<T>(all: &[T], place: impl Fn(&T) -> BackupPlace) -> Vec<&T> {
    let places: Vec<BackupPlace> = all.iter().map(&place).collect();
    let is_duplicate = |i: usize, old: &BackupPlace| {
        // Different nodes write different files for the same entry.
        let entry = |backup: &BackupPlace| (backup.cluster, backup.index, backup.term);
        places
            .iter()
            .enumerate()
            .any(|(j, new)| entry(new) == entry(old) && (new.written_us, j) > (old.written_us, i))
    };
    let is_superseded = |old: &BackupPlace| places.iter().any(|new| new.supersedes(old));

    let mut latest: Vec<&T> = (0..all.len())
        .filter(|&i| !is_duplicate(i, &places[i]) && !is_superseded(&places[i]))
        .map(|i| &all[i])
        .collect();
    latest.sort_by_key(|backup| place(backup).written_us);
    latest
}

/// Chooses the latest backup. If there are several timelines, `prefer_newest` selects the one
/// written last, provided that all write times are known.
///
/// # Errors
/// Returns the candidates for the operator to choose from, or an empty list if there are no
/// backups.
pub fn choose<T>(
    all: &[T],
    prefer_newest: bool,
    place: impl Fn(&T) -> BackupPlace,
) -> Result<&T, Vec<&T>> {
    let candidates = latest(all, &place);
    let has_times = candidates
        .iter()
        .all(|backup| place(backup).written_us.is_some());
    match candidates[..] {
        [only] => Ok(only),
        [.., last] if prefer_newest && has_times => Ok(last),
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
    /// Computes the state in which `node` resumes from a snapshot. All of the new group's initial
    /// members, `first`, derive the same membership.
    pub fn new(
        node: NodeId,
        first: &Membership,
        info: &SnapshotInfo,
        meta: &[u8],
    ) -> Result<Self, RestoreRefusal> {
        if info.index.max(info.term) >= NUMBER_MAX {
            return Err(RestoreRefusal::Damaged);
        }

        let nodes = || {
            first
                .members
                .iter()
                .map(|(id, member)| (id.node(), member.addresses))
        };
        let (meta, membership, known_in) = for_new_group(meta, &|old| old.for_new_group(nodes()))
            .ok_or(RestoreRefusal::Version)?;
        let (member, _) = membership.of_node(node).ok_or(RestoreRefusal::NotMember)?;

        guard!("restore-below-known-term", known_in > info.term);
        Ok(Self {
            member,
            membership,
            meta,
            term: known_in.max(info.term),
        })
    }
}
