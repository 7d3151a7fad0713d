//! Keeps tokens and leases safe across restores (docs/internals/protocol/clusters.md#timelines).

use std::time::Duration;

use r2p2::Instant;
use serde::{Deserialize, Serialize};

use super::UnixTime;

/// Allowance for clock skew, in microseconds.
const LEAD_MARGIN_US: u64 = 1_000_000;

/// The part of a log written by one cluster.
///
/// A timeline begins when a cluster starts empty, is restored from a backup, or is recovered from
/// one node. The state may then be missing the last writes of an earlier timeline, whose clients
/// still hold fencing tokens and leases. A cluster can't know whether it had a predecessor, so it
/// always assumes that it did.
///
/// The default timeline has no known beginning: its tokens are the log indices, and there are no
/// earlier leases to wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Timeline {
    /// 0 if unknown.
    first_index: u64,
    first_token: u64,
    /// Log time of the first entry.
    began: Instant,
    /// How many microseconds the tokens may be ahead of the wall clock, for example because the
    /// clocks were fast when a timeline began.
    lead: u64,
    /// The `timing.lease_wait_s` setting.
    lease_wait_s: u64,
}

impl Timeline {
    /// Returns the timeline that begins at the entry with this `index`, log time and wall-clock
    /// `date`.
    ///
    /// Its first token is at least `date` in microseconds. Tokens grow by one per operation or
    /// callback, which on average is slower than the clock, so this exceeds every token of any lost
    /// history.
    #[must_use]
    #[doc(hidden)]
    pub fn next(self, index: u64, now: Instant, date: UnixTime) -> Self {
        let by_clock = to_micros(date).saturating_add(self.lead);
        Self {
            first_index: index,
            first_token: by_clock.max(self.token(index)),
            began: now,
            ..self
        }
    }

    #[must_use]
    #[doc(hidden)]
    pub const fn with_lease_wait_s(self, lease_wait_s: u64) -> Self {
        Self {
            lease_wait_s,
            ..self
        }
    }

    /// Returns the minimum time to wait for an earlier timeline's leases to expire, in seconds. See
    /// [`earlier_leases_end`](Self::earlier_leases_end).
    pub const fn lease_wait_s(&self) -> u64 {
        self.lease_wait_s
    }

    /// Returns this timeline's first [fencing token](super::QueryContext::token). Any smaller token
    /// in the state was issued by an earlier timeline.
    pub const fn first_token(&self) -> u64 {
        self.first_token
    }

    /// Returns the log time by which all leases from earlier timelines have expired.
    ///
    /// The state may have no record of those leases, so don't grant new ones before then. This
    /// assumes that none was longer than the greater of `lease` and the `timing.lease_wait_s`
    /// setting.
    pub fn earlier_leases_end(&self, lease: Duration) -> Instant {
        if self.first_index == 0 || mutated!(EarlierLeasesForgotten) {
            return Instant::ZERO;
        }
        self.began + lease.max(Duration::from_secs(self.lease_wait_s))
    }

    #[doc(hidden)]
    pub const fn begins_at(&self, index: u64) -> bool {
        self.first_index == index
    }

    pub(crate) const fn first_index_and_token(&self) -> (u64, u64) {
        (self.first_index, self.first_token)
    }

    pub(crate) const fn with_first_index_and_token(
        self,
        (first_index, first_token): (u64, u64),
    ) -> Self {
        Self {
            first_index,
            first_token,
            ..self
        }
    }

    /// Returns the token at `index`, which is a log index or, in the applier, an operation number.
    pub(crate) const fn token(&self, index: u64) -> u64 {
        self.first_token
            .saturating_add(index.saturating_sub(self.first_index))
    }

    /// Raises `lead` if the token at `index` is further ahead of `date`. The next timeline starts
    /// at the wall clock plus `lead`, so this keeps its tokens above ours.
    pub(crate) fn with_raised_lead(self, index: u64, date: UnixTime) -> Option<Self> {
        let lead = self.token(index).saturating_sub(to_micros(date));
        if lead <= self.lead {
            return None;
        }
        Some(Self {
            lead: lead.saturating_add(LEAD_MARGIN_US),
            ..self
        })
    }

    /// The order is that of the stored settings.
    pub(crate) const fn to_numbers(self) -> [u64; 5] {
        [
            self.first_index,
            self.first_token,
            self.began.as_nanos(),
            self.lead,
            self.lease_wait_s,
        ]
    }

    pub(crate) const fn from_numbers(
        [first_index, first_token, began, lead, lease_wait_s]: [u64; 5],
    ) -> Self {
        Self {
            first_index,
            first_token,
            began: Instant::from_nanos(began),
            lead,
            lease_wait_s,
        }
    }
}

const fn to_micros(date: UnixTime) -> u64 {
    date.as_nanos() / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR: u64 = 365 * 24 * 3600;

    fn date(secs: u64) -> UnixTime {
        UnixTime::EPOCH + Duration::from_secs(1_800_000_000 + secs)
    }

    fn begin(before: Timeline, index: u64, secs: u64) -> Timeline {
        before.next(index, Instant::ZERO, date(secs))
    }

    #[test]
    fn tokens_rise_when_one_backup_is_restored_twice_and_after_an_empty_start() {
        let first = begin(Timeline::default(), 2, 0);
        let once = begin(first, 100, 10);
        let twice = begin(first, 100, 20);
        assert!(once.token(100) > first.token(9_000_000));
        assert!(twice.token(100) > once.token(9_000_000));
        assert!(begin(Timeline::default(), 2, 30).token(2) > twice.token(9_000_000));
        assert!(
            begin(first, 100, 200 * YEAR).token(100) < 1 << 53,
            "JSON and shells keep such numbers exact"
        );
    }

    #[test]
    fn a_clock_that_is_behind_repeats_no_token_of_the_state() {
        let first = begin(Timeline::default(), 2, YEAR);
        assert!(begin(first, 100, 0).token(100) > first.token(99));
    }

    #[test]
    fn tokens_that_are_ahead_of_the_clocks_stay_ahead() {
        let ahead = begin(Timeline::default(), 2, YEAR);
        let noted = ahead.with_raised_lead(50, date(5)).unwrap();
        assert_eq!(
            (noted.token(60), noted.with_raised_lead(60, date(5))),
            (ahead.token(60), None)
        );
        assert!(begin(noted, 100, 10).token(100) > noted.token(4_000_000));
        assert_eq!(
            begin(Timeline::default(), 2, 0).with_raised_lead(50, date(5)),
            None
        );
    }

    #[test]
    fn earlier_leases_last_as_long_as_the_new_one_or_the_setting() {
        let [short, began, long] = [2, 5, 60].map(Duration::from_secs);
        let timeline = Timeline::default().next(2, Instant::ZERO + began, date(0));
        assert_eq!(
            timeline.earlier_leases_end(short),
            Instant::ZERO + began + short
        );
        assert_eq!(
            timeline.with_lease_wait_s(60).earlier_leases_end(short),
            Instant::ZERO + began + long
        );
        assert_eq!(
            timeline.with_lease_wait_s(2).earlier_leases_end(long),
            Instant::ZERO + began + long
        );
        assert_eq!(Timeline::default().earlier_leases_end(long), Instant::ZERO);
    }
}
