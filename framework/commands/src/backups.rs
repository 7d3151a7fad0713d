//! Opens, signs, checks and describes backups and archives.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hovercraft_archive::{Archive, ArchiveError, Signature, Signer, Verifier};
use hovercraft_config::ClusterConfig;
use hovercraft_config::keys::{KeySource, Keys};
use hovercraft_control::node::OfflineError;
use hovercraft_core::UnixTime;
use hovercraft_core::snapshot::{Opened, SnapshotInfo, SnapshotStore as _};
use hovercraft_core::storage::StorageError;
use hovercraft_runtime::storage::backups::Backup;
use hovercraft_runtime::storage::files;
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;

use crate::output::{Failure, tell};
use crate::progress::ProgressBar;

/// How an offline command checks the files that it reads.
#[derive(clap::Args, Debug)]
pub(crate) struct TrustArgs {
    /// Key file of the cluster that was backed up [default: that of the configuration]. Repeat the
    /// option if the key was replaced in between.
    #[arg(long, value_name = "FILE", conflicts_with = "trust")]
    key: Vec<PathBuf>,
    /// Accept the files without verifying which cluster wrote them.
    #[arg(long)]
    trust: bool,
}

impl TrustArgs {
    /// Whether any of the options was given.
    pub(crate) fn is_used(&self) -> bool {
        self.trust || !self.key.is_empty()
    }

    /// Returns the key with which to sign a backup that is derived from the checked files. With
    /// --trust there is none, because the signature would vouch for unchecked files.
    pub(crate) fn signer(&self, config: &ClusterConfig) -> CurrentKeys {
        CurrentKeys(match self.key.first() {
            _ if self.trust => KeySource::Insecure,
            Some(path) => KeySource::File(path.clone()),
            None => config.key_source(),
        })
    }

    /// Loads the keys.
    pub(crate) fn load(&self, config: &ClusterConfig) -> Result<Trust, Failure> {
        if self.trust {
            return Ok(Trust::Everything);
        }
        let named = self.key.iter().cloned().map(KeySource::File);
        let sources: Vec<_> = if self.key.is_empty() {
            vec![config.key_source()]
        } else {
            named.collect()
        };

        // The configuration may be that of an unrelated cluster, so `insecure` does not imply
        // trust.
        let load = |source: KeySource| -> Result<_, Failure> {
            let keys = source
                .peek()
                .map_err(Failure::new)?
                .ok_or_else(|| no_key(&source))?;
            Ok(TrustedKey { source, keys })
        };
        Ok(Trust::SignedWith(
            sources.into_iter().map(load).collect::<Result<_, _>>()?,
        ))
    }
}

/// The files that a command accepts.
pub(crate) enum Trust {
    Everything,
    /// Those that are signed with one of these keys. There is at least one.
    SignedWith(Vec<TrustedKey>),
}

/// A loaded key file.
pub(crate) struct TrustedKey {
    source: KeySource,
    keys: Keys,
}

impl Trust {
    /// Verifies the backup at `path`, and returns `config` with the key file that has signed it.
    /// The writes of a service may depend on that key: Redis derives the order of its hash tables
    /// from it.
    pub(crate) fn config_for(
        &self,
        path: &Path,
        config: &ClusterConfig,
    ) -> Result<ClusterConfig, ArchiveError> {
        let mut config = config.clone();
        if let Some(KeySource::File(key_file)) = self.signer_of(path)? {
            config.key_file = Some(key_file.clone());
            config.insecure = false;
        }
        Ok(config)
    }

    /// Returns the key that has signed the backup at `path`, or `None` if everything is trusted.
    fn signer_of(&self, path: &Path) -> Result<Option<&KeySource>, ArchiveError> {
        let Self::SignedWith(trusted) = self else {
            return Ok(None);
        };
        let verify = |key: &TrustedKey| key.keys.verify_backup(path);

        let (last, others) = trusted.split_last().expect("there is at least one key");
        match others.iter().find(|key| verify(key).is_ok()) {
            Some(key) => Ok(Some(&key.source)),
            None => verify(last).map(|()| Some(&last.source)).map_err(key_error),
        }
    }
}

impl Verifier for Trust {
    fn accepts_segment(&self, contents: &[u8], signature: &Signature) -> bool {
        match self {
            Self::Everything => true,
            Self::SignedWith(trusted) => trusted
                .iter()
                .any(|key| key.keys.verify_segment(contents, signature)),
        }
    }

    fn verify_backup(&self, path: &Path) -> Result<(), ArchiveError> {
        self.signer_of(path).map(drop)
    }
}

/// Signs with the keys as they are at that moment, because an archiver outlives their rotation.
pub(crate) struct CurrentKeys(pub(crate) KeySource);

impl CurrentKeys {
    /// Returns the files that these keys would accept as their own.
    pub(crate) fn trust(&self) -> Result<Trust, ArchiveError> {
        let keys = self
            .0
            .load()
            .map_err(key_error)?
            .filter(Keys::can_sign_backups);
        Ok(keys.map_or(Trust::Everything, |keys| {
            Trust::SignedWith(vec![TrustedKey {
                source: self.0.clone(),
                keys,
            }])
        }))
    }
}

impl Signer for CurrentKeys {
    fn sign_segment(&self, contents: &[u8]) -> Result<Signature, ArchiveError> {
        let keys = self.0.load().map_err(key_error)?;
        Ok(keys
            .and_then(|keys| keys.segment_signatures(contents).next())
            .unwrap_or_default())
    }

    fn sign_backup(&self, directory: &Path, snapshot: &SnapshotInfo) -> Result<(), ArchiveError> {
        let Some(keys) = self.0.load().map_err(key_error)? else {
            return Ok(());
        };
        keys.sign_backup(directory, snapshot).map_err(key_error)
    }
}

fn key_error(error: impl std::error::Error + Send + Sync + 'static) -> ArchiveError {
    ArchiveError::Key(Box::new(error))
}

fn no_key(source: &KeySource) -> Failure {
    let what = match source.path() {
        Some(key_file) => format!(
            "there is no key file {} to check the backup with",
            key_file.display()
        ),
        None => "the configuration has no key to check the backup with".to_owned(),
    };
    Failure::new(what)
        .todo("Name the key file of the cluster that was backed up with --key, or pass --trust.")
}

/// Checks that the backups at `path` are signed with the key of `source`. An insecure cluster has
/// no key, so its backups pass.
pub(crate) fn verify(source: &KeySource, path: &Path) -> Result<(), Failure> {
    match (source.peek().map_err(Failure::new)?, source.path()) {
        (Some(keys), _) => keys.verify_backup(path).map_err(Failure::new),
        (None, Some(_)) => Err(no_key(source)),
        (None, None) => Ok(()),
    }
}

/// Opens a backup whose reader shows its progress, and fails once `stop` is set.
pub(crate) fn open(backup: &Backup, stop: &Arc<AtomicBool>) -> Result<Opened, OfflineError> {
    let opened = FileSnapshotStore::inspect(&files(), &backup.path)?.open(backup.info.id)?;
    let opened =
        opened.ok_or_else(|| StorageError::Damaged("the file has disappeared".to_owned()))?;

    let bar = ProgressBar::new("loading", opened.info.len);
    let state = Box::new(Watched {
        inner: opened.state,
        read: 0,
        bar,
        stop: Arc::clone(stop),
    });
    Ok(Opened { state, ..opened })
}

/// Explains why `backup`, opened with `stop`, could not be loaded.
pub(crate) fn load_failure(backup: &Backup, stop: &AtomicBool, error: &OfflineError) -> Failure {
    if stop.load(Ordering::Relaxed) {
        return Failure::new(ArchiveError::Interrupted);
    }
    let failure = Failure::new(format!("cannot read {}: {error}", backup.path.display()));
    match error {
        OfflineError::Load(ArchiveError::Storage(StorageError::Full(_))) => {
            failure.todo(ADVICE_ON_TMPDIR)
        }
        _ => failure,
    }
}

/// Advice for an offline command that runs out of disk space for its tables.
pub(crate) const ADVICE_ON_TMPDIR: &str =
    "Set TMPDIR to a directory with enough disk space for a copy of the tables.";

/// Tells the user if `backup`, which was chosen from `directory`, is the base of archived entries.
pub(crate) fn mention_later_entries(directory: &Path, backup: &Backup) {
    let archive = Archive::list(&files(), directory).ok();
    let last = archive.and_then(|archive| Some(archive.history(backup.cluster)?.last()));
    if let Some(last) = last.filter(|last| *last > backup.info.index) {
        tell(format_args!(
            "note: this backup ends with entry {}, but the archive goes on to entry {last}. \
             `hovercraft cluster replay` writes a backup that includes the later entries",
            backup.info.index
        ));
    }
}

struct Watched {
    inner: Box<dyn Read + Send>,
    read: u64,
    bar: ProgressBar,
    stop: Arc<AtomicBool>,
}

impl Read for Watched {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.stop.load(Ordering::Relaxed) {
            return Err(io::Error::other(ArchiveError::Interrupted));
        }
        let len = self.inner.read(buffer)?;
        self.read += len as u64;
        self.bar.set(self.read);
        Ok(len)
    }
}

/// Returns the file of a backup, with its cluster, log entry, service and time.
pub(crate) fn describe(backup: &Backup) -> String {
    let label = backup.label.as_ref();
    let label = label.map(|label| {
        format!(
            ", service {}, written {}",
            label.service,
            utc(label.written_us)
        )
    });
    let path = backup.path.display();
    format!(
        "{path} (cluster {}, log entry {}{})",
        backup.cluster,
        backup.info.index,
        label.unwrap_or_default()
    )
}

/// Formats a time in microseconds since 1970 as an RFC 3339 timestamp in UTC.
pub(crate) fn utc(micros: u64) -> String {
    (UnixTime::EPOCH + Duration::from_secs(micros / 1_000_000)).to_string()
}

#[cfg(test)]
mod tests {
    #[test]
    fn times_are_written_in_utc() {
        assert_eq!(super::utc(1_709_210_096_999_999), "2024-02-29T12:34:56Z");
    }
}
