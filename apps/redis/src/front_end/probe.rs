//! [`Probe`]: the front end's own `INFO` command to the Redis servers.

use std::time::Duration;

use r2p2::Instant;

use crate::request::{Job, Mode, Part};
use crate::resp::{Command, Pipeline, read};

/// The id that the probe has in place of a connection's.
pub(super) const PROBE: u64 = 0;
/// Interval at which a front end with a memory limit asks a server for its memory.
const INTERVAL: Duration = Duration::from_millis(50);
/// Time after a failed probe at which the next one is sent.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Learns the version of the servers once, and compares their memory with the limit periodically.
#[derive(Debug)]
pub(super) struct Probe {
    /// Bytes of a server's memory above which commands that add data are refused.
    memory_max: Option<u64>,
    version: Option<String>,
    /// The error for new connections while all attempts to learn the version have failed.
    refusal: Option<String>,
    is_out_of_memory: bool,
    due: Instant,
}

impl Probe {
    pub(super) fn new(memory_max: Option<u64>) -> Self {
        Self { memory_max, version: None, refusal: None, is_out_of_memory: false, due: Instant::ZERO }
    }

    /// When [`ask`](Self::ask) returns the next command.
    pub(super) fn due(&self) -> Instant {
        self.due
    }

    /// Returns the command to send, if it is due. No other is due until it is answered.
    pub(super) fn ask(&mut self, now: Instant) -> Option<Part> {
        (now >= self.due).then(|| {
            self.due = Instant::FAR_FUTURE;
            let job = Job::Commands(Pipeline::One(Command::of(&[b"info", b"server", b"memory"])));
            Part { connection: PROBE, mode: Mode::default(), job, output_len: 0 }
        })
    }

    /// Takes the reply to the command of [`ask`](Self::ask), which may be an error.
    pub(super) fn answered(&mut self, info: &[u8], now: Instant) {
        let Some(version) = read::field(info, "redis_version") else {
            tracing::warn!(reply = %info.trim_ascii().escape_ascii(), "no Redis server has answered; asking again");
            self.due = now + RETRY_AFTER;
            let why = String::from_utf8_lossy(info.trim_ascii()).replace("-ERR not executed: ", "");
            self.refusal =
                self.version.is_none().then(|| format!("LOADING this front end has not reached its cluster: {why}"));
            return;
        };
        (self.version, self.refusal) = (Some(version.to_owned()), None);
        if let Some(limit) = self.memory_max {
            self.is_out_of_memory = read::field(info, "used_memory").and_then(|used| used.parse().ok()) > Some(limit);
            self.due = now + INTERVAL;
        }
    }

    /// Whether the first probe has ended, so that new connections can be served or refused.
    pub(super) fn has_result(&self) -> bool {
        self.version.is_some() || self.refusal.is_some()
    }

    /// The version of the servers, once one has answered.
    pub(super) fn version(&self) -> Option<&str> {
        self.version.as_deref()
    }

    /// The error for new connections, if no server has ever answered.
    pub(super) fn refusal(&self) -> Option<&str> {
        self.refusal.as_deref()
    }

    pub(super) fn memory_max(&self) -> Option<u64> {
        self.memory_max
    }

    /// Whether the server that answered last used more memory than the limit.
    pub(super) fn is_out_of_memory(&self) -> bool {
        self.is_out_of_memory
    }

    /// Panics if the probe refuses clients or commands without a reason.
    pub(super) fn check(&self) {
        assert!(self.version.is_none() || self.refusal.is_none());
        assert!(self.memory_max.is_some() || !self.is_out_of_memory);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant::ZERO;
    const ERROR: &[u8] = b"-ERR not executed: no node answers\r\n";

    fn answer(probe: &mut Probe, now: Instant, info: &[u8]) {
        assert!(probe.ask(now).is_some() && probe.ask(now).is_none());
        probe.answered(info, now);
        probe.check();
    }

    #[test]
    fn clients_are_refused_until_a_server_has_answered() {
        let mut probe = Probe::new(None);
        assert!(!probe.has_result());
        answer(&mut probe, START, ERROR);
        assert_eq!(probe.refusal(), Some("LOADING this front end has not reached its cluster: no node answers"));
        answer(&mut probe, START + RETRY_AFTER, b"redis_version:7.0.1\r\nused_memory:5\r\n");
        assert_eq!((probe.version(), probe.refusal(), probe.due()), (Some("7.0.1"), None, Instant::FAR_FUTURE));
    }

    #[test]
    fn memory_above_the_limit_is_noticed_and_a_later_error_refuses_no_client() {
        let mut probe = Probe::new(Some(100));
        for (round, used, is_above) in [(0, 100, false), (1, 101, true), (2, 7, false)] {
            let info = format!("redis_version:7\r\nused_memory:{used}\r\n");
            answer(&mut probe, START + round * INTERVAL, info.as_bytes());
            assert_eq!(probe.is_out_of_memory(), is_above);
        }
        answer(&mut probe, START + 3 * INTERVAL, ERROR);
        assert_eq!(probe.refusal(), None);
    }
}
