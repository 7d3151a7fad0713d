//! Decides how long a leader may stay silent before a follower suspects that it has failed.
//!
//! A *silence* is a period without any packet from the leader. There are two limits on its length.
//! Both adapt to the silences that the leader recovered from in the last 10 to 20 seconds, so a
//! leader on a busy machine gets more slack.
//!
//! - The *usual limit* is four times the longest silence, which allows for the gaps between
//!   heartbeats. Leaders also apply it to their followers.
//! - The *short limit* applies while a request is waiting to be ordered, because an Append should
//!   then follow immediately. It is three times the longest *stall*, the part of a silence during
//!   which an Append or heartbeat was overdue. A request alone never causes a suspicion, since
//!   every heartbeat ends the silence.
//!
//! A node counts silence in its own ticks and doesn't make up for missed ones, so a process that
//! was paused doesn't blame the leader. Counting ticks can overestimate, however: 11 ms can span
//! three ticks of 5 ms. The length of a stall is therefore also capped by the elapsed time.
//!
//! See docs/internals/protocol/elections.md#leader-dies.

use std::time::Duration;

use crate::config::Timing;

/// Six heartbeat intervals.
const USUAL_LIMIT_TICKS_MIN: u32 = 12;
/// Ticks without a heartbeat or Append after which the leader is always suspected.
pub(super) const TICKS_MAX: u32 = 80;
const USUAL_LIMIT_FACTOR: u32 = 4;
/// Lower bound on the short limit. Exceeds three heartbeat intervals and, with the default tick, a
/// sudden 30 ms queueing delay.
const SHORT_LIMIT_TICKS_MIN: u32 = 7;
const SHORT_LIMIT_FACTOR: u32 = 3;
/// Most ticks a follower can count between two punctual heartbeats, allowing for drift.
const HEARTBEAT_GAP: u32 = Timing::HEARTBEAT_TICKS as u32 + 1;
/// How long a missed tick disables the short limit. Whatever delayed this node may also delay the
/// leader, for longer than any stall so far.
const MISSED_TICK_HOLDOFF: u32 = 40;
/// A silence is remembered for one to two periods.
const PERIOD_TICKS: u32 = 2000;

#[derive(Debug)]
pub(super) struct FailureDetector {
    tick: Duration,
    /// Ticks since the leader's last packet.
    silent: u32,
    /// Ticks since the leader's last heartbeat or Append.
    ticks_since_heartbeat: u32,
    /// Ticks since the first client request that followed the leader's last packet, if any.
    ticks_awaiting_append: Option<u32>,
    /// Ticks until the short limit applies again after a missed tick.
    holdoff_ticks: u32,
    /// For the current and the previous period.
    longest: [PeriodMaxima; 2],
    period_age_ticks: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct PeriodMaxima {
    silence_ticks: u32,
    stall: Duration,
}

impl FailureDetector {
    pub(super) fn new(tick: Duration) -> Self {
        // We know nothing about the machine yet, so start slightly above the minimum limit.
        let initial = PeriodMaxima {
            silence_ticks: TICKS_MAX / USUAL_LIMIT_FACTOR / 4,
            stall: Duration::ZERO,
        };

        Self {
            tick,
            silent: 0,
            ticks_since_heartbeat: 0,
            ticks_awaiting_append: None,
            holdoff_ticks: 0,
            longest: [initial, PeriodMaxima::default()],
            period_age_ticks: 0,
        }
    }

    /// Starts over for a new leader, so that the time before its election doesn't count as silence.
    pub(super) fn restart(&mut self) {
        self.silent = 0;
        self.ticks_since_heartbeat = 0;
        self.ticks_awaiting_append = None;
    }

    pub(super) fn record_heartbeat(&mut self, elapsed: Duration) {
        self.record_packet(elapsed);
        self.ticks_since_heartbeat = 0;
    }

    /// Records any other packet that arrived `elapsed` after the leader's previous one.
    ///
    /// A deposed leader sends such packets too, so they postpone suspicion by at most [`TICKS_MAX`]
    /// ticks.
    pub(super) fn record_packet(&mut self, elapsed: Duration) {
        let awaited = self.ticks_awaiting_append.take().unwrap_or(0);
        if self.silent == 0 {
            return;
        }

        let overdue_ticks = awaited.max(self.silent.saturating_sub(HEARTBEAT_GAP));
        let stall = (self.tick * overdue_ticks).min(elapsed);

        let longest = &mut self.longest[0];
        longest.silence_ticks = longest.silence_ticks.max(self.silent);
        longest.stall = longest.stall.max(stall);
        self.silent = 0;
    }

    /// Records this node's own stall as leader, so that it tolerates the same from a later leader.
    /// Stalls beyond the maximum timeout count as failures and are ignored.
    pub(super) fn record_stall_as_leader(&mut self, stalled: Duration) {
        if stalled >= self.tick * TICKS_MAX {
            return;
        }

        let ticks = stalled.div_duration_f64(self.tick) as u32;
        let longest = &mut self.longest[0];
        longest.silence_ticks = longest.silence_ticks.max(ticks);
        longest.stall = longest.stall.max(stalled);
    }

    pub(super) fn record_unordered_request(&mut self) {
        self.ticks_awaiting_append.get_or_insert(0);
    }

    pub(super) fn record_missed_tick(&mut self) {
        self.holdoff_ticks = MISSED_TICK_HOLDOFF;
    }

    pub(super) fn silent(&self) -> u32 {
        self.silent
    }

    pub(super) fn has_reached_max_timeout(&self) -> bool {
        self.ticks_since_heartbeat >= TICKS_MAX || self.silent >= TICKS_MAX
    }

    /// Counts a tick, and returns whether the usual limit has been reached.
    pub(super) fn tick(&mut self) -> bool {
        self.silent = self.silent.saturating_add(1);
        self.ticks_since_heartbeat = self.ticks_since_heartbeat.saturating_add(1);
        self.ticks_awaiting_append = self
            .ticks_awaiting_append
            .map(|ticks| ticks.saturating_add(1));
        self.holdoff_ticks = self.holdoff_ticks.saturating_sub(1);

        self.period_age_ticks += 1;
        if self.period_age_ticks == PERIOD_TICKS {
            self.period_age_ticks = 0;
            self.longest = [PeriodMaxima::default(), self.longest[0]];
        }

        let longest_silence = self.longest[0]
            .silence_ticks
            .max(self.longest[1].silence_ticks);
        let limit = longest_silence
            .saturating_mul(USUAL_LIMIT_FACTOR)
            .max(USUAL_LIMIT_TICKS_MIN);
        self.silent >= limit || self.has_reached_max_timeout()
    }

    /// Returns the short limit if it applies and will be exceeded by the next tick.
    pub(super) fn imminent_short_limit(&self) -> Option<Duration> {
        let longest_stall = self.longest[0].stall.max(self.longest[1].stall);
        let limit = longest_stall
            .saturating_mul(SHORT_LIMIT_FACTOR)
            .max(self.tick * SHORT_LIMIT_TICKS_MIN);

        let is_append_overdue = self
            .ticks_awaiting_append
            .is_some_and(|ticks| ticks >= HEARTBEAT_GAP);
        if !is_append_overdue || self.holdoff_ticks > 0 {
            return None;
        }

        let silence_at_next_tick = self.tick * self.silent.saturating_add(1);
        if silence_at_next_tick > limit {
            Some(limit)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(5);

    /// Ticks until the detector fires.
    fn limit(failure_detector: &mut FailureDetector) -> u32 {
        failure_detector.record_heartbeat(Duration::MAX);
        (1..)
            .find(|_| failure_detector.tick())
            .expect("the limit is bounded")
    }

    fn heard_every(failure_detector: &mut FailureDetector, silence: u32, ticks: u32) {
        failure_detector.record_heartbeat(Duration::MAX);
        for _ in 0..ticks / silence {
            for _ in 0..silence {
                assert!(!failure_detector.tick());
            }
            failure_detector.record_heartbeat(Duration::MAX);
        }
    }

    #[test]
    fn a_leader_that_was_silent_for_long_gets_more_time_for_a_while() {
        let mut failure_detector = FailureDetector::new(TICK);
        heard_every(&mut failure_detector, 2, 2 * PERIOD_TICKS);
        heard_every(&mut failure_detector, 8, 8);
        heard_every(&mut failure_detector, 2, PERIOD_TICKS);
        assert_eq!(limit(&mut failure_detector), 8 * USUAL_LIMIT_FACTOR);
        failure_detector.restart();
        heard_every(&mut failure_detector, 2, 2 * PERIOD_TICKS);
        assert_eq!(limit(&mut failure_detector), USUAL_LIMIT_TICKS_MIN);
    }

    #[test]
    fn each_false_alarm_raises_the_limit_up_to_its_maximum() {
        let mut failure_detector = FailureDetector::new(TICK);
        heard_every(&mut failure_detector, 2, 2 * PERIOD_TICKS);
        let silence = limit(&mut failure_detector);
        assert!(limit(&mut failure_detector) > 3 * silence);
        assert_eq!(limit(&mut failure_detector), TICKS_MAX);
    }

    /// Ticks until the detector fires, if a request arrives after `idle` ticks.
    fn limit_under_load(failure_detector: &mut FailureDetector, idle: u32) -> u32 {
        failure_detector.restart();
        let is_too_long = |ticks: &u32| {
            if *ticks > idle {
                failure_detector.record_unordered_request();
            }
            failure_detector.tick() || failure_detector.imminent_short_limit().is_some()
        };
        (1..).find(is_too_long).expect("the limit is bounded")
    }

    #[test]
    fn the_short_limit_needs_a_request_that_has_waited_for_a_heartbeat_gap() {
        let limits =
            [0, 4, 5, 100].map(|idle| limit_under_load(&mut FailureDetector::new(TICK), idle));
        assert_eq!(limits, [7, 7, 8, 20]);
    }

    #[test]
    fn stalls_raise_the_short_limit_for_a_while_and_gaps_between_heartbeats_do_not() {
        for (silence, has_request, expected) in
            [(3, false, 7), (2, true, 7), (3, true, 9), (8, false, 15)]
        {
            let mut failure_detector = FailureDetector::new(TICK);
            if has_request {
                failure_detector.record_unordered_request();
            }
            for _ in 0..silence {
                failure_detector.tick();
            }
            heard_every(&mut failure_detector, 2, PERIOD_TICKS);
            assert_eq!(limit_under_load(&mut failure_detector, 0), expected);
            failure_detector.restart();
            heard_every(&mut failure_detector, 2, PERIOD_TICKS);
            assert_eq!(
                limit_under_load(&mut failure_detector, 0),
                SHORT_LIMIT_TICKS_MIN
            );
        }
    }

    #[test]
    fn a_deposed_leader_learns_from_its_stall_unless_no_limit_tolerates_that() {
        for (ticks, expected) in [
            (0, SHORT_LIMIT_TICKS_MIN),
            (10, 30),
            (TICKS_MAX - 1, TICKS_MAX),
            (TICKS_MAX, SHORT_LIMIT_TICKS_MIN),
        ] {
            let mut failure_detector = FailureDetector::new(TICK);
            failure_detector.record_stall_as_leader(TICK * ticks);
            assert_eq!(limit_under_load(&mut failure_detector, 0), expected);
        }
    }

    #[test]
    fn a_missed_tick_suspends_the_short_limit() {
        for (since, expected) in [
            (0, 20),
            (MISSED_TICK_HOLDOFF - 8, 8),
            (MISSED_TICK_HOLDOFF - 7, 7),
        ] {
            let mut failure_detector = FailureDetector::new(TICK);
            failure_detector.record_missed_tick();
            heard_every(&mut failure_detector, 1, since);
            assert_eq!(limit_under_load(&mut failure_detector, 0), expected);
        }
    }

    #[test]
    fn other_packets_replace_heartbeats_up_to_the_maximum() {
        let mut failure_detector = FailureDetector::new(TICK);
        let is_too_long = |_: &u32| {
            failure_detector.record_packet(Duration::MAX);
            failure_detector.tick()
        };
        assert_eq!((1..1000).find(is_too_long), Some(TICKS_MAX));
    }
}
