//! Names calls within an entry (docs/internals/protocol/panics.md).

use r2p2::wire::BUNDLE_MAX;

use crate::log::tick_entry::TickEntry;

/// The calls of an entry that every replica leaves out.
///
/// Operations have the same bits in both formats. Format 1 can also name all [session
/// callbacks](Self::CALLBACKS), or one [timer](Self::timer). Format 2 numbers an entry's timers and
/// session callbacks together, and names the first that failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Skip(u64);

impl Skip {
    /// The session callbacks that the entry triggers. A tick also leaves its timers to the next.
    pub const CALLBACKS: Self = Self(1);
    /// The callbacks and the first operation: the whole entry, unless it is a bundle.
    pub const FIRST: Self = Self(0b11);

    /// Format 2: a silent member was presumed to fail too.
    pub const PRESUMED: Self = Self(1 << 33);
    /// Format 2: an operator has made the decision.
    pub const BY_OPERATOR: Self = Self(1 << 34);

    /// Format 2 keeps the number of the first failed callback in the remaining bits.
    const CALLBACK_SHIFT: u32 = 35;
    const TIMER_BITS: u32 = TickEntry::TIMERS_MAX.ilog2();
    const TIMER_SHIFT: u32 = u64::BITS - 2 * Self::TIMER_BITS;

    /// Bit 0 stands for the callbacks, and bit `n + 1` for operation `n`. The highest 20 bits
    /// identify a [timer](Self::timer).
    pub const fn to_bits(self) -> u64 {
        self.0
    }

    /// Creates a set from [bits](Self::to_bits).
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// The operation at `position` in a bundle.
    pub const fn operation(position: u8) -> Self {
        Self(2 << (position % BUNDLE_MAX))
    }

    /// The timer that a tick fires after `position` others. The tick drops it and fires no more, so
    /// one position per entry is enough.
    pub const fn timer(position: u16) -> Self {
        let mask = (1 << Self::TIMER_BITS) - 1;
        // The complement keeps one position from containing another.
        let position = position as u64 & mask;
        Self(((position << Self::TIMER_BITS) | (position ^ mask)) << Self::TIMER_SHIFT)
    }

    /// Whether anything is skipped at `position`. Callbacks and timers count as position 0.
    pub const fn affects(self, position: u8) -> bool {
        let has_timer = self.0 >> Self::TIMER_SHIFT != 0;
        self.contains(Self::operation(position))
            || (position == 0 && (has_timer || self.contains(Self::CALLBACKS)))
    }

    /// Whether `self` is a superset of `other`.
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// The union of `self` and `other`.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// The same calls, without the flags that say how they were decided.
    #[must_use]
    pub const fn calls(self) -> Self {
        Self(self.0 & !(Self::PRESUMED.0 | Self::BY_OPERATOR.0))
    }

    fn first_callback(self) -> Option<u32> {
        let number = (self.0 >> Self::CALLBACK_SHIFT) as u32;
        self.contains(Self::CALLBACKS).then_some(number)
    }

    /// Whether there is a bit for callback `number`. A tick has no operations, so it uses their
    /// bits for the callbacks after the first failed one.
    pub(crate) fn can_add_callback(self, number: u32, is_tick: bool) -> bool {
        let followers = if is_tick { BUNDLE_MAX.into() } else { 0 };
        self.first_callback()
            .is_none_or(|first| (first..=first + followers).contains(&number))
    }

    /// Adds a callback that [can be added](Self::can_add_callback).
    #[must_use]
    pub(crate) fn with_callback(self, number: u32) -> Self {
        self.union(match self.first_callback() {
            Some(first) => Self(1 << (number - first)),
            None => Self(u64::from(number) << Self::CALLBACK_SHIFT | 1),
        })
    }

    pub(crate) fn has_callback(self, number: u32, is_tick: bool) -> bool {
        self.can_add_callback(number, is_tick) && self.with_callback(number) == self
    }

    /// Sorts higher for the replica that has executed the first call on which two sets differ.
    pub(crate) fn progress(self) -> impl Ord {
        let later_calls = (self.0 >> 1) as u32;
        (
            self.first_callback().unwrap_or(u32::MAX),
            !later_calls.reverse_bits(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tick_names_a_window_of_callbacks_and_other_entries_only_one() {
        let first = Skip::default().with_callback(70_000);
        let both = first.with_callback(70_032);
        let named = (69_990..70_040).filter(|number| both.has_callback(*number, true));
        assert_eq!(Vec::from_iter(named), [70_000, 70_032]);
        assert!(!first.can_add_callback(70_033, true));

        let with_operation = first.union(Skip::operation(0));
        assert!(!with_operation.has_callback(70_001, false));
        assert!(!Skip::default().has_callback(0, false));
    }

    #[test]
    fn the_set_with_the_later_failure_has_made_more_progress() {
        let none = Skip::default();
        let operations = |first, second| Skip::operation(first).union(Skip::operation(second));
        let sets = [
            none.with_callback(0),
            none.with_callback(3),
            operations(0, 1),
            operations(0, 31),
            Skip::operation(0),
            Skip::operation(31),
            none,
        ];
        assert!(sets.is_sorted_by(|a, b| a.progress() < b.progress()));
    }
}
