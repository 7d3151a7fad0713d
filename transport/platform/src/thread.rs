//! The calling thread's priority, affinity, timers and file descriptors.
//!
//! Priorities only matter when threads outnumber CPUs, and are ignored outside Linux.

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use crate::needs_linux;

/// How a thread shares CPUs with others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    /// Runs soon after waking, with the same CPU share in shorter slices. Needs Linux 6.12.
    Prompt,
    /// Doesn't preempt other threads on waking, and may be preempted by them. Keeps its CPU share,
    /// so that it isn't starved on a busy machine.
    Background,
    /// Gets a tenth of a core when competing with a busy thread.
    Low,
}

/// Requests a priority. Failure only affects latency, so it isn't reported.
pub fn set_priority(priority: Priority) {
    prefer_linux!(thread::set_priority(priority));
    _ = priority;
}

/// Returns the kernel's id for the calling thread, or 0 outside Linux.
pub fn own_id() -> u32 {
    prefer_linux!(thread::own_id());
    0
}

/// Gives the thread with this [id](own_id) the smallest share of a busy CPU, if it still runs.
pub fn demote(id: u32) {
    prefer_linux!(thread::demote(id));
    _ = id;
}

/// Switches to the lowest real-time priority (`SCHED_RR`), which preempts all normal threads.
/// Spawned threads don't inherit it.
pub fn become_realtime() -> io::Result<()> {
    prefer_linux!(thread::become_realtime());
    Err(needs_linux("real-time priority"))
}

/// Minimizes wake-up latency, using real-time priority if requested and permitted, or else
/// [`Priority::Prompt`].
pub fn minimize_wake_latency(realtime: bool) {
    if !realtime || become_realtime().is_err() {
        set_priority(Priority::Prompt);
    }
}

/// Returns whether this process may use real-time priority.
pub fn may_be_realtime() -> bool {
    std::thread::spawn(become_realtime)
        .join()
        .is_ok_and(|result| result.is_ok())
}

/// Returns the cores the calling thread may run on. Needs Linux.
pub fn cores() -> io::Result<Vec<usize>> {
    prefer_linux!(thread::cores());
    Err(needs_linux("CPU pinning"))
}

/// Pins the calling thread, and whatever it spawns later, to `cores`. An empty list is a no-op.
/// Fails if none of the cores is available, if one is out of range, or outside Linux.
pub fn pin(cores: &[usize]) -> io::Result<()> {
    if cores.is_empty() {
        return Ok(());
    }
    prefer_linux!(thread::pin(cores));
    Err(needs_linux("CPU pinning"))
}

/// Runs `work` while [pinned](pin) to the `chosen` cores, then restores the previous affinity.
pub fn on_cores<T>(chosen: &[usize], work: impl FnOnce() -> T) -> io::Result<T> {
    let previous_cores = if chosen.is_empty() {
        Vec::new()
    } else {
        cores()?
    };

    pin(chosen)?;
    let result = work();
    pin(&previous_cores)?;
    Ok(result)
}

/// Returns the calling thread's CPU time.
pub fn own_cpu_time() -> Duration {
    crate::read_clock(libc::CLOCK_THREAD_CPUTIME_ID)
}

/// Returns how often the calling thread has blocked, if the system reports it.
///
/// Being preempted doesn't count.
pub fn own_voluntary_switches() -> Option<u64> {
    prefer_linux!(thread::own_voluntary_switches());
    None
}

/// Returns how many blocks the calling thread has read from a disk, if the system reports it.
///
/// Only [some file systems](crate::file::counts_blocks_read) count theirs.
pub fn own_blocks_read() -> Option<u64> {
    prefer_linux!(thread::own_blocks_read());
    None
}

/// Minimizes the calling thread's timer slack, which defaults to 50 µs on Linux.
pub fn exact_timers() {
    prefer_linux!(thread::exact_timers());
}

/// Gives the calling thread a private descriptor table, if possible.
///
/// The table contains only `keep` and the standard streams, and is closed when the thread exits.
///
/// # Safety
/// The thread must not use any other descriptor opened elsewhere, because its number may now mean
/// something else. In particular, it must not log.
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
            assert!(!crate::has_linux() && pin(&[0]).is_err());
            return;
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
