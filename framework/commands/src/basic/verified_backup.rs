use std::path::{Path, PathBuf};

use bytes::Bytes;
use hovercraft_config::ClusterConfig;
use hovercraft_control::node::OfflineError;
use hovercraft_core::storage::StorageError;
use hovercraft_runtime::storage::backups::{Backup, choose};
use hovercraft_runtime::storage::files;
use r2p2::wire::ClientKey;

use crate::any_app::AnyApp;
use crate::backups::{self, TrustArgs, describe};
use crate::command::ClientArgs;
use crate::output::{Failure, tell};
use crate::signals::StopSignals;

/// Options for reading a backup.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Reading a backup")]
pub(super) struct BackupArgs {
    /// Answer a read from this backup instead of a cluster. Pass a `.snapshot` file, or a directory
    /// written by `hovercraft cluster backup` to use its latest backup.
    #[arg(long, value_name = "BACKUP")]
    backup: Option<PathBuf>,
    #[command(flatten)]
    trust: TrustArgs,
}

pub(super) struct VerifiedBackup {
    backup: Backup,
    config: ClusterConfig,
    /// The key that the service sees.
    reader: Option<ClientKey>,
}

impl VerifiedBackup {
    /// Finds and verifies the backup.
    pub(super) fn find(args: &BackupArgs, client: &ClientArgs) -> Result<Option<Self>, Failure> {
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

    pub(super) fn service(&self) -> Option<&str> {
        Some(&self.backup.label.as_ref()?.service)
    }

    /// Loads the backup into `app` and returns its reply to `request`, which must be a read.
    pub(super) fn read(&self, app: &AnyApp, request: Bytes) -> Result<Bytes, Failure> {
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
    // A storage error's full message includes advice that only applies to nodes.
    let read_failure = |error: StorageError| {
        Failure::new(format!(
            "cannot read {}: {}",
            path.display(),
            error.detail()
        ))
    };
    let backups = Backup::list(&files(), path).map_err(read_failure)?;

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
