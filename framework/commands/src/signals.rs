//! Signal handling for nodes and network roles.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::output::Failure;

/// Catches the signals that ask a process to stop.
///
/// Signals that arrive between `listen` and `forward` are queued, so a process can be stopped while
/// it's still starting.
#[derive(Debug)]
pub struct StopSignals(Signals);

impl StopSignals {
    /// Installs the signal handlers.
    pub fn listen() -> Result<Self, Failure> {
        Signals::new([SIGINT, SIGTERM, SIGHUP])
            .map(Self)
            .map_err(signal_failure)
    }

    /// Drains pending signals, and returns whether any asks the process to stop.
    pub fn take_pending(&mut self) -> bool {
        self.0.pending().any(|signal| signal != SIGHUP)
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
            for signal in self.0.forever() {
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
