//! The operation numbers and fencing tokens that a service sees: [`Numbering`]
//! (docs/internals/protocol/bundles.md).

use crate::id::LogIndex;
use crate::message::NUMBER_MAX;
use crate::service::{PartitionTokens, Timeline};

/// Gives each client operation its own serial number and fencing token. The log index cannot serve
/// that purpose, because one log entry may hold several operations.
///
/// An entry with several operations takes one number for each, whether they are executed or not.
/// Any other entry takes one number. The numbers therefore depend only on the log, and are known
/// before an entry is executed. If no entry has several operations, they equal the log indices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Numbering {
    /// Number of the last executed operation or log entry. The numbers count like log indexes,
    /// except that an entry with several operations takes one number for each.
    last: u64,
    /// Describes the part of the log that the current cluster has written; initializing, restoring
    /// or recovering a cluster begins a new part. Here its start is counted in operations rather
    /// than log entries. Fencing tokens are derived from it.
    timeline: Timeline,
    /// Number of tokens that calls of the whole service have taken in this timeline without being
    /// operations: timers, session callbacks and upgrades.
    token_offset: u64,
}

impl Numbering {
    /// Returns the numbering of operations after the entry at `applied`, for a log without bundles
    /// (entries with several operations). Each operation's number is then its log index.
    pub(super) const fn plain(applied: LogIndex, timeline: Timeline) -> Self {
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

    /// Uses up the next token for a call of the whole service that is not an operation.
    pub(super) fn take_token(&mut self) {
        self.token_offset += u64::from(!mutated!(CallbacksShareToken));
    }

    /// Makes the next token of the whole service follow those of all its `partitions`.
    pub(super) fn absorb(&mut self, partitions: &mut PartitionTokens) {
        self.token_offset += std::mem::take(partitions).highest();
    }

    /// Advances the numbering by one operation, executed or not, or by one entry without a request.
    #[inline]
    pub(super) const fn advance(&mut self) {
        self.last += 1;
    }

    /// Updates the operation numbers and fencing tokens when the timeline changes from `former` to
    /// `next`, after the log entry `applied`. A timeline is the part of the log written since a
    /// cluster was initialised, restored or recovered.
    ///
    /// The leader derives the first fencing token of `next` from log indices. But bundles and
    /// callbacks use further tokens, so those already issued may be higher. In that case, new
    /// tokens continue from the higher value.
    pub(super) fn follow(&mut self, applied: LogIndex, former: Timeline, next: Timeline) {
        self.timeline = if next.beginning() == former.beginning() {
            next.with_beginning(self.timeline.beginning())
        } else {
            let (index, token) = next.beginning();
            let number = index + (self.last - applied);
            let offset = std::mem::take(&mut self.token_offset);
            let is_counted = self.timeline == former && number == index && offset == 0;
            let reached = if is_counted {
                0
            } else {
                self.timeline.token(number).saturating_add(offset)
            };
            guard!("token-falls-in-new-timeline", reached > token);
            next.with_beginning((number, token.max(reached)))
        };
    }

    /// Returns how far the last fencing token is ahead of the token that the log index `applied`
    /// alone would give. `of_settings` is the cluster's mapping from log indices to tokens. Tokens
    /// run ahead because a log entry with several operations uses one index, but one token per
    /// operation, and because callbacks use tokens too.
    pub(super) const fn token_surplus(&self, applied: LogIndex, of_settings: Timeline) -> u64 {
        self.timeline
            .token(self.last)
            .saturating_sub(of_settings.token(applied))
            + self.token_offset
    }

    /// Returns this numbering's part of the state hash, which is 0 while tokens follow the log
    /// index.
    pub(super) const fn hash(&self, applied: LogIndex, of_settings: Timeline) -> u64 {
        self.timeline
            .token(self.last)
            .wrapping_sub(of_settings.token(applied))
            .wrapping_add(self.token_offset)
    }

    /// Returns the values that a snapshot stores: the number of the last operation, and the number
    /// and the token of the timeline's first one. If callbacks have taken tokens, the offsets of
    /// the whole service and of its `partitions` follow.
    pub(super) fn to_numbers(self, partitions: &PartitionTokens) -> Vec<u64> {
        let (first, token) = self.timeline.beginning();
        let mut numbers = vec![self.last, first, token];
        if self.token_offset > 0 || !partitions.to_numbers().is_empty() {
            numbers.push(self.token_offset);
            numbers.extend(partitions.to_numbers());
        }
        numbers
    }

    /// Reverses [`to_numbers`](Self::to_numbers). Returns `None` if the values are invalid.
    pub(super) fn from_numbers(
        numbers: &[u64],
        of_settings: Timeline,
    ) -> Option<(Self, PartitionTokens)> {
        let (&[last, first, token], offsets) = numbers.split_first_chunk()?;
        if last >= NUMBER_MAX || offsets.iter().any(|offset| *offset >= NUMBER_MAX) {
            return None;
        }
        let (&token_offset, of_partitions) = offsets.split_first().unwrap_or((&0, &[]));

        let numbering = Self {
            last,
            timeline: of_settings.with_beginning((first, token)),
            token_offset,
        };
        Some((numbering, PartitionTokens::from_numbers(of_partitions)?))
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
        assert_eq!(
            (
                numbering.timeline().token(31),
                numbering.token_surplus(2, first)
            ),
            (130, 29)
        );
        for (clock, token) in [(110, 131), (500, 500)] {
            let mut numbering = numbering;
            let second = begin(first, 3, clock);
            numbering.follow(2, first, second);
            assert!(numbering.timeline().begins_at(32) && numbering.timeline().token(32) == token);
            numbering.follow(2, second, second.with_lease_wait_s(7));
            assert_eq!(
                (
                    numbering.timeline().token(32),
                    numbering.timeline().lease_wait_s()
                ),
                (token, 7)
            );
            numbering.take_token();
            let numbers = numbering.to_numbers(&PartitionTokens::default());
            assert_eq!(
                Numbering::from_numbers(&numbers, second.with_lease_wait_s(7))
                    .unwrap()
                    .0,
                numbering
            );
        }
    }
}
