//! The numbers and tokens that a service sees: [`Numbering`] (protocol.md §3.8).

use crate::id::LogIndex;
use crate::service::Timeline;

/// Gives each operation a number and a token of its own, although a bundle has only one log index.
///
/// Each entry takes one number, and a bundle one for each of its operations, whether they are
/// executed or not. So the numbers are a function of the log, and are known before an entry's turn.
/// Without bundles they equal the indices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Numbering {
    /// Number of the last executed operation or entry.
    last: u64,
    /// The timeline of the settings, but by numbers in place of indices.
    timeline: Timeline,
}

impl Numbering {
    /// The numbering of a log without bundles, after the entry at `applied`.
    pub(super) const fn plain(applied: LogIndex, timeline: Timeline) -> Self {
        Self { last: applied, timeline }
    }

    #[inline]
    pub(super) const fn last(&self) -> u64 {
        self.last
    }

    #[inline]
    pub(super) const fn timeline(&self) -> Timeline {
        self.timeline
    }

    /// Counts an operation as executed.
    #[inline]
    pub(super) const fn advance(&mut self) {
        self.last += 1;
    }

    /// Follows a change of the settings' timeline from `former` to `next`, behind the entry at
    /// `applied`. The leader has chosen the first token of a new timeline from indices, so the
    /// tokens here may be further already.
    pub(super) fn follow(&mut self, applied: LogIndex, former: Timeline, next: Timeline) {
        self.timeline = if next.beginning() == former.beginning() {
            next.with_beginning(self.timeline.beginning())
        } else {
            let (index, token) = next.beginning();
            let number = index + (self.last - applied);
            let reached = if self.timeline == former && number == index { 0 } else { self.timeline.token(number) };
            next.with_beginning((number, token.max(reached)))
        };
    }

    /// Returns by how much the last token exceeds the token that the timeline `of_settings` gives
    /// to the log index `applied`. A bundle causes a surplus: it has one index, but takes a token
    /// for each of its operations.
    pub(super) const fn token_surplus(&self, applied: LogIndex, of_settings: Timeline) -> u64 {
        self.timeline.token(self.last).saturating_sub(of_settings.token(applied))
    }

    /// The numbers that a snapshot needs beside the timeline of its settings.
    pub(super) const fn to_numbers(self) -> [u64; 3] {
        let (first, token) = self.timeline.beginning();
        [self.last, first, token]
    }

    /// The inverse of [`to_numbers`](Self::to_numbers).
    pub(super) const fn from_numbers([last, first, token]: [u64; 3], of_settings: Timeline) -> Self {
        Self { last, timeline: of_settings.with_beginning((first, token)) }
    }
}

#[cfg(test)]
mod tests {
    use r2p2::Instant;

    use super::*;
    use crate::service::UnixTime;

    #[test]
    fn tokens_rise_into_a_timeline_whose_leader_has_counted_only_entries() {
        let begin = |former: Timeline, index, micros: u64| {
            former.next(index, Instant::ZERO, UnixTime::from_nanos(1000 * micros))
        };
        let first = begin(Timeline::default(), 1, 100);
        let mut numbering = Numbering::plain(0, Timeline::default());
        numbering.follow(0, Timeline::default(), first);
        // Entry 1, and a bundle of 30 operations.
        (0..31).for_each(|_| numbering.advance());
        assert_eq!((numbering.timeline().token(31), numbering.token_surplus(2, first)), (130, 29));
        for (clock, token) in [(110, 131), (500, 500)] {
            let (mut numbering, second) = (numbering, begin(first, 3, clock));
            numbering.follow(2, first, second);
            assert!(numbering.timeline().begins_at(32) && numbering.timeline().token(32) == token);
            numbering.follow(2, second, second.with_lease_wait_s(7));
            assert_eq!((numbering.timeline().token(32), numbering.timeline().lease_wait_s()), (token, 7));
            assert_eq!(Numbering::from_numbers(numbering.to_numbers(), second.with_lease_wait_s(7)), numbering);
        }
    }
}
