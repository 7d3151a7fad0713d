//! Wrappers for Linux-specific system calls, so that only the datapaths need to make their own.
//!
//! Each function uses the Linux API where available, and otherwise a POSIX *fallback*. A fallback
//! may be slower, or report that the operation is unsupported, but it never reports a result that
//! it hasn't checked. See docs/reference/platforms.md.

/// Returns the result of a call into the `linux` module, unless fallbacks are in use.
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
pub mod fork;
#[cfg(target_os = "linux")]
mod linux;
pub mod lock;
pub mod machine;
#[cfg(target_os = "macos")]
mod macos;
pub mod mapping;
pub mod network;
pub mod process;
pub mod thread;

use std::io;
use std::sync::LazyLock;

/// Environment variable that forces the POSIX fallbacks when set to `1`.
pub const FALLBACKS: &str = "HOVERCRAFT_FALLBACKS";

/// Returns whether Linux features are in use. The result never changes.
pub fn has_linux() -> bool {
    static IS_ENABLED: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os(FALLBACKS).is_none_or(|value| value != "1"));
    cfg!(target_os = "linux") && *IS_ENABLED
}

/// Fails with [`needs_linux`] for the operation `subject`, unless Linux features are in use.
pub fn require_linux(subject: &str) -> io::Result<()> {
    if has_linux() {
        Ok(())
    } else {
        Err(needs_linux(subject))
    }
}

/// Returns an `Unsupported` error saying that `subject` needs Linux.
pub fn needs_linux(subject: &str) -> io::Error {
    let reason = match std::env::consts::OS {
        "linux" => format!("{FALLBACKS}=1 turns its features off"),
        system => format!("this is {system}"),
    };
    io::Error::new(
        io::ErrorKind::Unsupported,
        format!("{subject} needs Linux, and {reason}"),
    )
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// `clock` must exist on this platform.
fn read_clock(clock: libc::clockid_t) -> std::time::Duration {
    std::time::Duration::from_nanos(read_nanos(clock) as u64)
}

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
    // SAFETY: the call only writes to `time`. It can't fail, because the clock exists.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    (time.tv_sec as i64)
        .wrapping_mul(1_000_000_000)
        .wrapping_add(time.tv_nsec as i64)
}
