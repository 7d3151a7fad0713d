//! Signal handling for nodes and network roles.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_shutdown;
use signal_hook::iterator::Signals;

use crate::output::Failure;

/// Catches the signals that ask a process to stop.
///
/// Signals that arrive between `listen` and `forward` are queued, so a process can be stopped while
/// it's still starting.
#[derive(Debug)]
pub struct StopSignals {
    signals: Signals,
    exits_immediately: Arc<AtomicBool>,
}

impl StopSignals {
    /// Installs the signal handlers.
    pub fn listen() -> Result<Self, Failure> {
        let signals = Signals::new([SIGINT, SIGTERM, SIGHUP]).map_err(signal_failure)?;
        let exits_immediately = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            register_conditional_shutdown(signal, 0, Arc::clone(&exits_immediately))
                .map_err(signal_failure)?;
        }
        Ok(Self {
            signals,
            exits_immediately,
        })
    }

    /// Calls `wait`, and exits with code 0 if the process is asked to stop before that returns.
    ///
    /// This is for a server that waits for DNS at startup, when it has nothing to clean up. Its
    /// supervisor would take another code for a crash. We can't leave it to the signal's default
    /// action either, because the first process of a container has none.
    pub(crate) fn exit_during<T>(&mut self, wait: impl FnOnce() -> T) -> T {
        self.exits_immediately.store(true, Ordering::SeqCst);
        if self.take_pending() {
            std::process::exit(0);
        }
        let result = wait();
        self.exits_immediately.store(false, Ordering::SeqCst);
        result
    }

    /// Drains pending signals, and returns whether any asks the process to stop.
    pub fn take_pending(&mut self) -> bool {
        self.signals.pending().any(|signal| signal != SIGHUP)
    }

    pub(crate) fn into_flag(self) -> Result<Arc<AtomicBool>, Failure> {
        let flag = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&flag);
        self.forward(move || shared.store(true, Ordering::Relaxed))?;
        Ok(flag)
    }

    /// Calls `stop` for each SIGINT or SIGTERM.
    ///
    /// SIGHUP is ignored, because it's also sent when the terminal closes and by some log rotation
    /// tools.
    pub fn forward(mut self, stop: impl Fn() + Send + 'static) -> Result<(), Failure> {
        let forward = move || {
            for signal in self.signals.forever() {
                if signal == SIGHUP {
                    tracing::info!("ignoring SIGHUP; send SIGTERM to stop this process");
                    continue;
                }
                tracing::info!(signal, "stopping");
                stop();
            }
        };
        std::thread::Builder::new()
            .name("signals".to_owned())
            .spawn(forward)
            .map_err(signal_failure)?;
        Ok(())
    }
}

fn signal_failure(error: io::Error) -> Failure {
    Failure::new(format!("cannot handle signals: {error}"))
}

/// Whether this process was started with `signal` ignored, for example by `nohup`.
pub fn is_ignored(signal: libc::c_int) -> bool {
    // SAFETY: an all-zero `sigaction` is valid, and the kernel only writes the current action to
    // it.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}
