//! Results of system calls, and calls that a system may refuse.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use libc::c_int;

/// A system call that saves time, but that a sandbox may forbid or an old kernel may lack.
pub(super) struct Optional {
    name: &'static str,
    is_forbidden: AtomicBool,
}

pub(super) static RECVMMSG: Optional = Optional::new("recvmmsg");
pub(super) static SENDMMSG: Optional = Optional::new("sendmmsg");
pub(super) static EPOLL_PWAIT2: Optional = Optional::new("epoll_pwait2");

impl Optional {
    const fn new(name: &'static str) -> Self {
        Self { name, is_forbidden: AtomicBool::new(false) }
    }

    pub(super) fn is_forbidden(&self) -> bool {
        self.is_forbidden.load(Ordering::Relaxed)
    }

    /// Stops using the call in this process, and logs that once.
    pub(super) fn forbid(&self) {
        if !self.is_forbidden.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "this system does not permit the call {}, so slower ones are used; permit it in the profile of the \
                 sandbox (seccomp)",
                self.name
            );
        }
    }

    /// Whether an error can mean that the system refuses a call as such.
    pub(super) fn is_refusal(error: &io::Error) -> bool {
        matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM | libc::EACCES))
    }
}

/// Converts the result of a system call that returns a count, or -1 with the error in `errno`.
pub(super) fn check(result: c_int) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}
