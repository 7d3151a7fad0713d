//! Configurations of the search, and how they compare.

use crate::linearizability::Model;
use crate::linearizability::bits::Bits;
use crate::linearizability::sequence::{Event, NONE, Sequence};

/// The operations in flight directly before an event.
pub(super) struct Cursor {
    pub(super) event: u32,
    /// The operation in flight for each bit, or `NONE`.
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

/// A configuration: everything that its future depends on, and the steps that led to it.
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
    /// Operations with an unknown outcome that have a place in the order. Fewer are better.
    pub(super) used: Bits,
    /// Operations in flight that only observe and already have a place. More are better.
    pub(super) seen: Bits,
    /// A blind write without a place, invoked before this event, can still go before a later blind
    /// write. Later is better.
    pub(super) hidden_before: u32,
    pub(super) freedom: Freedom,
}

/// Operations that may come next, before the awaited operation returns. Each variant allows
/// everything that the variants before it allow.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Freedom {
    /// The last operation placed was a blind write that no operation has observed yet. No other
    /// blind write may follow directly.
    Unseen,
    /// An operation has been placed since the last event. The awaited operation can no longer be
    /// hidden in the past, because that would be the same as hiding it first.
    Started,
    /// Any operation.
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
