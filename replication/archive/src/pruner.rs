//! Deletes the files that a recovery no longer needs. Nothing here needs free disk space.
//!
//! A cluster's *anchor* is its newest usable base that was written before the cutoff. Every later
//! time is reached from the anchor or a later base, so the files before it can go. See
//! docs/internals/protocol/archive.md#upkeep.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hovercraft_core::node::cluster_of_snapshot;
use hovercraft_core::snapshot::SnapshotStore as _;
use hovercraft_core::storage::StorageError;
use hovercraft_core::{ClusterId, LogIndex, UnixTime};
use hovercraft_storage::backups::{Backup, read_label, remove_backup};
use hovercraft_storage::directory::remove_file;
use hovercraft_storage::snapshot_store::FileSnapshotStore;

use crate::history::written_at;
use crate::{Archive, History, Staging, Unsigned, Verifier};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Check {
    Checksums,
    Signatures,
    /// The base is damaged, and intact segments lead from the anchor to it.
    Redundant,
    /// The files before the base could be deleted.
    Removal,
}

/// The results of checking bases. Failures outlive a [`Pruner`], so that one bad base doesn't make
/// every run read the same files. Successes don't, because they justify deletions.
#[derive(Debug, Default)]
pub(crate) struct Findings(BTreeMap<(PathBuf, Check), bool>);

impl Findings {
    fn passes(&mut self, path: &Path, check: Check, run: impl FnOnce() -> bool) -> bool {
        *self.0.entry((path.to_owned(), check)).or_insert_with(run)
    }

    fn has_failed(&self, path: &Path, check: Check) -> bool {
        self.0.get(&(path.to_owned(), check)) == Some(&false)
    }
}

/// The files that pruning has deleted.
#[derive(Debug, Default)]
pub struct Deleted {
    /// The snapshot files of the bases, whose labels and signatures went with them.
    pub bases: Vec<PathBuf>,
    /// The segments, oldest first.
    pub segments: Vec<PathBuf>,
}

pub(crate) struct Pruner<'a> {
    archive: &'a Archive,
    now: UnixTime,
    cutoff: UnixTime,
    verifier: &'a dyn Verifier,
    findings: &'a mut Findings,
    deleted: Deleted,
    first_error: Option<StorageError>,
}

impl<'a> Pruner<'a> {
    pub(crate) fn new(
        archive: &'a Archive,
        now: UnixTime,
        keep: Duration,
        verifier: &'a dyn Verifier,
        findings: &'a mut Findings,
    ) -> Self {
        findings.0.retain(|_, has_passed| !*has_passed);
        Self {
            archive,
            now,
            cutoff: UnixTime::EPOCH + now.since(UnixTime::EPOCH).saturating_sub(keep),
            verifier,
            findings,
            deleted: Deleted::default(),
            first_error: None,
        }
    }

    /// Deletes the files before each cluster's anchor, and clusters that ended before the cutoff.
    pub(crate) fn remove_expired(&mut self, current: Option<ClusterId>) {
        let successor = current.and_then(|current| self.archive.history(current));
        for history in self.archive.histories() {
            // An idle cluster writes no files, so their age alone doesn't say when it was retired.
            let is_retired = Some(history.cluster()) != current
                && history
                    .newest_time()
                    .is_some_and(|time| time <= self.cutoff)
                && history.bases().iter().all(|base| base.label.is_some())
                && successor.is_some_and(|successor| self.anchor(successor).is_some());

            if is_retired {
                self.remove_before(history, LogIndex::MAX);
                self.record(remove_file(self.archive.files(), history.directory()));
            } else if self.may_have_expired_files(history)
                && let Some(anchor) = self.anchor(history)
            {
                self.remove_before(history, anchor.info.index);
                self.findings
                    .passes(&anchor.path, Check::Removal, || self.first_error.is_none());
            }
        }
    }

    /// Deletes expired files that no replay can use, because they may take up the space that the
    /// next base needs. No base may be in progress, since its label and segments would look unused.
    pub(crate) fn remove_unusable(&mut self, current: Option<ClusterId>) {
        let archive = self.archive;
        let Some(history) = current.and_then(|current| archive.history(current)) else {
            return;
        };

        for base in self.old_bases(history) {
            if self.findings.has_failed(&base.path, Check::Checksums)
                && archive.files().kind(&base.path).is_some()
            {
                self.remove_if_redundant(history, base.info.index, &base.path);
            }
        }
        for (index, path) in self.record(archive.strays()) {
            self.remove_stray(history, index, &path);
        }

        // An unreadable or partly copied base may yet become usable, and would need its segments.
        // So would one whose cluster only another release can read.
        if archive.unreadable().is_empty()
            && archive.history(ClusterId::UNKNOWN).is_none()
            && !Staging::can_resume(archive.files(), archive.directory())
            && let Some(last) = history.last_without_base(self.cutoff)
        {
            self.remove_before(history, last);
        }
    }

    pub(crate) fn finish(self) -> (Deleted, Result<(), StorageError>) {
        // There are thousands of segments a day, so they share a line.
        let segments = &self.deleted.segments;
        if let Some((first, last)) = segments.first().zip(segments.last()) {
            tracing::info!(
                count = segments.len(),
                first = %first.display(),
                last = %last.display(),
                "removed expired log files"
            );
        }
        (self.deleted, self.first_error.map_or(Ok(()), Err))
    }

    /// Returns the bases that were written before the cutoff, newest first.
    fn old_bases(&self, history: &'a History) -> Vec<&'a Backup> {
        // A base that follows a recent one isn't old, whatever a wrong clock has put on its label.
        let is_recent = |time| self.cutoff < time && time <= self.now;
        let mut old: Vec<_> = history
            .bases()
            .iter()
            .take_while(|base| !written_at(base).is_some_and(is_recent))
            .filter(|base| written_at(base).is_some_and(|time| time <= self.cutoff))
            .collect();
        old.reverse();
        old
    }

    /// Judges by names alone, because finding the anchor is expensive.
    fn may_have_expired_files(&self, history: &'a History) -> bool {
        self.old_bases(history).into_iter().any(|base| {
            history.has_files_before(base.info.index)
                && !self.findings.has_failed(&base.path, Check::Checksums)
                && !self.findings.has_failed(&base.path, Check::Signatures)
                && !self.findings.has_failed(&base.path, Check::Removal)
        })
    }

    fn anchor(&mut self, history: &'a History) -> Option<&'a Backup> {
        let old = self.old_bases(history);
        let signed = old
            .iter()
            .find(|base| self.is_intact(base) && self.is_signed(base));
        // After a key rotation we can verify none of the old bases, but the old key file still can.
        signed
            .or_else(|| old.iter().find(|base| self.is_intact(base)))
            .copied()
    }

    fn is_intact(&mut self, base: &Backup) -> bool {
        self.findings.passes(&base.path, Check::Checksums, || {
            let scrubbed = base.scrub(self.archive.files());
            if let Err(error) = &scrubbed {
                tracing::warn!(
                    error = error.detail(),
                    "ignoring a base backup that cannot be read"
                );
            }
            scrubbed.is_ok()
        })
    }

    fn is_signed(&mut self, base: &Backup) -> bool {
        let verify = || self.verifier.verify_backup(&base.path).is_ok();
        self.findings.passes(&base.path, Check::Signatures, verify)
    }

    fn remove_stray(&mut self, current: &'a History, index: LogIndex, path: &Path) {
        let histories = self.archive.histories();
        let Ok(Some(label)) = read_label(self.archive.files(), path) else {
            // Its age is unknown, so only a later anchor of the same cluster makes it unnecessary.
            if let Some(history) = self.history_of_snapshot(path)
                && self.has_old_base_after(history, index)
            {
                self.remove_if_redundant(history, index, path);
            }
            return;
        };
        if label.written_us > self.cutoff.as_nanos() / 1000 {
            return;
        }

        match histories
            .iter()
            .find(|history| history.cluster().to_string() == label.cluster)
        {
            Some(history) => self.remove_if_redundant(history, index, path),
            None if self.anchor(current).is_some() => self.remove_base(path),
            None => {}
        }
    }

    fn history_of_snapshot(&self, path: &Path) -> Option<&'a History> {
        let mut store = FileSnapshotStore::inspect(self.archive.files(), path).ok()?;
        let id = store.list().first()?.id;
        let opened = store.open(id).ok()??;
        self.archive.history(cluster_of_snapshot(&opened.meta)?)
    }

    fn has_old_base_after(&self, history: &'a History, index: LogIndex) -> bool {
        self.old_bases(history)
            .iter()
            .any(|base| base.info.index > index)
    }

    /// A read error may be temporary, so a base after the anchor stays unless a second reading
    /// finds damage, and other files lead to its state.
    fn remove_if_redundant(&mut self, history: &'a History, index: LogIndex, path: &Path) {
        let is_superseded = self.has_old_base_after(history, index);
        if self.findings.has_failed(path, Check::Redundant) && !is_superseded {
            return;
        }

        let Some(anchor) = self.anchor(history) else {
            return;
        };
        let first = anchor.info.index;
        let files = self.archive.files();
        let is_redundant = || {
            let scrubbed = Backup::open(files, path).and_then(|base| base.scrub(files));
            matches!(scrubbed, Err(StorageError::Damaged(_)))
                && read_label(files, path).is_ok()
                && history
                    .verify_segments(first, index, Some(&Unsigned))
                    .is_ok()
        };
        if index <= first || self.findings.passes(path, Check::Redundant, is_redundant) {
            self.remove_base(path);
        }
    }

    fn remove_before(&mut self, history: &History, index: LogIndex) {
        // Bases go first, so that a crash can't leave one without its entries.
        for base in history
            .bases()
            .iter()
            .filter(|base| base.info.index < index)
        {
            self.remove_base(&base.path);
        }
        for path in history.segment_paths_up_to(index) {
            let removed = remove_file(self.archive.files(), path);
            if removed.is_ok() {
                self.deleted.segments.push(path.to_owned());
            }
            self.record(removed);
        }
    }

    fn remove_base(&mut self, path: &Path) {
        let removed = remove_backup(self.archive.files(), path);
        if removed.is_ok() {
            tracing::info!(file = %path.display(), "removed an expired backup");
            self.deleted.bases.push(path.to_owned());
        }
        self.record(removed);
    }

    /// Saves an error for later, so that one file can't keep all the others from being deleted.
    fn record<T: Default>(&mut self, result: Result<T, StorageError>) -> T {
        result.unwrap_or_else(|error| {
            self.first_error.get_or_insert(error);
            T::default()
        })
    }
}
