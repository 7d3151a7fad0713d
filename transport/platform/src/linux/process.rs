use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use std::{fs, io};

use super::read_number;
use crate::check;

pub(crate) fn spawn_tethered(command: &mut Command) -> io::Result<Child> {
    let parent = std::process::id();
    // SAFETY: `die_with` only calls `prctl` and `getppid`, which are async-signal-safe.
    unsafe { command.pre_exec(move || die_with(parent)) }.spawn()
}

pub(crate) fn die_with(parent: u32) -> io::Result<()> {
    // SAFETY: the call accesses no memory.
    check(unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) })?;

    // The parent may have died before the `prctl`.
    // SAFETY: `getppid` has no preconditions.
    let current_parent = unsafe { libc::getppid() };
    if current_parent as u32 == parent {
        Ok(())
    } else {
        Err(io::Error::from_raw_os_error(libc::ESRCH))
    }
}

pub(crate) fn current_exe_command() -> Command {
    Command::new("/proc/self/exe")
}

pub(crate) fn adopt_orphans() -> io::Result<()> {
    // SAFETY: the call only changes an attribute of this process.
    check(unsafe { libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1) })
}

/// Allocates a word that is 0, and that the kernel resets in every forked child. Needs Linux 4.14.
pub(crate) fn word_wiped_on_fork() -> Option<&'static AtomicU64> {
    let len = size_of::<AtomicU64>();
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: the mapping is new, zeroed and page-aligned, and is never unmapped once we refer to
    // it. The kernel rounds `len` up to a page.
    unsafe {
        let page = libc::mmap(std::ptr::null_mut(), len, access, flags, -1, 0);
        if page == libc::MAP_FAILED {
            return None;
        }
        // Some emulators accept any advice and ignore it, so check that invalid advice fails.
        if libc::madvise(page, len, -1) == 0 || libc::madvise(page, len, libc::MADV_WIPEONFORK) != 0
        {
            libc::munmap(page, len);
            return None;
        }
        Some(AtomicU64::from_ptr(page.cast()))
    }
}

/// Maps each pid to its children.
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
        // The format is `pid (command) state ppid ...`, and the command may contain anything.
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
    // Search breadth-first from this process, which is left out of the result.
    let mut children = children();
    let mut found = vec![std::process::id()];
    let mut next = 0;
    while let Some(parent) = found.get(next) {
        found.extend(children.remove(parent).unwrap_or_default());
        next += 1;
    }
    found.split_off(1)
}

pub(crate) fn cpu_time(pid: u32) -> io::Result<Duration> {
    // The first field of `schedstat` is CPU time. Threads may exit while we iterate.
    let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    let nanos = threads
        .filter_map(|thread| read_number(thread.path().join("schedstat"), ""))
        .reduce(|sum, nanos| sum + nanos);
    nanos
        .map(Duration::from_nanos)
        .ok_or_else(|| io::Error::other(format!("cannot read CPU time from /proc/{pid}/task")))
}

pub(crate) fn own_memory() -> u64 {
    read_number("/proc/self/status", "VmRSS:").unwrap_or(0) << 10 // KiB to bytes
}

pub(crate) fn status_bytes(pid: u32, name: &str) -> io::Result<u64> {
    let file = format!("/proc/{pid}/status");
    read_number(&file, name)
        .map(|kib| kib << 10)
        .ok_or_else(|| io::Error::other(format!("cannot read {name} in {file}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::thread::own_cpu_time;

    #[test]
    fn cpu_time_grows_with_work() {
        let all = || cpu_time(std::process::id()).expect("Linux provides it");
        let before = own_cpu_time();
        let all_before = all();
        // The kernel only updates a process's CPU time occasionally, and exited threads drop out of
        // the sum, so spin for up to 2 s.
        let grown = || all() >= all_before + Duration::from_millis(5);
        while !grown() {
            assert!(
                own_cpu_time() < before + Duration::from_secs(2),
                "{:?} after {all_before:?}",
                all()
            );
        }
        assert!(cpu_time(u32::MAX).is_err());
    }
}
