//! Checks that no other user can tamper with a file or directory.
//!
//! A path is *trusted* if only this user and root can modify the file, and every directory and
//! symlink leading to it. Sticky directories such as `/tmp` are fine along the way, because other
//! users can't remove or rename our entries in them.
//!
//! The other functions in this module build on [`check`], which examines a path's components from
//! first to last. Once a component has passed, no other user can change it, so there is no race
//! between checking a path and using it. Another user could still create a component that was
//! missing during the check. We therefore create missing components exclusively, and never use one
//! without checking it.
//!
//! Errors are [`PermissionDenied`](io::ErrorKind::PermissionDenied), wrapping an [`Untrusted`].

#[cfg(test)]
mod tests;
mod writers;

use std::ffi::CString;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::text;

use hovercraft_platform::file::{Access, hidden_access};
pub use hovercraft_platform::process::own_uid;
use writers::{is_open_to_others, is_trusted_user};

/// Linux's limit on symlinks in a path.
const LINKS_MAX: usize = 40;
const STICKY: u32 = 0o1000;
const GROUP_OTHER_EXECUTE: u32 = 0o011;

/// A path component that another user could tamper with.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Untrusted {
    /// Another user owns a file or directory.
    #[error(
        "{} belongs to another user (uid {owner}), who can write to it; run the command as that \
         user, use a path that you own, or check the contents and take ownership with `chown`",
        path.display()
    )]
    Owner {
        /// The file or directory.
        path: PathBuf,
        /// Its owner's uid.
        owner: u32,
    },
    /// Another user owns a symlink in the path.
    #[error(
        "{} is a symlink owned by another user (uid {owner}); remove it, or use a path that \
         you own",
        path.display()
    )]
    Link {
        /// The symlink.
        path: PathBuf,
        /// Its owner's uid.
        owner: u32,
    },
    /// The permission bits let other users write.
    #[error(
        "{0} has mode {mode:03o} and group {group}, so another user can write to it; check the \
         contents and run `chmod go-w {0}`, or use another path",
        path.display()
    )]
    Writable {
        /// The file or directory.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
        /// Its gid.
        group: u32,
    },
    /// Other users may have access despite the permission bits.
    #[error(
        "another user may have access to {}, because {why}, or use another path",
        path.display()
    )]
    Hidden {
        /// The file or directory.
        path: PathBuf,
        /// The reason, and how to fix it.
        why: &'static str,
    },
}

impl From<Untrusted> for io::Error {
    fn from(untrusted: Untrusted) -> Self {
        Self::new(ErrorKind::PermissionDenied, untrusted)
    }
}

/// Checks that `path` is trusted as far as it exists, and returns whether all of it does.
pub fn check(path: &Path) -> io::Result<bool> {
    // A relative path doesn't depend on the working directory's ancestors.
    let mut checked = PathBuf::from(if path.is_absolute() { "/" } else { "." });
    check_component(&checked, &fs::metadata(&checked)?)?;

    let mut remaining = path.to_owned();
    let mut links_followed = 0;
    loop {
        let mut components = remaining.components();
        let Some(component) = components.next() else {
            return Ok(true);
        };
        let next = checked.join(component);
        remaining = components.as_path().to_owned();

        let metadata = match fs::symlink_metadata(&next) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            metadata => metadata?,
        };
        // On macOS, an inherited pipe appears here directly instead of as a link.
        if checked == Path::new("/dev/fd") && metadata.file_type().is_fifo() {
            return Ok(true);
        }

        check_component(&next, &metadata)?;
        // In a user namespace, root and other users may share a uid, and any of them can add
        // entries to a sticky directory.
        let is_foreign = metadata.uid() != 0 && metadata.uid() != own_uid();
        if is_foreign && fs::metadata(&checked)?.mode() & STICKY != 0 {
            return Err(Untrusted::Owner {
                path: for_display(&next),
                owner: metadata.uid(),
            }
            .into());
        }

        if !metadata.is_symlink() {
            checked = next;
        } else if checked.starts_with("/proc") && checked.ends_with("fd") {
            // This links to an open file, which may have no name. An inherited pipe or terminal is
            // fine, whoever created it.
            let metadata = fs::metadata(&next)?;
            if metadata.is_file() || metadata.is_dir() {
                check_component(&next, &metadata)?;
            }
            checked = next;
        } else if links_followed < LINKS_MAX {
            links_followed += 1;
            remaining = fs::read_link(&next)?.join(remaining);
        } else {
            return Err(io::Error::from_raw_os_error(libc::ELOOP));
        }
    }
}

fn check_component(path: &Path, metadata: &Metadata) -> Result<(), Untrusted> {
    check_owner(path, metadata)?;
    let is_sticky = metadata.is_dir() && metadata.mode() & STICKY != 0;
    // Writing to a device such as `/dev/null` doesn't change what we read from it.
    if metadata.is_symlink() || is_sticky || metadata.file_type().is_char_device() {
        Ok(())
    } else {
        check_mode(path, metadata)
    }
}

fn check_owner(path: &Path, metadata: &Metadata) -> Result<(), Untrusted> {
    let owner = metadata.uid();
    if is_trusted_user(owner) {
        return Ok(());
    }

    let path = for_display(path);
    if metadata.is_symlink() {
        Err(Untrusted::Link { path, owner })
    } else {
        Err(Untrusted::Owner { path, owner })
    }
}

fn check_mode(path: &Path, metadata: &Metadata) -> Result<(), Untrusted> {
    if is_open_to_others(path, metadata) {
        return Err(Untrusted::Writable {
            path: for_display(path),
            mode: metadata.mode() & 0o7777,
            group: metadata.gid(),
        });
    }
    check_hidden_access(path, Access::Write)
}

fn check_hidden_access(path: &Path, access: Access) -> Result<(), Untrusted> {
    match hidden_access(path, access) {
        Some(why) => Err(Untrusted::Hidden {
            path: for_display(path),
            why,
        }),
        None => Ok(()),
    }
}

fn for_display(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Checks that `directory` and everything in it is trusted. The sticky bit isn't enough here,
/// because other users could add files. A missing directory passes.
pub fn check_tree(directory: &Path) -> io::Result<()> {
    if check(directory)? {
        check_contents(directory, true)
    } else {
        Ok(())
    }
}

/// Recursively checks `path`.
///
/// Ownership always matters, but permission bits only if the path `is_reachable` by other users,
/// since our own files just follow the umask.
fn check_contents(path: &Path, is_reachable: bool) -> io::Result<()> {
    let metadata = fs::metadata(path)?;
    check_owner(path, &metadata)?;
    if is_reachable {
        check_mode(path, &metadata)?;
    }
    if !metadata.is_dir() {
        return Ok(());
    }

    let is_reachable = is_reachable && metadata.mode() & GROUP_OTHER_EXECUTE != 0;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if hovercraft_storage::directory::is_volume_metadata(&entry.file_name().to_string_lossy()) {
            continue;
        }

        let checked = if entry.file_type()?.is_symlink() {
            check_tree(&entry.path())
        } else {
            check_contents(&entry.path(), is_reachable)
        };
        match checked {
            // A running node may have just removed the file.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            other => other?,
        }
    }
    Ok(())
}

/// Opens a trusted file for reading.
pub fn open(path: &Path) -> io::Result<File> {
    if check(path)? {
        File::open(path)
    } else {
        Err(io::Error::from_raw_os_error(libc::ENOENT))
    }
}

/// Like [`open`], but also fails if other users may be able to read the file despite its permission
/// bits. The caller must still check those with [`is_secret`].
pub fn open_secret(path: &Path) -> io::Result<File> {
    let file = open(path)?;
    check_hidden_access(path, Access::Read)?;
    Ok(file)
}

/// Whether a file's permission bits keep other users out.
pub fn is_secret(file: &Metadata) -> bool {
    // Kubernetes and systemd provide secrets as root-owned, group-readable files.
    let is_mounted_secret = file.uid() == 0 && file.mode() & 0o777 == 0o440;
    file.mode() & 0o077 == 0 || is_mounted_secret
}

/// Reads a trusted file as [text](text::read).
pub fn read_to_string(path: &Path) -> io::Result<String> {
    text::read(open(path)?)
}

/// The error returned by [`read_credentials`].
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The file is unreadable or untrusted.
    #[error("cannot read {}: {error}", path.display())]
    Unreadable {
        /// The file's path.
        path: PathBuf,
        /// Why it couldn't be read.
        error: io::Error,
    },
    /// Other users can access the file's secrets.
    #[error(
        "other users can access {} (mode {mode:03o}); run `chmod 600` on it, and replace its \
         secrets if they may have read it",
        path.display()
    )]
    Exposed {
        /// The file's path.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
}

/// Reads a trusted file of tokens, passwords, certificates or keys. With `has_secrets`, it must
/// also be unreadable by other users.
pub fn read_credentials(path: &Path, has_secrets: bool) -> Result<String, CredentialsError> {
    let unreadable = |error| CredentialsError::Unreadable {
        path: path.to_owned(),
        error,
    };
    let opened = if has_secrets {
        open_secret(path)
    } else {
        open(path)
    };
    let file = opened.map_err(unreadable)?;

    let metadata = file.metadata().map_err(unreadable)?;
    if has_secrets && !is_secret(&metadata) {
        return Err(CredentialsError::Exposed {
            path: path.to_owned(),
            mode: metadata.mode() & 0o777,
        });
    }
    text::read(file).map_err(unreadable)
}

/// Creates or overwrites a file at a trusted path.
pub fn write(path: &Path, contents: impl AsRef<[u8]>) -> io::Result<()> {
    let exists = check(path)?;
    if !exists && !check(hovercraft_storage::directory::parent(path))? {
        return Err(io::Error::from_raw_os_error(libc::ENOENT));
    }

    // Set the mode so that the file is still trusted under a permissive umask.
    File::options()
        .mode(0o644)
        .write(true)
        .truncate(true)
        .create_new(!exists)
        .open(path)?
        .write_all(contents.as_ref())
}

/// Ensures that `path` is a trusted directory, creating missing ones with mode 700.
pub fn create_directory(path: &Path) -> io::Result<()> {
    if !check(path)? {
        if let Some(parent) = path.parent() {
            create_directory(parent)?;
        }
        match DirBuilder::new().mode(0o700).create(path) {
            // We lost a race, possibly to another user.
            Err(error) if error.kind() == ErrorKind::AlreadyExists && check(path)? => {}
            created => created?,
        }
    }

    if path.as_os_str().is_empty() || path.is_dir() {
        Ok(())
    } else {
        Err(io::Error::from_raw_os_error(libc::ENOTDIR))
    }
}

pub(crate) fn check_create_directory(path: &Path) -> io::Result<()> {
    check(path)?;
    check_creatable(path)
}

/// Checks that this user can write to the directory `path`, or its nearest existing ancestor.
pub fn check_creatable(path: &Path) -> io::Result<()> {
    let nearest = path
        .ancestors()
        .find(|path| path.symlink_metadata().is_ok())
        .unwrap_or(Path::new("."));
    // Appending `.` fails unless it's a directory.
    check_writable(&nearest.join("."))
}

/// Checks that this user can read and write `path`.
pub fn check_writable(path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: `path` is NUL-terminated and outlives the call.
    let is_permitted = unsafe { libc::access(path.as_ptr(), libc::R_OK | libc::W_OK) } == 0;
    if is_permitted {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
