//! Requests for the status of a node, which wait until the applier has reported its part.

use std::time::Duration;

use hovercraft_core::node::AdminRequest;
use r2p2::Instant;

use super::execution::Report;
use crate::metrics::{AdminCounters, of_part};

/// Maximum number of status requests that wait for a reply.
const WAITING_MAX: usize = 64;
/// Time that a status request waits for a report of a busy apply thread. After that, the node
/// answers with the previous report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(100);

/// The waiting status requests, and the applier's latest report.
pub(super) struct StatusRequests {
    waiting: Vec<AdminRequest>,
    /// Latest time at which the waiting requests are answered.
    deadline: Instant,
    report: Report,
    counters: AdminCounters,
}

impl StatusRequests {
    pub(super) fn new() -> Self {
        let (report, counters) = Default::default();
        Self {
            waiting: Vec::new(),
            deadline: Instant::FAR_FUTURE,
            report,
            counters,
        }
    }

    /// Counts a request of an operator that the node core has answered by itself.
    pub(super) fn count_answered_by_core(&mut self) {
        self.counters.admin_requests_answered += 1;
    }

    /// Queues a request, or drops it if too many wait. Returns whether the caller must ask the
    /// applier for a report, because no earlier request has done so.
    pub(super) fn push(&mut self, now: Instant, request: AdminRequest) -> bool {
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push(request);
        } else {
            self.counters.admin_requests_dropped_full += 1;
        }
        self.expect_report(now)
    }

    /// Starts to wait for a report of the applier. Returns whether the caller must ask for it,
    /// because no earlier request has done so.
    pub(super) fn expect_report(&mut self, now: Instant) -> bool {
        let is_first = self.deadline == Instant::FAR_FUTURE;
        if is_first {
            self.deadline = now + REPORT_TIMEOUT;
        }
        is_first
    }

    /// Stores the applier's new `report` (its part of the node's status), if there is one. Returns
    /// whether the caller must answer the waiting status requests now, because that report has
    /// arrived or their deadline has come.
    pub(super) fn are_due(&mut self, now: Instant, report: Option<Report>) -> bool {
        match report {
            Some(report) => self.report = report,
            None if now < self.deadline => return false,
            None => {
                self.counters.admin_requests_without_report += self.waiting.len() as u64;
                self.report.state_hash = None;
            }
        }
        self.deadline = Instant::FAR_FUTURE;
        self.counters.admin_requests_answered += self.waiting.len() as u64;
        true
    }

    /// Removes the waiting requests, oldest first.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = AdminRequest> {
        self.waiting.drain(..)
    }

    /// Latest time at which the waiting requests are answered; far in the future if none waits.
    pub(super) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns the latest status report from the applier, the part of the node that executes log
    /// entries. Its state hash is omitted if a newer report was requested and has not arrived in
    /// time.
    pub(super) fn report(&self) -> &Report {
        &self.report
    }

    /// Returns the names and values of the counters of operators' requests.
    pub(super) fn counters(&self) -> impl Iterator<Item = (String, u64)> {
        of_part("runtime", self.counters.iter())
    }
}
