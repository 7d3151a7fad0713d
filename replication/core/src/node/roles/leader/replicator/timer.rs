//! The retransmission timer of one follower.

use std::time::Duration;

use r2p2::Instant;

use crate::config::Timing;
use crate::flow::RoundTrip;
use crate::id::LogIndex;

#[derive(Debug)]
pub(super) struct RetransmitTimer {
    due: Option<Instant>,
    timeout: Duration,
    /// Time from an Append to its acknowledgement, including the follower's disk write.
    round_trip: RoundTrip,
    sample: Option<RoundTripSample>,
}

#[derive(Clone, Copy, Debug)]
struct RoundTripSample {
    index: LogIndex,
    sent_at: Instant,
    was_retransmitted: bool,
}

impl RetransmitTimer {
    pub(super) fn new(timing: &Timing) -> Self {
        let timeout_min = timing.append_retry_min;
        Self {
            due: None,
            timeout: timeout_min,
            round_trip: RoundTrip::new(timeout_min * 4, timeout_min, timing.append_retry_max),
            sample: None,
        }
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn is_running(&self) -> bool {
        self.due.is_some()
    }

    pub(super) fn round_trip(&self) -> &RoundTrip {
        &self.round_trip
    }

    /// Whether anything was retransmitted during the current sample.
    pub(super) fn has_retransmitted(&self) -> bool {
        self.sample.is_some_and(|sample| sample.was_retransmitted)
    }

    pub(super) fn start(&mut self, now: Instant, wait: Duration) {
        self.timeout = wait;
        self.due = Some(now + wait);
    }

    pub(super) fn stop(&mut self) {
        self.due = None;
    }

    pub(super) fn expire(&mut self, now: Instant) {
        if self.is_running() {
            self.due = Some(now);
        }
    }

    pub(super) fn back_off(&mut self, now: Instant, wait_min: Duration) {
        self.record_retransmission();
        let wait = self.round_trip.on_timeout(self.timeout);
        self.start(now, wait.max(wait_min));
    }

    /// Keeps the current sample out of the round-trip estimate (Karn's algorithm).
    ///
    /// Acknowledgements are cumulative, so the sample includes the wait for any earlier lost entry.
    /// Counting that would delay the next repair, and in turn inflate the next sample.
    pub(super) fn record_retransmission(&mut self) {
        if let Some(sample) = &mut self.sample {
            sample.was_retransmitted = true;
        }
    }

    pub(super) fn begin_sample(&mut self, now: Instant, index: LogIndex) {
        if self.sample.is_none() {
            self.sample = Some(RoundTripSample {
                index,
                sent_at: now,
                was_retransmitted: false,
            });
        }
    }

    pub(super) fn end_sample(&mut self, now: Instant, matched: LogIndex) {
        if let Some(sample) = self.sample
            && matched >= sample.index
        {
            self.round_trip
                .on_reply(now.since(sample.sent_at), sample.was_retransmitted);
            self.sample = None;
        }
    }

    pub(super) fn discard_sample(&mut self) {
        self.sample = None;
    }
}
