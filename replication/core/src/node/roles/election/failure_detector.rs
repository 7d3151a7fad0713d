//! Maximum silence of a leader before a follower suspects it
//! (docs/internals/protocol/elections.md#leader-dies).
//!
//! A *silence* is a time in which no packet at all arrives from the leader. There are two limits.
//! Both adapt to the silences of the last 10 to 20 seconds after which the leader was heard again.
//! So a leader on a busy machine gets more time, and keeps that time for a while.
//!
//! - The *usual limit* is four times the longest silence. It allows for the gaps between
//!   heartbeats.
//! - The *short limit* applies while a request waits to be ordered, because the leader should then
//!   send an Append at once. It is three times the longest *stall*: the part of a silence in which
//!   an Append or a heartbeat was overdue. A request alone never causes a suspicion, because each
//!   heartbeat ends the silence.
//!
//! A leader tolerates the silence of its followers up to the usual limit.
//!
//! The follower counts silence in its own ticks. Ticks that it has missed are not made up for, so a
//! process that was paused does not blame the leader for the pause. A stall is also capped by the
//! elapsed clock time, because 11 ms may contain three ticks of 5 ms.

use std::time::Duration;

use crate::config::Timing;

/// Lower bound, in ticks, on the normal timeout after which a follower suspects that a silent
/// leader has failed. It equals six heartbeat intervals.
const TICKS_MIN: u32 = 12;
/// Maximum number of ticks without a heartbeat or an Append until a leader is suspected.
pub(super) const TICKS_MAX: u32 = 80;
/// The usual timeout for a leader's silence is this multiple of the longest recent silence.
const FACTOR: u32 = 4;
/// Lower bound, in ticks, on the short timeout for a silent leader, which a follower uses while a
/// client request waits for a log entry. It is longer than three heartbeat intervals and, with the
/// default tick, than a sudden 30 ms queueing delay on a link.
const SHORT_TICKS_MIN: u32 = 7;
/// Multiplier for a follower's short leader timeout, which applies while a client request is
/// waiting to be appended to the log. The timeout is this factor times the longest recent delay of
/// an overdue Append or heartbeat.
const SHORT_FACTOR: u32 = 3;
/// Maximum number of a follower's ticks between two punctual heartbeats. The ticks of two nodes
/// drift against each other.
const HEARTBEAT_GAP: u32 = Timing::HEARTBEAT_TICKS as u32 + 1;
/// Number of ticks for which the short failure timeout is disabled after this node has missed a
/// tick. A machine that delays this node may delay the leader too, for longer than any stall so
/// far.
const SHAKY_TICKS: u32 = 40;
/// Minimum number of ticks for which the leader's longest silence is remembered. The maximum is
/// twice as many.
const MEMORY: u32 = 2000;

/// Measures for how long no packet has arrived from the leader, and adapts the timeouts after which
/// the leader is suspected.
#[derive(Debug)]
pub(super) struct FailureDetector {
    /// Length of one tick of Raft's clock, the unit in which the leader's silence is counted.
    tick: Duration,
    /// Ticks since the last packet of the leader.
    silent: u32,
    /// Ticks since the last heartbeat or Append of the leader.
    unconfirmed: u32,
    /// Ticks since the first client request that arrived after the leader's last packet; `None` if
    /// no request has arrived since.
    awaited: Option<u32>,
    /// Number of remaining ticks during which the follower does not use the shorter of its two
    /// timeouts for a silent leader. It is set when this node has missed one of its own clock
    /// ticks.
    shaky: u32,
    /// The leader's longest silences (times without any packet from it) in two consecutive periods.
    /// Each element holds the longest silence overall, and the longest while a message from the
    /// leader was overdue. Element 0 covers the last `age` ticks, and element 1 the `MEMORY` ticks
    /// before them.
    longest: [Longest; 2],
    /// Ticks since the present period of `MEMORY` ticks began.
    age: u32,
}

/// The leader's longest silence in one period, in ticks, and its longest stall (time for which an
/// Append or a heartbeat was overdue).
#[derive(Clone, Copy, Debug, Default)]
struct Longest {
    silence: u32,
    stall: Duration,
}

impl FailureDetector {
    /// Creates the failure detector of a node that has heard no leader yet.
    pub(super) fn new(tick: Duration) -> Self {
        // Nothing is known about the machine yet, so the usual limit is a little above its minimum.
        let first = Longest {
            silence: TICKS_MAX / FACTOR / 4,
            stall: Duration::ZERO,
        };
        Self {
            tick,
            silent: 0,
            unconfirmed: 0,
            awaited: None,
            shaky: 0,
            longest: [first, Longest::default()],
            age: 0,
        }
    }

    /// Restarts the measurement of the leader's silence, because this node has heard from a new
    /// leader. The time before that leader's election does not count as silence.
    pub(super) fn begin(&mut self) {
        (self.silent, self.unconfirmed, self.awaited) = (0, 0, None);
    }

    /// Records a heartbeat or an Append from the known leader, which confirms that it still leads.
    /// `lasted` is the clock time since its previous packet.
    pub(super) fn confirmed(&mut self, lasted: Duration) {
        self.heard(lasted);
        self.unconfirmed = 0;
    }

    /// Records a packet from the leader that is neither a heartbeat nor an Append. `lasted` is the
    /// time since the leader's previous packet.
    ///
    /// Such packets show that the sender is alive, but a deposed leader sends them too. So they
    /// postpone suspecting the leader by at most [`TICKS_MAX`] ticks.
    pub(super) fn heard(&mut self, lasted: Duration) {
        let awaited = self.awaited.take().unwrap_or(0);
        if self.silent > 0 {
            let Longest { silence, stall } = &mut self.longest[0];
            *silence = self.silent.max(*silence);
            let counted = self.tick * awaited.max(self.silent.saturating_sub(HEARTBEAT_GAP));
            *stall = counted.min(lasted).max(*stall);
            self.silent = 0;
        }
    }

    /// Records that this node stalled for the duration `stalled` while it was the leader, for
    /// example during a long read. A later leader may stall just as long, so this node will
    /// tolerate that much silence before suspecting it.
    ///
    /// The node records its own stall because, if it was replaced meanwhile, no other node has
    /// measured it. A stall longer than the maximum timeout counts as a failure, and is not
    /// recorded.
    pub(super) fn stalled_as_leader(&mut self, stalled: Duration) {
        if stalled < self.tick * TICKS_MAX {
            let Longest { silence, stall } = &mut self.longest[0];
            (*silence, *stall) = (
                (*silence).max(stalled.div_duration_f64(self.tick) as u32),
                stalled.max(*stall),
            );
        }
    }

    /// Notes that a request has arrived which the leader has not ordered yet.
    pub(super) fn await_append(&mut self) {
        self.awaited.get_or_insert(0);
    }

    /// Notes that this node has missed a tick, because it did not run.
    pub(super) fn missed_tick(&mut self) {
        self.shaky = SHAKY_TICKS;
    }

    /// Number of ticks since the last packet of the leader.
    pub(super) fn silent(&self) -> u32 {
        self.silent
    }

    /// Whether this follower has received no heartbeat or Append from the leader for `TICKS_MAX`
    /// ticks. From then on, other packets from the leader no longer stop the follower from
    /// suspecting that the leader has failed.
    pub(super) fn is_exhausted(&self) -> bool {
        self.unconfirmed >= TICKS_MAX || self.silent >= TICKS_MAX
    }

    /// Counts a tick. Returns whether the leader's silence has reached the usual timeout (the one
    /// that applies even if no request waits).
    pub(super) fn tick(&mut self) -> bool {
        self.silent = self.silent.saturating_add(1);
        self.unconfirmed = self.unconfirmed.saturating_add(1);
        self.awaited = self.awaited.map(|ticks| ticks.saturating_add(1));
        self.shaky = self.shaky.saturating_sub(1);
        self.age += 1;
        if self.age == MEMORY {
            (self.age, self.longest) = (0, [Longest::default(), self.longest[0]]);
        }
        let longest = self.longest[0].silence.max(self.longest[1].silence);
        self.silent >= longest.saturating_mul(FACTOR).max(TICKS_MIN) || self.is_exhausted()
    }

    /// Checks whether the leader is about to exceed the short timeout, which limits its silence
    /// while a request waits for a log entry. Returns that timeout if it will be exceeded by the
    /// next tick, and `None` otherwise.
    pub(super) fn reached_short_limit(&self) -> Option<Duration> {
        let longest = self.longest[0].stall.max(self.longest[1].stall);
        let limit = longest
            .saturating_mul(SHORT_FACTOR)
            .max(self.tick * SHORT_TICKS_MIN);
        let is_owed = self.awaited.is_some_and(|ticks| ticks >= HEARTBEAT_GAP);
        let is_steady = self.shaky == 0;
        (is_owed && is_steady && self.tick * self.silent.saturating_add(1) > limit).then_some(limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(5);

    /// The number of ticks after which a silence is too long.
    fn limit(failure_detector: &mut FailureDetector) -> u32 {
        failure_detector.confirmed(Duration::MAX);
        (1..)
            .find(|_| failure_detector.tick())
            .expect("the limit is bounded")
    }

    fn heard_every(failure_detector: &mut FailureDetector, silence: u32, ticks: u32) {
        failure_detector.confirmed(Duration::MAX);
        for _ in 0..ticks / silence {
            for _ in 0..silence {
                assert!(!failure_detector.tick());
            }
            failure_detector.confirmed(Duration::MAX);
        }
    }

    #[test]
    fn a_leader_that_was_silent_for_long_gets_more_time_for_a_while() {
        let mut failure_detector = FailureDetector::new(TICK);
        heard_every(&mut failure_detector, 2, 2 * MEMORY);
        heard_every(&mut failure_detector, 8, 8);
        heard_every(&mut failure_detector, 2, MEMORY);
        assert_eq!(limit(&mut failure_detector), 8 * FACTOR);
        failure_detector.begin();
        heard_every(&mut failure_detector, 2, 2 * MEMORY);
        assert_eq!(limit(&mut failure_detector), TICKS_MIN);
    }

    #[test]
    fn each_false_alarm_raises_the_limit_up_to_its_maximum() {
        let mut failure_detector = FailureDetector::new(TICK);
        heard_every(&mut failure_detector, 2, 2 * MEMORY);
        let silence = limit(&mut failure_detector);
        assert!(limit(&mut failure_detector) > 3 * silence);
        assert_eq!(limit(&mut failure_detector), TICKS_MAX);
    }

    /// The number of ticks after which a silence is too long, if a request comes after `idle`
    /// ticks.
    fn limit_under_load(failure_detector: &mut FailureDetector, idle: u32) -> u32 {
        failure_detector.begin();
        let is_too_long = |ticks: &u32| {
            if *ticks > idle {
                failure_detector.await_append();
            }
            failure_detector.tick() || failure_detector.reached_short_limit().is_some()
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
                failure_detector.await_append();
            }
            (0..silence).for_each(|_| _ = failure_detector.tick());
            heard_every(&mut failure_detector, 2, MEMORY);
            assert_eq!(limit_under_load(&mut failure_detector, 0), expected);
            failure_detector.begin();
            heard_every(&mut failure_detector, 2, MEMORY);
            assert_eq!(limit_under_load(&mut failure_detector, 0), SHORT_TICKS_MIN);
        }
    }

    #[test]
    fn a_deposed_leader_learns_from_its_stall_unless_no_limit_tolerates_that() {
        for (ticks, expected) in [
            (0, SHORT_TICKS_MIN),
            (10, 30),
            (TICKS_MAX - 1, TICKS_MAX),
            (TICKS_MAX, SHORT_TICKS_MIN),
        ] {
            let mut failure_detector = FailureDetector::new(TICK);
            failure_detector.stalled_as_leader(TICK * ticks);
            assert_eq!(limit_under_load(&mut failure_detector, 0), expected);
        }
    }

    #[test]
    fn a_missed_tick_suspends_the_short_limit() {
        for (since, expected) in [(0, 20), (SHAKY_TICKS - 8, 8), (SHAKY_TICKS - 7, 7)] {
            let mut failure_detector = FailureDetector::new(TICK);
            failure_detector.missed_tick();
            heard_every(&mut failure_detector, 1, since);
            assert_eq!(limit_under_load(&mut failure_detector, 0), expected);
        }
    }

    #[test]
    fn other_packets_replace_heartbeats_up_to_the_maximum() {
        let mut failure_detector = FailureDetector::new(TICK);
        let is_too_long = |_: &u32| {
            failure_detector.heard(Duration::MAX);
            failure_detector.tick()
        };
        assert_eq!((1..1000).find(is_too_long), Some(TICKS_MAX));
    }
}
