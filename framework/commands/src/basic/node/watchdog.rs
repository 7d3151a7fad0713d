//! Tells systemd that a node is ready, and that it does not hang.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use hovercraft_runtime::node::Pulse;
use sd_notify::NotifyState;

use crate::output::Failure;

/// Interval at which a starting node is checked.
const START_PACE: Duration = Duration::from_millis(50);
/// Time that systemd gives a starting node after each sign of life, in microseconds.
const START_EXTENSION_US: u32 = 30_000_000;

/// Sends readiness and watchdog notifications to systemd until this value is dropped. Does nothing
/// if the process does not run under systemd.
pub(super) struct Watchdog {
    _stop: Sender<()>,
}

impl Watchdog {
    /// Starts reporting the node's readiness and liveness to systemd. The unit counts as started
    /// once the node is ready, meaning that it may vote and has the committed data. `systemctl
    /// restart` waits until then.
    ///
    /// While the node waits for other nodes or for `cluster init`, neither systemd's start timeout
    /// nor its watchdog kills it. A restart would not help.
    pub(super) fn start(pulse: Pulse) -> Result<Self, Failure> {
        Self::spawn(move |stopped| report(pulse, stopped))
    }

    /// Starts a thread that keeps telling systemd that the process is alive. It is used while a
    /// node restarts to repair damaged data, or because data has appeared in its directory.
    pub(super) fn waiting() -> Result<Self, Failure> {
        Self::spawn(|stopped| {
            while stopped.recv_timeout(START_PACE) == Err(RecvTimeoutError::Timeout) {
                extend_start();
            }
        })
    }

    fn spawn(report: impl FnOnce(&Receiver<()>) + Send + 'static) -> Result<Self, Failure> {
        let (stop, stopped) = mpsc::channel();
        if std::env::var_os("NOTIFY_SOCKET").is_some() {
            let thread = std::thread::Builder::new().name("watchdog".to_owned()).spawn(move || report(&stopped));
            thread.map_err(|error| Failure::new(format!("cannot start the thread for the watchdog: {error}")))?;
        }
        Ok(Self { _stop: stop })
    }
}

fn extend_start() {
    _ = sd_notify::notify(false, &[NotifyState::ExtendTimeoutUsec(START_EXTENSION_US)]);
    _ = sd_notify::notify(false, &[NotifyState::Watchdog]);
}

fn report(mut pulse: Pulse, stopped: &Receiver<()>) {
    if let Err(error) = sd_notify::notify(
        false,
        &[NotifyState::Status("not ready yet; `hovercraft status` says what the node waits for")],
    ) {
        tracing::warn!(%error, "cannot notify systemd; check NOTIFY_SOCKET, and that the unit permits AF_UNIX");
    }
    let mut timeout_us = 0;
    let pace = sd_notify::watchdog_enabled(false, &mut timeout_us).then(|| Duration::from_micros(timeout_us / 4));
    let has_passed = |time| stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
    while !pulse.is_ready() {
        if !has_passed(pace.map_or(START_PACE, |pace| pace.min(START_PACE))) {
            return;
        }
        if pulse.has_beaten() {
            extend_start();
        }
    }
    _ = sd_notify::notify(false, &[NotifyState::Status("")]);
    _ = sd_notify::notify(false, &[NotifyState::Ready]);
    while pace.is_some_and(has_passed) {
        if pulse.has_beaten() {
            _ = sd_notify::notify(false, &[NotifyState::Watchdog]);
        }
    }
}
