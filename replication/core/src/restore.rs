//! Errors in restoring a snapshot, and the reads that report them.

use std::io::{self, Read};

use thiserror::Error;

use crate::id::LogIndex;
use crate::service::Incompatibility;
use crate::session::SnapshotError;
use crate::storage::{StorageError, wrapped_open_files};

/// Reason why a snapshot cannot be restored.
///
/// [`Stale`](Self::Stale) leaves the state unchanged. So do the other errors if they occur before
/// the service's part of the snapshot. Otherwise the state is unspecified.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum RestoreError {
    /// The snapshot's bytes are damaged, or were written under another configuration.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// Reading the snapshot failed.
    #[error("the snapshot cannot be read: {0}")]
    Read(String),
    /// The file of the tables cannot be read or written.
    #[error(transparent)]
    Tables(#[from] StorageError),
    /// The snapshot is older than the present state.
    #[error("the snapshot ends at entry {found}, this node has applied entry {applied}")]
    Stale {
        /// Index of the last entry in the snapshot.
        found: LogIndex,
        /// Index of the last entry applied by this node.
        applied: LogIndex,
    },
    /// The snapshot has a version of the service that this program cannot execute.
    #[error(transparent)]
    Incompatible(#[from] Incompatibility),
    /// The service returned an error or panicked.
    #[error("the service cannot restore its part of the snapshot: {0}")]
    Service(String),
    /// The state that the service restored differs from the state that was saved.
    #[error(
        "the service restored another state than it had saved: its state hash is {found:016x} \
         instead of {expected:016x}"
    )]
    StateHash {
        /// Hash of the restored state.
        found: u64,
        /// Hash of the state when the snapshot was taken.
        expected: u64,
    },
}

impl RestoreError {
    /// Whether the snapshot has a version or a format that only another program can read.
    pub fn is_incompatible(&self) -> bool {
        match self {
            Self::Incompatible(_) | Self::Snapshot(SnapshotError::Version { .. }) => true,
            Self::Tables(error) => error.is_incompatible(),
            _ => false,
        }
    }

    /// Whether the file of the snapshot is damaged or truncated. The next start of the node
    /// replaces it.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Read(_)
                | Self::Snapshot(SnapshotError::Truncated)
                | Self::Tables(StorageError::Damaged(_))
        )
    }
}

/// Reads exactly `len` bytes. At most 64 KiB are allocated in advance, because `len` may come from
/// damaged data.
pub(crate) fn read_exactly(from: &mut dyn Read, len: u64) -> Result<Vec<u8>, RestoreError> {
    let mut bytes = Vec::with_capacity(len.min(64 << 10) as usize);
    from.take(len)
        .read_to_end(&mut bytes)
        .map_err(|error| read_error(&error))?;
    if bytes.len() as u64 == len {
        Ok(bytes)
    } else {
        Err(SnapshotError::Truncated.into())
    }
}

pub(crate) fn array<const LEN: usize>(from: &mut dyn Read) -> Result<[u8; LEN], RestoreError> {
    let mut bytes = [0; LEN];
    from.read_exact(&mut bytes)
        .map_err(|error| read_error(&error))?;
    Ok(bytes)
}

pub(crate) fn read_error(error: &io::Error) -> RestoreError {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        SnapshotError::Truncated.into()
    } else if let Some(open_files) = wrapped_open_files(error) {
        open_files.clone().into()
    } else {
        RestoreError::Read(error.to_string())
    }
}
