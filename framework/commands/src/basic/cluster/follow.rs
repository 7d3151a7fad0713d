//! Base backups and checks of the archive are slow, so they run on a background thread, one at a
//! time.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft_archive::{
    Archive, ArchiveError, Archiver, ArchiverConfig, ArchiverError, Staging, Target,
};
use hovercraft_config::ClusterConfig;
use hovercraft_control::admin::{BackupError, Operator};
use hovercraft_control::metrics::ArchiverMetrics;
use hovercraft_core::ClusterId;
use hovercraft_core::storage::StorageError;
use hovercraft_runtime::storage::backups::Backup;
use hovercraft_runtime::storage::files;
use r2p2::Address;

use super::archive;
use super::contact::ClusterConnection;
use crate::backups::CurrentKeys;
use crate::output::Failure;
use crate::signals::StopSignals;

/// How often to check that no file after the newest base has been deleted.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Archives into `directory` until a signal stops the process. The caller must hold the directory's
/// lock.
pub(super) fn run(
    contact: &mut ClusterConnection,
    directory: &Path,
    keep: Option<Duration>,
    metrics: Option<Address>,
) -> Result<ExitCode, Failure> {
    let stop = StopSignals::listen()?.into_flag()?;
    let metrics = metrics.map(|address| ArchiverMetrics::start(address, &contact.config));
    let metrics = metrics.transpose().map_err(Failure::new)?;

    let key_source = contact.config.key_source();
    let keys = key_source.load().map_err(Failure::new)?;
    if keys.is_some_and(|keys| !keys.can_sign_backups()) {
        tracing::warn!(
            "only the cluster's key file can sign an archive, so `cluster replay` will need \
             --trust"
        );
    }

    let bases = BaseBackups {
        config: contact.config.clone(),
        directory: directory.to_owned(),
        timeout: contact.timeout,
        retention: keep,
    };
    // Prune first, in case the disk is too full for a segment. The current cluster isn't known yet,
    // so every cluster keeps its newest base.
    bases.prune(None);

    let mut config = ArchiverConfig::default();
    // Entries are only deleted along with their base, so `--keep` needs a new base at least that
    // often.
    config.base_interval = config.base_interval.min(keep.unwrap_or(Duration::MAX));
    let operator = &mut contact.operator;
    let mut archiver = Archiver::new(
        operator.now(),
        &files(),
        directory,
        Box::new(CurrentKeys(key_source)),
        config,
    );

    let mut running_job: Option<JoinHandle<JobResult>> = None;
    let mut last_check_at = None;
    while !stop.load(Ordering::Relaxed) {
        operator
            .step_archiver(&mut archiver)
            .map_err(archiver_failure)?;

        let now = operator.now();
        let finished_job = running_job.take_if(|thread| thread.is_finished());
        match finished_job.map(JoinHandle::join) {
            Some(Ok(JobResult::Base(base))) => archiver.finish_base(now, base.as_ref()),
            Some(Ok(JobResult::Check(Err(error)))) => {
                tracing::error!(
                    %error,
                    "the newest entries cannot be recovered without a new base backup"
                );
                archiver.discard_base();
            }
            Some(Ok(JobResult::Check(Ok(())))) | None => {}
            Some(Err(panic)) => std::panic::resume_unwind(panic),
        }

        if running_job.is_none() {
            let is_check_due = last_check_at.is_none_or(|at| now.since(at) >= CHECK_INTERVAL);
            if archiver.start_base(now) {
                running_job = Some(bases.spawn(BaseBackups::take_and_prune)?);
            } else if is_check_due && let Some(cluster) = archiver.recoverable_cluster() {
                let depth = match last_check_at {
                    None => CheckDepth::Contents,
                    Some(_) => CheckDepth::Names,
                };
                last_check_at = Some(now);
                let check = move |bases: &BaseBackups| {
                    JobResult::Check(bases.check_recoverable(cluster, depth))
                };
                running_job = Some(bases.spawn(check)?);
            }
        }

        if let Some(metrics) = &metrics {
            metrics.update(archiver.status(operator.now()));
        }
    }

    // Any unfinished base is abandoned, to be resumed on the next start.
    operator
        .finish_archiver(&mut archiver)
        .map_err(|error| archiver_failure(error.into()))?;
    tracing::info!(
        entry = archiver.status(operator.now()).archived,
        "stopped archiving"
    );
    Ok(ExitCode::SUCCESS)
}

enum JobResult {
    /// The new base, or `None` if the backup failed.
    Base(Option<Backup>),
    Check(Result<(), ArchiveError>),
}

#[derive(Clone, Copy)]
enum CheckDepth {
    Names,
    /// Verifies checksums and signatures, not just that no file is missing. This is expensive, so
    /// it runs only once per start. A key rotation restarts the archiver, so each of its steps is
    /// checked too.
    Contents,
}

#[derive(Clone)]
struct BaseBackups {
    config: ClusterConfig,
    directory: PathBuf,
    timeout: Duration,
    retention: Option<Duration>,
}

impl BaseBackups {
    fn spawn(
        &self,
        job: impl FnOnce(&Self) -> JobResult + Send + 'static,
    ) -> Result<JoinHandle<JobResult>, Failure> {
        let bases = self.clone();
        let spawned = thread::Builder::new()
            .name("base backup".to_owned())
            .spawn(move || job(&bases));
        spawned.map_err(|error| Failure::new(format!("cannot start a thread: {error}")))
    }

    fn check_recoverable(&self, cluster: ClusterId, depth: CheckDepth) -> Result<(), ArchiveError> {
        let archive = Archive::list(&files(), &self.directory)?;
        let history = archive.history(cluster).ok_or(ArchiveError::NoBase)?;
        match depth {
            CheckDepth::Names => history.base_for(Target::Entry(history.last())).map(drop),
            CheckDepth::Contents => {
                history.verify_newest(&CurrentKeys(self.config.key_source()).trust()?)
            }
        }
    }

    fn take_and_prune(&self) -> JobResult {
        match self.take_backup() {
            Ok(base) => {
                self.prune(Some(base.cluster));
                JobResult::Base(Some(base))
            }
            Err(failure) => {
                tracing::error!(
                    error = failure.what(),
                    "the base backup failed and will be retried"
                );
                JobResult::Base(None)
            }
        }
    }

    /// Copies a snapshot from the leader and adds it to the archive as a signed base.
    fn take_backup(&self) -> Result<Backup, Failure> {
        let mut operator = Operator::connect(&self.config.client_options())?;
        let mut staging = Staging::open(&files(), &self.directory)
            .map_err(|error| Failure::new(error.detail()))?;

        let copied = operator
            .backup(None, staging.store(), self.timeout, |_, _| {})
            .map_err(|error| match error {
                // The full message includes advice that only applies to a one-off backup.
                BackupError::Storage(error) => Failure::new(error.detail()),
                error => Failure::new(error),
            })?;
        staging
            .publish_base(
                &copied.info,
                archive::now(),
                &CurrentKeys(self.config.key_source()),
            )
            .map_err(Failure::new)
    }

    fn prune(&self, cluster: Option<ClusterId>) {
        if let Some(keep) = self.retention
            && let Err(error) = archive::prune(&self.directory, keep, cluster)
        {
            tracing::error!(error = error.detail(), "cannot delete expired files");
        }
    }
}

fn archiver_failure(error: ArchiverError) -> Failure {
    const RESTART: &str = "Restart the command to resume after the last file.";

    match error {
        ArchiverError::Operator(error) => error.into(),
        ArchiverError::Archive(ArchiveError::Storage(StorageError::Full(fault))) => {
            Failure::disk_full(format!("the archive's disk is full: {fault}"))
                .means("The existing files are intact, and the cluster is not affected.")
                .todo(format!(
                    "Enlarge the disk, shorten --keep, or delete the oldest .log files. {RESTART}"
                ))
        }
        ArchiverError::Archive(ArchiveError::Damaged { .. } | ArchiveError::Foreign { .. }) => {
            Failure::new(error).todo(format!("Move that file out of the archive. {RESTART}"))
        }
        error => Failure::new(error),
    }
}
