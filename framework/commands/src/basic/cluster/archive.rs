use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use hovercraft_archive::{Archive, ArchiveError, History, Replay};
use hovercraft_config::ClusterConfig;
use hovercraft_core::node::service_of_snapshot;
use hovercraft_core::storage::StorageError;
use hovercraft_core::{ClusterId, LogIndex, UnixTime};
use hovercraft_runtime::storage::backups::Backup;
use hovercraft_runtime::storage::files;
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;
use r2p2_udp::wall_time;

use crate::any_app::AnyApp;
use crate::backups::{self, CurrentKeys, TMPDIR_ADVICE, Trust, TrustArgs};
use crate::catalog::catalog;
use crate::command::config_or_default;
use crate::output::{Failure, Table, tell};
use crate::signals::StopSignals;

/// The archive that `log` or `replay` reads.
#[derive(clap::Args, Debug)]
pub(super) struct ArchiveArgs {
    /// Directory written by `hovercraft cluster backup --follow`.
    #[arg(value_name = "DIRECTORY")]
    pub(super) directory: PathBuf,
    /// Use only this cluster's files. Every restore or recovery starts a new cluster.
    #[arg(long, value_name = "ID", value_parser = parse_cluster)]
    cluster: Option<ClusterId>,
    /// Use only the files of the most recently archived cluster.
    #[arg(long, conflicts_with = "cluster")]
    latest: bool,
    /// Configuration file, used to find the key; no node has to be running [default: the cluster
    /// started by `hovercraft up`].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    trust: TrustArgs,
}

impl ArchiveArgs {
    pub(super) fn list(&self) -> Result<Archive, Failure> {
        let directory = self.directory.display();
        if !self.directory.is_dir() {
            return Err(Failure::usage(format!("there is no directory {directory}")));
        }
        let archive = Archive::list(&files(), &self.directory).map_err(|error| {
            Failure::new(format!("cannot read {directory}: {}", error.detail()))
        })?;

        for error in archive.unreadable() {
            tell(format_args!(
                "warning: ignoring a base backup: {}",
                error.detail()
            ));
        }
        Ok(archive)
    }

    /// Never returns an empty slice.
    pub(super) fn select<'a>(&self, archive: &'a Archive) -> Result<&'a [History], Failure> {
        let directory = self.directory.display();
        let histories = archive.histories();
        if histories.is_empty() {
            return Err(Failure::new(format!(
                "{directory} contains no usable backup"
            )));
        }

        match self.cluster {
            None if self.latest => Ok(&histories[histories.len() - 1..]),
            None => Ok(histories),
            Some(cluster) => match archive.history(cluster) {
                Some(history) => Ok(std::slice::from_ref(history)),
                None => Err(Failure::new(format!(
                    "{directory} has no files from cluster {cluster}"
                ))
                .means(range_table(histories))),
            },
        }
    }

    /// Loads the configuration and keys, and catches Ctrl-C so that temporary files get cleaned up.
    pub(super) fn reader(&self) -> Result<ArchiveReader, Failure> {
        // Services report problems with their resources only through the log.
        crate::logging::subscribe(tracing::Level::WARN.into());

        let config = config_or_default(self.config.as_deref())?;
        let trust = self.trust.load(&config)?;
        let signer = self.trust.signer(&config);
        Ok(ArchiveReader {
            config,
            trust,
            signer,
            stop: StopSignals::listen()?.into_flag()?,
        })
    }
}

pub(super) struct ArchiveReader {
    config: ClusterConfig,
    pub(super) trust: Trust,
    pub(super) signer: CurrentKeys,
    pub(super) stop: Arc<AtomicBool>,
}

impl ArchiveReader {
    /// Verifies the backup `base`, loads it into its service, and calls `work`.
    pub(super) fn with_base<T: Send>(
        &self,
        base: &Backup,
        work: impl FnOnce(&'static AnyApp, Replay) -> Result<T, Failure> + Send,
    ) -> Result<T, Failure> {
        let config = self
            .trust
            .verify_and_configure(&base.path, &self.config)
            .map_err(Failure::new)?;
        let load_failure = |error| backups::load_failure(base, &self.stop, &error);
        let opened = backups::open_as_written(base, &self.stop).map_err(load_failure)?;

        let Some(service) = service_of_snapshot(&opened.meta) else {
            return Err(Failure::new(ArchiveError::Format(base.path.clone())));
        };
        let app = catalog()
            .find_app(service.name())
            .ok_or_else(|| Failure::usage("this binary has no service"))?;
        app.offline(&config)
            .replay(&base.path, opened, |replay| work(app, replay))
            .map_err(load_failure)?
    }
}

/// Explains why a replay stopped short of its target, and how far it can get.
pub(super) fn replay_failure(error: &ArchiveError, replay: &Replay) -> Failure {
    let failure = Failure::new(error).quoting();
    match error {
        ArchiveError::Interrupted => Failure::interrupted(),
        ArchiveError::Storage(StorageError::Full(_)) => failure.todo(TMPDIR_ADVICE),
        // In these two cases, the base has turned out to be later than the target. Its state may
        // include the very write that the operator wants to undo.
        ArchiveError::NoBase => {
            failure.todo("`hovercraft cluster log` lists what can be recovered.")
        }
        ArchiveError::Gap { first, .. } if *first <= replay.index() => {
            failure.means(format!("The last reachable entry is {}.", first - 1))
        }
        ArchiveError::HashMismatch { .. } => failure.means(format!(
            "The last reachable entry with a verified state is {}.",
            replay.last_confirmed()
        )),
        _ => failure.means(format!(
            "The last reachable entry is {}.",
            format_entry(replay.index(), replay.time())
        )),
    }
}

pub(super) fn format_entry(index: LogIndex, time: Option<UnixTime>) -> String {
    match time {
        Some(time) => format!("{index}, at {time}"),
        None => index.to_string(),
    }
}

pub(super) fn range_table(histories: &[History]) -> Table {
    let time =
        |time: Option<UnixTime>| time.map_or_else(|| "-".to_owned(), |time| time.to_string());

    let mut table = Table::new(&["CLUSTER", "FIRST ENTRY", "LAST ENTRY", "FROM", "UNTIL"]);
    for history in histories {
        for range in history.ranges() {
            let cluster = history.cluster().to_string();
            table.row([
                cluster,
                range.first.to_string(),
                range.last.to_string(),
                time(range.from),
                time(range.until),
            ]);
        }
    }
    table
}

pub(super) fn lock(directory: &Path) -> Result<Box<dyn Debug + Send>, Failure> {
    FileSnapshotStore::lock_backups(&files(), directory).map_err(|error| match error {
        StorageError::InUse(path) => {
            Failure::new(format!("another process is using {}", path.display()))
                .todo("Wait until the other backup has finished, or choose another directory.")
        }
        error => Failure::new(error.detail()),
    })
}

pub(super) fn now() -> UnixTime {
    UnixTime::EPOCH + Duration::from_micros(wall_time())
}

fn parse_cluster(text: &str) -> Result<ClusterId, &'static str> {
    u64::from_str_radix(text, 16)
        .map(ClusterId)
        .map_err(|_| "expected a cluster id as listed by `hovercraft cluster log`")
}
