//! Detects when the servers stop confirming a session. See docs/internals/protocol/normal-case.md.
//!
//! A client that only waits for events can't otherwise tell a quiet service from an unreachable
//! one.

use std::time::Duration;

use crate::Instant;

#[derive(Debug, Default)]
pub(super) struct Contact {
    /// When the first unconfirmed session update was sent.
    asked: Option<Instant>,
    /// When lost contact was last reported.
    reported: Option<Instant>,
    /// Length of the silence, if the application hasn't polled the report yet.
    report: Option<Duration>,
}

impl Contact {
    pub(super) fn ask(&mut self, now: Instant) {
        self.asked.get_or_insert(now);
    }

    /// Withdraws a pending report, because the servers have replied.
    pub(super) fn hear(&mut self) {
        self.report = None;
    }

    /// Returns when to report lost contact if an update is unconfirmed: at least `expiry` after
    /// both the last confirmation (`used`) and the previous report.
    pub(super) fn report_at(&self, used: Instant, expiry: Duration) -> Option<Instant> {
        // If the client stalled and sent its keep-alive late, still give the servers the usual
        // time.
        let overdue = self.asked? + (expiry - expiry / 4);
        let since = self.reported.map_or(used, |at| at.max(used));
        Some(overdue.max(since + expiry))
    }

    /// Creates a report if one is due, replacing any pending one. Returns whether it did.
    pub(super) fn report(&mut self, now: Instant, used: Instant, expiry: Duration) -> bool {
        let is_due = self.report_at(used, expiry).is_some_and(|at| at <= now);
        if is_due {
            self.reported = Some(now);
            self.report = Some(now.since(used));
        }
        is_due
    }

    pub(super) const fn has_report(&self) -> bool {
        self.report.is_some()
    }

    pub(super) const fn take_report(&mut self) -> Option<Duration> {
        self.report.take()
    }
}
