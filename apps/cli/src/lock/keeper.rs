//! The process between `hovercraft lock` and its command, which ends the command's processes when
//! `lock` can't, because it was killed or stopped.
//!
//! The keeper is the command's parent and adopts its orphans, so it finds them all, whichever
//! process group or session they have moved to. It talks to `lock` over a socket:
//!
//! - `lock` sends the keeper's deadline first, and after each renewal, as nanoseconds of
//!   [`uptime_nanos`].
//! - The keeper sends 0 or the `errno` of starting the command, and later its wait status.

use std::ffi::OsString;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, parent_id};
use std::process::Command;
use std::time::Duration;

use hovercraft_platform::child::{self, Tether};
use hovercraft_platform::machine::uptime_nanos;
use hovercraft_platform::process::descendants;
use libc::pid_t;

use super::signals;

/// A socket's timeout doesn't count suspended time, so the keeper checks the clock this often.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the command line that runs `argv` under a keeper, which inherits `socket`.
pub(super) fn command(argv: &[OsString], socket: &UnixStream) -> Command {
    let fd = socket.as_raw_fd();
    // The keeper isn't called `hovercraft`, so it survives a `killall -9 hovercraft`.
    let mut command = child::current_exe_command();
    command.args(["lock", "--keeper", &fd.to_string(), "--"]);
    command.args(argv);
    // SAFETY: `fcntl` is async-signal-safe.
    unsafe { command.pre_exec(move || set_descriptor_flags(fd, 0)) };
    command
}

/// Runs the command, and returns once all of its processes have exited.
pub(super) fn run(fd: RawFd, argv: &[OsString]) -> io::Result<()> {
    set_descriptor_flags(fd, libc::FD_CLOEXEC)?;
    // SAFETY: the descriptor is open, and `command` has passed it on for us alone.
    let mut socket = unsafe { UnixStream::from_raw_fd(fd) };
    let holder = parent_id() as pid_t;
    // Signals are for `lock` to handle. Unlike ignoring them, this isn't passed on to the command.
    let _signals = signals::catch()?;

    let started = start(&socket, argv);
    let errno = match &started {
        Ok(_) => 0,
        Err(error) => error.raw_os_error().unwrap_or(libc::EINVAL),
    };
    // If `lock` is gone, the other thread deals with that.
    _ = socket.write_all(&errno.to_ne_bytes());
    let Ok((command, _tether)) = started else {
        return Ok(());
    };

    loop {
        let mut status = 0;
        // SAFETY: the kernel writes only to `status`.
        let pid = unsafe { libc::waitpid(-1, &raw mut status, 0) };
        if pid == command {
            _ = socket.write_all(&status.to_ne_bytes());
        } else if pid < 0 && io::Error::last_os_error().kind() != ErrorKind::Interrupted {
            return Ok(());
        }
        // SAFETY: `kill` takes no pointers, and this signal is harmless even if the pid was reused.
        unsafe { libc::kill(holder, libc::SIGCHLD) };
    }
}

/// Starts the command, and the thread that kills its processes once the lock is gone.
fn start(socket: &UnixStream, argv: &[OsString]) -> io::Result<(pid_t, Tether)> {
    child::adopt_orphans()?;
    let mut socket = socket.try_clone()?;
    let deadline = receive_deadline(&mut socket)?;
    if uptime_nanos() >= deadline {
        return Err(io::Error::from_raw_os_error(libc::ETIMEDOUT));
    }
    std::thread::Builder::new().spawn(move || {
        _ = wait_until_lock_is_gone(socket, deadline);
        kill_descendants();
    })?;

    let (command, tether) = child::spawn(Command::new(&argv[0]).args(&argv[1..]))?;
    // The command stays in the process group of `lock`, so it can use the terminal. We leave, so
    // that a `kill -9` of that group doesn't include us.
    // SAFETY: the call has no arguments. It can't fail, because we don't lead a process group.
    unsafe { libc::setsid() };
    signals::ignore_sent_faults();
    Ok((command.id() as pid_t, tether))
}

/// Returns at the last deadline that `lock` has sent, or with an error once `lock` has exited.
fn wait_until_lock_is_gone(mut socket: UnixStream, mut deadline: u64) -> io::Result<()> {
    loop {
        // Read the clock first, so that a renewal that is already queued counts.
        let left = Duration::from_nanos(deadline.saturating_sub(uptime_nanos()));
        socket.set_read_timeout(Some(left.clamp(Duration::from_micros(1), CHECK_INTERVAL)))?;
        match receive_deadline(&mut socket) {
            Ok(next) => deadline = next,
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
            Err(_) if left.is_zero() => return Ok(()),
            Err(_) => {}
        }
    }
}

fn receive_deadline(socket: &mut UnixStream) -> io::Result<u64> {
    let mut message = [0; 8];
    socket.read_exact(&mut message)?;
    Ok(u64::from_ne_bytes(message))
}

/// Repeats until the main thread has no children left and exits, because a process may have forked
/// just before it was killed.
fn kill_descendants() -> ! {
    let mut pause = Duration::from_millis(1);
    loop {
        for pid in descendants() {
            // SAFETY: `kill` takes no pointers. The kernel doesn't reuse a pid this quickly.
            unsafe { libc::kill(pid as pid_t, libc::SIGKILL) };
        }
        #[expect(
            clippy::disallowed_methods,
            reason = "a new descendant causes no event"
        )]
        std::thread::sleep(pause);
        // Slow down, because we may not have permission to kill some.
        pause = (2 * pause).min(Duration::from_secs(1));
    }
}

fn set_descriptor_flags(fd: RawFd, flags: libc::c_int) -> io::Result<()> {
    // SAFETY: the call only takes integers.
    match unsafe { libc::fcntl(fd, libc::F_SETFD, flags) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
