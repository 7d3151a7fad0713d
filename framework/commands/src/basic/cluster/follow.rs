//! Base backups and the archive's upkeep are slow, so each runs on a background thread.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft_archive::{ArchiveError, Archiver, ArchiverConfig, ArchiverError, Staging};
use hovercraft_config::ClusterConfig;
use hovercraft_config::file_watch::FileWatch;
use hovercraft_control::admin::{BackupError, Operator};
use hovercraft_control::metrics::ArchiverMetrics;
use hovercraft_core::storage::StorageError;
use hovercraft_runtime::storage::backups::Backup;
use hovercraft_runtime::storage::files;
use r2p2::Address;

use super::archive;
use super::contact::{ClusterConnection, Options};
use super::retention::describe_period;
use crate::backups::CurrentKeys;
use crate::output::Failure;
use crate::signals::StopSignals;

/// Archives into `directory` until a signal stops the process.
pub(super) fn run(
    options: &Options,
    directory: &Path,
    keep: Option<Duration>,
    metrics: Option<Address>,
) -> Result<ExitCode, Failure> {
    crate::command::drop_granted_capabilities()?;
    crate::logging::start();
    let mut signals = StopSignals::listen()?;
    let mut contact = ClusterConnection::when_resolved(options, &mut signals)?;
    let _lock = archive::lock(directory)?;

    let stop = signals.into_flag()?;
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

    if let Some(keep) = keep {
        tracing::info!("keeping the last {}", describe_period(keep));
    }

    let bases = BaseBackups {
        config: contact.config.clone(),
        directory: directory.to_owned(),
        timeout: contact.timeout,
    };
    let mut key_file = key_source.path().map(FileWatch::new);
    let config = keep.map_or_else(ArchiverConfig::default, ArchiverConfig::keeping);
    let operator = &mut contact.operator;
    let mut archiver = Archiver::new(
        operator.now(),
        &files(),
        directory,
        Box::new(CurrentKeys(key_source)),
        config,
    );

    let mut base_thread = None;
    let mut upkeep_thread = None;
    while !stop.load(Ordering::Relaxed) {
        operator
            .step_archiver(&mut archiver)
            .map_err(archiver_failure)?;

        let now = operator.now();
        if let Some(base) = take_result::<Option<Backup>>(&mut base_thread) {
            archiver.finish_base(now, base.as_ref());
        }
        if let Some(report) = take_result(&mut upkeep_thread) {
            archiver.finish_upkeep(now, report);
        }
        if key_file.as_mut().is_some_and(FileWatch::has_changed) {
            archiver.handle_key_change();
        }

        if archiver.start_base(now) {
            let bases = bases.clone();
            let members = archiver.member_addresses().to_vec();
            base_thread = Some(spawn("base backup", move || bases.take(&members))?);
        }
        if let Some(upkeep) = archiver.start_upkeep(now) {
            let keys = CurrentKeys(bases.config.key_source());
            let run = move || upkeep.run(archive::now(), &keys.upkeep_verifier());
            upkeep_thread = Some(spawn("upkeep", run)?);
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

fn spawn<T: Send + 'static>(
    name: &str,
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, Failure> {
    let spawned = thread::Builder::new().name(name.to_owned()).spawn(job);
    spawned.map_err(|error| Failure::new(format!("cannot start a thread: {error}")))
}

fn take_result<T>(thread: &mut Option<JoinHandle<T>>) -> Option<T> {
    let joined = thread.take_if(|thread| thread.is_finished())?.join();
    Some(joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

#[derive(Clone)]
struct BaseBackups {
    config: ClusterConfig,
    directory: PathBuf,
    timeout: Duration,
}

impl BaseBackups {
    fn take(&self, members: &[Address]) -> Option<Backup> {
        let taken = self.try_take(members);
        if let Err(failure) = &taken {
            tracing::error!(
                error = failure.what(),
                "the base backup failed and will be retried"
            );
        }
        taken.ok()
    }

    /// Copies a snapshot from the leader and adds it to the archive as a signed base.
    fn try_take(&self, members: &[Address]) -> Result<Backup, Failure> {
        let mut operator = Operator::connect(&self.config.client_options())?;
        operator.add_member_addresses(members);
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
}

fn archiver_failure(error: ArchiverError) -> Failure {
    const RESTART: &str = "Restart the command to resume after the last file.";

    match error {
        ArchiverError::Operator(error) => error.into(),
        ArchiverError::Archive(ArchiveError::Storage(StorageError::Full(fault))) => {
            Failure::disk_full(format!("the archive's disk is full: {fault}"))
                .means("The existing files are intact, and the cluster is not affected.")
                .todo(format!(
                    "Enlarge the disk, shorten --keep, or delete .log files that precede the \
                     newest base. {RESTART}"
                ))
        }
        ArchiverError::Archive(ArchiveError::Damaged { .. } | ArchiveError::Foreign { .. }) => {
            Failure::new(error).todo(format!("Move that file out of the archive. {RESTART}"))
        }
        error => Failure::new(error),
    }
}
