//! Clocks, randomness, size and name of this machine.

use std::ffi::CStr;
use std::io;
use std::time::Duration;

/// Returns the time since this machine has booted. Unlike [`std::time::Instant`] it includes time
/// spent suspended. So the time of day does not jump relative to it when a laptop wakes up.
pub fn uptime() -> Duration {
    prefer_linux!(machine::uptime());
    // On macOS this clock continues during a suspension.
    crate::read_clock(libc::CLOCK_MONOTONIC)
}

/// Returns the nanoseconds on the clock of [`std::time::Instant`], in half the time that type
/// needs.
#[inline]
pub fn monotonic_nanos() -> u64 {
    #[cfg(target_os = "macos")]
    return crate::read_nanos(libc::CLOCK_UPTIME_RAW) as u64;
    #[cfg(not(target_os = "macos"))]
    return crate::read_nanos(libc::CLOCK_MONOTONIC) as u64;
}

/// Returns the microseconds since the Unix epoch, or 0 before it.
#[inline]
pub fn unix_micros() -> u64 {
    u64::try_from(crate::read_nanos(libc::CLOCK_REALTIME)).unwrap_or(0) / 1000
}

/// Returns a number that changes at least every 10 ms, and mostly every 1 or 4 ms. On Linux it is
/// several times cheaper than a precise clock.
#[inline]
pub fn coarse_ticks() -> u32 {
    #[cfg(target_os = "linux")]
    return crate::read_nanos(libc::CLOCK_MONOTONIC_COARSE) as u32;
    #[cfg(not(target_os = "linux"))]
    return (monotonic_nanos() / 1_000_000) as u32;
}

/// Returns whether a service such as NTP keeps the time of day right, or `None` if the system does
/// not tell.
pub fn is_clock_synchronised() -> Option<bool> {
    prefer_linux!(machine::is_clock_synchronised());
    None
}

/// Returns `N` random bytes from the kernel, without opening a file. They do not come from the
/// memory of this process, so they differ on two machines that are resumed from one snapshot.
///
/// # Panics
/// If a sandbox forbids the system call.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    const { assert!(N <= 256, "one call of getentropy returns at most 256 bytes") };
    let mut bytes = [0; N];
    // SAFETY: the pointer and the length describe `bytes`, which the call may overwrite.
    let result = unsafe { libc::getentropy(bytes.as_mut_ptr().cast(), N) };
    assert!(
        result == 0,
        "keys need the system call getrandom or getentropy: {}",
        io::Error::last_os_error()
    );
    bytes
}

/// Returns the bytes of memory that this process may use: those of the machine, or of its control
/// group.
pub fn memory() -> Option<u64> {
    // SAFETY: the calls access no memory.
    let (pages, page) = unsafe {
        (
            libc::sysconf(libc::_SC_PHYS_PAGES),
            libc::sysconf(libc::_SC_PAGESIZE),
        )
    };
    let installed = u64::try_from(pages).ok().map(|pages| pages * page as u64);
    installed
        .into_iter()
        .chain(limit_of_cgroup(
            "memory",
            "memory.limit_in_bytes",
            "memory.max",
        ))
        .min()
}

/// Returns whether a quota pauses this process when it has used its share of processor time.
pub fn has_processor_quota() -> bool {
    limit_of_cgroup("cpu", "cpu.cfs_quota_us", "cpu.max").is_some()
}

fn limit_of_cgroup(controller: &str, v1_file: &str, v2_file: &str) -> Option<u64> {
    prefer_linux!(machine::limit_of_cgroup(controller, v1_file, v2_file));
    _ = (controller, v1_file, v2_file);
    None
}

/// Returns the model name of the processor, or else its architecture.
pub fn processor() -> String {
    let architecture = || std::env::consts::ARCH.to_owned();
    prefer_linux!(machine::processor().unwrap_or_else(architecture));
    architecture()
}

/// Returns the load average of the last minute, or 0 if the system does not tell.
pub fn load() -> f64 {
    let mut load = 0.0;
    // SAFETY: the call writes at most one number.
    unsafe { libc::getloadavg(&raw mut load, 1) };
    load
}

/// The names that `uname` prints.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Names {
    /// Host name.
    pub host: String,
    /// Name of the kernel, such as `Linux` or `Darwin`.
    pub system: String,
    /// Release of the kernel.
    pub release: String,
}

/// Returns the names of this machine and its kernel.
pub fn names() -> Names {
    // SAFETY: the structure consists of characters, and the call writes only to it.
    let found = unsafe {
        let mut found: libc::utsname = std::mem::zeroed();
        libc::uname(&raw mut found);
        found
    };
    let text = |field: &[libc::c_char]| {
        let bytes: Vec<u8> = field.iter().map(|letter| letter.to_ne_bytes()[0]).collect();
        CStr::from_bytes_until_nul(&bytes)
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    };
    Names {
        host: text(&found.nodename),
        system: text(&found.sysname),
        release: text(&found.release),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_describes_itself() {
        assert_ne!(random_bytes::<32>(), random_bytes::<32>());
        assert!(memory() > Some(1 << 20) && uptime() > Duration::ZERO);
        assert!(
            names()
                .release
                .starts_with(|letter: char| letter.is_ascii_digit()),
            "{:?}",
            names()
        );
    }
}
