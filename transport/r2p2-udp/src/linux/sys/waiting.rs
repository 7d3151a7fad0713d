use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use libc::{c_int, c_void, epoll_event, pollfd};

use super::result::{check, is_unavailable};

static NO_EPOLL_PWAIT2: AtomicBool = AtomicBool::new(false);

pub(crate) fn poll(fd: BorrowedFd<'_>, events: i16, timeout: Option<Duration>) -> io::Result<()> {
    let mut interest = pollfd {
        fd: fd.as_raw_fd(),
        events,
        revents: 0,
    };
    let timeout = timeout.map(timespec);
    let timeout = timeout
        .as_ref()
        .map_or(std::ptr::null(), std::ptr::from_ref);

    // SAFETY: `interest` is one valid element, and `timeout` is null or outlives the call. A null
    // signal mask is allowed.
    check(unsafe { libc::ppoll(&raw mut interest, 1, timeout, std::ptr::null()) })?;
    Ok(())
}

fn timespec(duration: Duration) -> libc::timespec {
    libc::timespec {
        tv_sec: libc::time_t::try_from(duration.as_secs()).unwrap_or(libc::time_t::MAX),
        tv_nsec: duration.subsec_nanos().into(),
    }
}

pub(crate) fn epoll() -> io::Result<OwnedFd> {
    // SAFETY: the call only takes an integer.
    let fd = check(unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) })?;
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as c_int) })
}

pub(crate) fn watch(epoll: BorrowedFd<'_>, fd: BorrowedFd<'_>, token: u64) -> io::Result<()> {
    let event = epoll_event {
        events: libc::EPOLLIN as u32,
        u64: token,
    };
    add(epoll, fd, event)
}

fn add(epoll: BorrowedFd<'_>, fd: BorrowedFd<'_>, mut event: epoll_event) -> io::Result<()> {
    // SAFETY: the kernel copies `event` during the call.
    check(unsafe {
        libc::epoll_ctl(
            epoll.as_raw_fd(),
            libc::EPOLL_CTL_ADD,
            fd.as_raw_fd(),
            &raw mut event,
        )
    })?;
    Ok(())
}

pub(crate) fn unwatch(epoll: BorrowedFd<'_>, fd: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: `EPOLL_CTL_DEL` ignores the event pointer.
    check(unsafe {
        libc::epoll_ctl(
            epoll.as_raw_fd(),
            libc::EPOLL_CTL_DEL,
            fd.as_raw_fd(),
            std::ptr::null_mut(),
        )
    })?;
    Ok(())
}

/// Waits on `epoll` with a timeout finer than a millisecond, and returns the number of `events`
/// filled in.
pub(crate) fn wait(
    epoll: BorrowedFd<'_>,
    events: &mut [epoll_event],
    timeout: Option<Duration>,
) -> io::Result<usize> {
    let max = c_int::try_from(events.len()).unwrap_or(c_int::MAX);

    // On 32-bit targets, this call's timespec differs from libc's.
    let can_use_pwait2 =
        cfg!(target_pointer_width = "64") && !NO_EPOLL_PWAIT2.load(Ordering::Relaxed);
    if timeout != Some(Duration::ZERO) && can_use_pwait2 {
        let time = timeout.map(timespec);
        let time = time.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
        // SAFETY: `events` has at least `max` elements, and `time` is null or outlives the call. A
        // null signal mask is allowed.
        let result = unsafe {
            libc::syscall(
                libc::SYS_epoll_pwait2,
                epoll.as_raw_fd(),
                events.as_mut_ptr(),
                max,
                time,
                std::ptr::null::<c_void>(),
                0_usize,
            )
        };
        match check(result as c_int) {
            // Added in Linux 5.11.
            Err(error) if is_unavailable(&error) => {
                if !NO_EPOLL_PWAIT2.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        "epoll_pwait2 is unavailable, so slower calls are used; it needs Linux \
                         5.11, and must be allowed by any seccomp profile"
                    );
                }
            }
            result => return result,
        }
    }

    // `epoll_wait` only takes milliseconds, so do the waiting in `ppoll`.
    if timeout != Some(Duration::ZERO) {
        poll(epoll, libc::POLLIN, timeout)?;
    }
    // SAFETY: `events` has at least `max` elements.
    check(unsafe { libc::epoll_wait(epoll.as_raw_fd(), events.as_mut_ptr(), max, 0) })
}

pub(crate) fn create_timer(epoll: BorrowedFd<'_>, token: u64) -> io::Result<OwnedFd> {
    // SAFETY: the call only takes integers.
    let fd = check(unsafe { libc::timerfd_create(libc::CLOCK_MONOTONIC, libc::TFD_CLOEXEC) })?;
    // SAFETY: the descriptor is new, so nothing else owns it.
    let timer = unsafe { OwnedFd::from_raw_fd(fd as c_int) };

    let event = epoll_event {
        events: (libc::EPOLLIN | libc::EPOLLET) as u32,
        u64: token,
    };
    add(epoll, timer.as_fd(), event)?;
    Ok(timer)
}

/// Re-arms `timer` to fire once.
///
/// `after` must not be zero.
pub(crate) fn set_timer(timer: BorrowedFd<'_>, after: Duration) -> io::Result<()> {
    let time = libc::itimerspec {
        it_interval: timespec(Duration::ZERO),
        it_value: timespec(after),
    };
    // SAFETY: the kernel only reads `time`, and the old value may be null.
    check(unsafe {
        libc::timerfd_settime(timer.as_raw_fd(), 0, &raw const time, std::ptr::null_mut())
    })?;
    Ok(())
}

pub(crate) fn eventfd() -> io::Result<File> {
    // SAFETY: the call only takes integers.
    let fd = unsafe { libc::eventfd(0, libc::EFD_NONBLOCK | libc::EFD_CLOEXEC) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, so nothing else owns it.
    Ok(File::from(unsafe { OwnedFd::from_raw_fd(fd) }))
}
