//! Everything that only Linux has, except for its datapath. Other crates call these functions, and
//! contain no such system call themselves.
//!
//! Each public function uses the module `linux` if it can, and otherwise a *fallback* that needs
//! only POSIX. A fallback may be slower, or say that it cannot do something. It never claims what
//! it has not checked, so its caller can keep every guarantee. docs/reference/platforms.md lists
//! the effects.
//!
//! With the variable [`FALLBACKS`], a process on Linux uses all fallbacks. So tests on Linux run
//! the code that runs on other systems.

/// Calls a function in the module `linux` and returns its result from the enclosing function. Does
/// nothing if this process uses the portable fallbacks.
macro_rules! prefer_linux {
    ($($call:tt)*) => {
        #[cfg(target_os = "linux")]
        if $crate::has_linux() {
            return $crate::linux::$($call)*;
        }
    };
}

mod access;
pub mod capabilities;
pub mod child;
pub mod entropy;
pub mod file;
#[cfg(target_os = "linux")]
mod linux;
pub mod machine;
#[cfg(target_os = "macos")]
mod macos;
pub mod network;
pub mod process;
pub mod thread;

use std::io;
use std::sync::LazyLock;

/// Name of the environment variable that makes this crate use portable POSIX fallbacks instead of
/// all Linux features, if its value is `1`.
pub const FALLBACKS: &str = "HOVERCRAFT_FALLBACKS";

/// Returns whether this process uses the features of Linux. The result never changes.
pub fn has_linux() -> bool {
    static IS_WANTED: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os(FALLBACKS).is_none_or(|value| value != "1"));
    cfg!(target_os = "linux") && *IS_WANTED
}

/// Checks that Linux-only features are available: the process runs on Linux, and has not been told
/// to use the portable fallbacks. `subject` names the operation that needs these features.
///
/// # Errors
/// An error of the kind [`Unsupported`](io::ErrorKind::Unsupported), which says that `subject`
/// needs Linux.
pub fn require_linux(subject: &str) -> io::Result<()> {
    if has_linux() {
        Ok(())
    } else {
        Err(needs_linux(subject))
    }
}

/// Returns an `Unsupported` error which says that the feature named `subject` needs Linux.
pub fn needs_linux(subject: &str) -> io::Error {
    let here = match std::env::consts::OS {
        "linux" => format!("{FALLBACKS}=1 turns its features off"),
        system => format!("this is {system}"),
    };
    io::Error::new(
        io::ErrorKind::Unsupported,
        format!("{subject} needs Linux, and {here}"),
    )
}

/// Converts the result of a system call that returns 0, or -1 with the error in `errno`.
fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Reads `clock` with `clock_gettime`. The caller must pass a clock that exists on this operating
/// system.
fn read_clock(clock: libc::clockid_t) -> std::time::Duration {
    std::time::Duration::from_nanos(read_nanos(clock) as u64)
}

/// Reads `clock` with `clock_gettime`, and returns its value in nanoseconds.
#[inline]
#[allow(
    clippy::unnecessary_cast,
    reason = "the fields have 32 bits on some targets"
)]
fn read_nanos(clock: libc::clockid_t) -> i64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the call writes only to `time`. It cannot fail, because the clock exists.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    (time.tv_sec as i64)
        .wrapping_mul(1_000_000_000)
        .wrapping_add(time.tv_nsec as i64)
}
