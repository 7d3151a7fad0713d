use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::check;
use crate::thread::Priority;

/// The shortest time slice a thread can request, in nanoseconds.
const SHORT_SLICE: u64 = 100_000;
/// In nanoseconds. Any thread with a shorter slice may preempt us.
const LONG_SLICE: u64 = 10_000_000;

pub(crate) fn own_voluntary_switches() -> Option<u64> {
    u64::try_from(own_usage()?.ru_nvcsw).ok()
}

pub(crate) fn own_blocks_read() -> Option<u64> {
    u64::try_from(own_usage()?.ru_inblock).ok()
}

fn own_usage() -> Option<libc::rusage> {
    // SAFETY: the struct only contains integers.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // SAFETY: the call only writes to `usage`.
    check(unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) }).ok()?;
    Some(usage)
}

pub(crate) fn set_priority(priority: Priority) {
    let result = match priority {
        Priority::Prompt => set_attributes(libc::SCHED_OTHER, SHORT_SLICE),
        Priority::Background => set_attributes(libc::SCHED_BATCH, LONG_SLICE),
        // SAFETY: the call accesses no memory. Niceness is per thread; 0 is the caller.
        Priority::Low => check(unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, 10) }),
    };
    if let Err(error) = result {
        tracing::debug!(?priority, %error, "cannot set the priority of a thread");
    }
}

pub(crate) fn own_id() -> u32 {
    // SAFETY: the call has no preconditions.
    unsafe { libc::syscall(libc::SYS_gettid) as u32 }
}

pub(crate) fn demote(id: u32) {
    // After a thread has exited, its id may belong to another process.
    if !std::fs::exists(format!("/proc/self/task/{id}")).unwrap_or(false) {
        return;
    }
    // SAFETY: the struct only contains integers, and the call only reads it.
    let result = check(unsafe {
        let parameters: libc::sched_param = std::mem::zeroed();
        let (call, policy) = (libc::SYS_sched_setscheduler, libc::SCHED_IDLE);
        libc::syscall(call, id, policy, &raw const parameters) as libc::c_int
    });
    if let Err(error) = result {
        tracing::debug!(%error, "cannot lower the priority of a thread");
    }
}

/// Sets the calling thread's scheduling policy and time slice, keeping its niceness.
fn set_attributes(policy: i32, time_slice: u64) -> io::Result<()> {
    // SAFETY: the call accesses no memory. Niceness is per thread; 0 is the caller.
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

    // SAFETY: `size` matches the struct, which the call only reads.
    check(
        unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) }
            as libc::c_int,
    )
}

pub(crate) fn become_realtime() -> io::Result<()> {
    let lowest = libc::sched_param { sched_priority: 1 };
    // SAFETY: the call only reads `lowest`.
    check(unsafe {
        libc::sched_setscheduler(
            0,
            libc::SCHED_RR | libc::SCHED_RESET_ON_FORK,
            &raw const lowest,
        )
    })
}

pub(crate) fn cores() -> io::Result<Vec<usize>> {
    // SAFETY: all zeros is the empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer and size describe `set`.
    check(unsafe { libc::sched_getaffinity(0, size_of_val(&set), &raw mut set) })?;

    // SAFETY: every core is within the set.
    Ok((0..libc::CPU_SETSIZE as usize)
        .filter(|&core| unsafe { libc::CPU_ISSET(core, &set) })
        .collect())
}

pub(crate) fn pin(cores: &[usize]) -> io::Result<()> {
    // SAFETY: all zeros is the empty set.
    let mut set: libc::cpu_set_t = unsafe { std::mem::zeroed() };
    for &core in cores {
        if core >= libc::CPU_SETSIZE as usize {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        // SAFETY: `core` was bounds-checked above.
        unsafe { libc::CPU_SET(core, &mut set) };
    }

    // SAFETY: the pointer and size describe `set`.
    check(unsafe { libc::sched_setaffinity(0, size_of_val(&set), &raw const set) })
}

pub(crate) fn exact_timers() {
    // SAFETY: the call only sets an attribute of this thread. Failure is harmless.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1) };
}

/// Gives the thread a private descriptor table, and closes everything in it except `keep` and the
/// standard streams.
pub(crate) fn unshare_descriptors(keep: &[BorrowedFd<'_>]) {
    let mut kept: Vec<u32> = keep
        .iter()
        .map(|fd| fd.as_raw_fd().unsigned_abs())
        .collect();
    kept.extend([0, 1, 2]);
    kept.sort_unstable();
    let last = kept.last().copied().unwrap_or(2);

    // Close the tail first: with this flag, the kernel only copies the descriptors below it.
    if !close_range(last + 1, u32::MAX, libc::CLOSE_RANGE_UNSHARE) {
        return;
    }
    for gap in kept.windows(2).filter(|pair| pair[0] + 1 < pair[1]) {
        close_range(gap[0] + 1, gap[1] - 1, 0);
    }
}

fn close_range(first: u32, last: u32, flags: libc::c_uint) -> bool {
    // SAFETY: the call accesses no memory. The thread's table is unshared before anything is
    // closed, by this call's flag or an earlier one's, so descriptors owned by other threads stay
    // open for them.
    unsafe { libc::syscall(libc::SYS_close_range, first, last, flags) == 0 }
}
