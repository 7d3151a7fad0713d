//! Waiting for file descriptors.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use libc::{c_int, c_void, epoll_event, pollfd};

use super::result::{check, is_refusal};

/// Whether the system has refused `epoll_pwait2`. Once this is set, waits no longer try that system
/// call.
static LACKS_EPOLL_PWAIT2: AtomicBool = AtomicBool::new(false);

/// Waits until `fd` has one of `events`, for at most `timeout`.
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
    // SAFETY: `interest` is a single valid element. `timeout` is null or points to a value that
    // lives until the end of this function. A null signal mask leaves the mask unchanged.
    check(unsafe { libc::ppoll(&raw mut interest, 1, timeout, std::ptr::null()) })?;
    Ok(())
}

fn timespec(duration: Duration) -> libc::timespec {
    libc::timespec {
        tv_sec: libc::time_t::try_from(duration.as_secs()).unwrap_or(libc::time_t::MAX),
        tv_nsec: duration.subsec_nanos().into(),
    }
}

/// Creates an epoll instance.
pub(crate) fn epoll() -> io::Result<OwnedFd> {
    // SAFETY: the call takes only an integer.
    let fd = check(unsafe { libc::epoll_create1(libc::EPOLL_CLOEXEC) })?;
    // SAFETY: the kernel has just created this descriptor, and it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as c_int) })
}

/// Makes `epoll` report `fd` under `number` whenever it is readable.
pub(crate) fn watch(epoll: BorrowedFd<'_>, fd: BorrowedFd<'_>, number: u64) -> io::Result<()> {
    add(
        epoll,
        fd,
        epoll_event {
            events: libc::EPOLLIN as u32,
            u64: number,
        },
    )
}

fn add(epoll: BorrowedFd<'_>, fd: BorrowedFd<'_>, mut event: epoll_event) -> io::Result<()> {
    // SAFETY: the kernel reads the event and keeps no pointer to it.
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

/// Makes `epoll` stop reporting `fd`.
pub(crate) fn unwatch(epoll: BorrowedFd<'_>, fd: BorrowedFd<'_>) -> io::Result<()> {
    // SAFETY: the kernel reads no event when it removes a descriptor.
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

/// Waits until `epoll` reports an event, for at most `timeout`. Returns the number of events
/// written to `events`.
pub(crate) fn wait(
    epoll: BorrowedFd<'_>,
    events: &mut [epoll_event],
    timeout: Option<Duration>,
) -> io::Result<usize> {
    let max = c_int::try_from(events.len()).unwrap_or(c_int::MAX);
    // On 32-bit targets the kernel's timespec for this call differs from the C library's.
    let is_usable =
        cfg!(target_pointer_width = "64") && !LACKS_EPOLL_PWAIT2.load(Ordering::Relaxed);
    if timeout != Some(Duration::ZERO) && is_usable {
        let time = timeout.map(timespec);
        let time = time.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
        // SAFETY: `events` has at least `max` elements and is mutably borrowed. `time` is null or
        // points to a value that lives until the end of this block. A null signal mask leaves the
        // mask unchanged.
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
            // Linux before 5.11 lacks the call.
            Err(error) if is_refusal(&error) => {
                if !LACKS_EPOLL_PWAIT2.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        "this system does not permit the call epoll_pwait2, so slower ones are \
                         used; permit it in the profile of the sandbox (seccomp)"
                    );
                }
            }
            known => return known,
        }
    }
    if timeout != Some(Duration::ZERO) {
        poll(epoll, libc::POLLIN, timeout)?;
    }
    // SAFETY: `events` has at least `max` elements and is mutably borrowed.
    check(unsafe { libc::epoll_wait(epoll.as_raw_fd(), events.as_mut_ptr(), max, 0) })
}

/// Creates a timer that `epoll` reports under `number`, once for each expiry.
pub(crate) fn timer(epoll: BorrowedFd<'_>, number: u64) -> io::Result<OwnedFd> {
    // SAFETY: the call takes only two integers.
    let fd = check(unsafe { libc::timerfd_create(libc::CLOCK_MONOTONIC, libc::TFD_CLOEXEC) })?;
    // SAFETY: the kernel has just created this descriptor, and it has no other owner.
    let timer = unsafe { OwnedFd::from_raw_fd(fd as c_int) };
    add(
        epoll,
        timer.as_fd(),
        epoll_event {
            events: (libc::EPOLLIN | libc::EPOLLET) as u32,
            u64: number,
        },
    )?;
    Ok(timer)
}

/// Makes a timer expire once, when the duration `after` has passed. `after` must not be zero.
/// Replaces the previous setting.
pub(crate) fn set_timer(timer: BorrowedFd<'_>, after: Duration) -> io::Result<()> {
    let time = libc::itimerspec {
        it_interval: timespec(Duration::ZERO),
        it_value: timespec(after),
    };
    // SAFETY: the kernel only reads `time`. With a null pointer it does not return the previous
    // setting.
    check(unsafe {
        libc::timerfd_settime(timer.as_raw_fd(), 0, &raw const time, std::ptr::null_mut())
    })?;
    Ok(())
}

/// Creates an eventfd as a file. Writing eight bytes adds to its counter, and reading eight bytes
/// returns and resets it.
pub(crate) fn event_file() -> io::Result<File> {
    // SAFETY: the call takes only two integers.
    let fd = unsafe { libc::eventfd(0, libc::EFD_NONBLOCK | libc::EFD_CLOEXEC) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just created this descriptor, and it has no other owner.
    Ok(File::from(unsafe { OwnedFd::from_raw_fd(fd) }))
}
