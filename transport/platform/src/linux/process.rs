//! Processes on Linux.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::time::Duration;
use std::{fs, io};

use super::number;
use crate::check;

pub(crate) fn spawn_tethered(command: &mut Command) -> io::Result<Child> {
    let parent = std::process::id();
    // SAFETY: between fork and exec only async-signal-safe functions are called: prctl and getppid.
    unsafe { command.pre_exec(move || die_with(parent)) }.spawn()
}

/// Makes the kernel kill this process when the thread that has started it ends.
pub(crate) fn die_with(parent: u32) -> io::Result<()> {
    // SAFETY: neither call accesses memory of this program.
    let present = unsafe {
        check(libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL)).map(|()| libc::getppid())?
    };
    // The parent may have died before the call of prctl.
    if present as u32 == parent {
        Ok(())
    } else {
        Err(io::Error::from_raw_os_error(libc::ESRCH))
    }
}

pub(crate) fn this_program() -> Command {
    Command::new("/proc/self/exe")
}

pub(crate) fn adopt_orphans() -> io::Result<()> {
    // SAFETY: the call only changes an attribute of this process.
    check(unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1) })
}

/// Returns the children of every process.
pub(crate) fn children() -> BTreeMap<u32, Vec<u32>> {
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        else {
            continue;
        };
        let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
        // The name of the program is in parentheses, and may contain any characters.
        let parent = stat
            .rsplit(')')
            .next()
            .and_then(|rest| rest.split_whitespace().nth(1)?.parse().ok());
        if let Some(parent) = parent {
            children.entry(parent).or_default().push(pid);
        }
    }
    children
}

pub(crate) fn descendants() -> Vec<u32> {
    let mut children = children();
    let mut found = vec![std::process::id()];
    let mut next = 0;
    while let Some(parent) = found.get(next) {
        found.extend(children.remove(parent).unwrap_or_default());
        next += 1;
    }
    found.split_off(1)
}

pub(crate) fn processor_time(pid: u32) -> io::Result<Duration> {
    // The first number of `schedstat` is the time on a processor. A thread may end meanwhile.
    let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    let nanos = threads
        .filter_map(|thread| number(thread.path().join("schedstat"), ""))
        .reduce(|sum, one| sum + one);
    nanos
        .map(Duration::from_nanos)
        .ok_or_else(|| io::Error::other(format!("/proc/{pid}/task has no processor time")))
}

pub(crate) fn own_memory() -> u64 {
    number("/proc/self/status", "VmRSS:").unwrap_or(0) << 10
}

pub(crate) fn status_bytes(pid: u32, name: &str) -> io::Result<u64> {
    let file = format!("/proc/{pid}/status");
    number(&file, name)
        .map(|kib| kib << 10)
        .ok_or_else(|| io::Error::other(format!("cannot read {name} in {file}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::thread::own_time;

    #[test]
    fn processor_time_grows_with_work() {
        let all = || processor_time(std::process::id()).expect("Linux provides it");
        let before = own_time();
        let all_before = all();
        // The kernel updates the processor time of a process only occasionally, and that of ended
        // threads is lost. Keep working until it has grown, for at most 2 s.
        let grown = || all() >= all_before + Duration::from_millis(5);
        while !grown() {
            assert!(
                own_time() < before + Duration::from_secs(2),
                "{:?} after {all_before:?}",
                all()
            );
        }
        assert!(processor_time(u32::MAX).is_err());
    }
}
