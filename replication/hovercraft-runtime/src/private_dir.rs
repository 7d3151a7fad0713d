//! Directories that only one user can read or change.

use std::ffi::CString;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Reason why a directory is not private.
#[derive(Debug)]
pub(crate) enum NotPrivate {
    /// The directory cannot be created or inspected.
    Io(PathBuf, io::Error),
    /// There is something else at its path, such as a link, or it belongs to another user.
    Foreign(PathBuf, u32),
}

/// Creates `path` if it is missing, with access for this user alone.
///
/// With `must_own`, path and parent must be directories of this user, and neither may be a link.
/// This is for predictable names in a shared temporary directory, where another user may have
/// prepared something. Nothing is created behind a link of another user.
pub(crate) fn create(path: &Path, must_own: bool) -> Result<(), NotPrivate> {
    if !must_own {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
        return created.map_err(|error| NotPrivate::Io(path.to_owned(), error));
    }
    for path in path.parent().into_iter().chain([path]) {
        match DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(NotPrivate::Io(path.to_owned(), error));
            }
            _ => {}
        }
        check_own(path)?;
    }
    Ok(())
}

fn check_own(path: &Path) -> Result<(), NotPrivate> {
    let metadata = fs::symlink_metadata(path).map_err(|error| NotPrivate::Io(path.to_owned(), error))?;
    if !metadata.is_dir() || metadata.uid() != own_uid() {
        return Err(NotPrivate::Foreign(path.to_owned(), metadata.uid()));
    }
    Ok(())
}

/// Checks that [`create`] would succeed, and that this user could then create a file in `path`.
/// Changes no file.
pub(crate) fn rehearse(path: &Path, must_own: bool) -> Result<(), NotPrivate> {
    let exists = |path: &&Path| path.symlink_metadata().is_ok();
    if must_own {
        path.parent().into_iter().chain([path]).filter(exists).try_for_each(check_own)?;
    }
    let nearest = path.ancestors().find(exists).unwrap_or(Path::new("."));
    // Only a directory contains the entry `.`.
    check_writable(&nearest.join(".")).map_err(|error| NotPrivate::Io(nearest.to_owned(), error))
}

/// Checks that this user may read and write `path`.
pub(crate) fn check_writable(path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: the string ends with a zero, and lives during the call.
    let is_permitted = unsafe { libc::access(path.as_ptr(), libc::R_OK | libc::W_OK) } == 0;
    if is_permitted { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// User id of this process.
pub(crate) fn own_uid() -> u32 {
    // SAFETY: getuid has no preconditions and cannot fail.
    unsafe { libc::getuid() }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;
    use crate::entropy::draw;

    #[test]
    fn nothing_is_created_behind_a_link() {
        let base = std::env::temp_dir().join(format!("hovercraft-private-{:016x}", draw()));
        let target = base.join("target");
        fs::create_dir_all(&target).unwrap();
        symlink(&target, base.join("link")).unwrap();
        let refused = create(&base.join("link/inside"), true);
        assert!(matches!(refused, Err(NotPrivate::Foreign(..))), "{refused:?}");
        assert_eq!(fs::read_dir(&target).unwrap().count(), 0);
        create(&base.join("own/inside"), true).unwrap();
        for path in ["own", "own/inside"] {
            assert_eq!(fs::metadata(base.join(path)).unwrap().permissions().mode() & 0o777, 0o700);
        }
        fs::remove_dir_all(&base).unwrap();
    }
}
