use crate::linearizability::Model;
use crate::linearizability::bits::Bits;
use crate::linearizability::sequence::{Event, NONE, Sequence};

/// Tracks which operations are in flight just before `event`.
pub(super) struct Cursor {
    pub(super) event: u32,
    /// The operation in each slot (`Item::bit`), or `NONE`.
    pub(super) in_flight: Vec<u32>,
    /// How many of [`Sequence::unknown_operations`] have been invoked.
    pub(super) unknown_calls: u32,
}

impl Cursor {
    pub(super) fn in_flight_operations(&self) -> impl Iterator<Item = u32> {
        self.in_flight
            .iter()
            .copied()
            .filter(|&index| index != NONE)
    }

    /// Moves forward or backward to just before `event`, replaying or undoing the events between.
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

#[derive(Clone)]
pub(super) struct Node<S> {
    pub(super) state: S,
    /// In-flight writes that are already in the order, excluding those with an unknown outcome.
    pub(super) placed_writes: Bits,
    pub(super) merit: Merit,
    pub(super) last_step: u32,
}

/// What decides which of two configurations with the same state and placed writes is better.
#[derive(Clone)]
pub(super) struct Merit {
    /// Unknown-outcome operations already in the order. Fewer is better.
    pub(super) placed_unknowns: Bits,
    /// In-flight reads already in the order. More is better.
    pub(super) placed_reads: Bits,
    /// A blind write invoked before this event can still be hidden. Higher is better.
    pub(super) hideable_before: u32,
    pub(super) freedom: Freedom,
}

/// What may be placed next. Each variant allows everything that the previous ones do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Freedom {
    /// Anything but a blind write, because the last step was one that nothing has observed yet.
    NoBlindWrite,
    /// Anything, but hiding the awaited operation was already tried before the last step.
    NoHiding,
    All,
}

impl<S> Node<S> {
    pub(super) fn root(state: S) -> Self {
        Self {
            state,
            placed_writes: Bits::default(),
            merit: Merit {
                placed_unknowns: Bits::default(),
                placed_reads: Bits::default(),
                hideable_before: 0,
                freedom: Freedom::All,
            },
            last_step: NONE,
        }
    }
}

impl Merit {
    pub(super) fn dominates(&self, other: &Self) -> bool {
        self.hideable_before >= other.hideable_before
            && self.freedom >= other.freedom
            && self.placed_unknowns.is_subset_of(&other.placed_unknowns)
            && other.placed_reads.is_subset_of(&self.placed_reads)
    }
}
