use std::io::{self, Read};

use thiserror::Error;

use crate::id::LogIndex;
use crate::service::Incompatibility;
use crate::session::SnapshotError;
use crate::storage::{StorageError, wrapped_open_files};

/// Why a snapshot couldn't be restored.
///
/// The state is unchanged after [`Stale`](Self::Stale), or any error before the service's part of
/// the snapshot. Otherwise it is unspecified.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum RestoreError {
    /// The snapshot is corrupt, or was written with a different configuration.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// Reading the snapshot failed.
    #[error("the snapshot cannot be read: {0}")]
    Read(String),
    /// Accessing the tables' file failed.
    #[error(transparent)]
    Tables(#[from] StorageError),
    /// The snapshot is older than the current state.
    #[error("the snapshot ends at entry {found}, but this node has applied entry {applied}")]
    Stale {
        /// The snapshot's last index.
        found: LogIndex,
        /// The node's applied index.
        applied: LogIndex,
    },
    /// This build doesn't support the snapshot's service version.
    #[error(transparent)]
    Incompatible(#[from] Incompatibility),
    /// The service returned an error or panicked.
    #[error("the service cannot restore its part of the snapshot: {0}")]
    Service(String),
    /// The restored state differs from the saved one.
    #[error(
        "the service restored a different state than it saved: its state hash is {found:016x} \
         instead of {expected:016x}"
    )]
    StateHash {
        /// Hash of the restored state.
        found: u64,
        /// Hash of the saved state.
        expected: u64,
    },
}

impl RestoreError {
    /// Whether the snapshot's version or format needs a different build.
    pub fn is_incompatible(&self) -> bool {
        match self {
            Self::Incompatible(_) | Self::Snapshot(SnapshotError::Version { .. }) => true,
            Self::Tables(error) => error.is_incompatible(),
            _ => false,
        }
    }

    /// Whether the snapshot file is corrupt or truncated, in which case the next start replaces it.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Read(_)
                | Self::Snapshot(SnapshotError::Truncated)
                | Self::Tables(StorageError::Damaged(_))
        )
    }
}

/// Reads `len` bytes.
///
/// Caps the initial allocation, because `len` may be corrupt.
pub(crate) fn read_exactly(from: &mut dyn Read, len: u64) -> Result<Vec<u8>, RestoreError> {
    let mut bytes = Vec::with_capacity(len.min(64 << 10) as usize);
    from.take(len)
        .read_to_end(&mut bytes)
        .map_err(|error| read_error(&error))?;
    if bytes.len() as u64 != len {
        return Err(SnapshotError::Truncated.into());
    }
    Ok(bytes)
}

pub(crate) fn read_array<const LEN: usize>(from: &mut dyn Read) -> Result<[u8; LEN], RestoreError> {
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
