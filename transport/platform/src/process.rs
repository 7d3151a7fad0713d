//! Processor time, memory, limits and relatives of processes.

use std::io;
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

/// The limit on open files that macOS really grants if it reports the limit as unlimited
/// (`OPEN_MAX`).
const OPEN_FILES_UNLIMITED: libc::rlim_t = 10_240;

/// Returns whether a process with this id exists, whichever user runs it.
pub fn exists(pid: u32) -> bool {
    let Ok(pid @ 1..) = libc::pid_t::try_from(pid) else {
        return false;
    };
    // SAFETY: the call takes two numbers, and signal 0 is never delivered.
    let sent = crate::check(unsafe { libc::kill(pid, 0) });
    sent.err()
        .is_none_or(|error| error.raw_os_error() != Some(libc::ESRCH))
}

/// Returns the user id with which this process accesses files.
pub fn own_uid() -> u32 {
    // SAFETY: geteuid has no preconditions and cannot fail.
    unsafe { libc::geteuid() }
}

/// Returns the ids of the children of a process.
pub fn children(pid: u32) -> Vec<u32> {
    prefer_linux!(process::children().remove(&pid).unwrap_or_default());
    let found = Command::new("pgrep")
        .args(["-P", &pid.to_string()])
        .output()
        .map(|output| output.stdout);
    String::from_utf8_lossy(&found.unwrap_or_default())
        .lines()
        .filter_map(|line| line.parse().ok())
        .collect()
}

/// Returns the ids of all descendants of this process. On systems other than Linux the result is
/// empty; [`adopt_orphans`](crate::child::adopt_orphans) fails there too.
pub fn descendants() -> Vec<u32> {
    prefer_linux!(process::descendants());
    Vec::new()
}

/// Returns the processor time of this process.
pub fn own_time() -> Duration {
    crate::read_clock(libc::CLOCK_PROCESS_CPUTIME_ID)
}

/// Returns the processor time of a process: the sum over all threads that are alive.
///
/// # Errors
/// If the process does not exist, and on every system but Linux.
pub fn processor_time(pid: u32) -> io::Result<Duration> {
    prefer_linux!(process::processor_time(pid));
    Err(crate::needs_linux(&format!(
        "measuring the processor time of process {pid}"
    )))
}

/// Returns the resident memory of this process in bytes, without blocking. On systems other than
/// Linux it returns the peak value so far.
pub fn own_memory() -> u64 {
    prefer_linux!(process::own_memory());
    // SAFETY: the structure consists of integers, and the call writes only to it.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &raw mut usage);
        usage
    };
    // Only macOS counts bytes.
    (usage.ru_maxrss as u64) << if cfg!(target_os = "macos") { 0 } else { 10 }
}

/// Returns the resident memory of a process in bytes.
///
/// # Errors
/// If the process does not exist.
pub fn memory(pid: u32) -> io::Result<u64> {
    prefer_linux!(process::status_bytes(pid, "VmRSS:"));
    let output = Command::new("ps")
        .args(["-o", "rss=", "-p", &pid.to_string()])
        .output()?;
    let kib = String::from_utf8_lossy(&output.stdout)
        .trim()
        .parse::<u64>();
    kib.map(|kib| kib << 10)
        .map_err(|_| io::Error::other(format!("`ps` states no memory of process {pid}")))
}

/// Returns the number of bytes that a process has written to disk so far.
///
/// # Errors
/// The process does not exist, or the system is not Linux.
pub fn written_bytes(pid: u32) -> io::Result<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
    let bytes = text
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
    bytes.ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Returns the resident memory of a process that no file backs, in bytes. Without Linux it is all
/// resident memory.
///
/// # Errors
/// If the process does not exist.
pub fn anonymous_memory(pid: u32) -> io::Result<u64> {
    prefer_linux!(process::status_bytes(pid, "RssAnon:"));
    memory(pid)
}

/// A resource that the system limits for each process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resource {
    /// Number of open files.
    OpenFiles,
    /// Number of processes of the user. Linux counts threads too.
    Processes,
    /// Length of a file in bytes.
    FileSize,
}

/// Returns the present limit on a resource, or `None` if there is none.
pub fn limit(resource: Resource) -> Option<u64> {
    #[allow(clippy::useless_conversion, reason = "the type depends on the target")]
    limits(resource)
        .map(|limits| limits.rlim_cur)
        .filter(|limit| *limit != libc::RLIM_INFINITY)
        .map(u64::from)
}

/// Raises the limit on open files as far as permitted, and returns the resulting limit. The usual
/// low limit exists only for the sake of programs that call select(2).
pub fn raise_open_files() -> usize {
    let Some(limits) = limits(Resource::OpenFiles) else {
        return 1024;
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
    // SAFETY: the call only reads the structure.
    let is_raised = unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const raised) } == 0;
    if is_raised { raised } else { limits }.rlim_cur as usize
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
    // SAFETY: the call writes only to the structure.
    (unsafe { libc::getrlimit(resource, &raw mut limits) } == 0).then_some(limits)
}

/// Returns a number that tells this executable from others, and is equal for all copies of it.
///
/// On Linux it is the start of the GNU build id, which `file` prints. Otherwise it is a checksum,
/// which takes some milliseconds once. An executable that cannot be read gets a random number, and
/// so counts as a new one.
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

/// Returns the total length of `parts` in the upper half, and their CRC in the lower half.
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
