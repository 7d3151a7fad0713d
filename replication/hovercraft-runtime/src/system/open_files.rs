//! The limit on the open files of this process.

/// Raises the limit on open files as far as permitted, and returns it. The usual soft limit of 1024
/// exists only for programs that call select(2).
pub fn raise_limit() -> usize {
    let mut limit = libc::rlimit { rlim_cur: 1024, rlim_max: 1024 };
    // SAFETY: the calls access only these two structures.
    unsafe {
        libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit);
        let raised = libc::rlimit { rlim_cur: limit.rlim_max, ..limit };
        if libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised) == 0 { raised } else { limit }.rlim_cur as usize
    }
}
