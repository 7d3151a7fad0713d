//! Prunes and checks the archive. See docs/internals/protocol/archive.md#upkeep.

use std::mem;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hovercraft_core::file_system::Files;
use hovercraft_core::storage::StorageError;
use hovercraft_core::{ClusterId, Instant, LogIndex, UnixTime};
use hovercraft_storage::space::check_reserve;

use crate::pruner::{Findings, Pruner};
use crate::{Archive, ArchiveError, History, Staging, Verifier};

/// Average rate at which the newest base and its segments are verified.
const VERIFIED_BYTES_PER_SECOND: u64 = 1 << 20;

/// The archiver's state at the start of an upkeep.
#[derive(Clone, Copy, Debug)]
pub(super) struct Situation {
    pub(super) cluster: Option<ClusterId>,
    /// The base that the archiver relies on.
    pub(super) base: Option<LogIndex>,
    pub(super) last_written: LogIndex,
    pub(super) is_taking_base: bool,
    pub(super) should_keep_partial_base: bool,
}

/// One round of deleting expired files and checking the newest ones. It can take as long as
/// reading several bases, so the driver runs it in the background.
#[derive(Debug)]
pub struct Upkeep {
    files: Files,
    directory: PathBuf,
    keep: Option<Duration>,
    situation: Situation,
    verifies_contents: bool,
    findings: Findings,
}

/// The result of an [`Upkeep`].
#[derive(Debug, Default)]
pub struct UpkeepReport {
    findings: Findings,
    verified_bytes: Option<u64>,
    has_removed_base: bool,
    problem: Option<Problem>,
}

/// Why the archiver can no longer rely on its base.
#[derive(Debug)]
pub(super) enum Problem {
    /// This file passes its checksums, but the current key can't verify it. Every key rotation ends
    /// this way.
    Unverified(PathBuf),
    Damage(ArchiveError),
}

impl From<ArchiveError> for Problem {
    fn from(error: ArchiveError) -> Self {
        match error {
            ArchiveError::Unsigned(path) => Self::Unverified(path),
            error => Self::Damage(error),
        }
    }
}

impl UpkeepReport {
    /// Why the newest entries can't be recovered from the base that the archiver relied on.
    pub fn damage(&self) -> Option<&ArchiveError> {
        match self.problem.as_ref()? {
            Problem::Damage(error) => Some(error),
            Problem::Unverified(_) => None,
        }
    }

    /// Whether a base was deleted.
    pub fn has_removed_base(&self) -> bool {
        self.has_removed_base
    }
}

impl Upkeep {
    /// The cluster being archived, if known.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.situation.cluster
    }

    /// Does the work. `now` must come from the clock that labels the bases.
    pub fn run(mut self, now: UnixTime, verifier: &dyn Verifier) -> UpkeepReport {
        let mut report = UpkeepReport {
            findings: mem::take(&mut self.findings),
            ..UpkeepReport::default()
        };
        if let Err(error) = self.discard_partial_base() {
            tracing::warn!(error = error.detail(), "cannot delete an unfinished backup");
        }
        if let Err(error) = self.prune(now, verifier, &mut report) {
            tracing::warn!(error = error.detail(), "cannot delete expired files");
        }
        // A failure may be temporary, so pruning retries whenever a verification is due. That must
        // not depend on having a base to verify, because the next base may need the space.
        if self.verifies_contents {
            report.findings = Findings::default();
        }
        report.problem = self.check(verifier, &mut report).err();
        report
    }

    fn discard_partial_base(&self) -> Result<(), StorageError> {
        let is_worth_keeping = self.situation.should_keep_partial_base
            && check_reserve(&self.files, &self.directory, 0).is_ok();
        if self.situation.is_taking_base || is_worth_keeping {
            return Ok(());
        }
        Staging::discard(&self.files, &self.directory)
    }

    fn prune(
        &self,
        now: UnixTime,
        verifier: &dyn Verifier,
        report: &mut UpkeepReport,
    ) -> Result<(), StorageError> {
        let Some(keep) = self.keep else {
            return Ok(());
        };
        let archive = Archive::list(&self.files, &self.directory)?;
        let mut pruner = Pruner::new(&archive, now, keep, verifier, &mut report.findings);
        pruner.remove_expired(self.cluster());
        if !self.situation.is_taking_base {
            pruner.remove_unusable(self.cluster());
        }
        let (deleted, result) = pruner.finish();
        report.has_removed_base = !deleted.bases.is_empty();
        result
    }

    fn check(&self, verifier: &dyn Verifier, report: &mut UpkeepReport) -> Result<(), Problem> {
        let Some((cluster, index)) = self.cluster().zip(self.situation.base) else {
            return Ok(());
        };
        let archive = Archive::list(&self.files, &self.directory).map_err(ArchiveError::from)?;
        let history = archive.history(cluster);
        let newest = history.map(History::bases).and_then(<[_]>::last);
        let (history, base) = history
            .zip(newest.filter(|base| base.info.index >= index))
            .ok_or(ArchiveError::BaseLost(index))?;

        let verifier = self.verifies_contents.then_some(verifier);
        if let Some(verifier) = verifier {
            report.verified_bytes = Some(base.info.len + history.bytes_after(base.info.index));
            match history.verify_base(base, verifier) {
                Err(ArchiveError::Key(_)) => return Err(Problem::Unverified(base.path.clone())),
                verified => verified?,
            }
        }
        Ok(history.verify_segments(base.info.index, self.situation.last_written, verifier)?)
    }
}

/// Decides when to run an [`Upkeep`], and how thoroughly.
#[derive(Debug, Default)]
pub(super) struct UpkeepSchedule {
    started_at: Option<Instant>,
    is_running: bool,
    /// The archiver has moved on to another base since the running upkeep started.
    is_outdated: bool,
    is_requested: bool,
    next_at: Option<Instant>,
    is_verification_requested: bool,
    next_verification_at: Option<Instant>,
    findings: Findings,
}

impl UpkeepSchedule {
    pub(super) fn request(&mut self) {
        self.is_requested = true;
    }

    pub(super) fn request_unless_started_since(&mut self, since: Instant) {
        self.is_requested |= self.started_at < Some(since);
    }

    pub(super) fn request_verification(&mut self) {
        self.is_verification_requested = true;
        self.request();
    }

    pub(super) fn mark_outdated(&mut self) {
        self.is_outdated = true;
    }

    pub(super) fn is_busy(&self) -> bool {
        self.is_running || self.is_requested
    }

    pub(super) fn start(
        &mut self,
        now: Instant,
        files: &Files,
        directory: &Path,
        keep: Option<Duration>,
        situation: Situation,
    ) -> Option<Upkeep> {
        if self.is_running || (!self.is_requested && Some(now) < self.next_at) {
            return None;
        }
        self.started_at = Some(now);
        self.is_running = true;
        self.is_outdated = false;
        self.is_requested = false;
        if mem::take(&mut self.is_verification_requested) {
            self.next_verification_at = None;
        }

        Some(Upkeep {
            files: Arc::clone(files),
            directory: directory.to_owned(),
            keep,
            situation,
            verifies_contents: Some(now) >= self.next_verification_at,
            findings: mem::take(&mut self.findings),
        })
    }

    /// Returns the problem that the archiver must react to.
    pub(super) fn finish(
        &mut self,
        now: Instant,
        interval: Duration,
        report: UpkeepReport,
    ) -> Option<Problem> {
        self.is_running = false;
        self.next_at = Some(now + interval);
        self.findings = report.findings;
        if let Some(bytes) = report.verified_bytes {
            let pause = Duration::from_secs(bytes / VERIFIED_BYTES_PER_SECOND);
            self.next_verification_at = Some(now + pause);
        }

        if self.is_outdated && report.problem.is_some() {
            self.request_verification();
            return None;
        }
        report.problem
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{DIRECTORY, Fixture, Rejecting, time_of};

    #[test]
    fn pruning_retries_a_rejected_base_although_the_newest_entries_have_none() {
        let fixture = Fixture::new();
        let files = fixture.files();
        let bases = fixture.three_bases();
        let situation = Situation {
            cluster: Some(fixture.archive().histories()[0].cluster()),
            base: None,
            last_written: 35,
            is_taking_base: false,
            should_keep_partial_base: false,
        };
        let interval = Duration::from_secs(1);
        let keep = Some(Duration::from_secs(10));

        let mut schedule = UpkeepSchedule::default();
        for (round, rejected, is_kept) in [(0, &bases[2..], true), (1, &bases[3..], false)] {
            let now = Instant::ZERO + Duration::from_secs(round);
            let upkeep = schedule.start(now, &files, Path::new(DIRECTORY), keep, situation);
            let report = upkeep.unwrap().run(time_of(99), &Rejecting(rejected));
            assert!(schedule.finish(now, interval, report).is_none());
            assert_eq!(fixture.has(&bases[1]), is_kept);
        }
    }
}
