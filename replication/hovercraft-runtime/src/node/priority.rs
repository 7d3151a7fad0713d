//! Scheduling priority of threads, which matters when there are more threads than processors.

use std::io;
use std::thread;

/// Time slice that the threads request from the scheduler, in nanoseconds. It is the minimum.
const TIME_SLICE: u64 = 100_000;
/// Time slice of a worker. Any thread with a shorter one may interrupt it.
const BACKGROUND_TIME_SLICE: u64 = 10_000_000;
/// Niceness of a worker. With it, the worker still gets a quarter of a core that it shares with a
/// busy thread.
const BACKGROUND_NICENESS: i32 = 5;

/// Makes the scheduler run the calling thread soon after it wakes.
///
/// With `realtime`, the thread does not wait for ordinary threads at all, if the system permits it.
/// Otherwise the thread requests short time slices. It then gets as much processor time as before,
/// but in smaller pieces. Linux before 6.12 ignores that request.
pub(super) fn run_soon(realtime: bool) {
    if realtime && become_realtime() {
        return;
    }
    set_attributes(libc::SCHED_OTHER, 0, TIME_SLICE);
}

/// Makes the calling thread give way to the threads that answer short requests. It does not
/// interrupt them when it wakes, and they interrupt it.
pub(super) fn run_in_background() {
    set_attributes(libc::SCHED_BATCH, BACKGROUND_NICENESS, BACKGROUND_TIME_SLICE);
}

fn set_attributes(policy: i32, added_niceness: i32, time_slice: u64) {
    // SAFETY: the call accesses no memory. On Linux each thread has its own niceness, and 0 is the
    // calling thread.
    let nice = unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: policy.unsigned_abs(),
        sched_flags: 0,
        sched_nice: (nice + added_niceness).min(19),
        sched_priority: 0,
        sched_runtime: time_slice,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: `size` is the size of the attributes, and the call only reads them.
    if unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } != 0 {
        tracing::debug!(error = %io::Error::last_os_error(), "cannot set the time slice");
    }
}

/// Gives the calling thread real-time priority. Returns whether the system permits it.
fn become_realtime() -> bool {
    let lowest = libc::sched_param { sched_priority: 1 };
    // SAFETY: the call only reads the parameters. 0 is the calling thread; threads that it starts
    // have ordinary priority.
    unsafe { libc::sched_setscheduler(0, libc::SCHED_RR | libc::SCHED_RESET_ON_FORK, &raw const lowest) == 0 }
}

/// Returns whether the system permits real-time priority for threads of this process.
pub fn may_be_realtime() -> bool {
    thread::spawn(become_realtime).join().unwrap_or(false)
}
