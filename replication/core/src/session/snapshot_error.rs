use thiserror::Error;

/// Why a snapshot couldn't be decoded.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum SnapshotError {
    /// The snapshot has an unsupported format version.
    #[error("the snapshot has layout version {found}, but this build reads version {expected}")]
    Version {
        /// The snapshot's version.
        found: u16,
        /// The version this build reads.
        expected: u16,
    },
    /// The snapshot is incomplete.
    #[error("the snapshot is incomplete")]
    Truncated,
    /// The contents are inconsistent.
    #[error("the snapshot is damaged: {0}")]
    Damaged(&'static str),
}
