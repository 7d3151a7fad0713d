//! Listing and pruning an archive directory.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use hovercraft_core::file_system::{Files, Kind};
use hovercraft_core::storage::StorageError;
use hovercraft_core::{ClusterId, LogIndex, UnixTime};
use hovercraft_storage::backups::Backup;
use hovercraft_storage::directory::{names_in, remove_file};
use hovercraft_storage::snapshot_store::SNAPSHOT_SUFFIX;

use crate::History;
use crate::history::written_at;

/// A listing of an archive. A directory of ordinary backups is an archive without segments.
#[derive(Debug)]
pub struct Archive {
    files: Files,
    histories: Vec<History>,
    unreadable: Vec<StorageError>,
}

impl Archive {
    /// Lists the archive in `directory`, treating a missing directory as empty.
    pub fn list(files: &Files, directory: &Path) -> Result<Self, StorageError> {
        let mut bases = Vec::new();
        let mut unreadable = Vec::new();
        let mut clusters = BTreeSet::new();
        for name in names_in(files, directory)? {
            let path = directory.join(&name);
            if name.ends_with(SNAPSHOT_SUFFIX) {
                match Backup::list(files, &path) {
                    Ok(backups) => bases.extend(backups),
                    Err(error) => unreadable.push(error),
                }
            } else if let Ok(cluster) = u64::from_str_radix(&name, 16)
                && files.kind(&path) == Some(Kind::Directory)
            {
                clusters.insert(cluster);
            }
        }
        clusters.extend(bases.iter().map(|base| base.cluster.0));

        let mut histories = clusters
            .into_iter()
            .map(|cluster| History::list(files, directory, ClusterId(cluster), &bases))
            .collect::<Result<Vec<_>, _>>()?;
        histories.retain(|history| history.last() > 0);
        histories.sort_by_cached_key(History::newest_time);

        Ok(Self {
            files: Arc::clone(files),
            histories,
            unreadable,
        })
    }

    /// One history per cluster, with the most recently written last.
    pub fn histories(&self) -> &[History] {
        &self.histories
    }

    /// Returns the history of `cluster`.
    pub fn history(&self, cluster: ClusterId) -> Option<&History> {
        self.histories
            .iter()
            .find(|history| history.cluster() == cluster)
    }

    /// Errors for the bases that were skipped as unreadable.
    pub fn unreadable(&self) -> &[StorageError] {
        &self.unreadable
    }

    /// Deletes the files not needed to recover to `cutoff` or later. The caller must hold the
    /// directory lock.
    ///
    /// A retired cluster's files are removed entirely only once the `current` cluster has a base
    /// older than `cutoff`. An idle cluster writes no files, so their age alone doesn't say when it
    /// was retired.
    pub fn prune(&self, cutoff: UnixTime, current: Option<ClusterId>) -> Result<(), StorageError> {
        let is_old = |base: &Backup| written_at(base).is_some_and(|written| written <= cutoff);
        let successor = current.and_then(|current| self.history(current));
        let is_replaced = successor.is_some_and(|successor| successor.bases().iter().any(is_old));

        for history in &self.histories {
            let is_expired = history.newest_time().is_some_and(|time| time <= cutoff)
                && history.bases().iter().all(|base| base.label.is_some());

            if Some(history.cluster()) != current && is_replaced && is_expired {
                history.remove_before(LogIndex::MAX)?;
                remove_file(&self.files, history.directory())?;
            } else if let Some(oldest_needed) = history.bases().iter().rfind(|base| is_old(base)) {
                history.remove_before(oldest_needed.info.index)?;
            }
        }
        Ok(())
    }
}
