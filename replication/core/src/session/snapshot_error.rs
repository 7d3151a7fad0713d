//! Errors in the bytes of a snapshot: [`SnapshotError`].

use thiserror::Error;

/// Reason why a snapshot is refused.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum SnapshotError {
    /// Another version of the program wrote the snapshot.
    #[error("the snapshot has format version {found}, this program reads version {expected}")]
    Version {
        /// Format version of the snapshot.
        found: u16,
        /// Format version that this program reads.
        expected: u16,
    },
    /// The snapshot is incomplete.
    #[error("the snapshot is incomplete")]
    Truncated,
    /// The contents are inconsistent.
    #[error("the snapshot is damaged: {0}")]
    Damaged(&'static str),
}
