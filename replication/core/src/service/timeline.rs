//! The beginning of a cluster's timeline, and what follows from it for tokens and leases
//! (docs/internals/protocol/clusters.md#timelines).

use std::time::Duration;

use r2p2::Instant;
use serde::{Deserialize, Serialize};

use super::UnixTime;

/// Safety margin in microseconds for differences between clocks. [`Timeline::ahead_of`] adds it
/// when it records how far the fencing tokens are ahead of the time of day.
const LEAD_MARGIN: u64 = 1_000_000;

/// The part of a log that one cluster has written.
///
/// A timeline begins when a cluster starts empty, is restored from a backup, or is recovered from
/// one node. The state may then be missing the last writes of an earlier timeline, whose clients
/// still hold fencing tokens and rely on leases. A cluster cannot know whether it had a
/// predecessor, so every timeline assumes that there was an earlier one.
///
/// The default is a timeline without a known beginning. Its fencing tokens are the log indices, and
/// no lease has to wait for earlier leases to expire.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Timeline {
    /// Log index of the first entry of this timeline (the part of the log that one cluster has
    /// written); 0 if unknown.
    first_index: u64,
    first_token: u64,
    /// Timestamp that the leader wrote into the first entry of this timeline, the part of the log
    /// that one cluster has written.
    began: Instant,
    /// Number of microseconds by which fencing tokens, read as timestamps, may be ahead of the wall
    /// clock. Tokens start at the wall-clock time at which a cluster is initialised, restored or
    /// recovered. If the clocks were fast at that moment, the tokens are ahead too.
    lead: u64,
    /// Minimum time in seconds that services wait before granting leases, after the cluster was
    /// restored, recovered or started without data. The operator sets it as `timing.lease_wait_s`.
    lease_wait_s: u64,
}

impl Timeline {
    /// Returns the next timeline: the section of history that begins when a cluster is initialised,
    /// restored or recovered. It begins with the log entry at `index`. `now` is the time that the
    /// leader wrote into that entry, and `date` is the time of day.
    ///
    /// The timeline's first fencing token is at least the time of day in microseconds. Tokens grow
    /// by one for each operation and callback, which on average is slower than that clock. So the
    /// first token exceeds all tokens that were issued in any history that was lost.
    #[must_use]
    #[doc(hidden)]
    pub fn next(self, index: u64, now: Instant, date: UnixTime) -> Self {
        let by_clock = micros(date).saturating_add(self.lead);
        Self {
            first_index: index,
            first_token: by_clock.max(self.token(index)),
            began: now,
            ..self
        }
    }

    /// Returns a copy in which [`earlier_leases_end`](Self::earlier_leases_end) waits at least
    /// `lease_wait_s` seconds for leases that were granted before a restore or recovery of the
    /// cluster.
    #[must_use]
    #[doc(hidden)]
    pub const fn with_lease_wait_s(self, lease_wait_s: u64) -> Self {
        Self {
            lease_wait_s,
            ..self
        }
    }

    /// Minimum time in seconds to wait for old leases to expire after the cluster is initialized,
    /// restored or recovered. Leases granted before that event may still be held. See
    /// [`earlier_leases_end`](Self::earlier_leases_end).
    pub const fn lease_wait_s(&self) -> u64 {
        self.lease_wait_s
    }

    /// Returns the first [fencing token](super::QueryContext::token) since the cluster was
    /// initialised, restored or recovered. Any smaller token in the service's state was issued
    /// before that event.
    pub const fn first_token(&self) -> u64 {
        self.first_token
    }

    /// Returns the time by which all leases granted before this cluster was initialized, restored
    /// or recovered have expired. The time is on the clock of the log entries' timestamps. It
    /// assumes that no such lease was longer than `lease` or the setting `timing.lease_wait_s`,
    /// whichever is greater.
    ///
    /// The service's state may have no record of these leases. So grant no lease before this time.
    pub fn earlier_leases_end(&self, lease: Duration) -> Instant {
        if self.first_index == 0 || mutated!(EarlierLeasesForgotten) {
            return Instant::ZERO;
        }
        self.began + lease.max(Duration::from_secs(self.lease_wait_s))
    }

    /// Whether the entry at `index` is the first one of this timeline, the part of the log that one
    /// cluster has written.
    #[doc(hidden)]
    pub const fn begins_at(&self, index: u64) -> bool {
        self.first_index == index
    }

    /// Log index and fencing token of the first entry of this timeline (the part of the log that
    /// one cluster has written).
    pub(crate) const fn beginning(&self) -> (u64, u64) {
        (self.first_index, self.first_token)
    }

    /// Returns a copy of this timeline whose first entry has the log index `first_index` and the
    /// fencing token `first_token`. A timeline is the part of the log written since the cluster was
    /// initialised, restored or recovered.
    pub(crate) const fn with_beginning(self, (first_index, first_token): (u64, u64)) -> Self {
        Self {
            first_index,
            first_token,
            ..self
        }
    }

    /// Returns the fencing token for `index`, counting up from the timeline's first token. `index`
    /// is a log index or, in the applier, the number of an operation, since one entry may hold
    /// several operations.
    pub(crate) const fn token(&self, index: u64) -> u64 {
        self.first_token
            .saturating_add(index.saturating_sub(self.first_index))
    }

    /// Returns a copy with a larger `lead` if the fencing token at log index `index` is more than
    /// `lead` ahead of the time `date`. Otherwise returns `None`.
    ///
    /// The field `lead` bounds how far this cluster's fencing tokens run ahead of the time of day.
    /// After a restore or recovery, tokens restart from the time of day plus `lead`, so they exceed
    /// all of this cluster's tokens.
    pub(crate) fn ahead_of(self, index: u64, date: UnixTime) -> Option<Self> {
        let lead = self.token(index).saturating_sub(micros(date));
        (lead > self.lead).then_some(Self {
            lead: lead.saturating_add(LEAD_MARGIN),
            ..self
        })
    }

    /// Returns the five fields of this struct as integers, in the order in which the cluster's
    /// replicated settings store them.
    pub(crate) const fn to_numbers(self) -> [u64; 5] {
        [
            self.first_index,
            self.first_token,
            self.began.as_nanos(),
            self.lead,
            self.lease_wait_s,
        ]
    }

    /// Rebuilds the value from its five fields, in the order in which
    /// [`to_numbers`](Self::to_numbers) returns them for storage in the cluster's settings.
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

const fn micros(date: UnixTime) -> u64 {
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
        let noted = ahead.ahead_of(50, date(5)).unwrap();
        assert_eq!(
            (noted.token(60), noted.ahead_of(60, date(5))),
            (ahead.token(60), None)
        );
        assert!(begin(noted, 100, 10).token(100) > noted.token(4_000_000));
        assert_eq!(begin(Timeline::default(), 2, 0).ahead_of(50, date(5)), None);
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
