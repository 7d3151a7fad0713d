//! `hovercraft call --backup`: answers a read from a backup, without a cluster.

use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use hovercraft_config::ClusterConfig;
use hovercraft_config::keys::KeySource;
use hovercraft_control::node::{ReadBackupError, read_backup};
use hovercraft_core::snapshot::{Opened, SnapshotStore as _};
use hovercraft_core::storage::StorageError;
use hovercraft_runtime::storage::backups::{Backup, choose};
use hovercraft_runtime::storage::files;
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;

use crate::any_app::AnyApp;
use crate::backups::{describe, verify};
use crate::command::ClientArgs;
use crate::output::{Failure, tell, tell_progress};

/// The options for reading a backup.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Reading a backup")]
pub(super) struct BackupArgs {
    /// Answer a read from this backup instead of a cluster. It is a directory written by
    /// `hovercraft cluster backup`, whose latest backup is used, or one `.snapshot` file in it.
    #[arg(long, value_name = "BACKUP")]
    backup: Option<PathBuf>,
    /// Key file of the cluster that was backed up [default: that of the configuration].
    #[arg(long, value_name = "FILE", requires = "backup", conflicts_with = "trust")]
    key: Option<PathBuf>,
    /// Accept the backup without verifying which cluster wrote it.
    #[arg(long, requires = "backup")]
    trust: bool,
}

/// A backup that has passed the check of its signature.
pub(super) struct Source {
    backup: Backup,
    config: ClusterConfig,
}

impl Source {
    /// Finds and verifies the backup. Returns `None` if the arguments name none.
    pub(super) fn find(args: &BackupArgs, client: &ClientArgs) -> Result<Option<Self>, Failure> {
        let Some(path) = &args.backup else { return Ok(None) };
        if !path.exists() {
            return Err(Failure::usage(format!("there is no backup {}", path.display())));
        }

        let config = client.config_or_default()?;
        if !args.trust {
            let keys = args.key.clone().map_or_else(|| config.key_source(), KeySource::File);
            // The configuration may be that of an unrelated cluster, so `insecure` does not imply trust.
            if keys == KeySource::Insecure {
                return Err(Failure::new("the configuration has no key to check the backup with")
                    .todo("Name the key file of the cluster that was backed up with --key, or pass --trust."));
            }
            verify(&keys, path)?;
        }
        Ok(Some(Self { backup: latest(path)?, config }))
    }

    /// Returns the name of the service that was backed up, if the backup has a label.
    pub(super) fn service(&self) -> Option<&str> {
        Some(&self.backup.label.as_ref()?.service)
    }

    /// Loads the backup into `app`, and returns the reply to `request`.
    pub(super) fn read(&self, app: &AnyApp, request: Bytes) -> Result<Bytes, Failure> {
        let failed = |error: ReadBackupError| {
            let message = format!("cannot read {}: {error}", self.backup.path.display());
            match error {
                ReadBackupError::NotARead => Failure::usage(error).means("Nothing was changed."),
                ReadBackupError::Call(error) => error.into(),
                ReadBackupError::Storage(StorageError::Full(_)) => Failure::new(message)
                    .todo("Set TMPDIR to a directory with enough disk space for a copy of the tables."),
                _ => Failure::new(message),
            }
        };

        // A service reports trouble with its resources only in the log.
        crate::logging::subscribe(tracing::Level::WARN.into());
        let mut opened = self.open().map_err(|error| failed(error.into()))?;
        if io::stderr().is_terminal() {
            tell(format_args!("reading {}", describe(&self.backup)));
            opened.state = Box::new(Progress { inner: opened.state, read: 0, total: opened.info.len });
        }
        read_backup(&app.offline_config(&self.config), &app.name, &app.factory, opened, request).map_err(failed)
    }

    fn open(&self) -> Result<Opened, StorageError> {
        let opened = FileSnapshotStore::inspect(&files(), &self.backup.path)?.open(self.backup.info.id)?;
        opened.ok_or_else(|| StorageError::Damaged("the file has disappeared".to_owned()))
    }
}

fn latest(path: &Path) -> Result<Backup, Failure> {
    // The full message of a storage error has advice for a node.
    let unreadable = |error: StorageError| Failure::new(format!("cannot read {}: {}", path.display(), error.detail()));
    let all = Backup::list(&files(), path).map_err(unreadable)?;
    match choose(&all, false) {
        Ok(backup) => Ok(backup.clone()),
        Err(candidates) if candidates.is_empty() => Err(Failure::new(format!("{} contains no backup", path.display()))),
        Err(candidates) => {
            let lines: Vec<String> = candidates.into_iter().map(describe).collect();
            Err(Failure::new("the directory has backups of different clusters or timelines")
                .means(format!("The latest backup of each is:\n{}", lines.join("\n")))
                .todo("Name one of these files in place of the directory."))
        }
    }
}

/// A reader that shows on the terminal how much of a backup has been loaded.
struct Progress {
    inner: Box<dyn Read + Send>,
    read: u64,
    total: u64,
}

impl Progress {
    fn percent(&self) -> u64 {
        self.read * 100 / self.total.max(1)
    }
}

impl Read for Progress {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let shown = self.percent();
        let len = self.inner.read(buffer)?;
        self.read += len as u64;
        if self.percent() != shown {
            tell_progress(format_args!("\r{:3} %", self.percent()));
        }
        Ok(len)
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        tell_progress(format_args!("\r     \r"));
    }
}
