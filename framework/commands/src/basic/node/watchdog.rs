//! Tells systemd that a node is ready, and that it does not hang.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use hovercraft_control::node::Supervisor;
use sd_notify::NotifyState;

use crate::output::Failure;

/// Interval at which a starting node is checked.
const START_PACE: Duration = Duration::from_millis(50);
/// Interval at which a ready node is checked for a restart, if the unit has no watchdog.
const IDLE_PACE: Duration = Duration::from_secs(5);
/// Time that systemd gives a starting node after each sign of life, in microseconds.
const START_EXTENSION_US: u32 = 30_000_000;

/// Sends readiness and watchdog notifications to systemd until this value is dropped. Does nothing
/// if the process does not run under systemd.
pub(super) struct Watchdog {
    _stop: Sender<()>,
}

impl Watchdog {
    /// Starts reporting the node's readiness and liveness to systemd. The unit counts as started
    /// once the node is ready, meaning that it may vote and has the committed data.
    /// `systemctl restart` waits until then.
    ///
    /// While the node waits for other nodes or for `cluster init`, or restarts to repair its data,
    /// neither systemd's start timeout nor its watchdog kills it. A new process would not help.
    pub(super) fn start(node: Supervisor) -> Result<Self, Failure> {
        let (stop, stopped) = mpsc::channel();
        if std::env::var_os("NOTIFY_SOCKET").is_some() {
            let thread = std::thread::Builder::new()
                .name("watchdog".to_owned())
                .spawn(move || report(&node, &stopped));
            thread.map_err(|error| {
                Failure::new(format!("cannot start the thread for the watchdog: {error}"))
            })?;
        }
        Ok(Self { _stop: stop })
    }
}

fn report(node: &Supervisor, stopped: &Receiver<()>) {
    let mut timeout_us = 0;
    let pace = sd_notify::watchdog_enabled(false, &mut timeout_us)
        .then(|| Duration::from_micros(timeout_us / 4));
    let has_passed = |time| stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
    loop {
        let status =
            NotifyState::Status("not ready yet; `hovercraft status` says what the node waits for");
        if let Err(error) = sd_notify::notify(false, &[status]) {
            tracing::warn!(%error, "cannot notify systemd; check NOTIFY_SOCKET, and that the unit permits AF_UNIX");
        }
        while !node.is_ready() {
            if !has_passed(pace.map_or(START_PACE, |pace| pace.min(START_PACE))) {
                return;
            }
            if node.stalled_for().is_zero() {
                _ = sd_notify::notify(false, &[NotifyState::ExtendTimeoutUsec(START_EXTENSION_US)]);
                _ = sd_notify::notify(false, &[NotifyState::Watchdog]);
            }
        }

        _ = sd_notify::notify(false, &[NotifyState::Status("")]);
        _ = sd_notify::notify(false, &[NotifyState::Ready]);
        let restarts = node.restarts();
        while node.restarts() == restarts {
            if !has_passed(pace.unwrap_or(IDLE_PACE)) {
                return;
            }
            if pace.is_some() && node.stalled_for().is_zero() {
                _ = sd_notify::notify(false, &[NotifyState::Watchdog]);
            }
        }
    }
}
