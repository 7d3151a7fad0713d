//! The decisions of a restore: which backup it takes, and how a new group continues from it.
//!
//! Log indexes are comparable only within one timeline, the part of a log that one cluster has
//! written (docs/internals/protocol/clusters.md#timelines). A cluster that was restored, recovered
//! or started empty is another cluster, and continues from another index. Its more recent backup
//! may even be the worthless one. So [`latest`] chooses only within one timeline.

use bytes::Bytes;
use hovercraft_multicast::message::NUMBER_MAX;

use crate::id::{ClusterId, LogIndex, MemberId, NodeId, Term};
use crate::membership::Membership;
use crate::node::for_new_group;
use crate::snapshot::SnapshotInfo;

/// The facts by which backups are ordered: the cluster, the position in its log, and the time of
/// writing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BackupPlace {
    /// The cluster that has taken the snapshot.
    pub cluster: ClusterId,
    /// Index of the last entry in the snapshot.
    pub index: LogIndex,
    /// Term of the last entry in the snapshot.
    pub term: Term,
    /// Time at which the backup was written, in microseconds since 1970, if it is known.
    pub written_us: Option<u64>,
}

impl BackupPlace {
    /// Returns whether this backup supersedes `old`: it is from the same cluster, has a higher log
    /// index, and was not written before `old`. The time matters if a cluster was rolled back
    /// without changing its id, for example from snapshots of its machines. An outdated backup can
    /// then have the higher index.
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

/// Returns the latest backup of each timeline (the history of one cluster), ordered by the time at
/// which they were written. If there are several, the operator has to choose.
pub fn latest<T>(all: &[T], place: impl Fn(&T) -> BackupPlace) -> Vec<&T> {
    let places: Vec<BackupPlace> = all.iter().map(&place).collect();
    let is_copy = |at: usize, old: &BackupPlace| {
        // Two nodes write different files for the same entry.
        let entry = |backup: &BackupPlace| (backup.cluster, backup.index, backup.term);
        let mut others = places.iter().enumerate();
        others.any(|(other, new)| {
            entry(new) == entry(old) && (new.written_us, other) > (old.written_us, at)
        })
    };
    let is_latest = |at: &usize| {
        !is_copy(*at, &places[*at]) && !places.iter().any(|new| new.supersedes(&places[*at]))
    };
    let mut latest: Vec<&T> = (0..all.len())
        .filter(is_latest)
        .map(|at| &all[at])
        .collect();
    latest.sort_by_key(|backup| place(backup).written_us);
    latest
}

/// Chooses the backup to restore: the latest one, if all belong to one timeline (the history of one
/// cluster). Otherwise it chooses the one that was written last, if `takes_last` is set and all
/// candidates have a time of writing.
///
/// # Errors
/// The latest backup of each timeline, among which the operator has to choose. The list is empty if
/// there is no backup.
pub fn choose<T>(
    all: &[T],
    takes_last: bool,
    place: impl Fn(&T) -> BackupPlace,
) -> Result<&T, Vec<&T>> {
    let candidates = latest(all, &place);
    let has_times = candidates
        .iter()
        .all(|backup| place(backup).written_us.is_some());
    match candidates[..] {
        [only] => Ok(only),
        [.., last] if takes_last && has_times => Ok(last),
        _ => Err(candidates),
    }
}

/// The identity, membership, term and snapshot metadata with which a node starts when its cluster
/// is restored from a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Restored {
    /// The node's member id in the new group. The old group never used this id.
    pub member: MemberId,
    /// The members of the new group.
    pub membership: Membership,
    /// Metadata of the snapshot from which the restored node starts. It lists the new group's
    /// members, and has a different cluster id than the backup.
    pub meta: Bytes,
    /// The term in which the node begins.
    pub term: Term,
}

/// The reason why a node cannot continue from a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreRefusal {
    /// The backup has an index or a term that is too large for any log.
    Damaged,
    /// Another version of the program wrote the backup.
    Version,
    /// The node is not one of the initial members.
    NoMember,
}

impl Restored {
    /// Decides how `node` continues from the snapshot `info` with the metadata `meta`. The new
    /// group consists of the nodes in `first`, and each of them gets the same membership.
    ///
    /// # Errors
    /// See [`RestoreRefusal`].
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
        let (member, _) = membership.of_node(node).ok_or(RestoreRefusal::NoMember)?;
        guard!("restore-below-known-term", known_in > info.term);
        Ok(Self {
            member,
            membership,
            meta,
            term: known_in.max(info.term),
        })
    }
}
