use std::ffi::CString;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use super::thread::own_blocks_read;
use crate::check;

pub(crate) fn create_unnamed(directory: &Path) -> io::Result<File> {
    File::options()
        .write(true)
        .custom_flags(libc::O_TMPFILE)
        .open(directory)
}

/// Reads `pages` with `O_DIRECT`, and copies the part at `offset` into `to`. Returns `false` if
/// that didn't reach the disk.
pub(crate) fn read_direct(
    file: &File,
    pages: Range<u64>,
    to: &mut [u8],
    offset: u64,
) -> io::Result<bool> {
    // The buffer must be aligned like the offset and the length.
    let alignment = crate::file::page_size() as usize;
    let len = (pages.end - pages.start) as usize;
    let mut buffer = vec![0; len + alignment];
    let padding = buffer.as_ptr().addr().wrapping_neg() % alignment;
    let buffer = &mut buffer[padding..padding + len];

    // SAFETY: the descriptor is open, and the call accesses no memory.
    let flags = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETFL) };
    // SAFETY: likewise.
    let set_flags =
        |flags: i32| check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, flags) });
    if flags < 0 || set_flags(flags | libc::O_DIRECT).is_err() {
        return Ok(false);
    }
    let blocks_before = own_blocks_read();
    let result = file.read_at(buffer, pages.start);
    set_flags(flags)?;

    let read = match result {
        // The disk's blocks may be larger than a page.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL | libc::EINTR)) => 0,
        result => result?,
    };
    let start = (offset - pages.start) as usize;
    match buffer[..read].get(start..start + to.len()) {
        // Some file systems accept the flag and still use the cache, such as ext4 with
        // `data=journal`.
        Some(bytes) if own_blocks_read() > blocks_before => {
            to.copy_from_slice(bytes);
            Ok(true)
        }
        _ => Ok(false),
    }
}

pub(crate) fn drop_cache(file: &File, offsets: Range<u64>) {
    let Ok(start) = offsets.start.try_into() else {
        return;
    };
    // A length of 0 would mean the rest of the file.
    let Ok(len @ 1..) = libc::off_t::try_from(offsets.end.saturating_sub(offsets.start)) else {
        return;
    };

    // Disable readahead, or the next call would evict those pages only to read them again.
    for advice in [libc::POSIX_FADV_RANDOM, libc::POSIX_FADV_DONTNEED] {
        // SAFETY: the descriptor is open, and the call accesses no memory.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), start, len, advice) };
    }
}

pub(crate) fn has_posix_acl(path: &Path) -> bool {
    let Ok(path) = CString::new(path.as_os_str().as_bytes()) else {
        return true;
    };
    // SAFETY: both strings are NUL-terminated. With size 0, the call only returns a length.
    unsafe {
        libc::getxattr(
            path.as_ptr(),
            c"system.posix_acl_access".as_ptr(),
            std::ptr::null_mut(),
            0,
        ) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::{private_directory, read_from_disk};

    #[test]
    fn a_read_from_the_disk_is_not_served_by_a_large_folio() {
        prerequisites::require!("linux", crate::require_linux("this test"));
        let directory = private_directory("hovercraft-direct-").unwrap();
        let file = File::create_new(directory.path().join("file")).unwrap();
        let bytes: Vec<u8> = (0..(1 << 20) + 7).map(|i| (i % 251) as u8).collect();
        file.write_all_at(&bytes, 0).unwrap();
        file.sync_all().unwrap();

        let reaches_disk = |offset: usize| {
            let before = own_blocks_read();
            let mut found = [0; 100];
            read_from_disk(&file, &mut found, offset as u64).unwrap();
            assert_eq!(found, bytes[offset..offset + 100]);
            own_blocks_read() > before
        };
        let while_cached = [0, 300_001, bytes.len() - 100].map(reaches_disk);

        // The directory may be in memory, and then no read reaches a disk.
        drop_cache(&file, 0..2 << 20);
        assert_eq!(while_cached, [reaches_disk(0); 3]);

        let beyond = read_from_disk(&file, &mut [0; 8], 1 << 20).unwrap_err();
        assert_eq!(beyond.kind(), io::ErrorKind::UnexpectedEof);
    }
}
