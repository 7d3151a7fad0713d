use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hovercraft_archive::{Archive, ArchiveError, Signature, Signer, Verifier};
use hovercraft_config::ClusterConfig;
use hovercraft_config::keys::{KeySource, Keys};
use hovercraft_control::node::{OfflineError, RestoreNodeError};
use hovercraft_core::snapshot::{Opened, SnapshotInfo};
use hovercraft_core::storage::StorageError;
use hovercraft_core::{ClusterId, LogIndex, Revocation, UnixTime};
use hovercraft_runtime::storage::backups::Backup;
use hovercraft_runtime::storage::files;

use crate::output::{Failure, tell};
use crate::partitioned_kv;
use crate::progress::ProgressBar;

/// A storage error's own message has advice that only applies to nodes.
pub(crate) fn read_failure(path: &Path) -> impl FnOnce(StorageError) -> Failure {
    move |error| unreadable(path, &RestoreNodeError::from(error))
}

fn unreadable(path: &Path, error: &dyn std::fmt::Display) -> Failure {
    Failure::new(format!("cannot read {}: {error}", path.display())).quoting()
}

/// How an offline command verifies the files it reads.
#[derive(clap::Args, Debug)]
pub(crate) struct TrustArgs {
    /// Key file of the cluster that was backed up [default: the configured key file]. If the key
    /// was rotated, repeat the option for each key.
    #[arg(long, value_name = "FILE", conflicts_with = "trust")]
    key: Vec<PathBuf>,
    /// Accept the files without verifying which cluster wrote them.
    #[arg(long)]
    trust: bool,
}

impl TrustArgs {
    pub(crate) fn is_used(&self) -> bool {
        self.trust || !self.key.is_empty()
    }

    /// Returns the keys for signing a backup derived from the verified files. `--trust` disables
    /// signing, since the signature would vouch for unverified data.
    pub(crate) fn signer(&self, config: &ClusterConfig) -> CurrentKeys {
        if self.trust {
            return CurrentKeys(KeySource::Insecure);
        }
        CurrentKeys(match self.key.first() {
            Some(path) => KeySource::File(path.clone()),
            None => config.key_source(),
        })
    }

    /// Loads the keys from `--key`, or else the configured key, unless `--trust` is set.
    pub(crate) fn load(&self, config: &ClusterConfig) -> Result<Trust, Failure> {
        if self.trust {
            return Ok(Trust::Everything);
        }

        let sources: Vec<_> = if self.key.is_empty() {
            vec![config.key_source()]
        } else {
            self.key.iter().cloned().map(KeySource::File).collect()
        };

        // The configuration may belong to an unrelated cluster, so `insecure` doesn't imply trust.
        let load_key = |source: KeySource| -> Result<_, Failure> {
            let keys = source
                .peek()
                .map_err(Failure::new)?
                .ok_or_else(|| missing_key_failure(&source))?;
            Ok(TrustedKey { source, keys })
        };
        let keys = sources
            .into_iter()
            .map(load_key)
            .collect::<Result<_, _>>()?;
        Ok(Trust::SignedWith(keys))
    }
}

pub(crate) enum Trust {
    Everything,
    /// Files signed with any of these keys. Never empty.
    SignedWith(Vec<TrustedKey>),
}

pub(crate) struct TrustedKey {
    source: KeySource,
    keys: Keys,
}

impl Trust {
    /// Verifies the backup at `path` and returns `config` with the key file that signed it.
    ///
    /// A service's writes may depend on the key: Redis derives its hash table order from it.
    pub(crate) fn verify_and_configure(
        &self,
        path: &Path,
        config: &ClusterConfig,
    ) -> Result<ClusterConfig, ArchiveError> {
        let mut config = config.clone();
        if let Some(KeySource::File(key_file)) = self.find_signing_key(path)? {
            config.key_file = Some(key_file.clone());
            config.insecure = false;
        }
        Ok(config)
    }

    /// Returns `None` if everything is trusted.
    fn find_signing_key(&self, path: &Path) -> Result<Option<&KeySource>, ArchiveError> {
        let Self::SignedWith(trusted) = self else {
            return Ok(None);
        };
        let verify = |key: &TrustedKey| key.keys.verify_backup(path);

        // If no key matches, report the error for the last one.
        let (last, others) = trusted.split_last().expect("there is at least one key");
        if let Some(key) = others.iter().find(|key| verify(key).is_ok()) {
            return Ok(Some(&key.source));
        }
        verify(last).map_err(key_error)?;
        Ok(Some(&last.source))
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
        self.find_signing_key(path).map(drop)
    }
}

/// A signer that reloads the keys for every signature, because they may be rotated while an
/// archiver runs.
pub(crate) struct CurrentKeys(pub(crate) KeySource);

impl CurrentKeys {
    /// Returns the verifier that decides whether files are still usable. Without the cluster's key
    /// only checksums count, because an unreadable key file says nothing about the backups.
    pub(crate) fn upkeep_verifier(&self) -> Trust {
        match self.0.load() {
            Ok(Some(keys)) if keys.can_sign_backups() => Trust::SignedWith(vec![TrustedKey {
                source: self.0.clone(),
                keys,
            }]),
            _ => Trust::Everything,
        }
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

fn missing_key_failure(source: &KeySource) -> Failure {
    let message = match source.path() {
        Some(key_file) => format!(
            "cannot verify the backup: there is no key file {}",
            key_file.display()
        ),
        None => "cannot verify the backup: the configuration has no key".to_owned(),
    };
    Failure::new(message).todo(
        "Pass the key file of the cluster that was backed up with --key, or use --trust. \
             `hovercraft up` keeps that file in its data directory, as `key`.",
    )
}

/// Verifies the signatures of the backups at `path`, and returns a verifier for further files.
///
/// Always passes for an insecure cluster, which has no key.
pub(crate) fn verify(source: KeySource, path: &Path) -> Result<Trust, Failure> {
    match (source.peek().map_err(Failure::new)?, source.path()) {
        (Some(keys), _) => {
            keys.verify_backup(path).map_err(Failure::new)?;
            Ok(Trust::SignedWith(vec![TrustedKey { source, keys }]))
        }
        (None, Some(_)) => Err(missing_key_failure(&source)),
        (None, None) => Ok(Trust::Everything),
    }
}

/// Opens a backup with a reader that shows a progress bar and fails once `stop` is set. Converts it
/// first if this build couldn't load it otherwise.
pub(crate) fn open(backup: &Backup, stop: &Arc<AtomicBool>) -> Result<Opened, OfflineError> {
    // The converted file stays readable after it's deleted here.
    let converted = partitioned_kv::convert(open_as_written(backup, stop)?)?;
    open_as_written(converted.as_ref().map_or(backup, |it| &it.backup), stop)
}

/// Like [`open`], for the base of an archive, whose entries and hashes refer to the original state.
pub(crate) fn open_as_written(
    backup: &Backup,
    stop: &Arc<AtomicBool>,
) -> Result<Opened, OfflineError> {
    let opened = backup.read(&files())?;

    let bar = ProgressBar::new("loading", opened.info.len);
    let state = Box::new(ProgressReader {
        inner: opened.state,
        bytes_read: 0,
        bar,
        stop: Arc::clone(stop),
    });
    Ok(Opened { state, ..opened })
}

pub(crate) fn load_failure(backup: &Backup, stop: &AtomicBool, error: &OfflineError) -> Failure {
    if stop.load(Ordering::Relaxed) {
        return Failure::interrupted();
    }
    let failure = unreadable(&backup.path, error);
    match error {
        OfflineError::Load(ArchiveError::Storage(StorageError::Full(_))) => {
            failure.todo(TMPDIR_ADVICE)
        }
        _ => failure,
    }
}

pub(crate) const TMPDIR_ADVICE: &str =
    "Set TMPDIR to a directory with enough disk space for a copy of the tables.";

pub(crate) fn mention_later_entries(directory: &Path, backup: &Backup) {
    let archive = Archive::list(&files(), directory).ok();
    let last_archived = archive.and_then(|archive| Some(archive.history(backup.cluster)?.last()));
    if let Some(last) = last_archived
        && last > backup.info.index
    {
        tell(format_args!(
            "note: this backup ends at entry {}, but the archive continues to entry {last}. \
             Use `hovercraft cluster replay` to write a backup that includes the later entries",
            backup.info.index
        ));
    }
}

/// Returns [`Archive::revocations_since`], and warns if there may be more.
pub(crate) fn revocations_since(
    archive: &Archive,
    cluster: ClusterId,
    first: LogIndex,
    trust: &Trust,
) -> Vec<Revocation> {
    let found = archive.revocations_since(cluster, first, trust);
    // Failing would block the recovery from an archive whose end is damaged.
    for error in found.errors {
        tell(format_args!(
            "warning: the newest revocations may be missing, so repeat them after the restore: \
             {error}"
        ));
    }
    found.revoked
}

struct ProgressReader {
    inner: Box<dyn Read + Send>,
    bytes_read: u64,
    bar: ProgressBar,
    stop: Arc<AtomicBool>,
}

impl Read for ProgressReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.stop.load(Ordering::Relaxed) {
            return Err(io::Error::other(ArchiveError::Interrupted));
        }

        let len = self.inner.read(buffer)?;
        self.bytes_read += len as u64;
        self.bar.set_position(self.bytes_read);
        Ok(len)
    }
}

pub(crate) fn describe(backup: &Backup) -> String {
    let label = match &backup.label {
        Some(label) => format!(
            ", service {}, written {}",
            label.service,
            format_utc(label.written_us)
        ),
        None => String::new(),
    };
    let path = backup.path.display();
    format!(
        "{path} (cluster {}, log entry {}{label})",
        backup.cluster, backup.info.index
    )
}

/// `micros` counts from the Unix epoch.
pub(crate) fn format_utc(micros: u64) -> String {
    (UnixTime::EPOCH + Duration::from_secs(micros / 1_000_000)).to_string()
}

#[cfg(test)]
mod tests {
    #[test]
    fn times_are_written_in_utc() {
        assert_eq!(
            super::format_utc(1_709_210_096_999_999),
            "2024-02-29T12:34:56Z"
        );
    }
}
