//! Errors of storages and snapshot stores.

use std::io;
use std::path::{Path, PathBuf};

use crate::id::{MemberId, NodeId};

/// Reason why a storage cannot be opened or used any longer. The node stops, because it could
/// otherwise break promises that it has made to other nodes.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StorageError {
    /// The disk is full.
    #[error(
        "the disk is full: {0}. No acknowledged request is lost; free disk space and start the node again, or move its \
         directory to a larger disk"
    )]
    Full(String),
    /// The service has returned an error or panicked while it wrote a snapshot.
    #[error("the service cannot write its state: {0}")]
    State(String),
    /// The operating system reports an error.
    #[error(
        "the disk fails: {0}. Acknowledged requests are safe if the disk keeps what it has synced; see the system's log"
    )]
    Io(String),
    /// The process or the system has reached its limit on open files.
    #[error(
        "no further file can be opened: {0}. No acknowledged request is lost; raise the limit (`ulimit -n`, or \
         LimitNOFILE= for systemd), and start the node again"
    )]
    OpenFiles(String),
    /// The stored data differs from what was written.
    #[error(
        "the stored data is damaged: {0}. A node that starts gets the missing data from the other members of its \
         group. If there are none, repair the disk or restore a backup"
    )]
    Damaged(String),
    /// The data has the format of another version.
    #[error(
        "the stored data has format {found}, and this version reads format {known}; start the version that wrote it"
    )]
    Version {
        /// The format found.
        found: u16,
        /// The format that this version reads.
        known: u16,
    },
    /// Another process uses the storage.
    #[error("{} is in use by another process; stop that process", .0.display())]
    InUse(PathBuf),
    /// The data belongs to another node.
    #[error(
        "{} holds the data of node {found:?} of group {found_group}, not of node {expected} of group {expected_group}; \
         check `data_dir`, `group` and the node's id",
        path.display()
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// The member to which the data belongs.
        found: MemberId,
        /// The group to which the data belongs.
        found_group: u32,
        /// The node that opened the directory.
        expected: NodeId,
        /// The group of the node that opened the directory.
        expected_group: u32,
    },
    /// Another user of the machine can change the data. The text names the file and the remedy.
    #[error("{0}")]
    Untrusted(String),
    /// The directory contains files, but no node's data.
    #[error(
        "{} holds files and no node's data; choose an empty directory as `data_dir`. After an interrupted restore, \
         delete this one and restore again",
        .0.display()
    )]
    NotAStore(PathBuf),
}

impl StorageError {
    /// Whether the data has a format that only another program can read.
    pub fn is_incompatible(&self) -> bool {
        matches!(self, Self::Version { .. })
    }

    /// The description of the error, without the advice for a node that stops.
    pub fn detail(&self) -> String {
        match self {
            Self::Full(detail) | Self::Io(detail) | Self::OpenFiles(detail) | Self::Damaged(detail) => detail.clone(),
            other => other.to_string(),
        }
    }
}

/// Converts an error of the operating system.
pub fn io_error(error: io::Error) -> StorageError {
    io_error_with(&error, error.to_string())
}

/// Converts an error of the operating system about this `path`.
pub fn io_error_at(path: &Path, error: &io::Error) -> StorageError {
    io_error_with(error, format!("{}: {error}", path.display()))
}

fn io_error_with(error: &io::Error, detail: String) -> StorageError {
    /// `ENFILE` and `EMFILE`, on Linux and macOS. The standard library has no stable kind for them.
    const OPEN_FILES: [i32; 2] = [23, 24];
    match error.raw_os_error() {
        _ if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            StorageError::Full(detail)
        }
        Some(code) if OPEN_FILES.contains(&code) => StorageError::OpenFiles(detail),
        _ => StorageError::Io(detail),
    }
}
