//! `hovercraft cluster backup --follow`: drives an [`Archiver`], and takes its bases on another
//! thread.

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
use super::contact::Contact;
use crate::backups::CurrentKeys;
use crate::output::Failure;
use crate::signals::StopSignals;

/// Time between two checks that no file after the newest base has been deleted.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Archives into `directory`, whose lock the caller holds, until a signal stops the process.
pub(super) fn run(
    contact: &mut Contact,
    directory: &Path,
    keep: Option<Duration>,
    metrics: Option<Address>,
) -> Result<ExitCode, Failure> {
    let stop = StopSignals::listen()?.into_flag()?;
    let metrics = metrics.map(|address| ArchiverMetrics::start(address, &contact.config));
    let metrics = metrics.transpose().map_err(Failure::new)?;
    let keys = contact.config.key_source();
    if keys
        .load()
        .map_err(Failure::new)?
        .is_some_and(|keys| !keys.can_sign_backups())
    {
        tracing::warn!(
            "only the key file of the cluster can sign an archive, so `cluster replay` will need \
             --trust"
        );
    }

    let bases = Bases {
        config: contact.config.clone(),
        directory: directory.to_owned(),
        timeout: contact.timeout,
        keep,
    };
    // The disk may be too full for the first segment. No cluster is known yet, so each keeps its
    // newest base.
    bases.prune(None);

    let mut config = ArchiverConfig::default();
    // Entries are deleted only together with their base.
    config.base_interval = config.base_interval.min(keep.unwrap_or(Duration::MAX));
    let operator = &mut contact.operator;
    let mut archiver = Archiver::new(
        operator.now(),
        &files(),
        directory,
        Box::new(CurrentKeys(keys)),
        config,
    );

    let mut running: Option<JoinHandle<Done>> = None;
    let mut checked_at = None;
    while !stop.load(Ordering::Relaxed) {
        operator.step_archiver(&mut archiver).map_err(explain)?;

        let now = operator.now();
        match running
            .take_if(|thread| thread.is_finished())
            .map(JoinHandle::join)
        {
            Some(Ok(Done::Base(base))) => archiver.finish_base(now, base.as_ref()),
            Some(Ok(Done::Check(Err(error)))) => {
                tracing::error!(%error, "the newest entries cannot be recovered without a new base backup");
                archiver.discard_base();
            }
            Some(Ok(Done::Check(Ok(())))) | None => {}
            Some(Err(panic)) => std::panic::resume_unwind(panic),
        }

        let is_check_due = checked_at.is_none_or(|at| now.since(at) >= CHECK_INTERVAL);
        if running.is_none() && archiver.start_base(now) {
            running = Some(bases.spawn(Bases::take_and_prune)?);
        } else if let Some(cluster) = archiver
            .recoverable()
            .filter(|_| running.is_none() && is_check_due)
        {
            let depth = if checked_at.replace(now).is_none() {
                Depth::Contents
            } else {
                Depth::Names
            };
            running = Some(bases.spawn(move |bases| Done::Check(bases.check(cluster, depth)))?);
        }

        if let Some(metrics) = &metrics {
            metrics.update(archiver.status(operator.now()));
        }
    }

    // An unfinished base is abandoned here, and resumed at the next start.
    operator
        .finish_archiver(&mut archiver)
        .map_err(|error| explain(error.into()))?;
    tracing::info!(
        entry = archiver.status(operator.now()).archived,
        "stopped archiving"
    );
    Ok(ExitCode::SUCCESS)
}

/// The result of a job on the background thread.
enum Done {
    /// The new base, or `None` if it has failed.
    Base(Option<Backup>),
    Check(Result<(), ArchiveError>),
}

/// How thoroughly the files since the newest base are checked.
#[derive(Clone, Copy)]
enum Depth {
    /// That none is missing.
    Names,
    /// Also their checksums and signatures. That is too costly to repeat, but it follows each
    /// start, and so each step of a key rotation.
    Contents,
}

/// Takes and checks base backups, and deletes expired files.
#[derive(Clone)]
struct Bases {
    config: ClusterConfig,
    directory: PathBuf,
    timeout: Duration,
    keep: Option<Duration>,
}

impl Bases {
    fn spawn(
        &self,
        job: impl FnOnce(&Self) -> Done + Send + 'static,
    ) -> Result<JoinHandle<Done>, Failure> {
        let bases = self.clone();
        let spawned = thread::Builder::new()
            .name("base backup".to_owned())
            .spawn(move || job(&bases));
        spawned.map_err(|error| Failure::new(format!("cannot start a thread: {error}")))
    }

    fn check(&self, cluster: ClusterId, depth: Depth) -> Result<(), ArchiveError> {
        let archive = Archive::list(&files(), &self.directory)?;
        let history = archive.history(cluster).ok_or(ArchiveError::NoBase)?;
        match depth {
            Depth::Names => history.base_for(Target::Entry(history.last())).map(drop),
            Depth::Contents => {
                history.verify_newest(&CurrentKeys(self.config.key_source()).trust()?)
            }
        }
    }

    fn take_and_prune(&self) -> Done {
        match self.take() {
            Ok(base) => {
                self.prune(Some(base.cluster));
                Done::Base(Some(base))
            }
            Err(failure) => {
                tracing::error!(
                    error = failure.what(),
                    "the base backup has failed, and will be retried"
                );
                Done::Base(None)
            }
        }
    }

    fn take(&self) -> Result<Backup, Failure> {
        let mut operator = Operator::connect(&self.config.client_options())?;
        let mut staging = Staging::open(&files(), &self.directory)
            .map_err(|error| Failure::new(error.detail()))?;

        let copied = operator
            .backup(None, staging.store(), self.timeout, |_, _| {})
            .map_err(|error| match error {
                // The usual message has advice for a single backup.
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
        if let Some(keep) = self.keep
            && let Err(error) = archive::prune(&self.directory, keep, cluster)
        {
            tracing::error!(error = error.detail(), "cannot delete expired files");
        }
    }
}

fn explain(error: ArchiverError) -> Failure {
    const RESTART: &str = "Start the command again; it continues after the last file.";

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
