//! Process CPU time, memory, limits and children.

use std::io;
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

/// `OPEN_MAX`, the actual limit on open files when macOS reports none.
const OPEN_FILES_UNLIMITED: libc::rlim_t = 10_240;

/// Returns whether a process exists, regardless of its owner.
pub fn exists(pid: u32) -> bool {
    let Ok(pid @ 1..) = libc::pid_t::try_from(pid) else {
        return false;
    };
    // SAFETY: the call only takes integers, and signal 0 is never delivered.
    let result = crate::check(unsafe { libc::kill(pid, 0) });
    result
        .err()
        .is_none_or(|error| error.raw_os_error() != Some(libc::ESRCH))
}

/// Returns the effective user id.
pub fn own_uid() -> u32 {
    // SAFETY: `geteuid` has no preconditions.
    unsafe { libc::geteuid() }
}

/// Returns the pids of a process's children.
pub fn children(pid: u32) -> Vec<u32> {
    prefer_linux!(process::children().remove(&pid).unwrap_or_default());

    let stdout = Command::new("pgrep")
        .args(["-P", &pid.to_string()])
        .output()
        .map(|output| output.stdout);
    String::from_utf8_lossy(&stdout.unwrap_or_default())
        .lines()
        .filter_map(|line| line.parse().ok())
        .collect()
}

/// Returns the pids of this process's descendants. Always empty outside Linux, where
/// [`adopt_orphans`](crate::child::adopt_orphans) fails too.
pub fn descendants() -> Vec<u32> {
    prefer_linux!(process::descendants());
    Vec::new()
}

/// Returns this process's CPU time.
pub fn own_cpu_time() -> Duration {
    crate::read_clock(libc::CLOCK_PROCESS_CPUTIME_ID)
}

/// Returns the total CPU time of a process's live threads. Needs Linux.
pub fn cpu_time(pid: u32) -> io::Result<Duration> {
    prefer_linux!(process::cpu_time(pid));
    Err(crate::needs_linux(&format!(
        "measuring the CPU time of process {pid}"
    )))
}

/// Returns this process's resident memory in bytes, without blocking. Outside Linux, returns the
/// peak so far.
pub fn own_memory() -> u64 {
    prefer_linux!(process::own_memory());

    // SAFETY: the struct only contains integers, and the call writes nowhere else.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &raw mut usage);
        usage
    };
    // macOS reports bytes, other systems KiB.
    let shift = if cfg!(target_os = "macos") { 0 } else { 10 };
    (usage.ru_maxrss as u64) << shift
}

/// Returns a process's resident memory in bytes.
pub fn memory(pid: u32) -> io::Result<u64> {
    prefer_linux!(process::status_bytes(pid, "VmRSS:"));

    let output = Command::new("ps")
        .args(["-o", "rss=", "-p", &pid.to_string()])
        .output()?;
    let kib = String::from_utf8_lossy(&output.stdout)
        .trim()
        .parse::<u64>();
    kib.map(|kib| kib << 10)
        .map_err(|_| io::Error::other(format!("`ps` reported no memory usage for process {pid}")))
}

/// Returns a process's resident anonymous memory in bytes. Outside Linux, returns all resident
/// memory.
pub fn anonymous_memory(pid: u32) -> io::Result<u64> {
    prefer_linux!(process::status_bytes(pid, "RssAnon:"));
    memory(pid)
}

/// A resource with a per-process limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resource {
    /// Number of open files.
    OpenFiles,
    /// Number of processes per user. Linux counts threads too.
    Processes,
    /// File size in bytes.
    FileSize,
}

/// Returns the soft limit on `resource`, or `None` if unlimited.
pub fn limit(resource: Resource) -> Option<u64> {
    #[allow(clippy::useless_conversion, reason = "the type depends on the target")]
    limits(resource)
        .map(|limits| limits.rlim_cur)
        .filter(|limit| *limit != libc::RLIM_INFINITY)
        .map(u64::from)
}

/// Raises the open file limit as far as permitted, and returns the result. The low default only
/// exists for the sake of select(2).
pub fn raise_open_files() -> usize {
    const TYPICAL_LIMIT: usize = 1024;

    let Some(limits) = limits(Resource::OpenFiles) else {
        return TYPICAL_LIMIT;
    };

    let highest = if limits.rlim_max == libc::RLIM_INFINITY {
        OPEN_FILES_UNLIMITED
    } else {
        limits.rlim_max
    };
    let raised = libc::rlimit {
        rlim_cur: highest.max(limits.rlim_cur),
        ..limits
    };

    // SAFETY: the call only reads `raised`.
    let is_raised = unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised) } == 0;
    let current = if is_raised { raised } else { limits };
    current.rlim_cur as usize
}

fn limits(resource: Resource) -> Option<libc::rlimit> {
    let resource = match resource {
        Resource::OpenFiles => libc::RLIMIT_NOFILE,
        Resource::Processes => libc::RLIMIT_NPROC,
        Resource::FileSize => libc::RLIMIT_FSIZE,
    };
    let mut limits = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };

    // SAFETY: the call only writes to `limits`.
    crate::check(unsafe { libc::getrlimit(resource, &raw mut limits) }).ok()?;
    Some(limits)
}

/// Returns an id that is shared by all copies of this executable.
///
/// On Linux it's the start of the GNU build id, as printed by `file`. Elsewhere it's a checksum,
/// which takes a few milliseconds on first use, or a random number if the executable can't be read.
pub fn build_id() -> u64 {
    static ID: LazyLock<u64> = LazyLock::new(|| {
        prefer_linux!(build::id());
        match std::env::current_exe().and_then(std::fs::read) {
            Ok(file) => checksum([&file[..]].into_iter()),
            Err(_) => u64::from_ne_bytes(crate::machine::random_bytes()),
        }
    });
    *ID
}

/// Returns the total length in the upper half, and the CRC in the lower half.
pub(crate) fn checksum<'a>(parts: impl Iterator<Item = &'a [u8]>) -> u64 {
    let mut crc = crc32fast::Hasher::new();
    let mut len = 0;
    for part in parts {
        crc.update(part);
        len += part.len() as u64;
    }
    len << 32 | u64::from(crc.finalize())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_exists_until_it_has_been_waited_for() {
        let mut child = Command::new("true").spawn().expect("`true` exists");
        assert!(exists(child.id()) && exists(1));
        child.wait().expect("the child exists");
        assert!(!exists(child.id()) && !exists(0) && !exists(u32::MAX));
    }

    #[test]
    fn memory_is_counted_in_bytes() {
        let touched = std::hint::black_box(vec![1_u8; 32 << 20]);
        for bytes in [
            own_memory(),
            memory(std::process::id()).expect("this process exists"),
        ] {
            assert!((touched.len() as u64..1 << 30).contains(&bytes), "{bytes}");
        }
    }
}
