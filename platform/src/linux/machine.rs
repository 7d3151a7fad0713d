//! A machine with Linux.

use std::fs;
use std::path::Path;
use std::time::Duration;

pub(crate) fn uptime() -> Duration {
    crate::read_clock(libc::CLOCK_BOOTTIME)
}

pub(crate) fn is_clock_synchronised() -> Option<bool> {
    // SAFETY: the structure consists of integers. With `modes` = 0 the call changes no clock.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    (state != -1).then_some(state != libc::TIME_ERROR)
}

/// Returns the lowest value of the limit in `file` among this process's control group and its
/// parents.
pub(crate) fn limit_of_cgroup(file: &str) -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = Path::new(groups.lines().find_map(|line| line.strip_prefix("0::/"))?);
    own.ancestors().filter_map(|group| super::number(Path::new("/sys/fs/cgroup").join(group).join(file), "")).min()
}

pub(crate) fn processor() -> Option<String> {
    let text = fs::read_to_string("/proc/cpuinfo").ok()?;
    text.lines().find_map(|line| Some(line.strip_prefix("model name")?.split_once(": ")?.1.trim().to_owned()))
}
