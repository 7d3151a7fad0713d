//! Derives the cluster's agreed time of day from the members' wall clocks.
//!
//! See docs/internals/protocol/clusters.md#time-of-day.

use std::time::Duration;

use r2p2::Instant;

use crate::message::NUMBER_MAX;
use crate::service::{AgreedClock, CLOCK_JUMP_MAX, UnixTime};

/// How far the agreed time may drift from the median clock before the leader corrects it.
const CLOCK_ERROR_MAX: Duration = Duration::from_millis(100);

/// The latest log time that a new timeline steps to, about 73 years. Followers reject heartbeats
/// with twice that, so an absurd clock could otherwise leave the cluster without a leader.
const TIMELINE_START_MAX: Instant = Instant::from_nanos(NUMBER_MAX / 2);

/// Set in an encoded time of day if the sender is ignoring a jump of its system clock.
const IGNORING_JUMP_BIT: u64 = 1;

/// The local wall clock, with untrusted jumps filtered out.
#[derive(Debug, Default)]
pub(crate) struct LocalClock {
    /// Trusted time of day at monotonic [`Instant::ZERO`].
    zero: UnixTime,
    last_sample: Option<Sample>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    now: Instant,
    uptime: Duration,
    system: UnixTime,
    /// Equal to `system`, unless a jump is being ignored.
    trusted: UnixTime,
}

impl LocalClock {
    /// Records a reading of the system clock.
    ///
    /// A large jump relative to `uptime` is ignored in favor of extrapolating from the previous
    /// reading, unless it lands close to the cluster's `agreed` time.
    pub(crate) fn record_reading(
        &mut self,
        now: Instant,
        uptime: Duration,
        system: UnixTime,
        agreed: Option<UnixTime>,
    ) {
        let extrapolated = self.last_sample.map_or(system, |last| {
            last.trusted + uptime.saturating_sub(last.uptime)
        });
        let matches_cluster = agreed.is_some_and(|agreed| !exceeds_jump_limit(agreed, system));
        let is_refused = exceeds_jump_limit(extrapolated, system) && !matches_cluster;

        self.store(Sample {
            now,
            uptime,
            system,
            trusted: if is_refused { extrapolated } else { system },
        });
    }

    pub(crate) fn confirm(&mut self) {
        if let Some(last) = self.last_sample {
            self.store(Sample {
                trusted: last.system,
                ..last
            });
        }
    }

    fn store(&mut self, sample: Sample) {
        self.zero = time_of_day_at_zero(sample.trusted, sample.now);
        self.last_sample = Some(sample);
    }

    /// Size in seconds of the jump being ignored, if any. Negative for a backward jump.
    pub(crate) fn ignored_jump_secs(&self) -> Option<i64> {
        self.last_sample
            .filter(|last| last.system != last.trusted)
            .map(|last| seconds_ahead(last.system, last.trusted))
    }

    pub(crate) fn time(&self, now: Instant) -> UnixTime {
        self.zero + now.since(Instant::ZERO)
    }

    /// Encodes the time of day for an acknowledgement, in nanoseconds.
    pub(crate) fn encode(&self, now: Instant) -> u64 {
        let nanos = self.time(now).as_nanos() & !IGNORING_JUMP_BIT;
        nanos | u64::from(self.ignored_jump_secs().is_some())
    }
}

/// A member's wall clock, as seen by the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Reading {
    /// The member's time of day when the clock that timed the reading was at zero.
    zero: UnixTime,
    is_ignoring_jump: bool,
}

impl Reading {
    /// Decodes a value from [`LocalClock::encode`] that arrived at `time`.
    pub(crate) fn new(encoded: u64, time: Instant) -> Self {
        // Tick entries store times in 63 bits.
        let nanos = (encoded & !IGNORING_JUMP_BIT).min(i64::MAX as u64);
        Self {
            zero: time_of_day_at_zero(UnixTime::from_nanos(nanos), time),
            is_ignoring_jump: encoded & IGNORING_JUMP_BIT != 0,
        }
    }

    /// Converts a reading that was timed by the monotonic clock, given the `log_time` at `now`.
    pub(crate) fn in_log_time(self, now: Instant, log_time: Instant) -> Self {
        Self {
            zero: time_of_day_at_zero(self.zero + now.since(Instant::ZERO), log_time),
            ..self
        }
    }

    /// For a silent member, which may no longer be running.
    pub(crate) fn without_refusal(self) -> Self {
        Self {
            is_ignoring_jump: false,
            ..self
        }
    }

    pub(crate) fn agrees_with(self, agreed: AgreedClock) -> bool {
        agreed.is_set() && distance(agreed.zero, self.zero) <= CLOCK_ERROR_MAX
    }
}

/// How the leader adjusts the agreed time of day.
///
/// The agreed time is log time plus an offset; a `UnixTime` payload is the new offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Keep,
    /// Follow the members' clocks. If they are behind, the agreed time stalls until they catch up.
    Correct(UnixTime),
    /// Move the agreed time backwards, at an operator's request.
    GoBack(UnixTime),
    /// Ignore the members' clocks, which are this many seconds ahead (behind, if negative).
    Refuse(i64),
}

/// Wall-clock readings from a quorum of voters, compared at the same log time.
#[derive(Debug)]
pub(crate) struct Readings {
    /// Sorted in ascending order, and never empty.
    sorted: Vec<Reading>,
    log_time: Instant,
}

impl Readings {
    pub(crate) fn new(readings: impl Iterator<Item = Reading>, time: Instant) -> Option<Self> {
        let mut all: Vec<Reading> = readings.collect();
        if all.is_empty() {
            return None;
        }

        all.sort_unstable_by_key(|reading| reading.zero);
        Some(Self {
            sorted: all,
            log_time: time,
        })
    }

    fn medians(&self) -> [Reading; 2] {
        [
            self.sorted[(self.sorted.len() - 1) / 2],
            self.sorted[self.sorted.len() / 2],
        ]
    }

    fn time_of_day(&self, reading: Reading) -> UnixTime {
        reading.zero + self.log_time.since(Instant::ZERO)
    }

    pub(crate) fn median(&self) -> UnixTime {
        self.time_of_day(self.medians()[0])
    }

    /// Whether the clocks split into two equal halves more than `CLOCK_JUMP_MAX` apart.
    pub(crate) fn is_tied(&self) -> bool {
        let [lower, upper] = self.medians();
        exceeds_jump_limit(lower.zero, upper.zero)
    }

    /// The median's time of day at log time zero, unless judging it takes the agreed time: to break
    /// a tie, or to weigh the word of a member that has witnessed a jump.
    pub(crate) fn undisputed_zero(&self) -> Option<UnixTime> {
        let has_witness = self.sorted.iter().any(|reading| reading.is_ignoring_jump);
        if has_witness || self.is_tied() {
            return None;
        }
        Some(self.medians()[0].zero)
    }

    fn is_far_behind(&self, reading: Reading, agreed: AgreedClock) -> bool {
        agreed.at(self.log_time).since(self.time_of_day(reading)) > CLOCK_JUMP_MAX
    }

    /// The lower median, unless it would mean a large jump backwards.
    fn median_to_follow(&self, agreed: AgreedClock) -> Reading {
        let [lower, upper] = self.medians();
        if self.is_far_behind(lower, agreed) {
            upper
        } else {
            lower
        }
    }

    /// The log time at which a timeline starts if it inherits the `agreed` clock: the one at which
    /// that clock shows the median, unless log time is already past it.
    ///
    /// Because the target doesn't depend on the current log time, a leader adds nothing to a step
    /// that it has learned from its predecessor's heartbeats.
    pub(crate) fn timeline_start(&self, agreed: AgreedClock) -> Instant {
        let is_refused = matches!(self.decide_correction(agreed, false), Verdict::Refuse(_));
        if !agreed.is_set() || is_refused || mutated!(RestoreKeepsLogTime) {
            return self.log_time;
        }

        let median = self.time_of_day(self.median_to_follow(agreed));
        let target = Instant::ZERO + median.since(agreed.zero);
        self.log_time.max(target.min(TIMELINE_START_MAX))
    }

    /// Decides whether to correct the agreed time.
    ///
    /// No jump is refused if an operator has confirmed the clocks.
    pub(crate) fn decide_correction(&self, agreed: AgreedClock, is_confirmed: bool) -> Verdict {
        let agreed_time = agreed.at(self.log_time);
        if !agreed.is_set() {
            return Verdict::Correct(self.medians()[0].zero);
        }

        let median = self.median_to_follow(agreed);
        let refusal = Verdict::Refuse(seconds_ahead(self.time_of_day(median), agreed_time));

        // Log time stops while the cluster is down, so it's normal for clocks to be far ahead. But
        // if a member witnessed the jump, the cluster must have been running.
        let has_witnessed_jump = |reading: &Reading| {
            reading.is_ignoring_jump && !exceeds_jump_limit(self.time_of_day(*reading), agreed_time)
        };
        let is_disputed = exceeds_jump_limit(self.time_of_day(median), agreed_time)
            && self.sorted.iter().any(has_witnessed_jump);

        if self.is_far_behind(median, agreed) {
            if is_confirmed {
                Verdict::GoBack(median.zero)
            } else {
                refusal
            }
        } else if is_disputed && !is_confirmed {
            refusal
        } else if median.agrees_with(agreed) {
            Verdict::Keep
        } else {
            Verdict::Correct(median.zero)
        }
    }
}

fn time_of_day_at_zero(date: UnixTime, time: Instant) -> UnixTime {
    UnixTime::from_nanos(date.as_nanos().saturating_sub(time.as_nanos()))
}

fn distance(a: UnixTime, b: UnixTime) -> Duration {
    a.since(b).max(b.since(a))
}

fn exceeds_jump_limit(a: UnixTime, b: UnixTime) -> bool {
    distance(a, b) > CLOCK_JUMP_MAX
}

/// Returns `a - b`, rounded to seconds.
pub(crate) fn seconds_ahead(a: UnixTime, b: UnixTime) -> i64 {
    let seconds = (distance(a, b) + Duration::from_millis(500)).as_secs() as i64;
    if a < b { -seconds } else { seconds }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR: i64 = 365 * 24 * 3600;

    fn date(secs: i64) -> UnixTime {
        UnixTime::from_nanos((1_800_000_000 + secs) as u64 * 1_000_000_000)
    }

    /// Feeds `clock` the system time `shown` after `secs` of uptime.
    fn read(
        clock: &mut LocalClock,
        secs: u64,
        shown: i64,
        agreed: Option<i64>,
    ) -> (UnixTime, Option<i64>) {
        let uptime = Duration::from_secs(secs);
        clock.record_reading(
            Instant::ZERO + uptime,
            uptime,
            date(shown),
            agreed.map(date),
        );
        (
            clock.time(Instant::ZERO + uptime),
            clock.ignored_jump_secs(),
        )
    }

    #[test]
    fn jumps_at_the_limit_and_one_past_it() {
        for (jump, refused) in [(30, None), (-30, None), (31, Some(31)), (-31, Some(-31))] {
            let mut clock = LocalClock::default();
            read(&mut clock, 0, 0, None);
            let time = if refused.is_some() { 1 } else { 1 + jump };
            assert_eq!(read(&mut clock, 1, 1 + jump, None), (date(time), refused));
        }
    }

    #[test]
    fn a_refusal_ends_when_the_clock_returns_or_is_confirmed() {
        let mut clock = LocalClock::default();
        read(&mut clock, 0, 0, None);
        assert_eq!(
            read(&mut clock, 1, 1 + YEAR, Some(1)),
            (date(1), Some(YEAR))
        );
        assert_eq!(
            read(&mut clock, 100, 100 + YEAR, Some(100)),
            (date(100), Some(YEAR))
        );
        assert_eq!(read(&mut clock, 101, 101, None), (date(101), None));
        read(&mut clock, 102, 102 + YEAR, None);
        clock.confirm();
        assert_eq!(
            read(&mut clock, 103, 103 + YEAR, Some(103)),
            (date(103 + YEAR), None)
        );
    }

    #[test]
    fn a_suspension_of_the_machine_is_no_jump() {
        let mut clock = LocalClock::default();
        let now = Instant::ZERO + Duration::from_secs(1);
        read(&mut clock, 0, 0, None);
        clock.record_reading(
            now,
            Duration::from_secs(40_000),
            date(40_000),
            Some(date(1)),
        );
        assert_eq!(
            (clock.time(now), clock.ignored_jump_secs()),
            (date(40_000), None)
        );
    }

    /// The log time at which a timeline starts, if the clocks are read at `log_time_s`.
    fn start_s(zero: UnixTime, log_time_s: u64, clocks: &[(i64, bool)]) -> u64 {
        let log_time = Instant::ZERO + Duration::from_secs(log_time_s);
        let readings = clocks.iter().map(|&(secs, refuses)| {
            Reading::new(date(secs).as_nanos() | u64::from(refuses), log_time)
        });
        let agreed = AgreedClock {
            zero,
            floor: UnixTime::EPOCH,
        };
        let start = Readings::new(readings, log_time)
            .unwrap()
            .timeline_start(agreed);
        start.since(Instant::ZERO).as_secs()
    }

    #[test]
    fn a_timeline_starts_when_the_inherited_clock_shows_the_median() {
        let clocks = [(-YEAR, false), (500, false), (YEAR, false)];
        assert_eq!(start_s(date(0), 10, &clocks), 500);
        assert_eq!(start_s(date(0), 10, &clocks[..2]), 500);
        assert_eq!(start_s(date(0), 10, &clocks[1..]), 500);
        assert_eq!(start_s(date(0), 500, &clocks), 500, "it steps only once");
        assert_eq!(start_s(date(0), 510, &clocks), 510, "it never goes back");
    }

    #[test]
    fn a_timeline_makes_no_step_without_an_agreed_clock_or_against_a_witness() {
        assert_eq!(start_s(UnixTime::EPOCH, 10, &[(500, false)]), 10);
        let disputed = [(11, true), (YEAR, false), (YEAR, false)];
        assert_eq!(start_s(date(0), 10, &disputed), 10);
    }

    #[test]
    fn a_timeline_starts_early_enough_for_heartbeats_to_carry_its_time() {
        let max_s = TIMELINE_START_MAX.since(Instant::ZERO).as_secs();
        for secs in [max_s as i64, max_s as i64 + 1, 200 * YEAR] {
            assert_eq!(start_s(date(0), 10, &[(secs, false)]), max_s);
        }
    }

    /// The verdict on these clocks if the agreed time is 0.
    fn judge(clocks: &[(i64, bool)], is_confirmed: bool) -> Verdict {
        let readings = clocks.iter().map(|&(secs, refuses)| Reading {
            zero: date(secs),
            is_ignoring_jump: refuses,
        });
        let agreed = AgreedClock {
            zero: date(0),
            floor: UnixTime::EPOCH,
        };
        Readings::new(readings, Instant::ZERO)
            .unwrap()
            .decide_correction(agreed, is_confirmed)
    }

    #[test]
    fn clocks_far_ahead_are_followed_unless_a_member_has_seen_the_jump() {
        let with = |third| [(YEAR, false), (YEAR, false), third];
        assert_eq!(
            judge(&with((0, false)), false),
            Verdict::Correct(date(YEAR))
        );
        assert_eq!(
            judge(&with((YEAR, true)), false),
            Verdict::Correct(date(YEAR))
        );
        assert_eq!(judge(&with((0, true)), false), Verdict::Refuse(YEAR));
        assert_eq!(judge(&with((0, true)), true), Verdict::Correct(date(YEAR)));
    }

    #[test]
    fn clocks_far_behind_need_a_majority_and_a_confirmation() {
        assert_eq!(judge(&[(-30, false)], false), Verdict::Correct(date(-30)));
        assert_eq!(judge(&[(-31, false)], false), Verdict::Refuse(-31));
        assert_eq!(judge(&[(-31, false)], true), Verdict::GoBack(date(-31)));
        assert_eq!(judge(&[(-YEAR, false), (0, false)], true), Verdict::Keep);
    }
}
