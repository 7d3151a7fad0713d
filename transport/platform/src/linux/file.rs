use std::ffi::CString;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

pub(crate) fn create_unnamed(directory: &Path) -> io::Result<File> {
    File::options()
        .write(true)
        .custom_flags(libc::O_TMPFILE)
        .open(directory)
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
