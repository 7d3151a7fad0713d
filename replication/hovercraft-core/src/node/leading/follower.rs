//! State of one follower, as its leader knows it.

use std::time::Duration;

use r2p2::{Instant, RttEstimator};

use super::reach::Reach;
use crate::config::Timing;
use crate::id::{LogIndex, MemberId};
use crate::node::clocks::Reading;

/// A follower as its leader sees it. Everything is forgotten when the term ends.
#[derive(Debug)]
pub(in crate::node) struct Follower {
    pub(super) member: MemberId,
    /// How messages to the group reach it.
    pub(super) reach: Reach,
    /// Time of its last acknowledgement in this term.
    pub(in crate::node) heard: Option<Instant>,
    /// Highest index that it has acknowledged.
    pub(in crate::node) matched: LogIndex,
    /// Highest index that it has reported applied.
    pub(in crate::node) applied: LogIndex,
    /// Highest index that was sent to it.
    pub(super) sent: LogIndex,
    /// Whether it receives new entries by the shared Append.
    pub(in crate::node) in_step: bool,
    /// When to repeat the entries that it has not acknowledged.
    pub(super) repeat_at: Option<Instant>,
    /// The wait that ends at `repeat_at`.
    pub(super) wait: Duration,
    pub(super) rtt: RttEstimator,
    /// The index whose acknowledgement is being timed, and when it was sent.
    pub(super) timed: Option<(LogIndex, Instant)>,
    /// Whether it needs entries that the log no longer has.
    pub(in crate::node) needs_snapshot: bool,
    /// Index of the snapshot that it receives, or has just received. It will need the log behind
    /// it.
    pub(super) hold: Option<LogIndex>,
    /// Whether its last acknowledgement was lower than an earlier one.
    pub(super) acknowledged_less: bool,
    /// The clock that it has stated last.
    pub(in crate::node) clock: Option<Reading>,
    /// Version of its service, once it has reported one.
    pub(super) version: Option<u32>,
    /// Raft wants to know whether its log matches at this index. The probe leaves together with new
    /// entries.
    pub(in crate::node) probe_due: Option<LogIndex>,
}

impl Follower {
    pub(super) fn new(member: MemberId, timing: &Timing) -> Self {
        let min = timing.append_retry_min;
        Self {
            member,
            reach: Reach::new(),
            heard: None,
            matched: 0,
            applied: 0,
            sent: 0,
            in_step: false,
            repeat_at: None,
            wait: min,
            rtt: RttEstimator::new(min * 4, min, timing.append_retry_max),
            timed: None,
            needs_snapshot: false,
            hold: None,
            acknowledged_less: false,
            clock: None,
            version: None,
            probe_due: None,
        }
    }

    /// Its last report about itself: the applied index and the version of its service.
    pub(in crate::node) fn report(&self) -> (LogIndex, u32) {
        (self.applied, self.version.unwrap_or(0))
    }

    /// Whether it has acknowledged anything in this term within the time `fresh`.
    pub(super) fn is_fresh(&self, now: Instant, fresh: Duration) -> bool {
        self.heard.is_some_and(|heard| now.since(heard) <= fresh)
    }

    /// Excludes it from the shared Append. Nothing is repeated until it is heard again.
    pub(super) fn fall_out_of_step(&mut self) {
        self.in_step = false;
        self.repeat_at = None;
    }

    /// Notes that the entries up to `last` were sent.
    pub(super) fn was_sent(&mut self, now: Instant, last: LogIndex) {
        self.sent = self.sent.max(last);
        if self.timed.is_none() {
            self.timed = Some((last, now));
        }
        if self.repeat_at.is_none() {
            self.wait = self.rtt.timeout();
            self.repeat_at = Some(now + self.wait);
        }
    }

    /// Notes that it has acknowledged the entries up to `matched`.
    pub(super) fn acknowledged(&mut self, now: Instant, matched: LogIndex) {
        if matched > self.matched {
            self.matched = matched;
            self.wait = self.rtt.timeout();
            self.repeat_at = Some(now + self.wait);
        }
        if let Some((index, at)) = self.timed
            && matched >= index
        {
            self.rtt.sample(now.since(at));
            self.timed = None;
        }
        if self.matched >= self.sent {
            self.repeat_at = None;
        }
    }
}
