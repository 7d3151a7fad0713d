//! Tells systemd that a node has started, and that it does not hang.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use hovercraft_runtime::node::Pulse;
use sd_notify::NotifyState;

use crate::output::Failure;

/// Feeds the watchdog until it is dropped. Without systemd it does nothing.
pub(crate) struct Watchdog {
    _stop: Sender<()>,
}

impl Watchdog {
    /// Reports the start to systemd, and begins to feed its watchdog.
    ///
    /// The report does not wait for a leader. Otherwise the first node of a cluster could never
    /// start. For the same reason the watchdog ignores the other nodes: a restart does not cure a
    /// lost majority.
    pub(crate) fn start(mut pulse: Pulse) -> Result<Self, Failure> {
        if let Err(error) = sd_notify::notify(false, &[NotifyState::Ready]) {
            tracing::warn!(%error, "cannot notify systemd; check NOTIFY_SOCKET, and that the unit permits AF_UNIX");
        }
        let ((stop, stopped), mut timeout_us) = (mpsc::channel(), 0);
        if sd_notify::watchdog_enabled(false, &mut timeout_us) {
            let feed = move || {
                while stopped.recv_timeout(Duration::from_micros(timeout_us / 4)) == Err(RecvTimeoutError::Timeout) {
                    if pulse.has_beaten() {
                        _ = sd_notify::notify(false, &[NotifyState::Watchdog]);
                    }
                }
            };
            let thread = std::thread::Builder::new().name("watchdog".to_owned()).spawn(feed);
            thread.map_err(|error| Failure::new(format!("cannot start the thread for the watchdog: {error}")))?;
        }
        Ok(Self { _stop: stop })
    }
}
