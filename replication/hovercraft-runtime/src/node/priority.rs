//! Scheduling priority of threads, which matters when there are more threads than processors.

use std::io;
use std::thread;

/// Time slice that the threads request from the scheduler, in nanoseconds. It is the minimum.
const TIME_SLICE: u64 = 100_000;

/// Makes the scheduler run the calling thread soon after it wakes.
///
/// With `realtime`, the thread does not wait for ordinary threads at all, if the system permits it.
/// Otherwise the thread requests short time slices. It then gets as much processor time as before,
/// but in smaller pieces. Linux before 6.12 ignores that request.
pub(super) fn run_soon(realtime: bool) {
    if realtime && become_realtime() {
        return;
    }
    // SAFETY: the call accesses no memory. On Linux each thread has its own niceness, and 0 is the
    // calling thread.
    let nice = unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_OTHER.unsigned_abs(),
        sched_flags: 0,
        sched_nice: nice,
        sched_priority: 0,
        sched_runtime: TIME_SLICE,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: `size` is the size of the attributes, and the call only reads them.
    if unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } != 0 {
        tracing::debug!(error = %io::Error::last_os_error(), "cannot request short time slices");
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
