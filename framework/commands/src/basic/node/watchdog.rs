//! Readiness and watchdog notifications for systemd.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use hovercraft_control::node::Supervisor;
use sd_notify::NotifyState;

use crate::output::Failure;

/// How often to poll a node that is starting.
const STARTUP_INTERVAL: Duration = Duration::from_millis(50);
/// How often to check a ready node for a restart, if the unit has no watchdog.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// How much each sign of life extends systemd's start timeout.
const START_EXTENSION_US: u32 = 30_000_000;

/// Notifies systemd until dropped. A no-op outside systemd.
pub(super) struct Watchdog {
    _stop: Sender<()>,
}

impl Watchdog {
    /// Starts reporting. The unit counts as started, and `systemctl restart` returns, once the node
    /// can vote and has the committed data.
    ///
    /// systemd's timeouts are held off while the node waits for its peers or `cluster init`, or
    /// restarts to repair its data, because killing it wouldn't help.
    pub(super) fn start(node: Supervisor) -> Result<Self, Failure> {
        let (stop, stopped) = mpsc::channel();
        if std::env::var_os("NOTIFY_SOCKET").is_some() {
            let thread = std::thread::Builder::new()
                .name("watchdog".to_owned())
                .spawn(move || report(&node, &stopped));
            thread.map_err(|error| {
                Failure::new(format!("cannot start the watchdog thread: {error}"))
            })?;
        }
        Ok(Self { _stop: stop })
    }
}

fn report(node: &Supervisor, stopped: &Receiver<()>) {
    let mut timeout_us = 0;
    let watchdog_interval = if sd_notify::watchdog_enabled(false, &mut timeout_us) {
        Some(Duration::from_micros(timeout_us / 4))
    } else {
        None
    };
    let startup_interval =
        watchdog_interval.map_or(STARTUP_INTERVAL, |interval| interval.min(STARTUP_INTERVAL));
    let stops_within = |time| stopped.recv_timeout(time) != Err(RecvTimeoutError::Timeout);

    loop {
        let status = NotifyState::Status(
            "not ready yet; `hovercraft status` shows what the node is waiting for",
        );
        if let Err(error) = sd_notify::notify(false, &[status]) {
            tracing::warn!(
                %error,
                "cannot notify systemd; check NOTIFY_SOCKET, and that the unit permits AF_UNIX"
            );
        }

        while !node.is_ready() {
            if stops_within(startup_interval) {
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
            if stops_within(watchdog_interval.unwrap_or(IDLE_INTERVAL)) {
                return;
            }
            if watchdog_interval.is_some() && node.stalled_for().is_zero() {
                _ = sd_notify::notify(false, &[NotifyState::Watchdog]);
            }
        }
    }
}
