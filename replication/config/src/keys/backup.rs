//! Backup signatures. Restoring a forged backup would replace the cluster's entire state.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use hovercraft_core::snapshot::{CHUNK_LEN, SnapshotInfo};
use hovercraft_storage::backups::{label_path, signature_path};
use hovercraft_storage::snapshot_store::{RECEIVING, SNAPSHOT_SUFFIX, file_name};
use r2p2_seal::{Secret, Tagger, is_equal};

use crate::{text, trusted};

const READ_LEN: u64 = 64 << 10;
/// How far a download must advance before we wake the thread that hashes it.
const STEP_BYTES: u64 = 1 << 20;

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
         key file that the cluster had when the backup was taken. To use another backup in the \
         same directory, name its .snapshot file instead of the directory. If nobody else could \
         have written to the directory, use --trust to check only for damage",
        path.display()
    )]
    Foreign {
        /// The file.
        path: PathBuf,
    },
}

/// Computes a backup's signature while the backup is being downloaded.
///
/// Without SHA instructions, a CPU needs several seconds per gigabyte for that. This only saves
/// time: whatever it hasn't hashed is hashed when the backup is
/// [signed](super::Keys::sign_download).
#[derive(Debug)]
pub struct EarlySignature {
    secret: Secret,
    path: PathBuf,
    hashing: Option<Hashing>,
}

impl EarlySignature {
    pub(super) fn new(secret: Secret, directory: &Path) -> Self {
        Self {
            secret,
            path: directory.join(RECEIVING),
            hashing: None,
        }
    }

    /// Reports that the first `chunks` chunks are stored.
    ///
    /// Report 0 whenever the download starts over, because what was hashed so far then belongs to
    /// another snapshot.
    pub fn advance(&mut self, chunks: u64) {
        // Leave out the last chunk, which may be short.
        let stored = chunks.saturating_sub(1) * CHUNK_LEN as u64;
        if stored < STEP_BYTES {
            self.hashing = None;
            return;
        }

        if self.hashing.is_none() {
            self.hashing = Hashing::start(&self.secret, &self.path).ok();
        }
        if let Some(hashing) = &self.hashing
            && stored >= hashing.stored.load(Ordering::Relaxed) + STEP_BYTES
        {
            hashing.stored.store(stored, Ordering::Release);
            // If the channel is full, the thread is going to look anyway.
            _ = hashing.wake.try_send(());
        }
    }

    /// Returns `None` if nothing was hashed, or the key has been rotated since.
    fn finish(self, secret: &Secret) -> Option<PartialTag> {
        let Hashing { wake, thread, .. } = self.hashing.filter(|_| self.secret == *secret)?;
        drop(wake);
        thread.join().ok()?.ok()
    }
}

/// A thread that hashes the start of a growing file. It exits once this is dropped.
#[derive(Debug)]
struct Hashing {
    /// How many bytes of the file are final.
    stored: Arc<AtomicU64>,
    wake: mpsc::SyncSender<()>,
    thread: JoinHandle<io::Result<PartialTag>>,
}

impl Hashing {
    fn start(secret: &Secret, path: &Path) -> io::Result<Self> {
        // By the time that the thread runs, the name could belong to another download.
        let file = trusted::open(path)?;
        let mut tag = PartialTag::new(secret);
        let stored = Arc::new(AtomicU64::new(0));
        let for_thread = Arc::clone(&stored);
        let (wake, woken) = mpsc::sync_channel(1);

        let hash = move || -> io::Result<PartialTag> {
            while woken.recv().is_ok() {
                tag.extend_to(&file, for_thread.load(Ordering::Acquire))?;
            }
            Ok(tag)
        };
        let thread = thread::Builder::new()
            .name("signature".to_owned())
            .spawn(hash)?;
        Ok(Self {
            stored,
            wake,
            thread,
        })
    }
}

/// The MAC of a file's first `len` bytes.
#[derive(Debug)]
struct PartialTag {
    tagger: Tagger,
    len: u64,
}

impl PartialTag {
    fn new(secret: &Secret) -> Self {
        Self {
            tagger: secret.tagger(),
            len: 0,
        }
    }

    /// Hashes `file` up to the offset `end`, or to its end if that comes first.
    fn extend_to(&mut self, file: &File, end: u64) -> io::Result<()> {
        let mut buffer = vec![0; READ_LEN as usize];
        while self.len < end {
            let wanted = READ_LEN.min(end - self.len) as usize;
            let len = file.read_at(&mut buffer[..wanted], self.len)?;
            if len == 0 {
                break;
            }
            self.tagger.add(&buffer[..len]);
            self.len += len as u64;
        }
        Ok(())
    }

    /// Hashes the rest of the file at `path`.
    fn finish(mut self, path: &Path) -> Result<[u8; Secret::LEN], BackupSignatureError> {
        trusted::open(path)
            .and_then(|file| self.extend_to(&file, u64::MAX))
            .map_err(|source| BackupSignatureError::Io {
                path: path.to_owned(),
                source,
            })?;
        Ok(self.tagger.finish())
    }
}

pub(super) fn sign(
    secret: &Secret,
    directory: &Path,
    snapshot: &SnapshotInfo,
    early: Option<EarlySignature>,
) -> Result<(), BackupSignatureError> {
    check_directory(directory)?;
    // This belongs to the snapshot, which comes first.
    let mut started = early.and_then(|early| early.finish(secret));
    for path in with_label(directory.join(file_name(snapshot))) {
        let tag = started.take().unwrap_or_else(|| PartialTag::new(secret));
        sign_file(tag, directory, &path)?;
    }
    Ok(())
}

fn sign_file(tag: PartialTag, directory: &Path, path: &Path) -> Result<(), BackupSignatureError> {
    let signature = hex::encode(tag.finish(path)?);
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
        hovercraft_platform::file::sync_directory(directory)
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
        let signature = File::open(signature_path(&path))
            .and_then(text::read)
            .unwrap_or_default();
        let expected = secrets
            .iter()
            .map(|secret| PartialTag::new(secret).finish(&path))
            .collect::<Result<Vec<_>, _>>()?;
        let matches_signature = |tag: &[u8; Secret::LEN]| {
            is_equal(hex::encode(tag).as_bytes(), signature.trim_end().as_bytes())
        };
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
