//! Prepares a history for the search: a sequence of invocations and returns, and what each
//! operation needs and causes.

use std::collections::HashMap;

use super::{Leaves, Model};
use crate::Operation;

/// Stands for no operation, no event or no state.
pub(super) const NONE: u32 = u32::MAX;

/// A history as a sequence of events.
pub(super) struct Sequence<'a, M: Model> {
    pub(super) items: Vec<Item<'a, M>>,
    pub(super) events: Vec<Event>,
    /// Operations with an unknown outcome, in the order of invocation.
    pub(super) unknown: Vec<u32>,
    /// For each operation in `unknown`: the position in `unknown` of the latest earlier one with
    /// the same input, or `NONE`.
    pub(super) equal_before: Vec<u32>,
    /// Maximum number of operations in flight at the same time, not counting those with an unknown
    /// outcome.
    pub(super) slots: usize,
    /// Maps each state that some operation needs for its reply to that state's index in `needs`.
    pub(super) needed: HashMap<M::State, u32>,
    /// For each state in `needed`, by its number: when operations need it, and when they can lead
    /// to it.
    pub(super) needs: Vec<Need>,
    /// Operations that can lead to more than one state, in the order of invocation. Each pair is
    /// the operation's index and a test for the states that it can lead to.
    pub(super) wild: Vec<(u32, IsPossible<M>)>,
}

/// Returns whether an operation can lead to a state.
type IsPossible<M> = fn(&<M as Model>::State) -> bool;

/// When a state is needed, and when operations can lead to it.
pub(super) struct Need {
    /// Event of the last invocation of an operation that needs the state.
    pub(super) last_needed: u32,
    /// Number of operations that lead to this state and to no other.
    pub(super) left_count: usize,
    /// Event of the first invocation of an operation that leads only to this state. `last_left` is
    /// the event of the last such invocation.
    pub(super) first_left: u32,
    pub(super) last_left: u32,
    /// Operations with an unknown outcome that lead to the state.
    pub(super) unknown: Vec<u32>,
}

/// An operation with the properties that the search uses.
pub(super) struct Item<'a, M: Model> {
    pub(super) op: &'a M::Op,
    pub(super) ret: Option<&'a M::Ret>,
    /// Event of the invocation.
    pub(super) call: u32,
    /// Event of the return, or `NONE` if the outcome is unknown.
    pub(super) end: u32,
    /// Position of the operation in the bit sets of the search. It is a slot among the operations
    /// in flight, or for an unknown outcome the position in [`Sequence::unknown`].
    pub(super) bit: u32,
    pub(super) unknown: bool,
    pub(super) observes: bool,
    pub(super) overwrites: bool,
    /// Index in `Sequence::needs` of the only state in which the operation's reply is possible, or
    /// `NONE`.
    pub(super) needs: u32,
    /// Index in `Sequence::needs` of the only state to which the operation can lead. `NONE` if
    /// there is no single such state, or if no operation needs it.
    pub(super) leaves: u32,
}

#[derive(Clone, Copy)]
pub(super) enum Event {
    /// Invocation of an operation that returns later.
    Call(u32),
    /// Return of an operation. The operation must have its place in the order by now.
    Return(u32),
    /// Invocation of an operation with an unknown outcome. It may stay without a place in the
    /// order.
    Offer,
}

impl<'a, M: Model> Sequence<'a, M> {
    pub(super) fn new(operations: &[&'a Operation<M::Op, M::Ret>]) -> Self {
        assert!(
            operations.len() < NONE as usize / 2,
            "the search numbers operations with 31 bits"
        );
        let mut items = Vec::with_capacity(operations.len());
        // Invocations sort before returns at the same instant, because operations that touch in
        // time count as concurrent.
        let mut points = Vec::with_capacity(2 * operations.len());
        for (index, operation) in (0_u32..).zip(operations) {
            let op = &operation.input;
            let ret = operation.output.as_ref();
            let observes = M::observes_only(op, ret);
            let overwrites = !observes && M::overwrites(op, ret);
            let unknown = operation.ret.is_none();
            let needs = NONE;
            let leaves = NONE;
            items.push(Item {
                op,
                ret,
                call: 0,
                end: NONE,
                bit: 0,
                unknown,
                observes,
                overwrites,
                needs,
                leaves,
            });
            match operation.ret {
                Some(end) => points.extend([(operation.call, false, index), (end, true, index)]),
                // A read without a reply changes nothing, and its result is not known. It can be
                // ignored.
                None if observes => {}
                None => points.push((operation.call, false, index)),
            }
        }
        points.sort_unstable();

        let mut events = Vec::with_capacity(points.len());
        let mut unknown = Vec::new();
        let mut equal_before = Vec::new();
        let mut latest_equal = HashMap::new();
        let mut slots = 0;
        let mut free = Vec::new();
        for (event, (_, returns, index)) in (0_u32..).zip(points) {
            let item: &mut Item<'_, M> = &mut items[index as usize];
            if returns {
                item.end = event;
                free.push(item.bit);
                events.push(Event::Return(index));
                continue;
            }
            item.call = event;
            if !item.unknown {
                item.bit = free.pop().unwrap_or(slots);
                slots = slots.max(item.bit + 1);
                events.push(Event::Call(index));
            } else {
                item.bit = unknown.len() as u32;
                unknown.push(index);
                equal_before.push(latest_equal.insert(item.op, item.bit).unwrap_or(NONE));
                events.push(Event::Offer);
            }
        }
        let needed = HashMap::new();
        let needs = Vec::new();
        let wild = Vec::new();
        let mut sequence = Self {
            items,
            events,
            unknown,
            equal_before,
            slots: slots as usize,
            needed,
            needs,
            wild,
        };
        sequence.find_needs();
        sequence
    }

    fn find_needs(&mut self) {
        for item in &mut self.items {
            if let Some(state) = item.ret.and_then(|ret| M::needs(item.op, ret)) {
                let number = self.needs.len() as u32;
                item.needs = *self.needed.entry(state).or_insert(number);
                if item.needs == number {
                    self.needs.push(Need {
                        last_needed: 0,
                        left_count: 0,
                        first_left: NONE,
                        last_left: 0,
                        unknown: Vec::new(),
                    });
                }
                let need = &mut self.needs[item.needs as usize];
                need.last_needed = need.last_needed.max(item.call);
            }
        }
        for (index, item) in (0_u32..).zip(&mut self.items) {
            match M::leaves(item.op, item.ret) {
                Leaves::Unchanged => {}
                Leaves::Only(state) => {
                    if let Some(&number) = self.needed.get(&state) {
                        item.leaves = number;
                        let need = &mut self.needs[number as usize];
                        need.left_count += 1;
                        need.first_left = need.first_left.min(item.call);
                        need.last_left = need.last_left.max(item.call);
                        need.unknown.extend(item.unknown.then_some(index));
                    }
                }
                Leaves::Among(is_possible) => self.wild.push((index, is_possible)),
            }
        }
        self.wild
            .sort_unstable_by_key(|&(index, _)| self.items[index as usize].call);
    }

    /// The states that some operation needs, with their numbers, in no particular order.
    #[expect(
        clippy::disallowed_methods,
        reason = "callers treat each state independently of the others"
    )]
    pub(super) fn needed_states(&self) -> impl Iterator<Item = (&M::State, &u32)> {
        self.needed.iter()
    }

    pub(super) fn item(&self, index: u32) -> &Item<'a, M> {
        &self.items[index as usize]
    }
}
