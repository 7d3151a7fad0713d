//! Search configurations, and when one dominates another.

use crate::linearizability::Model;
use crate::linearizability::bits::Bits;
use crate::linearizability::sequence::{Event, NONE, Sequence};

/// Tracks which operations are in flight just before `event`.
pub(super) struct Cursor {
    pub(super) event: u32,
    /// The operation in each slot (`Item::bit`), or `NONE`.
    pub(super) in_flight: Vec<u32>,
    /// How many of [`Sequence::unknown`] have been invoked.
    pub(super) unknown_calls: u32,
}

impl Cursor {
    pub(super) fn operations(&self) -> impl Iterator<Item = u32> {
        self.in_flight
            .iter()
            .copied()
            .filter(|&index| index != NONE)
    }

    pub(super) fn move_to<M: Model>(&mut self, event: u32, sequence: &Sequence<'_, M>) {
        while self.event < event {
            match sequence.events[self.event as usize] {
                Event::Call(index) => self.in_flight[sequence.item(index).bit as usize] = index,
                Event::Return(index) => self.in_flight[sequence.item(index).bit as usize] = NONE,
                Event::UnknownCall => self.unknown_calls += 1,
            }
            self.event += 1;
        }

        while self.event > event {
            self.event -= 1;
            match sequence.events[self.event as usize] {
                Event::Call(index) => self.in_flight[sequence.item(index).bit as usize] = NONE,
                Event::Return(index) => self.in_flight[sequence.item(index).bit as usize] = index,
                Event::UnknownCall => self.unknown_calls -= 1,
            }
        }
    }
}

/// A configuration of the search.
#[derive(Clone)]
pub(super) struct Node<S> {
    pub(super) state: S,
    /// In-flight writes that are already in the order, excluding those with an unknown outcome.
    pub(super) placed: Bits,
    pub(super) merit: Merit,
    /// Index of the last step in `Search::steps`.
    pub(super) trace: u32,
}

/// Ranks configurations that are otherwise equal.
#[derive(Clone)]
pub(super) struct Merit {
    /// Unknown-outcome operations already in the order. Fewer is better.
    pub(super) used: Bits,
    /// In-flight reads already in the order. More is better.
    pub(super) seen: Bits,
    /// An unplaced blind write invoked before this event can still be hidden behind a later one.
    /// Higher is better.
    pub(super) hidden_before: u32,
    pub(super) freedom: Freedom,
}

/// What may be placed next. Each variant allows everything that the previous ones do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Freedom {
    /// The last step was a blind write that nothing has observed, so another can't follow it.
    Unseen,
    /// Something has been placed since the last event, so hiding the awaited operation has already
    /// been tried.
    Started,
    /// Anything may come next.
    All,
}

impl Merit {
    pub(super) fn dominates(&self, other: &Self) -> bool {
        self.hidden_before >= other.hidden_before
            && self.freedom >= other.freedom
            && self.used.is_subset_of(&other.used)
            && other.seen.is_subset_of(&self.seen)
    }
}
