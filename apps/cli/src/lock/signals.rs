//! Signal handling for `hovercraft lock` and its keeper.

use std::io;
use std::sync::mpsc::{self, Receiver};

use hovercraft_commands::command::is_ignored;
use libc::c_int;
use r2p2_udp::Waker;
use signal_hook::consts::{FORBIDDEN, SIGCHLD, SIGTSTP};
use signal_hook::iterator::Signals;

const SIGNAL_MAX: c_int = 64;

/// Signals that neither terminate this process nor need forwarding.
pub(super) const HARMLESS: [c_int; 4] = [SIGCHLD, libc::SIGCONT, libc::SIGURG, libc::SIGWINCH];

/// Hardware faults, which we don't catch because a handler must not return after a real one.
const FAULT_SIGNALS: [c_int; 4] = [libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV];

/// Ignores [`FAULT_SIGNALS`] sent with `kill`; on Linux, a real fault still terminates this
/// process. Call this after starting the command, which would otherwise inherit the disposition.
pub(super) fn ignore_sent_faults() {
    if !cfg!(target_os = "linux") {
        return;
    }
    for signal in FAULT_SIGNALS {
        // SAFETY: no code runs when an ignored signal arrives.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

/// Spawns a thread that forwards signals to the returned channel and wakes the client. Job control
/// signals are ignored from here on.
pub(super) fn receive(waker: Waker) -> io::Result<Receiver<c_int>> {
    // A stopped command would silently keep the lock, and a stopped holder couldn't renew it.
    for signal in [SIGTSTP, libc::SIGTTIN, libc::SIGTTOU] {
        // SAFETY: no code runs when an ignored signal arrives. The command inherits that.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }

    let mut signals = catch()?;
    let (sender, received) = mpsc::channel();
    let forward = move || {
        for signal in signals.forever() {
            if sender.send(signal).is_err() {
                return;
            }
            waker.wake();
        }
    };
    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(forward)?;
    Ok(received)
}

/// Catches every signal that can be caught, apart from faults.
pub(super) fn catch() -> io::Result<Signals> {
    // Leave ignored signals alone, so that the command inherits them, as under `nohup`.
    let signals = Signals::new([SIGCHLD])?;
    let should_catch = |signal: &c_int| {
        !FAULT_SIGNALS.contains(signal) && !FORBIDDEN.contains(signal) && !is_ignored(*signal)
    };
    for signal in (1..=SIGNAL_MAX).filter(should_catch) {
        // Fails for numbers that don't exist or that libc reserves.
        _ = signals.add_signal(signal);
    }
    Ok(signals)
}
