//! Signals to a node or a network role.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::output::Failure;

/// The signals that ask a process to stop. A signal that arrives between `listen` and `forward` is
/// kept, so the process can be stopped while it starts.
#[derive(Debug)]
pub struct StopSignals(Signals);

impl StopSignals {
    /// Installs the handlers for the signals that ask this process to stop.
    pub fn listen() -> Result<Self, Failure> {
        Signals::new([SIGINT, SIGTERM, SIGHUP])
            .map(Self)
            .map_err(cannot)
    }

    /// Takes the signals that have arrived so far. Returns whether one asks the process to stop.
    pub fn take_pending(&mut self) -> bool {
        self.0.pending().any(|signal| signal != SIGHUP)
    }

    /// Returns a flag that is set when a signal asks the process to stop.
    pub(crate) fn into_flag(self) -> Result<Arc<AtomicBool>, Failure> {
        let flag = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&flag);
        self.forward(move || shared.store(true, Ordering::Relaxed))?;
        Ok(flag)
    }

    /// Calls `stop` for each signal that asks the process to stop.
    ///
    /// SIGHUP does not stop the process. It arrives when the terminal is closed in which the
    /// process was started, and some tools send it after they have rotated log files.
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
            .map(|_| ())
            .map_err(cannot)
    }
}

fn cannot(error: io::Error) -> Failure {
    Failure::new(format!("cannot handle signals: {error}"))
}

/// Whether this process was started with a signal ignored, as by `nohup`.
pub fn is_ignored(signal: libc::c_int) -> bool {
    // SAFETY: an all-zero `sigaction` is valid, and the kernel only writes the current action to
    // it.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}
