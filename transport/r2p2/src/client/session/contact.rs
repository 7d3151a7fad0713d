//! Detects when the servers stop confirming a session.
//!
//! A client that only waits for events can't otherwise tell a quiet service from an unreachable
//! one.

use std::time::Duration;

use crate::Instant;

#[derive(Debug, Default)]
pub(super) struct Contact {
    unconfirmed_since: Option<Instant>,
    last_reported_at: Option<Instant>,
    /// Length of the silence, if the application hasn't polled the report yet.
    report: Option<Duration>,
}

impl Contact {
    pub(super) fn on_update_sent(&mut self, now: Instant) {
        self.unconfirmed_since.get_or_insert(now);
    }

    pub(super) fn on_reply(&mut self) {
        self.report = None;
    }

    /// Returns when to report lost contact, or `None` if no update is unconfirmed.
    ///
    /// Reports come at least `expiry` after both the last confirmation and the previous report.
    pub(super) fn report_at(&self, confirmed_at: Instant, expiry: Duration) -> Option<Instant> {
        // If the client stalled and sent its keep-alive late, still give the servers the usual
        // time.
        let overdue_at = self.unconfirmed_since? + (expiry - expiry / 4);
        let period_start = self
            .last_reported_at
            .map_or(confirmed_at, |at| at.max(confirmed_at));
        Some(overdue_at.max(period_start + expiry))
    }

    /// Creates a report if one is due, replacing any pending one.
    pub(super) fn report_if_due(
        &mut self,
        now: Instant,
        confirmed_at: Instant,
        expiry: Duration,
    ) -> bool {
        let is_due = self
            .report_at(confirmed_at, expiry)
            .is_some_and(|at| at <= now);
        if is_due {
            self.last_reported_at = Some(now);
            self.report = Some(now.since(confirmed_at));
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
