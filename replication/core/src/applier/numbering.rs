use crate::id::LogIndex;
use crate::message::NUMBER_MAX;
use crate::service::Timeline;

/// Gives each operation its own number and fencing token, since a bundle has only one log index.
///
/// Every operation uses up a number, even if it isn't executed, and so does every other entry.
/// Numbers therefore depend only on the log and are known before execution. Without bundles they
/// equal the log indices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Numbering {
    last: u64,
    /// The current timeline, with its start counted in operations rather than entries.
    timeline: Timeline,
    /// Tokens used in this timeline by callbacks and upgrades.
    token_offset: u64,
}

impl Numbering {
    /// The most numbers that [`to_numbers`](Self::to_numbers) returns.
    pub(super) const LEN_MAX: usize = 4;

    pub(super) const fn without_bundles(applied: LogIndex, timeline: Timeline) -> Self {
        Self {
            last: applied,
            timeline,
            token_offset: 0,
        }
    }

    #[inline]
    pub(super) const fn last(&self) -> u64 {
        self.last
    }

    #[inline]
    pub(super) const fn timeline(&self) -> Timeline {
        self.timeline
    }

    #[inline]
    pub(super) const fn token_offset(&self) -> u64 {
        self.token_offset
    }

    pub(super) fn consume_token(&mut self) {
        if !mutated!(CallbacksShareToken) {
            self.token_offset += 1;
        }
    }

    #[inline]
    pub(super) const fn advance(&mut self) {
        self.last += 1;
    }

    /// Switches from the `previous` timeline to `next` after entry `applied`.
    ///
    /// The leader derives the first token of `next` from log indices alone, but bundles and
    /// callbacks may have issued higher tokens, so we continue from whichever is greater.
    pub(super) fn switch_timeline(
        &mut self,
        applied: LogIndex,
        previous: Timeline,
        next: Timeline,
    ) {
        // Most settings entries stay in their timeline. Keep our own start, which is counted in
        // operations.
        if next.first_index_and_token() == previous.first_index_and_token() {
            self.timeline = next.with_first_index_and_token(self.timeline.first_index_and_token());
            return;
        }

        let (first_index, first_token) = next.first_index_and_token();
        let first_number = first_index + (self.last - applied);
        let offset = std::mem::take(&mut self.token_offset);
        let tracks_log_index =
            self.timeline == previous && first_number == first_index && offset == 0;
        let issued_token = if tracks_log_index {
            0
        } else {
            self.timeline.token(first_number).saturating_add(offset)
        };

        guard!("token-falls-in-new-timeline", issued_token > first_token);
        self.timeline =
            next.with_first_index_and_token((first_number, first_token.max(issued_token)));
    }

    /// How far bundles and callbacks have pushed the last token beyond the one for index `applied`.
    pub(super) const fn token_surplus(&self, applied: LogIndex, log_timeline: Timeline) -> u64 {
        self.timeline
            .token(self.last)
            .saturating_sub(log_timeline.token(applied))
            + self.token_offset
    }

    /// Contribution to the state hash, which is 0 while tokens track the log index.
    pub(super) const fn hash(&self, applied: LogIndex, log_timeline: Timeline) -> u64 {
        self.timeline
            .token(self.last)
            .wrapping_sub(log_timeline.token(applied))
            .wrapping_add(self.token_offset)
    }

    pub(super) fn to_numbers(self) -> Vec<u64> {
        let (first_number, first_token) = self.timeline.first_index_and_token();
        let mut numbers = vec![self.last, first_number, first_token];
        if self.token_offset > 0 {
            numbers.push(self.token_offset);
        }
        numbers
    }

    /// The inverse of [`to_numbers`](Self::to_numbers).
    pub(super) fn from_numbers(numbers: &[u64], log_timeline: Timeline) -> Option<Self> {
        let (&[last, first_number, first_token], offsets) = numbers.split_first_chunk()?;
        if last >= NUMBER_MAX || offsets.iter().any(|offset| *offset >= NUMBER_MAX) {
            return None;
        }
        // In backups of earlier builds, an additional offset for each partition follows. Continuing
        // from the highest keeps every token from going back.
        let (token_offset, additional) = offsets.split_first().unwrap_or((&0, &[]));

        Some(Self {
            last,
            timeline: log_timeline.with_first_index_and_token((first_number, first_token)),
            token_offset: token_offset + additional.iter().max().unwrap_or(&0),
        })
    }
}

#[cfg(test)]
mod tests {
    use r2p2::Instant;

    use super::*;
    use crate::service::UnixTime;

    #[test]
    fn tokens_continue_from_the_highest_offset_in_an_earlier_backup() {
        let mut numbers = vec![9, 1, 100, 2];
        numbers.extend((0..64).map(|number| number % 8));
        let numbering = Numbering::from_numbers(&numbers, Timeline::default()).unwrap();
        assert_eq!(numbering.to_numbers(), [9, 1, 100, 2 + 7]);
    }

    #[test]
    fn tokens_rise_into_a_timeline_whose_leader_has_counted_only_entries() {
        let begin = |former: Timeline, index, micros: u64| {
            former.next(index, Instant::ZERO, UnixTime::from_nanos(1000 * micros))
        };
        let first = begin(Timeline::default(), 1, 100);
        let mut numbering = Numbering::without_bundles(0, Timeline::default());
        numbering.switch_timeline(0, Timeline::default(), first);
        // Entry 1, and a bundle of 30 operations.
        for _ in 0..31 {
            numbering.advance();
        }
        assert_eq!(numbering.timeline().token(31), 130);
        assert_eq!(numbering.token_surplus(2, first), 29);
        for (clock, token) in [(110, 131), (500, 500)] {
            let mut numbering = numbering;
            let second = begin(first, 3, clock);
            numbering.switch_timeline(2, first, second);
            assert!(numbering.timeline().begins_at(32) && numbering.timeline().token(32) == token);

            numbering.switch_timeline(2, second, second.with_lease_wait_s(7));
            assert_eq!(numbering.timeline().token(32), token);
            assert_eq!(numbering.timeline().lease_wait_s(), 7);
            numbering.consume_token();
            let numbers = numbering.to_numbers();
            assert_eq!(
                Numbering::from_numbers(&numbers, second.with_lease_wait_s(7)).unwrap(),
                numbering
            );
        }
    }
}
