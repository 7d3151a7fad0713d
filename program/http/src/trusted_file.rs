//! Reads the server's files of tokens, certificates and private keys, if their permissions are safe.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use hovercraft_runtime::trusted;

/// Reads a file that no other user can change. With `is_secret`, no other user may be able to read
/// it either.
pub(crate) fn read(path: &Path, is_secret: bool) -> Result<String, String> {
    let unreadable = |error: io::Error| format!("cannot read {}: {error}", path.display());
    let file = trusted::open(path).map_err(unreadable)?;
    let metadata = file.metadata().map_err(unreadable)?;
    if is_secret && !trusted::is_secret(&metadata) {
        return Err(format!(
            "other users can access {} (mode {:03o}); run `chmod 600` on it, and replace its secrets if they may have read it",
            path.display(),
            metadata.mode() & 0o777
        ));
    }
    io::read_to_string(file).map_err(unreadable)
}
