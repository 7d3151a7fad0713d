//! Signatures of backups. A backup contains the whole state of a cluster, so a forged one would
//! replace it.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use hovercraft_core::snapshot::SnapshotInfo;
use hovercraft_storage::backups::{label_path, signature_path};
use hovercraft_storage::snapshot_store::{SNAPSHOT_SUFFIX, file_name};
use r2p2_seal::{Secret, is_equal};

use super::file::to_hex;
use crate::trusted;

/// Reason why signing a backup, or verifying its signature, has failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupSignatureError {
    /// A file cannot be read or written, or another user could change it between check and use.
    #[error("cannot access {}: {source}", path.display())]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// Error from the operating system.
        source: io::Error,
    },
    /// The backup does not match its signature: the key is wrong, or the backup is forged,
    /// incomplete or damaged. The error message does not say which.
    #[error(
        "{} is not signed with this key, or it is incomplete or damaged; name the key file that \
         the cluster had at the time of the backup with --key. If nobody else could write to the \
         directory, --trust checks only for damage",
        path.display()
    )]
    Foreign {
        /// Path of the file.
        path: PathBuf,
    },
}

/// Signs the files of a backup in `directory`: the snapshot, and the label file that describes it.
pub(super) fn sign(
    secret: &Secret,
    directory: &Path,
    snapshot: &SnapshotInfo,
) -> Result<(), BackupSignatureError> {
    check_directory(directory)?;
    with_label(directory.join(file_name(snapshot)))
        .try_for_each(|path| sign_file(secret, directory, &path))
}

fn sign_file(secret: &Secret, directory: &Path, path: &Path) -> Result<(), BackupSignatureError> {
    let text = to_hex(&tag(secret, path)?);
    let path = signature_path(path);
    let write = || {
        let mut options = File::options();
        let mut file = options
            .write(true)
            .create(true)
            .truncate(true)
            .custom_flags(libc::O_NOFOLLOW)
            .open(&path)?;
        file.write_all(text.as_bytes())?;
        // Without its signature the backup would be refused.
        file.sync_all()?;
        File::open(directory)?.sync_all()
    };
    write().map_err(|source| BackupSignatureError::Io { path, source })
}

/// Checks that each backup at `path` is signed with one of `secrets`. `path` is a directory of
/// backups, or a single snapshot file.
pub(super) fn verify(secrets: &[Secret], path: &Path) -> Result<(), BackupSignatureError> {
    check_directory(path)?;
    let snapshots = if path.is_file() {
        vec![path.to_owned()]
    } else {
        snapshots(path)?
    };
    for path in snapshots.into_iter().flat_map(with_label) {
        let signed = fs::read(signature_path(&path)).unwrap_or_default();
        let expected = secrets
            .iter()
            .map(|secret| tag(secret, &path))
            .collect::<Result<Vec<_>, _>>()?;
        if !expected
            .iter()
            .any(|tag| is_equal(to_hex(tag).as_bytes(), &signed))
        {
            return Err(BackupSignatureError::Foreign { path });
        }
    }
    Ok(())
}

fn check_directory(directory: &Path) -> Result<(), BackupSignatureError> {
    trusted::check_tree(directory).map_err(|source| BackupSignatureError::Io {
        path: directory.to_owned(),
        source,
    })
}

/// Returns the path of a snapshot file, followed by that of its label file if that exists.
fn with_label(snapshot: PathBuf) -> impl Iterator<Item = PathBuf> {
    let label = Some(label_path(&snapshot)).filter(|label| label.exists());
    [snapshot].into_iter().chain(label)
}

fn snapshots(directory: &Path) -> Result<Vec<PathBuf>, BackupSignatureError> {
    let failed = |source| BackupSignatureError::Io {
        path: directory.to_owned(),
        source,
    };
    let mut all = Vec::new();
    for entry in fs::read_dir(directory).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        let text = name.to_string_lossy();
        if text.ends_with(SNAPSHOT_SUFFIX) && !hovercraft_storage::directory::is_of_volume(&text) {
            all.push(directory.join(&name));
        }
    }
    Ok(all)
}

fn tag(secret: &Secret, path: &Path) -> Result<[u8; Secret::LEN], BackupSignatureError> {
    let failed = |source| BackupSignatureError::Io {
        path: path.to_owned(),
        source,
    };
    let mut file = trusted::open(path).map_err(failed)?;
    let mut tagger = secret.tagger();
    let mut buffer = vec![0; 1 << 16];
    loop {
        match file.read(&mut buffer).map_err(failed)? {
            0 => return Ok(tagger.finish()),
            len => tagger.add(&buffer[..len]),
        }
    }
}
