//! Decides which clocks the agreed time of day follows, and which jumps it refuses
//! (docs/internals/protocol/clusters.md#time-of-day).

use std::time::Duration;

use r2p2::Instant;

use crate::service::{AgreedClock, UnixTime};

/// Longest jump of the time of day that needs no confirmation by an operator. A wrong jump of this
/// length makes the cluster's agreed time stand still for equally long.
pub const CLOCK_JUMP_MAX: Duration = Duration::from_secs(30);

/// Maximum tolerated difference between the cluster's agreed time of day and the median of the
/// members' clocks. The leader corrects a larger difference.
const CLOCK_ERROR_MAX: Duration = Duration::from_millis(100);

/// The wall clock of this node's machine, corrected for the sudden jumps that the node has detected
/// and does not trust.
#[derive(Debug, Default)]
pub(crate) struct OwnClock {
    /// The trusted time of day at [`Instant::ZERO`] of the node's monotonic clock.
    zero: UnixTime,
    last: Option<Sample>,
}

/// One reading of the machine's clocks.
#[derive(Clone, Copy, Debug)]
struct Sample {
    now: Instant,
    uptime: Duration,
    /// The time of day that the machine's clock showed.
    shown: UnixTime,
    /// The wall-clock time that the node uses. It equals `shown`, the reading of the machine's
    /// clock, unless that clock has jumped and the node ignores the jump.
    trusted: UnixTime,
}

impl OwnClock {
    /// Records `shown`, a reading of the machine's wall clock. If that clock has jumped far
    /// relative to `uptime`, the node ignores the jump and extrapolates from its previous reading.
    /// A jump is accepted if it ends close to `agreed`, the cluster's replicated wall-clock time.
    pub(crate) fn read(
        &mut self,
        now: Instant,
        uptime: Duration,
        shown: UnixTime,
        agreed: Option<UnixTime>,
    ) {
        let expected = self.last.map_or(shown, |last| {
            last.trusted + uptime.saturating_sub(last.uptime)
        });
        let is_repair = agreed.is_some_and(|agreed| !is_far(agreed, shown));
        let is_refused = is_far(expected, shown) && !is_repair;
        self.keep(Sample {
            now,
            uptime,
            shown,
            trusted: if is_refused { expected } else { shown },
        });
    }

    /// Trusts the latest reading of the system clock, even if the node had rejected that reading
    /// because the clock had jumped too far.
    pub(crate) fn confirm(&mut self) {
        if let Some(last) = self.last {
            self.keep(Sample {
                trusted: last.shown,
                ..last
            });
        }
    }

    fn keep(&mut self, sample: Sample) {
        self.zero = at_zero(sample.trusted, sample.now);
        self.last = Some(sample);
    }

    /// If the system clock has jumped and the node does not trust the new time, returns the size of
    /// the jump in seconds. It is negative for a backward jump. Otherwise returns `None`.
    pub(crate) fn refused_s(&self) -> Option<i64> {
        self.last
            .filter(|last| last.shown != last.trusted)
            .map(|last| seconds_ahead(last.shown, last.trusted))
    }

    /// Returns the time of day by this node's clock, leaving out any jumps of the system clock that
    /// the node has not accepted.
    pub(crate) fn time(&self, now: Instant) -> UnixTime {
        self.zero + now.since(Instant::ZERO)
    }

    /// Encodes this node's time of day in nanoseconds, for an acknowledgement to the leader. The
    /// lowest bit says whether the system clock has jumped and the node refuses to follow that
    /// jump.
    pub(crate) fn stated(&self, now: Instant) -> u64 {
        self.time(now).as_nanos() & !1 | u64::from(self.refused_s().is_some())
    }
}

/// The wall-clock time of a member, as the leader knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Reading {
    /// The time of day that corresponds to log timestamp 0, according to the member's clock. Adding
    /// a log entry's timestamp gives the member's time of day at that entry.
    zero: UnixTime,
    /// Whether the member's system clock has jumped, and the member ignores that jump.
    refuses: bool,
}

impl Reading {
    /// Decodes a member's reading of its wall clock, as encoded by [`OwnClock::stated`]. `time` is
    /// when the reading arrived, on the monotonic clock that leaders use to timestamp log entries.
    pub(crate) fn new(stated: u64, time: Instant) -> Self {
        // A tick entry has 63 bits for a time.
        let date = UnixTime::from_nanos((stated & !1).min(i64::MAX as u64));
        Self {
            zero: at_zero(date, time),
            refuses: stated & 1 == 1,
        }
    }

    /// Returns this report of a member's clock, adjusted for a member that has become silent. The
    /// flag that the member refuses a jump in the time of day is cleared, because the member may
    /// have stopped.
    pub(crate) fn of_silent_member(self) -> Self {
        Self {
            refuses: false,
            ..self
        }
    }

    /// Whether this clock is within `CLOCK_ERROR_MAX` of the cluster's `agreed` time of day, so
    /// that it calls for no correction.
    pub(crate) fn confirms(self, agreed: AgreedClock) -> bool {
        agreed.is_set() && distance(agreed.zero, self.zero) <= CLOCK_ERROR_MAX
    }
}

/// The leader's decision on whether to adjust the cluster's replicated wall clock. That clock is a
/// log entry's monotonic timestamp plus an offset. The `UnixTime` in a variant is the new offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// The agreed time of day matches the members' clocks, and stays unchanged.
    Keep,
    /// Correct the cluster's replicated wall clock to match the members' clocks. If their clocks
    /// are behind, the replicated clock does not go back, but stands still until they catch up.
    Correct(UnixTime),
    /// Set the cluster's replicated wall clock back to match the members' clocks, because an
    /// operator has requested it.
    GoBack(UnixTime),
    /// The leader refuses to adjust the cluster's agreed time of day to the members' clocks. The
    /// value is the number of seconds by which those clocks are ahead; it is negative if they are
    /// behind.
    Refuse(i64),
}

/// The wall-clock readings of a quorum of voters, all converted to the same instant so that they
/// can be compared.
#[derive(Debug)]
pub(crate) struct Readings {
    /// The voters' readings of their wall clocks, in ascending order; never empty.
    all: Vec<Reading>,
    time: Instant,
}

impl Readings {
    /// Collects and sorts the voters' wall-clock readings, to compare them at `time` in log time
    /// (the clock that leaders write into entries). `None` if there are none.
    pub(crate) fn new(readings: impl Iterator<Item = Reading>, time: Instant) -> Option<Self> {
        let mut all: Vec<Reading> = readings.collect();
        all.sort_unstable_by_key(|reading| reading.zero);
        (!all.is_empty()).then_some(Self { all, time })
    }

    /// The two median readings of the members' wall clocks, the earlier one first. They are the
    /// same if the number of readings is odd.
    fn middle(&self) -> [Reading; 2] {
        [
            self.all[(self.all.len() - 1) / 2],
            self.all[self.all.len() / 2],
        ]
    }

    fn date(&self, reading: Reading) -> UnixTime {
        reading.zero + self.time.since(Instant::ZERO)
    }

    /// The median of the clocks.
    pub(crate) fn median(&self) -> UnixTime {
        self.date(self.middle()[0])
    }

    /// Whether the members' wall clocks split into two equally large groups whose times are more
    /// than `CLOCK_JUMP_MAX` apart.
    pub(crate) fn is_tied(&self) -> bool {
        let [early, late] = self.middle();
        is_far(early.zero, late.zero)
    }

    /// Compares the members' clocks with the `agreed` time of day, and decides whether to correct
    /// it. If an operator has confirmed the clocks (`is_confirmed`), no jump is refused.
    pub(crate) fn judge(&self, agreed: AgreedClock, is_confirmed: bool) -> Verdict {
        let present = agreed.at(self.time);
        let [early, late] = self.middle();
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
            if is_confirmed {
                Verdict::GoBack(median.zero)
            } else {
                refusal
            }
        } else if is_disputed && !is_confirmed {
            refusal
        } else if median.confirms(agreed) {
            Verdict::Keep
        } else {
            Verdict::Correct(median.zero)
        }
    }
}

/// Returns the wall-clock time at which the monotonic clock read zero, given that the wall clock
/// reads `date` when the monotonic clock reads `time`.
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

    /// Reads a clock whose machine has run for `secs` and shows `shown`.
    fn read(
        clock: &mut OwnClock,
        secs: u64,
        shown: i64,
        agreed: Option<i64>,
    ) -> (UnixTime, Option<i64>) {
        let uptime = Duration::from_secs(secs);
        clock.read(
            Instant::ZERO + uptime,
            uptime,
            date(shown),
            agreed.map(date),
        );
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
        let mut clock = OwnClock::default();
        let now = Instant::ZERO + Duration::from_secs(1);
        read(&mut clock, 0, 0, None);
        clock.read(
            now,
            Duration::from_secs(40_000),
            date(40_000),
            Some(date(1)),
        );
        assert_eq!((clock.time(now), clock.refused_s()), (date(40_000), None));
    }

    /// The verdict on these clocks if the agreed time is 0.
    fn judge(clocks: &[(i64, bool)], is_confirmed: bool) -> Verdict {
        let readings = clocks.iter().map(|&(secs, refuses)| Reading {
            zero: date(secs),
            refuses,
        });
        let agreed = AgreedClock {
            zero: date(0),
            floor: UnixTime::EPOCH,
        };
        Readings::new(readings, Instant::ZERO)
            .unwrap()
            .judge(agreed, is_confirmed)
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
