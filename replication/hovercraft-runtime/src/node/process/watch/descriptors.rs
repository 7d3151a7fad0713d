//! A separate table of file descriptors for one thread.

use std::os::fd::{AsRawFd, BorrowedFd};

/// Gives the calling thread its own table of file descriptors.
///
/// The table contains the descriptors in `keep` under the same numbers, and standard input, output
/// and error. When the thread ends, the system closes the descriptors in it, even if the rest of
/// the process goes on. If the system does not permit a separate table, everything still works, but
/// the end of a killed process is noticed later.
///
/// From then on, the thread must not use any other descriptor that was opened elsewhere, because
/// its number may mean something else here. So the thread must not log.
pub(super) fn unshare(keep: &[BorrowedFd<'_>]) {
    let mut kept: Vec<u32> = keep.iter().map(|fd| fd.as_raw_fd().unsigned_abs()).collect();
    kept.extend([0, 1, 2]);
    kept.sort_unstable();
    let last = kept.last().copied().unwrap_or(2);
    // Start with the descriptors beyond the last kept one. With this flag, the system does not even
    // copy them, and copies all others.
    if !close(last + 1, u32::MAX, libc::CLOSE_RANGE_UNSHARE) {
        return;
    }
    for gap in kept.windows(2).filter(|pair| pair[0] + 1 < pair[1]) {
        close(gap[0] + 1, gap[1] - 1, 0);
    }
}

fn close(first: u32, last: u32, flags: libc::c_uint) -> bool {
    // SAFETY: the call accesses no memory. With the flag, the thread gets its own table before
    // anything is closed. Without the flag, this function is called only if the thread already has
    // its own table. So descriptors that objects in other threads own stay open for them.
    unsafe { libc::syscall(libc::SYS_close_range, first, last, flags) == 0 }
}
