//! Priority, cores, timers and file descriptors of the calling thread.
//!
//! Priorities matter when there are more threads than processors. Without Linux all threads have
//! the same one.

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use crate::needs_linux;

/// The way in which a thread shares processors with others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    /// The thread runs soon after it wakes. It gets as much processor time as before, but in
    /// smaller pieces. Linux before 6.12 ignores this.
    Prompt,
    /// The thread does not preempt other threads when it wakes, and they may preempt it. It keeps
    /// its share of a core, because otherwise other programs on a busy machine would starve a
    /// service that runs on this thread.
    Background,
    /// The thread gets a tenth of a core that it shares with a busy thread.
    Low,
}

/// Asks the system for a priority. A refusal only costs time, so it is not reported.
pub fn set_priority(priority: Priority) {
    prefer_linux!(thread::set_priority(priority));
    _ = priority;
}

/// Gives the calling thread the lowest real-time priority (`SCHED_RR`), which precedes all ordinary
/// threads of the machine. The threads that it starts are ordinary ones.
///
/// # Errors
/// If this process lacks the permission, and on every system but Linux.
pub fn become_realtime() -> io::Result<()> {
    prefer_linux!(thread::become_realtime());
    Err(needs_linux("real-time priority"))
}

/// Makes the calling thread run soon after it wakes: with real-time priority if that is wanted and
/// permitted, and otherwise as [`Priority::Prompt`].
pub fn run_soon(realtime: bool) {
    if !realtime || become_realtime().is_err() {
        set_priority(Priority::Prompt);
    }
}

/// Returns whether the system permits real-time priority for threads of this process.
pub fn may_be_realtime() -> bool {
    std::thread::spawn(become_realtime)
        .join()
        .is_ok_and(|result| result.is_ok())
}

/// Returns the cores on which the calling thread may run.
///
/// # Errors
/// On every system but Linux.
pub fn cores() -> io::Result<Vec<usize>> {
    prefer_linux!(thread::cores());
    Err(needs_linux("a choice of cores"))
}

/// Restricts the calling thread to these cores, and also the threads and processes that it starts
/// from now on. An empty list changes nothing.
///
/// # Errors
/// If none of the cores is available, if a core number is too large for a CPU set, and on every
/// system but Linux.
pub fn pin(cores: &[usize]) -> io::Result<()> {
    if cores.is_empty() {
        return Ok(());
    }
    prefer_linux!(thread::pin(cores));
    Err(needs_linux("a choice of cores"))
}

/// Runs `work` with the calling thread [pinned](pin) to these cores.
///
/// # Errors
/// As for [`pin`].
pub fn on_cores<T>(chosen: &[usize], work: impl FnOnce() -> T) -> io::Result<T> {
    let before = if chosen.is_empty() {
        Vec::new()
    } else {
        cores()?
    };
    pin(chosen)?;
    let result = work();
    pin(&before).map(|()| result)
}

/// Returns the processor time of the calling thread.
pub fn own_time() -> Duration {
    crate::read_clock(libc::CLOCK_THREAD_CPUTIME_ID)
}

/// Sets the timers of the calling thread to the highest precision. By default those of Linux are up
/// to 50 µs late.
pub fn exact_timers() {
    prefer_linux!(thread::exact_timers());
}

/// Gives the calling thread its own table of file descriptors, if the system permits that.
///
/// The table contains the descriptors in `keep` under the same numbers, and standard input, output
/// and error. When the thread ends, the system closes the descriptors in it, even if the rest of
/// the process goes on.
///
/// # Safety
/// From then on, the thread must not use any other descriptor that was opened elsewhere, because
/// its number may mean something else here. So the thread must not log.
pub unsafe fn unshare_descriptors(keep: &[BorrowedFd<'_>]) {
    prefer_linux!(thread::unshare_descriptors(keep));
    _ = keep;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_is_pinned_to_one_of_its_cores_or_says_that_it_cannot_be() {
        assert!(pin(&[usize::MAX]).is_err() && on_cores(&[], || ()).is_ok());
        let Ok(all) = cores() else {
            return assert!(!crate::has_linux() && pin(&[0]).is_err());
        };
        assert_eq!(
            on_cores(&all[..1], || cores().ok())
                .ok()
                .flatten()
                .as_deref(),
            Some(&all[..1])
        );
        assert_eq!(cores().ok(), Some(all));
    }
}
