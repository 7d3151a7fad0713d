//! Files and directories that no other user can change.
//!
//! A path is *trusted* if only this user and root can change the file that it names. That takes the
//! file itself, each directory on the way to it, and each symbolic link. A sticky directory such as
//! `/tmp` is fine on the way, because other users can neither remove nor rename our entries in it.
//!
//! [`check`] is the one rule, and the other functions combine it with a use. There is no race
//! between them: the check goes from the first component to the last, and no other user can change
//! a component that has passed. Only a missing component can still appear. So the functions create
//! missing ones exclusively, and never use one that they have not checked.
//!
//! Errors have the kind [`PermissionDenied`](io::ErrorKind::PermissionDenied), and contain an
//! [`Untrusted`] with the component at fault.

#[cfg(test)]
mod tests;
mod writers;

use std::ffi::CString;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use hovercraft_platform::file::{Access, hidden_access};
pub use hovercraft_platform::process::own_uid;
use writers::{is_open_to_others, is_trusted_user};

/// Maximum number of symbolic links in a path, as in Linux.
const LINKS_MAX: usize = 40;
/// The permission with which only the owner of an entry can remove it from a directory.
const STICKY: u32 = 0o1000;
/// The permissions with which the group and all other users can enter a directory.
const OTHERS_ENTER: u32 = 0o011;

/// A file, directory or link with which another user could deceive this process.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Untrusted {
    /// Another user owns a file or directory.
    #[error(
        "{} belongs to another user (uid {owner}), who can write to it; run the command as that \
         user, use a path of your own, or check the contents and take them over with `chown`",
        path.display()
    )]
    Owner {
        /// The file or directory.
        path: PathBuf,
        /// User id of the other user who owns the file or directory.
        owner: u32,
    },
    /// The path goes through a symbolic link that another user owns.
    #[error("{} is a link of another user (uid {owner}); remove it, or use a path of your own", path.display())]
    Link {
        /// Path of the symbolic link that another user owns.
        path: PathBuf,
        /// User id of the other user who owns the link.
        owner: u32,
    },
    /// The permissions let other users write.
    #[error(
        "{0} has mode {mode:03o} and group {group}, so another user can write to it; check the \
         contents and run `chmod go-w {0}`, or use another path",
        path.display()
    )]
    Writable {
        /// The file or directory.
        path: PathBuf,
        /// Permission bits of the file or directory.
        mode: u32,
        /// Id of the group that owns the file or directory.
        group: u32,
    },
    /// Other users may have access by a mechanism other than owner and permission bits.
    #[error("another user may have access to {}, because {why}, or use another path", path.display())]
    Hidden {
        /// The file or directory.
        path: PathBuf,
        /// Why other users may have access, and what to do about it.
        why: &'static str,
    },
}

impl From<Untrusted> for io::Error {
    fn from(untrusted: Untrusted) -> Self {
        Self::new(ErrorKind::PermissionDenied, untrusted)
    }
}

/// Checks that only this user and root can change what `path` names. Returns whether it exists. Of
/// a missing path, the part that exists is checked.
///
/// # Errors
/// [`Untrusted`], or the reason why a component cannot be inspected.
pub fn check(path: &Path) -> io::Result<bool> {
    // A relative path does not depend on the directories above the current one.
    let mut reached = PathBuf::from(if path.is_absolute() { "/" } else { "." });
    inspect(&reached, &fs::metadata(&reached)?)?;
    let mut rest = path.to_owned();
    let mut links = 0;
    loop {
        let mut components = rest.components();
        let Some(component) = components.next() else {
            return Ok(true);
        };
        let next = reached.join(component);
        rest = components.as_path().to_owned();
        let found = match fs::symlink_metadata(&next) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            found => found?,
        };
        // macOS shows a pipe that the caller has handed over itself, where Linux has a link to it.
        if reached == Path::new("/dev/fd") && found.file_type().is_fifo() {
            return Ok(true);
        }
        inspect(&next, &found)?;
        // In a user namespace, root and all other users may appear as one. Any of them can add an
        // entry to a sticky directory.
        if ![0, own_uid()].contains(&found.uid()) && fs::metadata(&reached)?.mode() & STICKY != 0 {
            return Err(Untrusted::Owner {
                path: shown(&next),
                owner: found.uid(),
            }
            .into());
        }
        if !found.is_symlink() {
            reached = next;
        } else if reached.starts_with("/proc") && reached.ends_with("fd") {
            // The link stands for an open file, which may have no name. The caller of this process
            // has handed over a pipe or a terminal, whichever user has created it.
            let found = fs::metadata(&next)?;
            if found.is_file() || found.is_dir() {
                inspect(&next, &found)?;
            }
            reached = next;
        } else if links < LINKS_MAX {
            links += 1;
            rest = fs::read_link(&next)?.join(rest);
        } else {
            return Err(io::Error::from_raw_os_error(libc::ELOOP));
        }
    }
}

/// Checks that no other user can change `path`, a single component whose metadata is `found`.
fn inspect(path: &Path, found: &Metadata) -> Result<(), Untrusted> {
    check_owner(path, found)?;
    let is_sticky = found.is_dir() && found.mode() & STICKY != 0;
    // Writes to a device such as `/dev/null` do not change what this process reads.
    if found.is_symlink() || is_sticky || found.file_type().is_char_device() {
        Ok(())
    } else {
        check_mode(path, found)
    }
}

fn check_owner(path: &Path, found: &Metadata) -> Result<(), Untrusted> {
    match found.uid() {
        owner if is_trusted_user(owner) => Ok(()),
        owner if found.is_symlink() => Err(Untrusted::Link {
            path: shown(path),
            owner,
        }),
        owner => Err(Untrusted::Owner {
            path: shown(path),
            owner,
        }),
    }
}

fn check_mode(path: &Path, found: &Metadata) -> Result<(), Untrusted> {
    if is_open_to_others(path, found) {
        return Err(Untrusted::Writable {
            path: shown(path),
            mode: found.mode() & 0o7777,
            group: found.gid(),
        });
    }
    check_hidden(path, Access::Write)
}

fn check_hidden(path: &Path, access: Access) -> Result<(), Untrusted> {
    hidden_access(path, access).map_or(Ok(()), |why| {
        Err(Untrusted::Hidden {
            path: shown(path),
            why,
        })
    })
}

/// Returns `path` as an absolute path for error messages, in which `.` would say too little.
fn shown(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Checks that no other user can change a directory or anything in it, such as a backup or the data
/// of a node. Other users must not be able to add files either, so the sticky bit is not enough. A
/// missing directory passes.
///
/// # Errors
/// As for [`check`].
pub fn check_tree(directory: &Path) -> io::Result<()> {
    if check(directory)? {
        check_contents(directory, true)
    } else {
        Ok(())
    }
}

/// Checks that no other user can change the file at `path`, or the directory and its contents.
/// Ownership is always checked. Permission bits are checked only if other users can reach the path
/// (`is_reachable`), because this program's own files get their permissions from the umask.
fn check_contents(path: &Path, is_reachable: bool) -> io::Result<()> {
    let found = fs::metadata(path)?;
    check_owner(path, &found)?;
    if is_reachable {
        check_mode(path, &found)?;
    }
    if !found.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if hovercraft_storage::directory::is_of_volume(&entry.file_name().to_string_lossy()) {
            continue;
        }
        let checked = match entry.file_type()?.is_symlink() {
            true => check_tree(&entry.path()),
            false => check_contents(
                &entry.path(),
                is_reachable && found.mode() & OTHERS_ENTER != 0,
            ),
        };
        // A running node removes files.
        checked.or_else(|error| {
            if error.kind() == ErrorKind::NotFound {
                Ok(())
            } else {
                Err(error)
            }
        })?;
    }
    Ok(())
}

/// Opens a trusted file for reading.
///
/// # Errors
/// As for [`check`], or the reason why the file cannot be opened.
pub fn open(path: &Path) -> io::Result<File> {
    if check(path)? {
        File::open(path)
    } else {
        Err(io::Error::from_raw_os_error(libc::ENOENT))
    }
}

/// Opens a trusted file that has secrets. The caller still checks its permissions with
/// [`is_secret`].
///
/// # Errors
/// As for [`open`], also if other users may read the file in spite of its permissions.
pub fn open_secret(path: &Path) -> io::Result<File> {
    let file = open(path)?;
    check_hidden(path, Access::Read)?;
    Ok(file)
}

/// Whether the permissions of a file deny all access to other users. A file of root with mode 440
/// also passes, because Kubernetes and systemd hand secrets over that way.
pub fn is_secret(file: &Metadata) -> bool {
    // Kubernetes and systemd hand secrets over as read-only files of root that a group may read.
    let is_handed_over = (file.mode() & 0o777, file.uid()) == (0o440, 0);
    file.mode() & 0o077 == 0 || is_handed_over
}

/// Reads the text of a trusted file.
///
/// # Errors
/// As for [`open`], or the reason why the file cannot be read.
pub fn read_to_string(path: &Path) -> io::Result<String> {
    io::read_to_string(open(path)?)
}

/// Reads a file of tokens, passwords, certificates or a private key. Fails if any user other than
/// this one or root can change the file. With `has_secrets`, it also fails if other users can read
/// the file.
///
/// # Errors
/// A message that names the file.
pub fn read_credentials(path: &Path, has_secrets: bool) -> Result<String, String> {
    let unreadable = |error: io::Error| format!("cannot read {}: {error}", path.display());
    let file = if has_secrets {
        open_secret(path)
    } else {
        open(path)
    }
    .map_err(unreadable)?;
    let metadata = file.metadata().map_err(unreadable)?;
    if has_secrets && !is_secret(&metadata) {
        return Err(format!(
            "other users can access {} (mode {:03o}); run `chmod 600` on it, and replace its \
             secrets if they may have read it",
            path.display(),
            metadata.mode() & 0o777
        ));
    }
    io::read_to_string(file).map_err(unreadable)
}

/// Creates or overwrites a file at a trusted path, and never follows the link of another user.
///
/// # Errors
/// As for [`check`], or the reason why the file cannot be written.
pub fn write(path: &Path, contents: impl AsRef<[u8]>) -> io::Result<()> {
    let exists = check(path)?;
    if !exists && !check(hovercraft_storage::directory::parent(path))? {
        return Err(io::Error::from_raw_os_error(libc::ENOENT));
    }
    // Whatever the umask, this process must be able to trust the file later.
    File::options()
        .mode(0o644)
        .write(true)
        .truncate(true)
        .create_new(!exists)
        .open(path)?
        .write_all(contents.as_ref())
}

/// Makes sure that `path` is a trusted directory. Creates the missing directories with access for
/// this user alone.
///
/// # Errors
/// As for [`check`], or the reason why a directory cannot be created.
pub fn create_directory(path: &Path) -> io::Result<()> {
    if !check(path)? {
        path.parent().map_or(Ok(()), create_directory)?;
        match DirBuilder::new().mode(0o700).create(path) {
            // Another process was faster, and it may be that of another user.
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

/// Checks that [`create_directory`] would succeed, and that this user could then create a file in
/// `path`. Changes no file.
pub(crate) fn rehearse_directory(path: &Path) -> io::Result<()> {
    check(path)?;
    check_creatable(path)
}

/// Checks that this user may write to the directory `path` or, if it does not exist, to its nearest
/// existing ancestor.
pub fn check_creatable(path: &Path) -> io::Result<()> {
    let nearest = path
        .ancestors()
        .find(|path| path.symlink_metadata().is_ok())
        .unwrap_or(Path::new("."));
    // Only a directory contains the entry `.`.
    check_writable(&nearest.join("."))
}

/// Checks that this user may read and write `path`.
pub fn check_writable(path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: the string ends with a zero, and lives during the call.
    let is_permitted = unsafe { libc::access(path.as_ptr(), libc::R_OK | libc::W_OK) } == 0;
    if is_permitted {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
