//! Authentication of archive files, with keys held by the caller.

use std::path::Path;

use hovercraft_core::snapshot::SnapshotInfo;

use crate::ArchiveError;

/// A segment's trailing authentication tag; all zeros if unsigned.
pub type Signature = [u8; 32];

/// Signs new files.
pub trait Signer {
    /// Signs a segment.
    fn sign_segment(&self, contents: &[u8]) -> Result<Signature, ArchiveError>;

    /// Writes the signature files for `snapshot` into `directory`.
    fn sign_backup(&self, directory: &Path, snapshot: &SnapshotInfo) -> Result<(), ArchiveError>;
}

/// Authenticates files.
pub trait Verifier {
    /// Whether `signature` is valid for the segment `contents`.
    fn accepts_segment(&self, contents: &[u8], signature: &Signature) -> bool;

    /// Fails if the signatures of the snapshot at `path` are missing or invalid.
    fn verify_backup(&self, path: &Path) -> Result<(), ArchiveError>;
}

/// Signs nothing and accepts everything. Checksums still detect accidental damage.
#[derive(Clone, Copy, Debug)]
pub struct Unsigned;

impl Signer for Unsigned {
    fn sign_segment(&self, _: &[u8]) -> Result<Signature, ArchiveError> {
        Ok(Signature::default())
    }

    fn sign_backup(&self, _: &Path, _: &SnapshotInfo) -> Result<(), ArchiveError> {
        Ok(())
    }
}

impl Verifier for Unsigned {
    fn accepts_segment(&self, _: &[u8], _: &Signature) -> bool {
        true
    }

    fn verify_backup(&self, _: &Path) -> Result<(), ArchiveError> {
        Ok(())
    }
}
