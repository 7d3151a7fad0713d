//! The machine's clocks, randomness, resources and names.

use std::ffi::CStr;
use std::io;
use std::sync::OnceLock;
use std::time::Duration;

/// Returns the time since boot.
///
/// Unlike [`std::time::Instant`], this includes time spent suspended.
pub fn uptime() -> Duration {
    Duration::from_nanos(uptime_nanos())
}

/// Returns the id that the kernel chose when it booted, or `None` if the system doesn't report one.
pub fn kernel_boot_id() -> Option<&'static str> {
    // Cached, so that a process that runs out of file descriptors still knows it.
    static ID: OnceLock<String> = OnceLock::new();
    if let Some(id) = ID.get() {
        return Some(id);
    }
    let id = read_kernel_boot_id().filter(|id| !id.trim().is_empty())?;
    Some(ID.get_or_init(|| id.trim().to_owned()))
}

fn read_kernel_boot_id() -> Option<String> {
    prefer_linux!(machine::kernel_boot_id());
    #[cfg(target_os = "macos")]
    return crate::macos::kernel_boot_id();
    #[cfg(not(target_os = "macos"))]
    return None;
}

/// Reads the clock behind [`std::time::Instant`] in nanoseconds, at half the cost.
#[inline]
pub fn monotonic_nanos() -> u64 {
    #[cfg(target_os = "macos")]
    return crate::read_nanos(libc::CLOCK_UPTIME_RAW) as u64;
    #[cfg(not(target_os = "macos"))]
    return crate::read_nanos(libc::CLOCK_MONOTONIC) as u64;
}

/// Like [`monotonic_nanos`], but includes time spent suspended.
#[inline]
pub fn uptime_nanos() -> u64 {
    #[cfg(target_os = "linux")]
    return crate::read_nanos(libc::CLOCK_BOOTTIME) as u64;
    // On macOS this clock keeps running during suspend.
    #[cfg(not(target_os = "linux"))]
    return crate::read_nanos(libc::CLOCK_MONOTONIC) as u64;
}

/// Returns the microseconds since the Unix epoch, or 0 before it.
#[inline]
pub fn unix_micros() -> u64 {
    u64::try_from(crate::read_nanos(libc::CLOCK_REALTIME)).unwrap_or(0) / 1000
}

/// Returns a monotonic time in nanoseconds that advances in ticks of at most 10 ms, typically 1 or
/// 4 ms. On Linux, it's several times cheaper than a precise clock.
#[inline]
pub fn coarse_nanos() -> u64 {
    #[cfg(target_os = "linux")]
    return crate::read_nanos(libc::CLOCK_MONOTONIC_COARSE) as u64;
    #[cfg(not(target_os = "linux"))]
    return monotonic_nanos() / 1_000_000 * 1_000_000;
}

/// Returns whether the wall clock is synchronised, e.g. by NTP, or `None` if unknown.
pub fn is_clock_synchronised() -> Option<bool> {
    prefer_linux!(machine::is_clock_synchronised());
    None
}

/// Returns `N` random bytes without opening a file.
///
/// They come straight from the kernel, so they differ between machines resumed from the same
/// snapshot.
///
/// # Panics
/// Panics if a sandbox forbids the system call.
pub fn random_bytes<const N: usize>() -> [u8; N] {
    const { assert!(N <= 256, "one call of getentropy returns at most 256 bytes") };

    let mut bytes = [0; N];
    // SAFETY: the pointer and length describe `bytes`.
    let result = unsafe { libc::getentropy(bytes.as_mut_ptr().cast(), N) };
    assert!(
        result == 0,
        "cannot generate a key: getrandom or getentropy failed: {}",
        io::Error::last_os_error()
    );
    bytes
}

/// Returns the installed memory in bytes, or the cgroup's limit if that is lower.
pub fn memory() -> Option<u64> {
    // SAFETY: the call accesses no memory.
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    // SAFETY: as above.
    let page_size = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    let installed = u64::try_from(pages)
        .ok()
        .map(|pages| pages * page_size as u64);

    let limit = limit_of_cgroup("memory", "memory.limit_in_bytes", "memory.max");
    installed.into_iter().chain(limit).min()
}

/// Returns whether this process is subject to a cgroup CPU quota.
pub fn has_cpu_quota() -> bool {
    limit_of_cgroup("cpu", "cpu.cfs_quota_us", "cpu.max").is_some()
}

fn limit_of_cgroup(controller: &str, v1_file: &str, v2_file: &str) -> Option<u64> {
    prefer_linux!(machine::limit_of_cgroup(controller, v1_file, v2_file));
    _ = (controller, v1_file, v2_file);
    None
}

/// Returns the CPU's model name, falling back to its architecture.
pub fn cpu_model() -> String {
    let architecture = || std::env::consts::ARCH.to_owned();
    prefer_linux!(machine::cpu_model().unwrap_or_else(architecture));
    architecture()
}

/// Returns the one-minute load average, or 0 if unknown.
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
    /// Kernel name, such as `Linux` or `Darwin`.
    pub system: String,
    /// Kernel release.
    pub release: String,
}

/// Returns the names of this machine and its kernel.
pub fn names() -> Names {
    // SAFETY: the struct only contains `char` arrays, and the call writes nowhere else.
    let uts = unsafe {
        let mut uts: libc::utsname = std::mem::zeroed();
        libc::uname(&raw mut uts);
        uts
    };

    let text = |field: &[libc::c_char]| {
        let bytes: Vec<u8> = field.iter().map(|byte| byte.to_ne_bytes()[0]).collect();
        CStr::from_bytes_until_nul(&bytes)
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned()
    };

    Names {
        host: text(&uts.nodename),
        system: text(&uts.sysname),
        release: text(&uts.release),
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
