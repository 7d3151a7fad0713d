//! Backup signatures. Restoring a forged backup would replace the cluster's entire state.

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

/// A backup could not be signed or verified.
#[derive(Debug, thiserror::Error)]
pub enum BackupSignatureError {
    /// An I/O error, or a file that another user could modify between check and use.
    #[error("cannot access {}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The signature doesn't match: the key is wrong, or the backup is forged, incomplete or
    /// damaged.
    #[error(
        "{} is not signed with this key, or it is incomplete or damaged; use --key to pass the \
         key file that the cluster had when the backup was taken. To use a newer backup in the \
         same directory, name its .snapshot file instead of the directory. If nobody else could \
         have written to the directory, use --trust to check only for damage",
        path.display()
    )]
    Foreign {
        /// The file.
        path: PathBuf,
    },
}

pub(super) fn sign(
    secret: &Secret,
    directory: &Path,
    snapshot: &SnapshotInfo,
) -> Result<(), BackupSignatureError> {
    check_directory(directory)?;
    for path in with_label(directory.join(file_name(snapshot))) {
        sign_file(secret, directory, &path)?;
    }
    Ok(())
}

fn sign_file(secret: &Secret, directory: &Path, path: &Path) -> Result<(), BackupSignatureError> {
    let signature = to_hex(&file_tag(secret, path)?);
    let path = signature_path(path);

    let write = || {
        let mut file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .custom_flags(libc::O_NOFOLLOW)
            .open(&path)?;
        file.write_all(signature.as_bytes())?;
        // A backup can't be restored without its signature, so make that durable too.
        file.sync_all()?;
        File::open(directory)?.sync_all()
    };
    write().map_err(|source| BackupSignatureError::Io { path, source })
}

/// Checks that every backup at `path` is signed with one of `secrets`.
pub(super) fn verify(secrets: &[Secret], path: &Path) -> Result<(), BackupSignatureError> {
    check_directory(path)?;
    let snapshots = if path.is_file() {
        vec![path.to_owned()]
    } else {
        list_snapshots(path)?
    };

    for path in snapshots.into_iter().flat_map(with_label) {
        let signature = fs::read(signature_path(&path)).unwrap_or_default();
        let expected = secrets
            .iter()
            .map(|secret| file_tag(secret, &path))
            .collect::<Result<Vec<_>, _>>()?;
        let matches_signature =
            |tag: &[u8; Secret::LEN]| is_equal(to_hex(tag).as_bytes(), &signature);
        if !expected.iter().any(matches_signature) {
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

fn with_label(snapshot: PathBuf) -> impl Iterator<Item = PathBuf> {
    let label = Some(label_path(&snapshot)).filter(|label| label.exists());
    [snapshot].into_iter().chain(label)
}

fn list_snapshots(directory: &Path) -> Result<Vec<PathBuf>, BackupSignatureError> {
    let failed = |source| BackupSignatureError::Io {
        path: directory.to_owned(),
        source,
    };

    let mut snapshots = Vec::new();
    for entry in fs::read_dir(directory).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        let text = name.to_string_lossy();
        if text.ends_with(SNAPSHOT_SUFFIX)
            && !hovercraft_storage::directory::is_volume_metadata(&text)
        {
            snapshots.push(directory.join(&name));
        }
    }
    Ok(snapshots)
}

fn file_tag(secret: &Secret, path: &Path) -> Result<[u8; Secret::LEN], BackupSignatureError> {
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
