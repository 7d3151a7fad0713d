//! Results of system calls.

use std::io;

use libc::c_int;

/// Whether `error` may mean that the system call itself is unavailable, because a sandbox forbids
/// it or an old kernel lacks it.
pub(super) fn is_refusal(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::ENOSYS | libc::EPERM | libc::EACCES)
    )
}

/// Converts the result of a system call that returns a count, or -1 with the error in `errno`.
pub(super) fn check(result: c_int) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}
