//! Detects that the servers no longer confirm a session (docs/internals/protocol/normal-case.md).
//!
//! A client that only waits for messages cannot distinguish a quiet service from an unreachable
//! one. The servers cannot inform it, because their notification would be lost too.

use std::time::Duration;

use crate::Instant;

/// Detects that the servers have stopped confirming the client's session, and decides when to tell
/// the application that contact is lost.
#[derive(Debug, Default)]
pub(super) struct Contact {
    /// Time of the first session update (such as a keep-alive) that was sent after the servers last
    /// confirmed the session.
    asked: Option<Instant>,
    /// Time at which the client last told the application that the servers no longer confirm its
    /// session.
    reported: Option<Instant>,
    /// A report of lost contact that the application has not taken yet: the time for which the
    /// servers had not confirmed the session.
    report: Option<Duration>,
}

impl Contact {
    /// Notes that the client is sending a session update, such as a keep-alive, and now waits for
    /// the servers to confirm it.
    pub(super) fn ask(&mut self, now: Instant) {
        self.asked.get_or_insert(now);
    }

    /// Notes that the servers have answered an operation. That withdraws a report of lost contact
    /// that the application has not taken yet.
    pub(super) fn hear(&mut self) {
        self.report = None;
    }

    /// Returns the time at which the client should next tell the application that it has lost
    /// contact with the servers. `used` is when the servers last confirmed the session. The result
    /// is at least `expiry` later than both `used` and the previous report. Returns `None` unless a
    /// session update, such as a keep-alive, is waiting for confirmation.
    pub(super) fn report_at(&self, used: Instant, expiry: Duration) -> Option<Instant> {
        // A client that was paused has sent its keep-alive late. The servers get the usual time.
        let overdue = self.asked? + (expiry - expiry / 4);
        Some(overdue.max(self.reported.map_or(used, |at| at.max(used)) + expiry))
    }

    /// Creates a report for the application that contact with the servers is lost, if a report is
    /// due. Returns whether it did. `used` is when the servers last confirmed the session, and
    /// reports are at least `expiry` apart. A new report replaces an earlier report that the
    /// application has not taken.
    pub(super) fn report(&mut self, now: Instant, used: Instant, expiry: Duration) -> bool {
        let is_due = self.report_at(used, expiry).is_some_and(|at| at <= now);
        if is_due {
            (self.reported, self.report) = (Some(now), Some(now.since(used)));
        }
        is_due
    }

    pub(super) const fn has_report(&self) -> bool {
        self.report.is_some()
    }

    /// Takes the notice for the application that contact with the servers was lost, if one is
    /// pending. The value is how long the servers had not confirmed the session.
    pub(super) const fn take_report(&mut self) -> Option<Duration> {
        self.report.take()
    }
}
