//! Temporary files for servers, imports and exports.
//!
//! An attacker who escapes from Lua controls the server's directories, so we never follow symlinks
//! in them.

use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use hovercraft_config::trusted;
use hovercraft_platform::lock::DirectoryLock;

const PREFIX: &str = "hovercraft-redis-";

/// A private directory that's removed on drop.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    handle: File,
    lock: Option<DirectoryLock>,
}

impl Directory {
    /// Creates an empty directory in `TMPDIR`.
    pub fn temporary() -> io::Result<Self> {
        Self::new(&std::env::temp_dir())
    }

    pub(super) fn new(parent: &Path) -> io::Result<Self> {
        let path = private_directory(parent)?;
        Ok(Self {
            handle: open_directory(&path)?,
            path,
            lock: None,
        })
    }

    /// Creates a node's directory, and removes any that killed nodes left in `parent`. A lock marks
    /// it as in use, which temp file cleaners also respect.
    pub(super) fn of_node(parent: &Path) -> io::Result<Self> {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            _ = remove_if_abandoned(&entry);
        }

        // Lock the directory before giving it its final name, so that no other node removes it.
        let mut directory = Self::new(parent)?;
        directory.lock = DirectoryLock::exclusive(open_directory(&directory.path)?).ok();
        let path = parent.join(format!("{PREFIX}{}", new_id()));
        fs::rename(&directory.path, &path)?;
        directory.path = path;
        Ok(directory)
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Creates an unlinked, append-only file, which stays usable after the directory is removed.
    pub(crate) fn unnamed_file(&self) -> io::Result<File> {
        create_unlinked(&self.path)
    }

    /// Returns a path to `name` that's short enough for a Unix socket address.
    pub(super) fn entry(&self, name: &str) -> PathBuf {
        path_of(&self.handle).join(name)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // NFS can't remove a directory while the lock has a file open in it.
        self.lock = None;
        _ = fs::remove_dir_all(&self.path);
    }
}

/// Removes `entry` if it's one of this user's node directories, and no node has it locked.
fn remove_if_abandoned(entry: &fs::DirEntry) -> io::Result<()> {
    let is_node_directory = entry
        .file_name()
        .to_str()
        .and_then(|name| name.strip_prefix(PREFIX))
        .is_some_and(is_id);
    if !is_node_directory {
        return Ok(());
    }

    let handle = open_directory(&entry.path())?;
    if handle.metadata()?.uid() != trusted::own_uid() {
        return Ok(());
    }
    drop(DirectoryLock::exclusive(handle)?);
    fs::remove_dir_all(entry.path())
}

fn new_id() -> String {
    format!("{:016x}", RandomState::new().hash_one(0))
}

fn is_id(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub(super) fn private_directory(parent: &Path) -> io::Result<PathBuf> {
    let path = parent.join(format!("redis-{}", new_id()));
    let explain = |error: io::Error| {
        io::Error::new(
            error.kind(),
            format!("cannot create {}: {error}; set TMPDIR", path.display()),
        )
    };

    trusted::check(&path).map_err(explain)?;
    DirBuilder::new()
        .mode(0o700)
        .create(&path)
        .map_err(explain)?;
    Ok(path)
}

pub(super) fn create_unlinked(directory: &Path) -> io::Result<File> {
    let path = directory.join(new_id());
    let file = File::options()
        .read(true)
        .append(true)
        .create_new(true)
        .open(&path)?;
    fs::remove_file(path)?;
    Ok(file)
}

/// Returns a path to an open file that works whatever happens to its name.
pub(super) fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

pub(super) fn open(path: &Path, flags: libc::c_int) -> io::Result<File> {
    File::options()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | flags)
        .open(path)
}

pub(super) fn open_directory(path: &Path) -> io::Result<File> {
    open(path, libc::O_DIRECTORY)
}

/// Calls `flock`. Closing the file releases the lock.
pub(super) fn lock(file: &File, operation: libc::c_int) -> io::Result<()> {
    // SAFETY: the call accesses no memory.
    while unsafe { libc::flock(file.as_raw_fd(), operation) } != 0 {
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::dump::{Dump, NAME};
    use super::*;

    #[test]
    fn only_the_directories_of_ended_nodes_are_removed() {
        let parent = Directory::temporary().unwrap();
        let running = Directory::of_node(parent.path()).unwrap();
        let [left, other] = [new_id(), "notes".to_owned()]
            .map(|name| parent.path().join(format!("{PREFIX}{name}")));
        for path in [&left, &other] {
            fs::create_dir_all(path.join("files")).unwrap();
        }
        Directory::of_node(parent.path()).unwrap();
        assert_eq!(
            [running.path(), &left, &other].map(Path::exists),
            [true, false, true]
        );
    }

    #[test]
    fn a_dump_follows_no_link() {
        let parent = Directory::temporary().unwrap();
        let secret = parent.path().join(NAME);
        fs::write(&secret, "key").unwrap();
        let with_link = private_directory(parent.path()).unwrap();
        let linked = parent.path().join("link");
        std::os::unix::fs::symlink(&secret, with_link.join(NAME)).unwrap();
        std::os::unix::fs::symlink(parent.path(), &linked).unwrap();

        for dump in [with_link, linked].map(Dump::new) {
            assert!(
                dump.write_from(&mut &b"data"[..]).is_err()
                    && dump.copy_to(&mut Vec::new()).is_err()
            );
        }
        assert_eq!(fs::read(secret).unwrap(), b"key");
    }
}
