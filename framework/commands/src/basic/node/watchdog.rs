use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use hovercraft_control::node::Supervisor;
use sd_notify::NotifyState;

use crate::output::Failure;

const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often to check a ready node for a restart, if the unit has no watchdog.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// How much each sign of life extends systemd's start timeout.
const START_EXTENSION_US: u32 = 30_000_000;

/// Notifies systemd until dropped. A no-op outside systemd.
pub(super) struct Watchdog {
    _stop: Sender<()>,
}

impl Watchdog {
    /// Starts notifying systemd. The unit counts as started once the node can vote and has the
    /// committed data.
    ///
    /// systemd's timeouts are held off while the node waits for its peers or `cluster init`, or
    /// restarts to repair its data, because killing it wouldn't help.
    pub(super) fn start(node: Supervisor) -> Result<Self, Failure> {
        let (stop, stopped) = mpsc::channel();
        if std::env::var_os("NOTIFY_SOCKET").is_some() {
            let thread = std::thread::Builder::new()
                .name("watchdog".to_owned())
                .spawn(move || notify_until_stopped(&node, &stopped));
            thread.map_err(|error| {
                Failure::new(format!("cannot start the watchdog thread: {error}"))
            })?;
        }
        Ok(Self { _stop: stop })
    }
}

/// Starts over whenever the node restarts, until `stopped` closes.
fn notify_until_stopped(node: &Supervisor, stopped: &Receiver<()>) {
    const PINGS_PER_TIMEOUT: u32 = 4;

    let watchdog_interval =
        sd_notify::watchdog_enabled().map(|timeout| timeout / PINGS_PER_TIMEOUT);
    let startup_interval = watchdog_interval.map_or(STARTUP_POLL_INTERVAL, |interval| {
        interval.min(STARTUP_POLL_INTERVAL)
    });
    let wait_for_stop = |time| stopped.recv_timeout(time) != Err(RecvTimeoutError::Timeout);
    let notify = |state: NotifyState<'_>| sd_notify::notify(&[state]);

    loop {
        let status = NotifyState::Status(
            "not ready yet; `hovercraft status` shows what the node is waiting for",
        );
        if let Err(error) = notify(status) {
            tracing::warn!(
                %error,
                "cannot notify systemd; check NOTIFY_SOCKET, and that the unit permits AF_UNIX"
            );
        }

        while !node.is_ready() {
            if wait_for_stop(startup_interval) {
                return;
            }
            if node.stalled_for().is_zero() {
                _ = notify(NotifyState::ExtendTimeoutUsec(START_EXTENSION_US));
                _ = notify(NotifyState::Watchdog);
            }
        }

        _ = notify(NotifyState::Status(""));
        _ = notify(NotifyState::Ready);

        let restarts = node.restarts();
        while node.restarts() == restarts {
            if wait_for_stop(watchdog_interval.unwrap_or(IDLE_INTERVAL)) {
                return;
            }
            if watchdog_interval.is_some() && node.stalled_for().is_zero() {
                _ = notify(NotifyState::Watchdog);
            }
        }
    }
}
