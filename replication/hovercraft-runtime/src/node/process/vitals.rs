//! Values of the process and its disk, for status reports.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, thread};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use r2p2::Instant;
use r2p2_udp::wall_time;

use crate::metrics::{ProcessCounters, ProcessGauges, SpaceGauges, of_part};

/// Interval between two measurements of the free disk space.
const INTERVAL: Duration = Duration::from_secs(1);

/// Returns the available and the total bytes of the file system that contains `path`.
///
/// # Errors
/// The path does not exist, or the file system has failed.
pub fn disk_space(path: &Path) -> io::Result<(u64, u64)> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: the structure consists of integers.
    let mut found: libc::statvfs64 = unsafe { std::mem::zeroed() };
    // SAFETY: the path ends with a zero, and the call writes only to the structure.
    if unsafe { libc::statvfs64(path.as_ptr(), &raw mut found) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok((found.f_bavail.saturating_mul(found.f_frsize as _), found.f_blocks.saturating_mul(found.f_frsize as _)))
}

/// Measures processor time, memory and free disk space for status reports. A separate thread asks
/// for the free space, because a failing disk may block that call.
pub(super) struct Vitals {
    /// Delivers the newest measurement of the disk space, once.
    spaces: Receiver<SpaceGauges>,
    space: Option<SpaceGauges>,
    /// The channel whose closing ends the thread.
    _stop: Sender<()>,
}

impl Vitals {
    /// Starts to measure the free space of `directory`, the data directory of a durable node.
    /// Without one, starts no thread.
    pub(super) fn spawn(directory: Option<PathBuf>) -> io::Result<Self> {
        let look = |directory: &Path| {
            disk_space(directory).ok().map(|(available_bytes, size_bytes)| SpaceGauges { available_bytes, size_bytes })
        };
        let ((newest, spaces), (stop, stopped)) = (bounded(1), bounded(0));
        let vitals = Self { spaces: spaces.clone(), space: directory.as_deref().and_then(look), _stop: stop };
        if let Some(directory) = directory {
            thread::Builder::new().name("disk-space".to_owned()).spawn(move || {
                while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if let Some(space) = look(&directory) {
                        _ = spaces.try_recv();
                        _ = newest.try_send(space);
                    }
                }
            })?;
        }
        Ok(vitals)
    }

    pub(super) fn counters(&mut self, now: Instant) -> impl Iterator<Item = (String, u64)> {
        self.space = self.spaces.try_recv().ok().or(self.space);
        let mut cpu = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: the first call writes only to `cpu`, and the second accesses no memory.
        let page = unsafe {
            libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut cpu);
            libc::sysconf(libc::_SC_PAGESIZE)
        };
        let memory = fs::read_to_string("/proc/self/statm").unwrap_or_default();
        let pages: u64 = memory.split(' ').nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0);
        let counters = ProcessCounters { cpu_us: cpu.tv_sec as u64 * 1_000_000 + cpu.tv_nsec as u64 / 1000 };
        let gauges = ProcessGauges {
            time_us: wall_time(),
            uptime_us: now.as_nanos() / 1000,
            resident_memory_bytes: pages * page as u64,
        };
        let space = of_part("disk", self.space.into_iter().flat_map(|space| space.iter()));
        of_part("process", counters.iter().chain(gauges.iter())).chain(space)
    }
}
