use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use crate::id::{MemberId, NodeId};

/// A storage failure. The node stops, because it might otherwise break promises made to its peers.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StorageError {
    /// The disk is full.
    #[error(
        "the disk is full: {0}. No acknowledged request is lost; free disk space, or move the \
                 node's directory to a larger disk, before restarting the node"
    )]
    Full(Fault),
    /// The service failed or panicked while writing a snapshot.
    #[error("the service cannot write its state: {0}")]
    State(String),
    /// The operating system reported an error.
    #[error(
        "disk I/O failed: {0}. Acknowledged requests are safe as long as the disk retains synced \
                 data; check the system log"
    )]
    Io(Fault),
    /// The process or the system has reached its limit on open files.
    #[error(
        "too many open files: {0}. No acknowledged request is lost; close other files in this \
                 process, or raise the limit (`ulimit -n`, or LimitNOFILE= for systemd), before \
                 restarting the node"
    )]
    OpenFiles(Fault),
    /// The stored data differs from what was written.
    #[error(
        "the stored data is damaged: {0}. On restart, the node fetches the missing data from the \
                 other members of its group. If there are none, repair the disk or restore a backup"
    )]
    Damaged(String),
    /// The data is in an unsupported format.
    ///
    /// The message omits the numbers, because most belong to one kind of file and would be mistaken
    /// for the format that `--version` prints.
    #[error(
        "{} build of HovercRaft wrote the data, in a file format that this build cannot read; \
         start the build that wrote it. To move the data to a newer build, take a backup with the \
         old one (`hovercraft cluster backup`), and restore it into empty data directories with \
         the new one (`hovercraft cluster restore`)",
        if found < known { "an older" } else { "a newer" }
    )]
    Version {
        /// The version found.
        found: u16,
        /// The version that this build supports.
        known: u16,
    },
    /// Another process is using the storage.
    #[error("{} is in use by another process; stop that process", .0.display())]
    InUse(PathBuf),
    /// The data belongs to another node.
    #[error(
        "{} holds the data of node {found:?} of group {found_group}, not of node {expected} of \
         group {expected_group}; check `data_dir`, `group` and the node's id",
        path.display()
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// The member that owns the data.
        found: MemberId,
        /// That member's group.
        found_group: u32,
        /// The node that opened the directory.
        expected: NodeId,
        /// That node's group.
        expected_group: u32,
    },
    /// Another local user can modify the data. The message gives the file and the fix.
    #[error("{0}")]
    Untrusted(String),
    /// The directory is not empty, but contains no node data.
    #[error(
        "{} contains files but no node data; choose an empty directory as `data_dir`. After an \
         interrupted restore, delete this one and restore again",
        .0.display()
    )]
    NotAStore(PathBuf),
}

impl StorageError {
    /// Whether the data needs a different build.
    pub fn is_incompatible(&self) -> bool {
        matches!(self, Self::Version { .. })
    }

    /// The message without its advice to the operator.
    pub fn detail(&self) -> String {
        match self {
            Self::Full(fault) | Self::Io(fault) | Self::OpenFiles(fault) => fault.to_string(),
            Self::Damaged(detail) => detail.clone(),
            other => other.to_string(),
        }
    }

    /// The underlying OS error, whose text is already part of the message.
    pub fn os_error(&self) -> Option<&io::Error> {
        match self {
            Self::Full(fault) | Self::Io(fault) | Self::OpenFiles(fault) => fault.cause.as_deref(),
            _ => None,
        }
    }
}

/// A description of a failed operation, with the underlying OS error if any.
///
/// Equality compares only the description.
#[derive(Clone, Debug)]
pub struct Fault {
    text: String,
    cause: Option<Arc<io::Error>>,
}

impl From<String> for Fault {
    fn from(text: String) -> Self {
        Self { text, cause: None }
    }
}

impl From<&str> for Fault {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl PartialEq for Fault {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Fault {}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Converts an OS error.
pub fn io_error(error: io::Error) -> StorageError {
    classify(error.to_string(), error)
}

/// Converts an OS error concerning `path`.
pub fn io_error_at(path: &Path, error: io::Error) -> StorageError {
    io_error_in(path.display(), error)
}

/// Converts an OS error, prefixing its message with `context`.
pub fn io_error_in(context: impl fmt::Display, error: io::Error) -> StorageError {
    classify(format!("{context}: {error}"), error)
}

fn classify(text: String, error: io::Error) -> StorageError {
    if let Some(wrapped) = wrapped_open_files(&error) {
        return wrapped.clone();
    }

    let variant = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => StorageError::Full,
        _ if is_out_of_descriptors(&error) => StorageError::OpenFiles,
        _ => StorageError::Io,
    };
    variant(Fault {
        text,
        cause: Some(Arc::new(error)),
    })
}

/// Whether the process or the system has reached its limit on open files.
///
/// An embedding application can cause this at any time, so it must never be treated as damage.
pub fn is_out_of_descriptors(error: &io::Error) -> bool {
    /// `ENFILE` and `EMFILE` on Linux and macOS, which have no stable `ErrorKind`.
    const OPEN_FILES_ERRNOS: [i32; 2] = [23, 24];
    error
        .raw_os_error()
        .is_some_and(|code| OPEN_FILES_ERRNOS.contains(&code))
}

pub(crate) fn wrapped_open_files(error: &io::Error) -> Option<&StorageError> {
    error
        .get_ref()?
        .downcast_ref()
        .filter(|wrapped| matches!(wrapped, StorageError::OpenFiles(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::read_error;

    #[test]
    fn running_out_of_descriptors_keeps_its_cause_and_is_never_damage() {
        let error = io_error_at(Path::new("wal"), io::Error::from_raw_os_error(24));
        assert!(matches!(error, StorageError::OpenFiles(_)), "{error}");
        assert_eq!(error.os_error().and_then(io::Error::raw_os_error), Some(24));

        let wrapped = || io::Error::other(error.clone());
        assert_eq!(io_error(wrapped()), error);
        assert!(!read_error(&wrapped()).is_damage());
        assert!(read_error(&io::Error::other("a bad sector")).is_damage());
    }
}
