//! Configurations of the search, and how they compare.

use crate::linearizability::Model;
use crate::linearizability::bits::Bits;
use crate::linearizability::sequence::{Event, NONE, Sequence};

/// A position in the sequence of events, with the operations that are in flight directly before
/// `event`.
pub(super) struct Cursor {
    pub(super) event: u32,
    /// For each slot (`Item::bit`): the index of the operation in flight, or `NONE`.
    pub(super) in_flight: Vec<u32>,
    /// Number of operations of [`Sequence::unknown`] that have been invoked.
    pub(super) offered: u32,
}

impl Cursor {
    pub(super) fn move_to<M: Model>(&mut self, event: u32, sequence: &Sequence<'_, M>) {
        while self.event < event {
            match sequence.events[self.event as usize] {
                Event::Call(index) => self.in_flight[sequence.item(index).bit as usize] = index,
                Event::Return(index) => self.in_flight[sequence.item(index).bit as usize] = NONE,
                Event::Offer => self.offered += 1,
            }
            self.event += 1;
        }
        while self.event > event {
            self.event -= 1;
            match sequence.events[self.event as usize] {
                Event::Call(index) => self.in_flight[sequence.item(index).bit as usize] = NONE,
                Event::Return(index) => self.in_flight[sequence.item(index).bit as usize] = index,
                Event::Offer => self.offered -= 1,
            }
        }
    }
}

/// A configuration of the linearizability search: the model state, the pending operations that are
/// already ordered, and the steps that led there.
#[derive(Clone)]
pub(super) struct Node<S> {
    pub(super) state: S,
    /// Operations in flight that may change the state and already have a place in the order.
    /// Operations with an unknown outcome are not in this set.
    pub(super) placed: Bits,
    pub(super) merit: Merit,
    /// Index of the last step in [`Search::steps`].
    pub(super) trace: u32,
}

/// The part of a configuration in which one value can dominate another. It decides between
/// configurations that are otherwise equal.
#[derive(Clone)]
pub(super) struct Merit {
    /// Operations with an unknown outcome that are already in the order. A configuration with fewer
    /// of them is better.
    pub(super) used: Bits,
    /// Read-only operations in flight that are already in the order. A configuration with more of
    /// them is better.
    pub(super) seen: Bits,
    /// Number of an event. A blind write that was invoked before it, and is not yet in the order,
    /// can still be inserted before a later blind write. A configuration with a higher number is
    /// better.
    pub(super) hidden_before: u32,
    pub(super) freedom: Freedom,
}

/// Restricts which operations the search may add to the order next, before the operation that
/// returns at the current event. Each variant allows everything that the variants before it allow.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Freedom {
    /// The last operation placed was a blind write that no operation has observed yet. No other
    /// blind write may follow directly.
    Unseen,
    /// An operation has been added to the order since the last event. The awaited operation may no
    /// longer be inserted before an earlier blind write, because the search has already tried that
    /// first.
    Started,
    /// Any operation may come next in the order.
    All,
}

impl Merit {
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.hidden_before >= other.hidden_before
            && self.freedom >= other.freedom
            && self.used.is_subset_of(&other.used)
            && other.seen.is_subset_of(&self.seen)
    }
}
