//! Processor time, memory and core affinity of processes and threads.

use std::fs;
use std::io;
use std::time::Duration;

/// Processor time of a process: the sum over all threads that are alive.
///
/// # Errors
/// If the process does not exist, or `/proc` does not provide the time.
pub fn processor_time(pid: u32) -> io::Result<Duration> {
    let mut nanos = 0;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        // A thread may end between the two reads.
        let Ok(text) = fs::read_to_string(thread?.path().join("schedstat")) else { continue };
        nanos += on_processor(&text)
            .ok_or_else(|| io::Error::other("/proc/<pid>/task/<tid>/schedstat has no processor time"))?;
    }
    Ok(Duration::from_nanos(nanos))
}

/// Ids of the child processes of a process.
pub fn children(pid: u32) -> Vec<u32> {
    let parent = |child: u32| {
        let stat = fs::read_to_string(format!("/proc/{child}/stat")).ok()?;
        stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(|id| parent(*id) == Some(pid)).collect()
}

/// Processor time of the calling thread.
pub fn own_thread_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer refers to a local timespec. The clock exists, so the call cannot fail.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
}

/// Resident memory of a process in bytes.
///
/// # Errors
/// If the process does not exist.
pub fn memory(pid: u32) -> io::Result<u64> {
    status_bytes(pid, "VmRSS:")
}

/// Resident memory of a process that no file backs, in bytes.
///
/// # Errors
/// If the process does not exist.
pub fn anonymous_memory(pid: u32) -> io::Result<u64> {
    status_bytes(pid, "RssAnon:")
}

fn status_bytes(pid: u32, name: &str) -> io::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = field(&status, name).ok_or_else(|| io::Error::other(format!("/proc/{pid}/status has no line {name}")))?;
    Ok(kib << 10)
}

/// Restricts the calling thread to these cores, and also the threads and processes that it starts
/// from now on. An empty list changes nothing.
///
/// # Errors
/// If a core does not exist.
pub fn pin(cores: &[usize]) -> io::Result<()> {
    if cores.is_empty() {
        return Ok(());
    }
    // SAFETY: a CPU set is a bit set; all zeros is the empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    for &core in cores {
        if core >= libc::CPU_SETSIZE as usize {
            return Err(io::Error::from(io::ErrorKind::InvalidInput));
        }
        // SAFETY: the core is within the set, as checked above.
        unsafe { libc::CPU_SET(core, &mut set) };
    }
    // SAFETY: the pointer and the size are those of the local set.
    if unsafe { libc::sched_setaffinity(0, size_of_val(&set), &raw const set) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Runs `work` with the calling thread [pinned](pin) to these cores.
///
/// # Errors
/// If a core does not exist.
pub fn on_cores<T>(chosen: &[usize], work: impl FnOnce() -> T) -> io::Result<T> {
    let before = cores()?;
    pin(chosen)?;
    let result = work();
    pin(&before).map(|()| result)
}

/// Gives the calling thread the lowest realtime priority (`SCHED_RR`), which precedes all ordinary
/// threads of the machine.
///
/// # Errors
/// Usually that this process lacks the permission.
pub fn set_realtime_priority() -> io::Result<()> {
    let lowest = libc::sched_param { sched_priority: 1 };
    // SAFETY: the parameters are only read during the call, and 0 denotes the calling thread.
    if unsafe { libc::sched_setscheduler(0, libc::SCHED_RR | libc::SCHED_RESET_ON_FORK, &raw const lowest) } == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Cores on which the calling thread may run.
///
/// # Errors
/// If the system does not provide them.
pub fn cores() -> io::Result<Vec<usize>> {
    // SAFETY: a CPU set is a bit set; all zeros is the empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer and the size are those of the local set.
    if unsafe { libc::sched_getaffinity(0, size_of_val(&set), &raw mut set) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: every core is within the set.
    Ok((0..libc::CPU_SETSIZE as usize).filter(|&core| unsafe { libc::CPU_ISSET(core, &set) }).collect())
}

/// Sets the timers of the calling thread to the highest precision. By default they are up to 50 µs
/// late.
pub fn exact_timers() {
    // SAFETY: the call sets a number of the calling thread. If it fails, timers stay as they are,
    // and the lag check of a run shows it.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1) };
}

/// First number of a `schedstat` file: nanoseconds on a processor.
fn on_processor(schedstat: &str) -> Option<u64> {
    schedstat.split_ascii_whitespace().next()?.parse().ok()
}

/// Number after a name at the beginning of a line.
fn field(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        assert_eq!(on_processor("7325961 1200 31\n"), Some(7_325_961));
        assert_eq!(on_processor(""), None);
        let status = "Name:\tx\nvoluntary_ctxt_switches:\t150\nnonvoluntary_ctxt_switches:\t9\n";
        assert_eq!(field(status, "voluntary_ctxt_switches:"), Some(150));
        assert!(memory(std::process::id()).expect("Linux provides it") > 100_000);
    }

    #[test]
    fn processor_time_grows_with_work() {
        let all = || processor_time(std::process::id()).expect("Linux provides it");
        let (before, all_before) = (own_thread_time(), all());
        let mut work = 0_u64;
        // The kernel updates the processor time of a process only occasionally. Keep working until
        // it has, for at most 2 s.
        let grown = || all() >= all_before + Duration::from_millis(5);
        while own_thread_time() < before + Duration::from_millis(20)
            || (!grown() && own_thread_time() < before + Duration::from_secs(2))
        {
            work = std::hint::black_box(work.wrapping_mul(31).wrapping_add(7));
        }
        assert!(grown(), "{:?}", all() - all_before);
        assert!(processor_time(u32::MAX).is_err());
    }

    #[test]
    fn a_thread_can_be_pinned_to_one_of_its_cores() {
        std::thread::spawn(|| {
            let first = cores().expect("Linux provides it")[0];
            pin(&[first]).expect("this thread may run on that core");
            assert_eq!(cores().expect("Linux provides it"), [first]);
            assert!(pin(&[usize::MAX]).is_err());
        })
        .join()
        .expect("the thread does not panic");
    }
}
