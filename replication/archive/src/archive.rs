//! Listing an archive directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hovercraft_core::file_system::{Files, Kind};
use hovercraft_core::storage::StorageError;
use hovercraft_core::{ClusterId, LogIndex, Revocation, UnixTime};
use hovercraft_storage::backups::Backup;
use hovercraft_storage::directory::names_in;
use hovercraft_storage::snapshot_store::SNAPSHOT_SUFFIX;

use crate::pruner::{Findings, Pruner};
use crate::{ArchiveError, Deleted, History, Verifier};

/// The revocations that an archive knows; see [`Archive::revocations_since`].
#[derive(Debug, Default)]
pub struct Revocations {
    /// Ordered by key number, with each key once.
    pub revoked: Vec<Revocation>,
    /// Why newer files, which may revoke more keys, could not be used.
    pub errors: Vec<ArchiveError>,
}

/// A listing of an archive. A directory of ordinary backups is an archive without segments.
#[derive(Debug)]
pub struct Archive {
    files: Files,
    directory: PathBuf,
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
            directory: directory.to_owned(),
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

    /// Returns the keys that were last known to be revoked in `cluster`, from entry `first` on, and
    /// in every cluster that was archived after it. Key numbers are the same in all clusters.
    pub fn revocations_since(
        &self,
        cluster: ClusterId,
        first: LogIndex,
        verifier: &dyn Verifier,
    ) -> Revocations {
        let mut by_key = BTreeMap::<u64, Revocation>::new();
        let mut errors = Vec::new();
        let histories = self.histories.iter();
        for history in histories.skip_while(|history| history.cluster() != cluster) {
            let first = if history.cluster() == cluster {
                first
            } else {
                0
            };
            let (revoked, error) = history.latest_revocations(first, verifier);
            errors.extend(error);
            for new in revoked {
                let known = by_key.entry(new.key()).or_insert(new);
                *known = Revocation::new(new.key(), known.epochs().union(new.epochs()));
            }
        }
        Revocations {
            revoked: by_key.into_values().collect(),
            errors,
        }
    }

    /// Deletes the files not needed to recover to any time within `keep` before `now`. `current` is
    /// the cluster being backed up, if known. The caller must hold the directory lock, and must not
    /// be writing a backup.
    ///
    /// A base is read in full before anything that it replaces is deleted.
    ///
    /// Returns what was deleted, and the first failure to delete a file after trying the others.
    pub fn prune(
        &self,
        now: UnixTime,
        keep: Duration,
        current: Option<ClusterId>,
        verifier: &dyn Verifier,
    ) -> (Deleted, Result<(), StorageError>) {
        let mut findings = Findings::default();
        let mut pruner = Pruner::new(self, now, keep, verifier, &mut findings);
        pruner.remove_expired(current);
        pruner.remove_unusable(current);
        pruner.finish()
    }

    pub(crate) fn files(&self) -> &Files {
        &self.files
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the index and path of each snapshot that is unreadable, or of which only the label
    /// is left.
    pub(crate) fn strays(&self) -> Result<BTreeSet<(LogIndex, PathBuf)>, StorageError> {
        let bases = self.histories.iter().flat_map(History::bases);
        let listed: BTreeSet<_> = bases.map(|base| &base.path).collect();
        let stray = |name: &String| {
            let stem = name
                .strip_suffix(SNAPSHOT_SUFFIX)
                .or(name.strip_suffix(".label"))?;
            let (index, id) = stem.split_once('-')?;
            // A renamed file isn't ours to delete.
            let is_ours = index.len() == 20 && u64::from_str_radix(id, 16).is_ok();
            let path = self.directory.join(format!("{stem}{SNAPSHOT_SUFFIX}"));
            (is_ours && !listed.contains(&path)).then_some((index.parse().ok()?, path))
        };
        Ok(names_in(&self.files, &self.directory)?
            .iter()
            .filter_map(stray)
            .collect())
    }
}
