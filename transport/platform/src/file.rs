//! Files, their pages in memory, and their file systems.
//!
//! Syncs need nothing here. On macOS `fsync` leaves data in the cache of the disk, but
//! [`File::sync_all`] and [`File::sync_data`] use `F_FULLFSYNC` there. clippy.toml bans the calls
//! of the C library.

use std::ffi::CString;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::{check, entropy};

pub use crate::access::Access;

/// A new directory in `TMPDIR` that only this user can access. Dropping the value removes it.
#[derive(Debug)]
pub struct TemporaryDirectory(PathBuf);

impl TemporaryDirectory {
    /// Creates a directory whose name is `prefix` and a random number.
    ///
    /// # Errors
    /// `TMPDIR` is missing, or cannot be written.
    pub fn create(prefix: &str) -> io::Result<Self> {
        let path = std::env::temp_dir().join(format!("{prefix}{:016x}", entropy::draw()));
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self(path))
    }

    /// The path of the directory.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.0);
    }
}

/// Returns the available and the total bytes of the file system that contains `path`.
///
/// # Errors
/// The path does not exist, or the file system has failed.
pub fn disk_space(path: &Path) -> io::Result<(u64, u64)> {
    let found = file_system(path)?;
    #[allow(clippy::useless_conversion, reason = "the types depend on the target")]
    let bytes = |blocks| u64::from(blocks).saturating_mul(found.f_frsize.into());
    Ok((bytes(found.f_bavail), bytes(found.f_blocks)))
}

/// Returns whether `path` is on a file system that is mounted read-only.
pub fn is_read_only(path: &Path) -> bool {
    file_system(path).is_ok_and(|found| found.f_flag & libc::ST_RDONLY != 0)
}

fn file_system(path: &Path) -> io::Result<libc::statvfs> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: the structure consists of integers.
    let mut found: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: the path ends with a zero, and the call writes only to the structure.
    check(unsafe { libc::statvfs(path.as_ptr(), &raw mut found) }).map(|()| found)
}

/// Creates a file for writing in `directory` that has no name, and so disappears when it is closed.
///
/// # Errors
/// The directory does not accept a file.
pub fn create_unnamed(directory: &Path) -> io::Result<File> {
    let by_removal = || {
        let path = directory.join(format!(".unnamed-{}", std::process::id()));
        File::create_new(&path).and_then(|file| fs::remove_file(&path).map(|()| file))
    };
    // This way does not even change the time of the directory. Not all file systems have it.
    prefer_linux!(file::create_unnamed(directory).or_else(|_| by_removal()));
    by_removal()
}

/// Asks the system to evict this byte range of `file` from the page cache, so that the next read
/// reaches the disk. If the system refuses, the next read is served from the cache.
pub fn drop_cache(file: &File, offsets: Range<u64>) {
    prefer_linux!(file::drop_cache(file, offsets));
    // SAFETY: the call accesses no memory.
    let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.max(1) as u64;
    let from = offsets.start - offsets.start % page;
    let (Ok(from), Ok(len @ 1..)) = (from.try_into(), offsets.end.saturating_sub(from).try_into())
    else {
        return;
    };
    // SAFETY: the system chooses the place of the mapping, and nothing accesses its memory.
    unsafe {
        let map = libc::mmap(
            std::ptr::null_mut(),
            len,
            libc::PROT_READ,
            libc::MAP_SHARED,
            file.as_raw_fd(),
            from,
        );
        if map != libc::MAP_FAILED {
            libc::msync(map, len, libc::MS_INVALIDATE);
            libc::munmap(map, len);
        }
    }
}

/// Returns whether a file may have a POSIX access control list. The group permissions then apply to
/// all users in that list. Always `true` on systems other than Linux.
pub fn may_have_posix_acl(path: &Path) -> bool {
    prefer_linux!(file::has_posix_acl(path));
    _ = path;
    true
}

/// Checks whether other users may have this `access` to `path`, although its owner and permission
/// bits do not show it. If so, returns the reason and a remedy. Always `None` except on macOS.
pub fn hidden_access(path: &Path, access: Access) -> Option<&'static str> {
    #[cfg(target_os = "macos")]
    return crate::macos::hidden_access(path, access);
    #[cfg(not(target_os = "macos"))]
    {
        _ = (path, access);
        None
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn an_unnamed_file_leaves_its_directory_empty() {
        let directory =
            std::env::temp_dir().join(format!("hovercraft-unnamed-{}", std::process::id()));
        fs::create_dir(&directory).expect("the name is free");
        create_unnamed(&directory)
            .and_then(|mut file| file.write_all(b"x"))
            .expect("the disk has room");
        let (available, size) = disk_space(&directory).expect("the directory exists");
        assert!(available <= size && size > 0 && !is_read_only(&directory));
        fs::remove_dir(&directory).expect("the directory is empty");
    }
}
