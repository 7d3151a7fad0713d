//! Status requests waiting for the applier's report.

use std::time::Duration;

use hovercraft_core::node::AdminRequest;
use r2p2::Instant;

use super::execution::Report;
use crate::metrics::{AdminCounters, with_prefix};

const WAITING_MAX: usize = 64;
/// How long to wait for a busy apply thread before answering with its previous report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct StatusRequests {
    waiting: Vec<AdminRequest>,
    deadline: Instant,
    report: Report,
    counters: AdminCounters,
}

impl StatusRequests {
    pub(super) fn new() -> Self {
        Self {
            waiting: Vec::new(),
            deadline: Instant::FAR_FUTURE,
            report: Report::default(),
            counters: AdminCounters::default(),
        }
    }

    pub(super) fn count_answered_by_core(&mut self) {
        self.counters.admin_requests_answered += 1;
    }

    /// Queues a request, or drops it if the queue is full. Returns `true` if the caller must
    /// request a report.
    pub(super) fn push(&mut self, now: Instant, request: AdminRequest) -> bool {
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push(request);
        } else {
            self.counters.admin_requests_dropped_full += 1;
        }
        self.expect_report(now)
    }

    /// Starts waiting for a report. Returns `true` if the caller must request one.
    pub(super) fn expect_report(&mut self, now: Instant) -> bool {
        let is_first = self.deadline == Instant::FAR_FUTURE;
        if is_first {
            self.deadline = now + REPORT_TIMEOUT;
        }
        is_first
    }

    /// Stores a new `report`, and returns whether the waiting requests must be answered now.
    pub(super) fn poll_due(&mut self, now: Instant, report: Option<Report>) -> bool {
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

    pub(super) fn drain(&mut self) -> impl Iterator<Item = AdminRequest> {
        self.waiting.drain(..)
    }

    pub(super) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns the latest report, without its state hash if a newer one is overdue.
    pub(super) fn report(&self) -> &Report {
        &self.report
    }

    pub(super) fn counters(&self) -> impl Iterator<Item = (String, u64)> {
        with_prefix("runtime", self.counters.iter())
    }
}
