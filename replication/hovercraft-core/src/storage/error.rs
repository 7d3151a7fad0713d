//! Errors of storages and snapshot archives.

use std::io;
use std::path::PathBuf;

use crate::id::{MemberId, NodeId};

/// Reason why a storage cannot be opened or used any longer. The node stops, because it could
/// otherwise break promises that it has made to other nodes.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StorageError {
    /// The disk is full.
    #[error(
        "the disk is full: {0}. No acknowledged request is lost; make room and start the node again, or move its \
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
    /// The data is not what was written.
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
    #[error("{} is in use by another process, perhaps by this node already running; stop that process", .0.display())]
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
        /// The group of that node.
        expected_group: u32,
    },
    /// Another user of the machine can change the data. The text names the file and the remedy.
    #[error("{0}")]
    Untrusted(String),
    /// The directory contains files, but no node's data.
    #[error("{} holds files and no node's data; choose an empty directory as `data_dir`", .0.display())]
    NotAStore(PathBuf),
}

impl StorageError {
    /// Whether the data has a format that only another program can read.
    pub fn is_misfit(&self) -> bool {
        matches!(self, Self::Version { .. })
    }

    /// The description of the error, without the advice for a node that stops.
    pub fn detail(&self) -> String {
        match self {
            Self::Full(detail) | Self::Io(detail) | Self::Damaged(detail) => detail.clone(),
            other => other.to_string(),
        }
    }
}

/// Converts an error of the operating system.
pub fn io_error(error: &io::Error) -> StorageError {
    if error.kind() == io::ErrorKind::StorageFull {
        StorageError::Full(error.to_string())
    } else {
        StorageError::Io(error.to_string())
    }
}
