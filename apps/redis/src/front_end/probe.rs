//! Polls the service's status, and reports the front end's statistics.
//!
//! Polling happens in rounds. Each round first reads `INFO` from one server. The reply includes the
//! service's [`Status`], and proves that a majority of the nodes is reachable. If anything has
//! changed, the front end then sends a [`Report`], and gets back the service's counters and the
//! list of other front ends.
//!
//! When a client sends `INFO`, it waits for a full round. The counters that it sees therefore
//! include every command that this front end has answered, and are never lower than those that any
//! front end has shown before.

use std::time::Duration;

use hovercraft::Instant;

use super::info;
use super::outgoing::Outgoing;
use super::sentinel::Sentinel;
use super::tally::Tally;
use crate::counters::{Counts, Report};
use crate::notice::Status;
use crate::request::{Job, Mode, PROBE_CONNECTION, Part};
use crate::resp::{Command, Pipeline, read, write};

const INTERVAL: Duration = Duration::from_millis(500);
/// Time between rounds if there's a memory limit.
const INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Minimum time between reports, unless an `INFO` is waiting or the listings are out of date.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
enum Phase {
    #[default]
    Idle,
    Reading,
    /// `INFO` has been answered, and the round may end with this report.
    Read(Box<Report>),
    Reporting,
}

/// Clients' `INFO` commands, by the round that they're waiting for.
#[derive(Debug, Default)]
struct Held {
    next: Vec<Outgoing>,
    current: Vec<Outgoing>,
    released: Vec<Outgoing>,
}

impl Held {
    fn is_empty(&self) -> bool {
        self.next.is_empty() && self.current.is_empty() && self.released.is_empty()
    }
}

#[derive(Debug, Default)]
struct Rate {
    at: Instant,
    commands: u64,
    per_second: u64,
}

#[derive(Debug, Default)]
pub(super) struct Probe {
    /// The operator's memory limit in bytes. Clients can only lower it.
    memory_max: Option<u64>,
    phase: Phase,
    next_round_at: Instant,
    /// Whether the next round starts as soon as it can, instead of at `next_round_at`.
    is_expedited: bool,
    last_report_at: Option<Instant>,
    held_infos: Held,
    has_completed_round: bool,
    version: Option<String>,
    unreachable_error: Option<String>,
    used_memory: u64,
    status: Status,
    /// The node that answered this round's `INFO`.
    node: u64,
    totals: Counts,
    command_rate: Rate,
}

impl Probe {
    pub(super) fn new(memory_max: Option<u64>) -> Self {
        Self {
            memory_max,
            ..Self::default()
        }
    }

    pub(super) fn next_round_at(&self) -> Instant {
        match self.phase {
            Phase::Reading | Phase::Reporting => Instant::FAR_FUTURE,
            Phase::Idle if self.held_infos.is_empty() && !self.is_expedited => self.next_round_at,
            Phase::Idle | Phase::Read(_) => Instant::ZERO,
        }
    }

    /// Asks for a new round. One that has already begun doesn't count, because it may have read
    /// the status too early.
    pub(super) fn expedite(&mut self) {
        self.is_expedited = true;
    }

    pub(super) fn is_ready_to_report(&self) -> bool {
        matches!(self.phase, Phase::Read(_))
    }

    pub(super) fn hold(&mut self, info: Outgoing) {
        self.held_infos.next.push(info);
    }

    pub(super) fn take_released(&mut self) -> Vec<Outgoing> {
        std::mem::take(&mut self.held_infos.released)
    }

    /// Returns the next `INFO` or report, if it's due.
    pub(super) fn poll_request(
        &mut self,
        now: Instant,
        tally: &mut Tally,
        sentinel: &Sentinel,
    ) -> Option<Part> {
        let is_due =
            now >= self.next_round_at || self.is_expedited || !self.held_infos.next.is_empty();
        let job = match std::mem::take(&mut self.phase) {
            Phase::Idle if is_due => self.start_round(),
            Phase::Read(report) => self.report_or_end_round(report, now, tally, sentinel)?,
            phase => {
                self.phase = phase;
                return None;
            }
        };

        Some(Part {
            connection: PROBE_CONNECTION,
            mode: Mode::default(),
            job,
            output_len: 0,
        })
    }

    fn start_round(&mut self) -> Job {
        std::mem::swap(&mut self.held_infos.next, &mut self.held_infos.current);
        self.is_expedited = false;
        self.phase = Phase::Reading;
        let info = Command::from_arguments(&[b"info", b"server", b"memory", b"stats", b"cpu"]);
        Job::Commands(Pipeline::One(info))
    }

    fn report_or_end_round(
        &mut self,
        mut report: Box<Report>,
        now: Instant,
        tally: &mut Tally,
        sentinel: &Sentinel,
    ) -> Option<Job> {
        let is_urgent = !sentinel.is_current(self.status.listings_changed_at)
            || !self.held_infos.current.is_empty();
        if is_urgent
            || self
                .last_report_at
                .is_some_and(|at| now >= at + REPORT_INTERVAL)
        {
            report.counts = tally.take();
        }
        if !is_urgent && report.counts.is_empty() {
            self.end_round(now);
            return None;
        }

        self.phase = Phase::Reporting;
        self.last_report_at = Some(now);
        Some(Job::Report(report, sentinel.listing().clone().into()))
    }

    /// Handles the reply or error for our last request. Returns whether the cluster has just become
    /// unreachable.
    pub(super) fn on_reply(&mut self, reply: &[u8], is_cut_off: bool, now: Instant) -> bool {
        let is_reading = matches!(self.phase, Phase::Reading);
        if is_reading && let Some(version) = read::field(reply, "redis_version") {
            self.on_info(reply, version);
            return false;
        }

        let why = String::from_utf8_lossy(reply.trim_ascii()).replace("-ERR not executed: ", "");
        let is_unreachable = reply != write::OK && (is_cut_off || self.version.is_none());
        let became_unreachable = is_unreachable && self.unreachable_error.is_none();
        if became_unreachable {
            tracing::warn!(
                "this front end cannot reach its cluster and is refusing commands: {why}"
            );
        } else if !self.has_completed_round && !is_reading && reply != write::OK {
            tracing::warn!(
                "cannot report this front end, so the others don't list it as a sentinel or agree \
                 with it on the master, and INFO counters omit it; its own key should permit \
                 writes: {why}"
            );
        }

        if is_unreachable {
            self.unreachable_error = Some(format!(
                "LOADING this front end cannot reach its cluster: {why}"
            ));
        }
        self.end_round(now);
        became_unreachable
    }

    fn on_info(&mut self, reply: &[u8], version: &str) {
        if self.unreachable_error.take().is_some() {
            tracing::info!("this front end is now connected to its cluster");
        }

        let number = |name| {
            read::field(reply, name)
                .and_then(|value| value.parse().ok())
                .unwrap_or(0)
        };
        self.version = Some(version.to_owned());
        self.used_memory = number("used_memory");
        self.phase = Phase::Read(Box::new(Report {
            server: self.node.wrapping_add(number("process_id")),
            index: self.status.index,
            readings: info::parse_readings(reply),
            counts: Counts::default(),
        }));
    }

    fn end_round(&mut self, now: Instant) {
        self.held_infos
            .released
            .append(&mut self.held_infos.current);
        self.phase = Phase::Idle;
        self.has_completed_round = true;

        let watches_memory = self.memory_max().is_some() && self.unreachable_error.is_none();
        let interval = if watches_memory {
            INTERVAL_MIN
        } else {
            INTERVAL
        };
        self.next_round_at = now + interval;
    }

    pub(super) fn set_status(&mut self, status: Status, is_from_probe: bool) {
        // The replies to a client's `CONFIG SET` and to our poll can overtake each other. But a
        // restarted cluster also has lower indices, so after an outdated poll we accept any next
        // status.
        if status.index >= self.status.index {
            self.status = status;
        } else if is_from_probe {
            self.status.index = 0;
        }
    }

    pub(super) fn set_node(&mut self, node: u64) {
        self.node = node;
    }

    pub(super) fn set_totals(&mut self, totals: Counts, now: Instant) {
        let commands = info::total_calls(&totals);
        if now >= self.command_rate.at + REPORT_INTERVAL {
            let per_second = if self.command_rate.commands > 0 {
                let executed = commands.saturating_sub(self.command_rate.commands);
                (executed as f64 / now.since(self.command_rate.at).as_secs_f64()) as u64
            } else {
                0
            };
            self.command_rate = Rate {
                at: now,
                commands,
                per_second,
            };
        }
        self.totals = totals;
    }

    pub(super) fn has_completed_round(&self) -> bool {
        self.has_completed_round
    }

    pub(super) fn version(&self) -> Option<&str> {
        self.version.as_deref()
    }

    pub(super) fn unreachable_error(&self) -> Option<&str> {
        self.unreachable_error.as_deref()
    }

    pub(super) fn status(&self) -> Status {
        self.status
    }

    pub(super) fn totals(&self) -> &Counts {
        &self.totals
    }

    pub(super) fn command_rate(&self) -> u64 {
        self.command_rate.per_second
    }

    pub(super) fn memory_max(&self) -> Option<u64> {
        match self.status.memory_max {
            0 => self.memory_max,
            configured => Some(configured.min(self.memory_max.unwrap_or(u64::MAX))),
        }
    }

    pub(super) fn is_out_of_memory(&self) -> bool {
        self.memory_max()
            .is_some_and(|limit| self.used_memory > limit)
    }

    pub(super) fn check_invariants(&self) {
        assert!(!matches!(self.phase, Phase::Idle) || self.held_infos.current.is_empty());
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::front_end::sentinel::tests::sentinel;

    const START: Instant = Instant::ZERO;
    const ERROR: &[u8] = b"-ERR not executed: no node answers\r\n";

    /// Runs a round in which the server uses `used` bytes. Returns whether it sent a report.
    pub(in crate::front_end) fn round(probe: &mut Probe, now: Instant, used: u64) -> bool {
        let tally = &mut Tally::default();
        let mut sentinel = sentinel();
        if probe.last_report_at.is_some() {
            sentinel.set_listings(Vec::new(), 0);
        }

        assert!(probe.poll_request(now, tally, &sentinel).is_some());
        assert!(probe.poll_request(now, tally, &sentinel).is_none());
        let info = format!("redis_version:7\r\nused_memory:{used}\r\n");
        probe.on_reply(info.as_bytes(), false, now);

        let has_report = probe.poll_request(now, tally, &sentinel).is_some();
        if has_report {
            probe.on_reply(write::OK, false, now);
        }
        probe.check_invariants();
        has_report
    }

    fn fail(probe: &mut Probe, now: Instant, is_cut_off: bool) -> bool {
        probe
            .poll_request(now, &mut Tally::default(), &sentinel())
            .unwrap();
        probe.on_reply(ERROR, is_cut_off, now)
    }

    #[test]
    fn commands_are_refused_before_the_first_reply_and_without_a_majority_but_not_under_overload() {
        let mut probe = Probe::new(None);
        assert!(!probe.has_completed_round() && fail(&mut probe, START, false));
        assert_eq!(
            probe.unreachable_error(),
            Some("LOADING this front end cannot reach its cluster: no node answers")
        );

        round(&mut probe, START + INTERVAL, 5);
        assert!(
            !fail(&mut probe, START + 2 * INTERVAL, false) && probe.unreachable_error().is_none()
        );
        assert!(
            fail(&mut probe, START + 3 * INTERVAL, true)
                && !fail(&mut probe, START + 4 * INTERVAL, true)
        );
        assert!(probe.unreachable_error().is_some());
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
            probe.set_status(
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
    fn a_round_that_is_expedited_during_another_follows_it_immediately() {
        let mut probe = Probe::new(None);
        let tally = &mut Tally::default();
        probe.poll_request(START, tally, &sentinel()).unwrap();
        probe.expedite();
        probe.on_reply(ERROR, false, START);
        assert_eq!(probe.next_round_at(), Instant::ZERO);

        round(&mut probe, START, 1);
        assert_eq!(probe.next_round_at(), START + INTERVAL);
    }

    #[test]
    fn info_waits_for_a_round_that_begins_after_it() {
        let mut probe = Probe::new(None);
        let tally = &mut Tally::default();
        let part = probe.poll_request(START, tally, &sentinel()).unwrap();
        probe.hold(Outgoing { user: 0, part });
        probe.on_reply(ERROR, false, START);

        assert!(probe.take_released().is_empty());
        assert!(round(&mut probe, START, 1));
        assert_eq!(probe.take_released().len(), 1);
    }
}
