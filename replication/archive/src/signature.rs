//! How the files of an archive are authenticated. The keys belong to the caller.

use std::path::Path;

use hovercraft_core::snapshot::SnapshotInfo;

use crate::ArchiveError;

/// The authentication tag at the end of a segment. It is all zeros if the segment is unsigned.
pub type Signature = [u8; 32];

/// Signs new files.
pub trait Signer {
    /// Returns the signature of a segment with these contents.
    ///
    /// # Errors
    /// The key cannot be read.
    fn sign_segment(&self, contents: &[u8]) -> Result<Signature, ArchiveError>;

    /// Adds signature files for the backup `snapshot` in `directory`.
    ///
    /// # Errors
    /// The key cannot be read, or the files cannot be written.
    fn sign_backup(&self, directory: &Path, snapshot: &SnapshotInfo) -> Result<(), ArchiveError>;
}

/// Decides whether files are authentic.
pub trait Verifier {
    /// Whether `signature` is valid for a segment with these contents.
    fn accepts_segment(&self, contents: &[u8], signature: &Signature) -> bool;

    /// Checks the signatures of the snapshot file at `path`.
    ///
    /// # Errors
    /// They are missing or invalid.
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
