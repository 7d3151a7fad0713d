//! Notices that the servers no longer confirm a session (protocol.md §5).
//!
//! A client that only waits for messages cannot tell a quiet service from a lost one. The servers
//! cannot tell it either, because their notice would be lost too.

use std::time::Duration;

use crate::Instant;

/// Decides when the application learns that the servers do not confirm its session.
#[derive(Debug, Default)]
pub(super) struct Contact {
    /// Time of the first update that was sent after the last confirmation.
    asked: Option<Instant>,
    /// Time of the last report.
    reported: Option<Instant>,
    /// The silence in a report that the application has not taken.
    report: Option<Duration>,
}

impl Contact {
    /// Notes that an update of the session is sent.
    pub(super) fn ask(&mut self, now: Instant) {
        self.asked.get_or_insert(now);
    }

    /// Notes that the servers have answered an operation. That withdraws a waiting report.
    pub(super) fn hear(&mut self) {
        self.report = None;
    }

    /// Time of the next report about a session that was last confirmed at `used`. `None` while the
    /// servers owe no reply.
    pub(super) fn report_at(&self, used: Instant, expiry: Duration) -> Option<Instant> {
        // A client that was paused has sent its keep-alive late. The servers get the usual time.
        let overdue = self.asked? + (expiry - expiry / 4);
        Some(overdue.max(self.reported.map_or(used, |at| at.max(used)) + expiry))
    }

    /// Makes a report if one is due, and returns whether it was. The report replaces an earlier one
    /// that the application has not taken.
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

    /// Takes the waiting report, which is the time since the last confirmation.
    pub(super) const fn take_report(&mut self) -> Option<Duration> {
        self.report.take()
    }
}
