//! A backup that `call` or `data` reads instead of a cluster.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::ClusterConfig;
use hovercraft_control::admin::{BackupError, Operator};
use hovercraft_control::node::OfflineError;
use hovercraft_core::applier::Applier;
use hovercraft_core::node::service_of_snapshot;
use hovercraft_core::snapshot::Opened;
use hovercraft_platform::file::private_directory;
use hovercraft_runtime::storage::backups::{Backup, choose};
use hovercraft_runtime::storage::files;
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;
use r2p2::wire::ClientKey;

use crate::any_app::AnyApp;
use crate::backups::{self, TrustArgs, describe, read_failure};
use crate::catalog::catalog;
use crate::command::ClientArgs;
use crate::output::{EXIT_FAILED, Failure, tell};
use crate::progress::ProgressBar;
use crate::signals::StopSignals;

/// The same as the default of `cluster backup`.
const COPY_TIMEOUT: Duration = Duration::from_secs(3600);

/// Options for reading a backup.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Reading a backup")]
pub(crate) struct BackupArgs {
    /// Read from this backup instead of a cluster. Pass a `.snapshot` file, or a directory
    /// written by `hovercraft cluster backup` to use its latest backup.
    #[arg(long, value_name = "BACKUP")]
    backup: Option<PathBuf>,
    #[command(flatten)]
    trust: TrustArgs,
}

pub(crate) struct VerifiedBackup {
    backup: Backup,
    config: ClusterConfig,
    /// The key that the service sees.
    reader: Option<ClientKey>,
}

impl VerifiedBackup {
    /// Finds and verifies the backup.
    pub(crate) fn find(args: &BackupArgs, client: &ClientArgs) -> Result<Option<Self>, Failure> {
        let Some(path) = &args.backup else {
            if args.trust.is_used() {
                return Err(Failure::usage("--key and --trust need --backup"));
            }
            return Ok(None);
        };
        if !path.exists() {
            return Err(Failure::usage(format!(
                "there is no backup {}",
                path.display()
            )));
        }

        let configured = client.config_or_default()?;
        let config = args
            .trust
            .load(&configured)?
            .verify_and_configure(path, &configured)
            .map_err(Failure::new)?;
        let backup = latest_backup(path)?;
        backups::mention_later_entries(path, &backup);

        // Without a configured key, as on a new machine, read with the one from `--key`.
        let mut reader = client_key(&configured);
        if reader.is_none() && config.key_source() != configured.key_source() {
            reader = client_key(&config);
        }
        Ok(Some(Self {
            backup,
            config,
            reader,
        }))
    }

    pub(crate) fn service(&self) -> Option<&str> {
        Some(&self.backup.label.as_ref()?.service)
    }

    /// Loads the backup into `app` and returns its reply to `request`, which must be a read.
    pub(crate) fn read(&self, app: &AnyApp, request: Bytes) -> Result<Bytes, Failure> {
        // Services report problems with their resources only through the log.
        crate::logging::subscribe(tracing::Level::WARN.into());
        let stop = StopSignals::listen()?.into_flag()?;

        let read = |opened| {
            app.offline(&self.config)
                .read(&self.backup.path, opened, self.reader, request)
        };
        backups::open(&self.backup, &stop)
            .and_then(read)
            .map_err(|error| match error {
                OfflineError::NotARead => Failure::usage(error).means("Nothing was changed."),
                OfflineError::Call(error) => error.into(),
                error => backups::load_failure(&self.backup, &stop, &error),
            })
    }

    /// Loads the backup into its service, and passes `work` that and a flag that Ctrl-C sets.
    pub(crate) fn with_state<T: Send>(
        &self,
        work: impl FnOnce(&Applier, &AtomicBool) -> Result<T, Failure> + Send,
    ) -> Result<T, Failure> {
        let stop = StopSignals::listen()?.into_flag()?;
        self.load(backups::open(&self.backup, &stop), &stop, work)
    }

    /// Like [`with_state`](Self::with_state), for a temporary backup of the running cluster.
    pub(crate) fn with_fresh_state<T: Send>(
        client: &ClientArgs,
        work: impl FnOnce(&Applier, &AtomicBool) -> Result<T, Failure> + Send,
    ) -> Result<T, Failure> {
        let mut operator = Operator::connect(&client.options()?).map_err(Failure::new)?;
        let directory = private_directory("hovercraft-export-").map_err(|error| {
            Failure::new(format!("cannot create a temporary directory: {error}"))
                .todo(backups::TMPDIR_ADVICE)
        })?;
        let path = directory.path().to_owned();

        let stop = Arc::new(AtomicBool::new(false));
        let directory = Arc::new(Mutex::new(Some(directory)));
        let remove = move || {
            directory
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .take()
        };
        let flag = Arc::clone(&stop);
        let remove_on_signal = remove.clone();
        StopSignals::listen()?.forward(move || {
            flag.store(true, Ordering::Relaxed);
            // The copying never looks at the flag.
            if remove_on_signal().is_some() {
                _ = Failure::interrupted().report();
                std::process::exit(EXIT_FAILED.into());
            }
        })?;

        let copied = copy_backup(&mut operator, &path);
        let opened = copied.map(|backup| (backups::open(&backup, &stop), backup));
        // The open file stays readable, and not even a crash leaves it behind now.
        drop(remove());

        let (opened, backup) = opened?;
        let fresh = Self {
            backup,
            config: client.config_or_default()?,
            reader: None,
        };
        fresh.load(opened, &stop, work)
    }

    fn load<T: Send>(
        &self,
        opened: Result<Opened, OfflineError>,
        stop: &AtomicBool,
        work: impl FnOnce(&Applier, &AtomicBool) -> Result<T, Failure> + Send,
    ) -> Result<T, Failure> {
        crate::logging::subscribe(tracing::Level::WARN.into());
        let failure = |error| backups::load_failure(&self.backup, stop, &error);
        let opened = opened.map_err(failure)?;

        // With another service, loading names the difference.
        let service = service_of_snapshot(&opened.meta);
        let name = service.as_ref().map(|service| service.name());
        let app = catalog().apps_named(name).chain(&catalog().apps).next();
        let app = app.ok_or_else(|| Failure::usage("this binary has no service"))?;

        let offline = app.offline(&self.config);
        let result = offline.replay(&self.backup.path, opened, |replay| {
            let applier = replay.applier();
            let result = catch_unwind(AssertUnwindSafe(|| work(applier, stop)));
            // A failed table read would otherwise look like a panic of the service.
            applier.store().map_or(Ok(()), |store| store.check())?;
            let panicked = |_| Err(Failure::new("one of the service's types has panicked"));
            Ok(result.unwrap_or_else(panicked))
        });
        result.flatten().map_err(failure)?
    }
}

fn copy_backup(operator: &mut Operator, directory: &Path) -> Result<Backup, Failure> {
    let resumes = false;
    let mut store =
        FileSnapshotStore::open_backups(&files(), directory, resumes).map_err(Failure::new)?;
    let mut bar = None;
    let on_progress = |copied, total| {
        let bar = bar.get_or_insert_with(|| ProgressBar::new("copying", total));
        bar.set_position(copied);
    };
    let copied = match operator.backup(None, &mut store, COPY_TIMEOUT, on_progress) {
        Ok(copied) => copied,
        Err(BackupError::Operator(error)) => return Err(error.into()),
        Err(error) => return Err(Failure::new(error)),
    };
    Backup::open(&files(), &store.path_of(&copied.info)).map_err(Failure::new)
}

/// Returns the key with which a client would call the cluster. An unusable key file is no error,
/// because backups are often read after the original files were lost.
fn client_key(config: &ClusterConfig) -> Option<ClientKey> {
    match config.key_source().peek() {
        Ok(keys) => keys?.client_key(),
        Err(error) => {
            tell(format_args!(
                "warning: the read does not use the configured key: {error}"
            ));
            None
        }
    }
}

/// Returns the latest backup at `path`.
fn latest_backup(path: &Path) -> Result<Backup, Failure> {
    let backups = Backup::list(&files(), path).map_err(read_failure(path))?;

    let pick_latest_of_several = false;
    match choose(&backups, pick_latest_of_several) {
        Ok(backup) => Ok(backup.clone()),
        Err(candidates) if candidates.is_empty() => Err(Failure::new(format!(
            "{} contains no backup",
            path.display()
        ))),
        Err(candidates) => {
            let lines: Vec<String> = candidates.into_iter().map(describe).collect();
            Err(
                Failure::new("the directory contains backups from different clusters or timelines")
                    .means(format!(
                        "The latest backup of each is:\n{}",
                        lines.join("\n")
                    ))
                    .todo("Pass one of these files instead of the directory."),
            )
        }
    }
}
