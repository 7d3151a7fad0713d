//! Threads on Linux.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::check;
use crate::thread::Priority;

/// The shortest time slice that a thread can request, in nanoseconds.
const SHORT_SLICE: u64 = 100_000;
/// A long time slice, in nanoseconds. Any thread with a shorter one may interrupt it.
const LONG_SLICE: u64 = 10_000_000;

pub(crate) fn set_priority(priority: Priority) {
    let result = match priority {
        Priority::Prompt => set_attributes(libc::SCHED_OTHER, SHORT_SLICE),
        Priority::Background => set_attributes(libc::SCHED_BATCH, LONG_SLICE),
        // SAFETY: the call accesses no memory. Each thread has its own niceness, and 0 is the
        // calling thread.
        Priority::Low => check(unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, 10) }),
    };
    if let Err(error) = result {
        tracing::debug!(?priority, %error, "cannot set the priority of a thread");
    }
}

fn set_attributes(policy: i32, time_slice: u64) -> io::Result<()> {
    // SAFETY: the call accesses no memory. Each thread has its own niceness, and 0 is the calling
    // thread.
    let nice = unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: policy.unsigned_abs(),
        sched_flags: 0,
        sched_nice: nice,
        sched_priority: 0,
        sched_runtime: time_slice,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: `size` is the size of the attributes, and the call only reads them.
    check(
        unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) }
            as libc::c_int,
    )
}

pub(crate) fn become_realtime() -> io::Result<()> {
    let lowest = libc::sched_param { sched_priority: 1 };
    // SAFETY: the call only reads the parameters, and 0 is the calling thread.
    check(unsafe {
        libc::sched_setscheduler(
            0,
            libc::SCHED_RR | libc::SCHED_RESET_ON_FORK,
            &raw const lowest,
        )
    })
}

pub(crate) fn cores() -> io::Result<Vec<usize>> {
    // SAFETY: a CPU set is a bit set; all zeros is the empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer and the size are those of the local set.
    check(unsafe { libc::sched_getaffinity(0, size_of_val(&set), &raw mut set) })?;
    // SAFETY: every core is within the set.
    Ok((0..libc::CPU_SETSIZE as usize)
        .filter(|&core| unsafe { libc::CPU_ISSET(core, &set) })
        .collect())
}

pub(crate) fn pin(cores: &[usize]) -> io::Result<()> {
    // SAFETY: a CPU set is a bit set; all zeros is the empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    for &core in cores {
        if core >= libc::CPU_SETSIZE as usize {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        // SAFETY: the core is within the set, as checked above.
        unsafe { libc::CPU_SET(core, &mut set) };
    }
    // SAFETY: the pointer and the size are those of the local set.
    check(unsafe { libc::sched_setaffinity(0, size_of_val(&set), &raw const set) })
}

pub(crate) fn exact_timers() {
    // SAFETY: the call sets a number of the calling thread. If it fails, timers stay as they are.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1) };
}

pub(crate) fn unshare_descriptors(keep: &[BorrowedFd<'_>]) {
    let mut kept: Vec<u32> = keep
        .iter()
        .map(|fd| fd.as_raw_fd().unsigned_abs())
        .collect();
    kept.extend([0, 1, 2]);
    kept.sort_unstable();
    let last = kept.last().copied().unwrap_or(2);
    // Start with the descriptors beyond the last kept one. With this flag, the system does not even
    // copy them, and copies all others.
    if !close(last + 1, u32::MAX, libc::CLOSE_RANGE_UNSHARE) {
        return;
    }
    for gap in kept.windows(2).filter(|pair| pair[0] + 1 < pair[1]) {
        close(gap[0] + 1, gap[1] - 1, 0);
    }
}

fn close(first: u32, last: u32, flags: libc::c_uint) -> bool {
    // SAFETY: the call accesses no memory. With the flag, the thread gets its own table before
    // anything is closed. Without the flag, this function is called only if the thread already has
    // its own table. So descriptors that objects in other threads own stay open for them.
    unsafe { libc::syscall(libc::SYS_close_range, first, last, flags) == 0 }
}
