//! Socket options that `socket2` lacks.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use libc::{c_int, c_void, socklen_t};

use super::result::check;

/// Returns whether the kernel can split one sent buffer into several datagrams (`UDP_SEGMENT`).
pub(crate) fn can_cut_runs(fd: BorrowedFd<'_>) -> bool {
    let mut segment = 0_i32;
    let mut len = size_of::<c_int>() as socklen_t;
    // SAFETY: the kernel writes at most `len` bytes to `segment`, which has this size.
    check(unsafe {
        libc::getsockopt(
            fd.as_raw_fd(),
            libc::SOL_UDP,
            libc::UDP_SEGMENT,
            (&raw mut segment).cast::<c_void>(),
            &raw mut len,
        )
    })
    .is_ok()
}

/// Lets the kernel deliver several datagrams as one buffer on this socket (`UDP_GRO`).
pub(crate) fn receive_runs(fd: BorrowedFd<'_>) -> io::Result<()> {
    set_int(fd, libc::SOL_UDP, libc::UDP_GRO, 1)
}

/// Makes the kernel report the wall-clock time at which each buffer arrived (`SO_TIMESTAMP`).
pub(crate) fn stamp_arrivals(fd: BorrowedFd<'_>) -> io::Result<()> {
    set_int(fd, libc::SOL_SOCKET, libc::SO_TIMESTAMP, 1)
}

/// Returns the number of received datagrams that the kernel has dropped on this socket, modulo
/// 2^32.
pub(crate) fn kernel_drops(fd: BorrowedFd<'_>) -> io::Result<u32> {
    let mut info = [0_u32; libc::SK_MEMINFO_DROPS as usize + 1];
    let mut len = size_of_val(&info) as socklen_t;
    // SAFETY: the kernel writes at most `len` bytes to `info`, which has this size. Any bytes are a
    // valid `u32`.
    check(unsafe {
        libc::getsockopt(
            fd.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            info.as_mut_ptr().cast::<c_void>(),
            &raw mut len,
        )
    })?;
    if (len as usize) < size_of_val(&info) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    Ok(info[libc::SK_MEMINFO_DROPS as usize])
}

/// Sets a buffer size beyond the system's limit (`SO_RCVBUFFORCE`, `SO_SNDBUFFORCE`), which needs a
/// privilege.
pub(crate) fn force_buffer_size(fd: BorrowedFd<'_>, option: c_int, bytes: usize) -> io::Result<()> {
    set_int(
        fd,
        libc::SOL_SOCKET,
        option,
        c_int::try_from(bytes).unwrap_or(c_int::MAX),
    )
}

fn set_int(fd: BorrowedFd<'_>, level: c_int, option: c_int, value: c_int) -> io::Result<()> {
    // SAFETY: the kernel reads `size_of::<c_int>()` bytes from `value`, which is a `c_int`.
    check(unsafe {
        libc::setsockopt(
            fd.as_raw_fd(),
            level,
            option,
            (&raw const value).cast::<c_void>(),
            size_of::<c_int>() as socklen_t,
        )
    })?;
    Ok(())
}
