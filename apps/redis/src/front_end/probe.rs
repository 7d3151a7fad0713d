//! [`Probe`]: polls the state of the service for the front end, and reports the front end's
//! statistics.
//!
//! The probe works in rounds. A round reads `INFO` from one Redis server, which also brings the
//! [`Status`] of the service and shows whether a majority is reachable. If anything has changed,
//! the round ends with a [`Report`]. The reply to the report has the service's counters and the
//! list of other front ends.
//!
//! A client's `INFO` waits for a whole round. So its counters include all commands that this front
//! end has answered before, and are never lower than the values that any front end has shown.

use std::time::Duration;

use hovercraft::Instant;

use super::info;
use super::sentinel::Sentinel;
use super::tally::Tally;
use crate::counters::{Counts, Report};
use crate::notice::Status;
use crate::request::{Job, Mode, OWN, Part};
use crate::resp::{Command, Pipeline, read, write};

/// Default time between two rounds of the probe. Each round reads `INFO` from one Redis server.
const INTERVAL: Duration = Duration::from_millis(500);
/// Shorter interval at which this front end (a proxy for Redis clients) polls the state of the
/// replicated service. It applies if a memory limit is set, or if the other proxies need an update.
const INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Minimum time between two reports of this Redis proxy's statistics to the replicated service. It
/// does not apply while a client's `INFO` is waiting, or while the list of proxies is out of date.
const REPORT_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Reading,
    /// The Redis server's reply to `INFO` has arrived. The front end may end this polling round by
    /// sending this statistics report to the cluster.
    Read(Box<Report>),
    Reporting,
}

#[derive(Debug, Default)]
pub(super) struct Probe {
    /// The operator's limit on a Redis server's memory, in bytes. A client can only set a lower
    /// limit.
    memory_max: Option<u64>,
    phase: Phase,
    due: Instant,
    /// Time at which the front end's last poll of the service's state has ended.
    ended: Instant,
    /// When this front end last reported its statistics to the service; `None` before the first
    /// report.
    reported: Option<Instant>,
    /// Clients' `INFO` commands, which are held until this proxy has polled the replicated
    /// service's status. Each is paired with the index of the Redis user who sent it. List 0 waits
    /// for the next poll, list 1 waits for the poll in progress, and list 2 is ready to proceed.
    askers: [Vec<(usize, Part)>; 3],
    has_result: bool,
    version: Option<String>,
    /// The error with which Redis commands are answered while the cluster is unreachable.
    refusal: Option<String>,
    used_memory: u64,
    status: Status,
    /// Number that identifies the node whose Redis server answered the probe's current `INFO`.
    node: u64,
    totals: Counts,
    /// State for the command rate: (time of the last sample, total commands at that time, commands
    /// per second since the sample before).
    rate: (Instant, u64, u64),
}

impl Probe {
    pub(super) fn new(memory_max: Option<u64>) -> Self {
        Self {
            memory_max,
            ..Self::default()
        }
    }

    /// Returns when the caller should next call [`ask`](Self::ask), which polls the service's
    /// status, and [`take_released`](Self::take_released), which returns the `INFO` commands that
    /// have waited for a poll.
    pub(super) fn due(&self) -> Instant {
        match self.phase {
            Phase::Reading | Phase::Reporting => Instant::FAR_FUTURE,
            Phase::Idle if self.askers.iter().all(Vec::is_empty) => self.due,
            Phase::Idle | Phase::Read(_) => Instant::ZERO,
        }
    }

    /// Makes the front end's next periodic poll of the service's state begin as soon as the minimum
    /// interval allows.
    pub(super) fn hurry(&mut self) {
        self.due = self.due.min(self.ended + INTERVAL_MIN);
    }

    /// Whether the next [`ask`](Self::ask) may report the statistics of this front end (a proxy for
    /// Redis clients) to the service. The report also tells the other front ends how clients reach
    /// this proxy.
    pub(super) fn may_report(&self) -> bool {
        matches!(self.phase, Phase::Read(_))
    }

    /// Holds back a client's `INFO` command until a whole round of status polls to the cluster has
    /// completed, so that the reply has current counters.
    pub(super) fn hold(&mut self, user: usize, part: Part) {
        self.askers[0].push((user, part));
    }

    /// Takes the clients' `INFO` commands that were held back until a round of polling the cluster
    /// had refreshed the statistics. Each comes with the index of its Redis user.
    pub(super) fn take_released(&mut self) -> Vec<(usize, Part)> {
        std::mem::take(&mut self.askers[2])
    }

    /// Returns the next request of the periodic status poll, if one is due: an `INFO` command, or a
    /// report of this process's statistics to the service. No further request is due until this one
    /// is answered.
    pub(super) fn ask(
        &mut self,
        now: Instant,
        tally: &mut Tally,
        sentinel: &Sentinel,
    ) -> Option<Part> {
        let job = match std::mem::take(&mut self.phase) {
            Phase::Idle if now >= self.due || !self.askers[0].is_empty() => {
                self.askers.swap(0, 1);
                self.phase = Phase::Reading;
                Job::Commands(Pipeline::One(Command::of(&[
                    b"info", b"server", b"memory", b"stats", b"cpu",
                ])))
            }
            Phase::Read(mut report) => {
                let is_needed = !sentinel.is_current(self.status.listings_changed_at)
                    || !self.askers[1].is_empty();
                if is_needed || self.reported.is_some_and(|at| now >= at + REPORT_EVERY) {
                    report.counts = tally.take();
                }
                if !is_needed && report.counts.is_empty() {
                    self.end_round(now);
                    return None;
                }
                (self.phase, self.reported) = (Phase::Reporting, Some(now));
                Job::Report(report, sentinel.listing().clone().into())
            }
            phase => {
                self.phase = phase;
                return None;
            }
        };
        Some(Part {
            connection: OWN,
            mode: Mode::default(),
            job,
            output_len: 0,
        })
    }

    /// Handles `reply`, the cluster's answer to the status poll from [`ask`](Self::ask). It may be
    /// an error. `is_cut_off` says that this proxy reaches no leader, or that the cluster refuses
    /// its credential. Returns whether the cluster has just become unreachable.
    pub(super) fn answered(&mut self, reply: &[u8], is_cut_off: bool, now: Instant) -> bool {
        let is_reading = matches!(self.phase, Phase::Reading);
        if let Some(version) = read::field(reply, "redis_version").filter(|_| is_reading) {
            if self.refusal.take().is_some() {
                tracing::info!("this front end reaches its cluster");
            }
            let number = |name| {
                read::field(reply, name)
                    .and_then(|value| value.parse().ok())
                    .unwrap_or(0)
            };
            (self.version, self.used_memory) = (Some(version.to_owned()), number("used_memory"));
            let server = self.node.wrapping_add(number("process_id"));
            let readings = info::readings(reply);
            self.phase = Phase::Read(Box::new(Report {
                server,
                index: self.status.index,
                readings,
                counts: Counts::default(),
            }));
            return false;
        }
        let why = String::from_utf8_lossy(reply.trim_ascii()).replace("-ERR not executed: ", "");
        let is_lost = reply != write::OK && (is_cut_off || self.version.is_none());
        let is_new = is_lost && self.refusal.is_none();
        if is_new {
            tracing::warn!(
                "this front end does not reach its cluster, and refuses commands: {why}"
            );
        } else if !self.has_result && !is_reading && reply != write::OK {
            tracing::warn!(
                "the other front ends and the counters of INFO will lack this one, whose own key \
                 should permit writes: {why}"
            );
        }
        if is_lost {
            self.refusal = Some(format!(
                "LOADING this front end does not reach its cluster: {why}"
            ));
        }
        self.end_round(now);
        is_new
    }

    fn end_round(&mut self, now: Instant) {
        let [_, present, ended] = &mut self.askers;
        ended.append(present);
        (self.phase, self.has_result, self.ended) = (Phase::Idle, true, now);
        self.due = now
            + if self.memory_max().is_some() && self.refusal.is_none() {
                INTERVAL_MIN
            } else {
                INTERVAL
            };
    }

    /// Stores the `status` that the replicated service has reported, unless the stored status has a
    /// higher log index. If such an older status answers this proxy's own poll (`is_own`), the next
    /// status is stored whatever its index. A restarted cluster may have lower indices.
    pub(super) fn note_status(&mut self, status: Status, is_own: bool) {
        // The reply to a client's `CONFIG SET` can overtake a reading, and the reverse. A cluster
        // that has started again has lower indices, so the second such reading counts.
        let is_stale = status.index < self.status.index;
        if is_stale && is_own {
            self.status.index = 0;
        }
        if !is_stale {
            self.status = status;
        }
    }

    pub(super) fn note_node(&mut self, node: u64) {
        self.node = node;
    }

    pub(super) fn note_totals(&mut self, totals: Counts, now: Instant) {
        let commands = info::commands(&totals);
        let (then, before, _) = self.rate;
        if now >= then + REPORT_EVERY {
            let rate = commands.saturating_sub(before) as f64 / now.since(then).as_secs_f64();
            self.rate = (now, commands, if before > 0 { rate as u64 } else { 0 });
        }
        self.totals = totals;
    }

    /// Whether the front end's first poll of the service's state has ended, so that new connections
    /// can be served or refused.
    pub(super) fn has_result(&self) -> bool {
        self.has_result
    }

    /// The version of the servers, once one has answered.
    pub(super) fn version(&self) -> Option<&str> {
        self.version.as_deref()
    }

    /// The error with which the front end answers Redis commands while it cannot reach the cluster;
    /// `None` otherwise.
    pub(super) fn refusal(&self) -> Option<&str> {
        self.refusal.as_deref()
    }

    pub(super) fn status(&self) -> Status {
        self.status
    }

    /// The replicated service's `INFO` counters, as it returned them in reply to this front end's
    /// last statistics report.
    pub(super) fn totals(&self) -> &Counts {
        &self.totals
    }

    /// Commands per second of the whole service, between two recent reports.
    pub(super) fn rate(&self) -> u64 {
        self.rate.2
    }

    /// Bytes of a server's memory above which commands that add data are refused.
    pub(super) fn memory_max(&self) -> Option<u64> {
        self.memory_max
            .into_iter()
            .chain(Some(self.status.memory_max).filter(|bytes| *bytes > 0))
            .min()
    }

    /// Whether the Redis server that answered the latest status poll used more memory than its
    /// limit.
    pub(super) fn is_out_of_memory(&self) -> bool {
        self.memory_max()
            .is_some_and(|limit| self.used_memory > limit)
    }

    /// Checks an invariant: panics if a client's `INFO` command waits for the current poll of the
    /// service although no poll is in progress.
    pub(super) fn check(&self) {
        assert!(!matches!(self.phase, Phase::Idle) || self.askers[1].is_empty());
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::front_end::sentinel::tests::sentinel;

    const START: Instant = Instant::ZERO;
    const ERROR: &[u8] = b"-ERR not executed: no node answers\r\n";

    /// Completes a round in which a server uses so many bytes. Returns whether it had a report.
    pub(in crate::front_end) fn round(probe: &mut Probe, now: Instant, used: u64) -> bool {
        let tally = &mut Tally::default();
        let mut sentinel = sentinel();
        if probe.reported.is_some() {
            sentinel.adopt(Vec::new(), 0);
        }
        assert!(
            probe.ask(now, tally, &sentinel).is_some()
                && probe.ask(now, tally, &sentinel).is_none()
        );
        probe.answered(
            format!("redis_version:7\r\nused_memory:{used}\r\n").as_bytes(),
            false,
            now,
        );
        let has_report = probe
            .ask(now, tally, &sentinel)
            .inspect(|_| _ = probe.answered(write::OK, false, now))
            .is_some();
        probe.check();
        has_report
    }

    fn fail(probe: &mut Probe, now: Instant, is_cut_off: bool) -> bool {
        probe.ask(now, &mut Tally::default(), &sentinel()).unwrap();
        probe.answered(ERROR, is_cut_off, now)
    }

    #[test]
    fn commands_are_refused_before_the_first_reply_and_without_a_majority_but_not_under_overload() {
        let mut probe = Probe::new(None);
        assert!(!probe.has_result() && fail(&mut probe, START, false));
        assert_eq!(
            probe.refusal(),
            Some("LOADING this front end does not reach its cluster: no node answers")
        );
        round(&mut probe, START + INTERVAL, 5);
        assert!(!fail(&mut probe, START + 2 * INTERVAL, false) && probe.refusal().is_none());
        assert!(
            fail(&mut probe, START + 3 * INTERVAL, true)
                && !fail(&mut probe, START + 4 * INTERVAL, true)
        );
        assert!(probe.refusal().is_some());
    }

    #[test]
    fn the_lower_of_two_memory_limits_counts() {
        let mut probe = Probe::new(Some(100));
        for (at, set, used, is_above) in [
            (0, 0, 100, false),
            (1, 500, 101, true),
            (2, 6, 7, true),
            (3, 0, 7, false),
        ] {
            probe.note_status(
                Status {
                    memory_max: set,
                    ..Status::default()
                },
                true,
            );
            assert_eq!(
                round(&mut probe, START + at * INTERVAL, used),
                at == 0,
                "an idle front end reports once"
            );
            assert_eq!(probe.is_out_of_memory(), is_above);
        }
    }

    #[test]
    fn info_waits_for_a_round_that_begins_after_it() {
        let mut probe = Probe::new(None);
        let tally = &mut Tally::default();
        let reading = probe.ask(START, tally, &sentinel()).unwrap();
        probe.hold(0, reading);
        probe.answered(ERROR, false, START);
        assert!(probe.take_released().is_empty());
        assert!(round(&mut probe, START, 1));
        assert_eq!(probe.take_released().len(), 1);
    }
}
