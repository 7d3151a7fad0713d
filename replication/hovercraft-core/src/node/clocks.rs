//! Decides which clocks the agreed time of day follows, and which jumps it refuses (protocol.md
//! §3.6).

use std::time::Duration;

use r2p2::Instant;

use crate::service::{AgreedClock, UnixTime};

/// Longest jump of the time of day that needs no confirmation by an operator. A wrong jump of this
/// length lets the agreed time stand still for as long.
pub const CLOCK_JUMP_MAX: Duration = Duration::from_secs(30);

/// Difference between the agreed time of day and the median of the members' clocks that the leader
/// corrects.
const CLOCK_ERROR_MAX: Duration = Duration::from_millis(100);

/// The clock of this node's machine, without the jumps that the node refuses.
#[derive(Debug, Default)]
pub(super) struct OwnClock {
    /// The trusted time of day at [`Instant::ZERO`] of the node's monotonic clock.
    zero: UnixTime,
    last: Option<Sample>,
}

/// One reading of the machine's clocks.
#[derive(Clone, Copy, Debug)]
struct Sample {
    now: Instant,
    uptime: Duration,
    /// The time of day that the machine has shown.
    shown: UnixTime,
    /// The time of day that the node believes.
    trusted: UnixTime,
}

impl OwnClock {
    /// Takes the time of day that the machine shows. After a long jump against `uptime`, the time
    /// from before runs on instead. A jump to the `agreed` time repairs a clock, and is accepted.
    pub(super) fn read(&mut self, now: Instant, uptime: Duration, shown: UnixTime, agreed: Option<UnixTime>) {
        let expected = self.last.map_or(shown, |last| last.trusted + uptime.saturating_sub(last.uptime));
        let is_repair = agreed.is_some_and(|agreed| !is_far(agreed, shown));
        let is_refused = is_far(expected, shown) && !is_repair;
        self.keep(Sample { now, uptime, shown, trusted: if is_refused { expected } else { shown } });
    }

    /// Believes the time that the machine has shown last.
    pub(super) fn confirm(&mut self) {
        if let Some(last) = self.last {
            self.keep(Sample { trusted: last.shown, ..last });
        }
    }

    fn keep(&mut self, sample: Sample) {
        self.zero = at_zero(sample.trusted, sample.now);
        self.last = Some(sample);
    }

    /// Length of the refused jump in seconds; negative for a jump back.
    pub(super) fn refused_s(&self) -> Option<i64> {
        self.last.filter(|last| last.shown != last.trusted).map(|last| seconds_ahead(last.shown, last.trusted))
    }

    /// The trusted time of day.
    pub(super) fn time(&self, now: Instant) -> UnixTime {
        self.zero + now.since(Instant::ZERO)
    }

    /// The clock as an acknowledgement states it: nanoseconds, whose lowest bit says whether the
    /// node refuses a jump.
    pub(super) fn stated(&self, now: Instant) -> u64 {
        self.time(now).as_nanos() & !1 | u64::from(self.refused_s().is_some())
    }
}

/// The clock of a member, as the leader knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Reading {
    /// Time of day at log time 0.
    zero: UnixTime,
    /// Whether the member refuses a jump of its machine's clock.
    refuses: bool,
}

impl Reading {
    /// Decodes the result of [`OwnClock::stated`], which arrives at the log time `time`.
    pub(super) fn new(stated: u64, time: Instant) -> Self {
        // A tick entry has 63 bits for a time.
        let date = UnixTime::from_nanos((stated & !1).min(i64::MAX as u64));
        Self { zero: at_zero(date, time), refuses: stated & 1 == 1 }
    }

    /// The reading of a member that has become silent. It may have stopped, so it objects to
    /// nothing any more.
    pub(super) fn of_silent_member(self) -> Self {
        Self { refuses: false, ..self }
    }

    /// Whether this clock would not correct the `agreed` time.
    pub(super) fn confirms(self, agreed: AgreedClock) -> bool {
        agreed.is_set() && distance(agreed.zero, self.zero) <= CLOCK_ERROR_MAX
    }
}

/// The leader's decision about the agreed time of day. Times are those at log time 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// The agreed time is right.
    Keep,
    /// The agreed time follows the clocks. If they are behind, it stands still.
    Correct(UnixTime),
    /// The agreed time goes back to the clocks, as an operator has demanded.
    GoBack(UnixTime),
    /// The agreed time runs on, although the clocks are so many seconds ahead of it.
    Refuse(i64),
}

/// The clocks of a quorum of voters at one log time.
#[derive(Debug)]
pub(super) struct Readings {
    /// The readings in ascending order; never empty.
    all: Vec<Reading>,
    time: Instant,
}

impl Readings {
    /// Collects the readings at the log time `time`; `None` if there are none.
    pub(super) fn new(readings: impl Iterator<Item = Reading>, time: Instant) -> Option<Self> {
        let mut all: Vec<Reading> = readings.collect();
        all.sort_unstable_by_key(|reading| reading.zero);
        (!all.is_empty()).then_some(Self { all, time })
    }

    /// The two clocks in the middle, the earlier one first. They are the same for an odd number.
    fn middle(&self) -> [Reading; 2] {
        [self.all[(self.all.len() - 1) / 2], self.all[self.all.len() / 2]]
    }

    fn date(&self, reading: Reading) -> UnixTime {
        reading.zero + self.time.since(Instant::ZERO)
    }

    /// The median of the clocks.
    pub(super) fn median(&self) -> UnixTime {
        self.date(self.middle()[0])
    }

    /// Whether half of the clocks are far from the other half.
    pub(super) fn is_tied(&self) -> bool {
        let [early, late] = self.middle();
        is_far(early.zero, late.zero)
    }

    /// Compares the clocks with the `agreed` time. With `is_confirmed` no jump is refused.
    pub(super) fn judge(&self, agreed: AgreedClock, is_confirmed: bool) -> Verdict {
        let (present, [early, late]) = (agreed.at(self.time), self.middle());
        if !agreed.is_set() {
            return Verdict::Correct(early.zero);
        }
        let is_far_behind = |reading| present.since(self.date(reading)) > CLOCK_JUMP_MAX;
        let median = if is_far_behind(early) { late } else { early };
        let refusal = Verdict::Refuse(seconds_ahead(self.date(median), present));
        // Log time does not count the time during which the cluster was down, so clocks far ahead
        // are normal. But a member that has seen the jump proves that the cluster was running.
        let objects = |reading: &Reading| reading.refuses && !is_far(self.date(*reading), present);
        let is_disputed = is_far(self.date(median), present) && self.all.iter().any(objects);
        if is_far_behind(median) {
            if is_confirmed { Verdict::GoBack(median.zero) } else { refusal }
        } else if is_disputed && !is_confirmed {
            refusal
        } else if median.confirms(agreed) {
            Verdict::Keep
        } else {
            Verdict::Correct(median.zero)
        }
    }
}

/// The time of day at time 0, if it is `date` at `time`.
fn at_zero(date: UnixTime, time: Instant) -> UnixTime {
    UnixTime::from_nanos(date.as_nanos().saturating_sub(time.as_nanos()))
}

fn distance(a: UnixTime, b: UnixTime) -> Duration {
    a.since(b).max(b.since(a))
}

fn is_far(a: UnixTime, b: UnixTime) -> bool {
    distance(a, b) > CLOCK_JUMP_MAX
}

/// Seconds by which `a` is ahead of `b`, rounded; negative if it is behind.
pub(super) fn seconds_ahead(a: UnixTime, b: UnixTime) -> i64 {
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

    /// Reads a clock whose machine has run for `secs` and shows `shown`.
    fn read(clock: &mut OwnClock, secs: u64, shown: i64, agreed: Option<i64>) -> (UnixTime, Option<i64>) {
        let uptime = Duration::from_secs(secs);
        clock.read(Instant::ZERO + uptime, uptime, date(shown), agreed.map(date));
        (clock.time(Instant::ZERO + uptime), clock.refused_s())
    }

    #[test]
    fn jumps_at_the_limit_and_one_past_it() {
        for (jump, refused) in [(30, None), (-30, None), (31, Some(31)), (-31, Some(-31))] {
            let mut clock = OwnClock::default();
            read(&mut clock, 0, 0, None);
            let time = if refused.is_some() { 1 } else { 1 + jump };
            assert_eq!(read(&mut clock, 1, 1 + jump, None), (date(time), refused));
        }
    }

    #[test]
    fn a_refusal_ends_when_the_clock_returns_or_is_confirmed() {
        let mut clock = OwnClock::default();
        read(&mut clock, 0, 0, None);
        assert_eq!(read(&mut clock, 1, 1 + YEAR, Some(1)), (date(1), Some(YEAR)));
        assert_eq!(read(&mut clock, 100, 100 + YEAR, Some(100)), (date(100), Some(YEAR)));
        assert_eq!(read(&mut clock, 101, 101, None), (date(101), None));
        read(&mut clock, 102, 102 + YEAR, None);
        clock.confirm();
        assert_eq!(read(&mut clock, 103, 103 + YEAR, Some(103)), (date(103 + YEAR), None));
    }

    #[test]
    fn a_suspension_of_the_machine_is_no_jump() {
        let (mut clock, now) = (OwnClock::default(), Instant::ZERO + Duration::from_secs(1));
        read(&mut clock, 0, 0, None);
        clock.read(now, Duration::from_secs(40_000), date(40_000), Some(date(1)));
        assert_eq!((clock.time(now), clock.refused_s()), (date(40_000), None));
    }

    /// The verdict on these clocks if the agreed time is 0.
    fn judge(clocks: &[(i64, bool)], is_confirmed: bool) -> Verdict {
        let readings = clocks.iter().map(|&(secs, refuses)| Reading { zero: date(secs), refuses });
        let agreed = AgreedClock { zero: date(0), floor: UnixTime::EPOCH };
        Readings::new(readings, Instant::ZERO).unwrap().judge(agreed, is_confirmed)
    }

    #[test]
    fn clocks_far_ahead_are_followed_unless_a_member_has_seen_the_jump() {
        let with = |third| [(YEAR, false), (YEAR, false), third];
        assert_eq!(judge(&with((0, false)), false), Verdict::Correct(date(YEAR)));
        assert_eq!(judge(&with((YEAR, true)), false), Verdict::Correct(date(YEAR)));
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
