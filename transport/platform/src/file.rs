//! Files, the page cache and file systems.
//!
//! Sync files through the standard library. On macOS, `fsync` leaves data in the disk's cache, but
//! [`File::sync_all`] and [`File::sync_data`] use `F_FULLFSYNC` there. clippy.toml bans calling
//! libc to sync.

use std::ffi::CString;
use std::fs::{self, File, Permissions};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use crate::check;

pub use tempfile::TempDir;

pub use crate::access::Access;

/// Creates a directory in `TMPDIR` that only its owner can read, and that is removed on drop.
pub fn private_directory(prefix: &str) -> io::Result<TempDir> {
    tempfile::Builder::new()
        .prefix(prefix)
        .permissions(Permissions::from_mode(0o700))
        .tempdir()
}

/// Returns the available and total bytes on the file system containing `path`.
pub fn disk_space(path: &Path) -> io::Result<(u64, u64)> {
    let stats = file_system(path)?;
    #[allow(clippy::useless_conversion, reason = "the types depend on the target")]
    let bytes = |blocks| u64::from(blocks).saturating_mul(stats.f_frsize.into());
    Ok((bytes(stats.f_bavail), bytes(stats.f_blocks)))
}

/// Returns whether `path` is on a read-only mount.
pub fn is_read_only(path: &Path) -> bool {
    file_system(path).is_ok_and(|stats| stats.f_flag & libc::ST_RDONLY != 0)
}

fn file_system(path: &Path) -> io::Result<libc::statvfs> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: the struct only contains integers.
    let mut stats: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: `path` is NUL-terminated, and the call only writes to `stats`.
    check(unsafe { libc::statvfs(path.as_ptr(), &raw mut stats) })?;
    Ok(stats)
}

/// Creates an unnamed, writable file in `directory`, which disappears when closed.
pub fn create_unnamed(directory: &Path) -> io::Result<File> {
    let create_and_unlink = || -> io::Result<File> {
        let path = directory.join(format!(".unnamed-{}", std::process::id()));
        let file = File::create_new(&path)?;
        fs::remove_file(&path)?;
        Ok(file)
    };

    // `O_TMPFILE` leaves the directory's mtime alone, but not all file systems support it.
    prefer_linux!(file::create_unnamed(directory).or_else(|_| create_and_unlink()));
    create_and_unlink()
}

/// Makes the entries of the directory `path` durable.
///
/// Ignores `EINVAL`, because some network and user-space file systems can't sync directories. They
/// make name changes durable on their own or not at all.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    match File::open(path)?.sync_all() {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
        result => result,
    }
}

/// Fills `to` from `offset` with what the disk holds, even if the page cache has a copy.
///
/// Where the file system has no direct I/O, this relies on [`drop_cache`]. No other thread may use
/// `file` meanwhile.
pub fn read_from_disk(file: &File, to: &mut [u8], offset: u64) -> io::Result<()> {
    let page_size = page_size();
    let end = offset + to.len() as u64;
    let pages = offset - offset % page_size..end.next_multiple_of(page_size);

    #[cfg(target_os = "linux")]
    if crate::has_linux() && crate::linux::file::read_direct(file, pages.clone(), to, offset)? {
        return Ok(());
    }
    drop_cache(file, pages);
    file.read_exact_at(to, offset)
}

/// Returns whether [`own_blocks_read`](crate::thread::own_blocks_read) counts the reads of the file
/// system that holds `file`. Finds out by reading the first byte of `file` from the disk.
pub fn counts_blocks_read(file: &File) -> bool {
    prefer_linux!(file::read_direct(file, 0..page_size(), &mut [0], 0).unwrap_or(false));
    _ = file;
    false
}

pub(crate) fn page_size() -> u64 {
    // SAFETY: the call accesses no memory.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) }.max(1) as u64
}

/// Asks the system to evict a byte range of `file` from the page cache.
///
/// Linux keeps dirty pages, and any large folio (a group of pages) that extends beyond the range.
pub fn drop_cache(file: &File, offsets: Range<u64>) {
    prefer_linux!(file::drop_cache(file, offsets));

    // POSIX has no direct equivalent, so map the range and invalidate the mapping.
    let aligned_start = offsets.start - offsets.start % page_size();
    let Ok(len @ 1..) = offsets.end.saturating_sub(aligned_start).try_into() else {
        return;
    };
    let Ok(map_offset) = aligned_start.try_into() else {
        return;
    };

    // SAFETY: the kernel picks the mapping's address, and we never access its memory.
    unsafe {
        let map = libc::mmap(
            std::ptr::null_mut(),
            len,
            libc::PROT_READ,
            libc::MAP_SHARED,
            file.as_raw_fd(),
            map_offset,
        );
        if map != libc::MAP_FAILED {
            libc::msync(map, len, libc::MS_INVALIDATE);
            libc::munmap(map, len);
        }
    }
}

/// Returns whether `path` may have a POSIX ACL, in which case its group permissions apply to every
/// user in the ACL. Always `true` outside Linux.
pub fn may_have_posix_acl(path: &Path) -> bool {
    prefer_linux!(file::has_posix_acl(path));
    _ = path;
    true
}

/// Returns a reason and a remedy if other users may have `access` to `path` despite its owner and
/// mode. Always `None` outside macOS.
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
            .expect("the disk has space");
        let (available, size) = disk_space(&directory).expect("the directory exists");
        assert!(available <= size && size > 0 && !is_read_only(&directory));
        fs::remove_dir(&directory).expect("the directory is empty");
    }
}
