use std::collections::HashMap;

use r2p2::Instant;

use super::{Leaves, Model};
use crate::Operation;

pub(super) const NONE: u32 = u32::MAX;

pub(super) struct Sequence<'a, M: Model> {
    pub(super) items: Vec<Item<'a, M>>,
    pub(super) events: Vec<Event>,
    /// Operations with an unknown outcome, in invocation order.
    pub(super) unknown_operations: Vec<u32>,
    /// For each of `unknown_operations`, the previous one with the same input, or `NONE`.
    pub(super) previous_duplicate: Vec<u32>,
    /// Peak number of operations in flight, excluding unknown outcomes.
    pub(super) slot_count: usize,
    /// The index in `needs` of each state that some operation needs.
    pub(super) state_ids: HashMap<M::State, u32>,
    pub(super) needs: Vec<Need>,
    /// In invocation order.
    pub(super) wildcards: Vec<Wildcard<M::State>>,
}

/// An operation that can produce more than one state.
pub(super) struct Wildcard<S> {
    pub(super) index: u32,
    pub(super) can_produce: fn(&S) -> bool,
}

/// When a state is needed and produced. A *producer* is an operation that can produce only this
/// state.
pub(super) struct Need {
    /// The last invocation of an operation that needs it.
    pub(super) last_needed: u32,
    pub(super) producer_count: usize,
    pub(super) first_produced: u32,
    pub(super) last_produced: u32,
    pub(super) unknown_producers: Vec<u32>,
}

pub(super) struct Item<'a, M: Model> {
    pub(super) op: &'a M::Op,
    pub(super) ret: Option<&'a M::Ret>,
    pub(super) call_event: u32,
    /// The return event, or `NONE` if the outcome is unknown.
    pub(super) return_event: u32,
    /// Its position in the search's bit sets: an in-flight slot, or an index into
    /// [`Sequence::unknown_operations`].
    pub(super) bit: u32,
    pub(super) is_unknown: bool,
    pub(super) is_read: bool,
    pub(super) is_blind_write: bool,
    /// Index in `Sequence::needs` of the one state that allows its reply, or `NONE`.
    pub(super) needed_state: u32,
    /// Index in `Sequence::needs` of the one state it produces, or `NONE` if it isn't unique or
    /// isn't needed.
    pub(super) produced_state: u32,
}

impl<'a, M: Model> Item<'a, M> {
    fn new(operation: &'a Operation<M::Op, M::Ret>) -> Self {
        let op = &operation.input;
        let ret = operation.output.as_ref();
        let observes = M::observes_only(op, ret);
        Self {
            op,
            ret,
            call_event: 0,
            return_event: NONE,
            bit: 0,
            is_unknown: operation.ret.is_none(),
            is_read: observes,
            is_blind_write: !observes && M::overwrites(op, ret),
            needed_state: NONE,
            produced_state: NONE,
        }
    }
}

/// Calls sort first, so operations that touch at one instant count as concurrent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Edge {
    Call,
    Return,
}

#[derive(Clone, Copy)]
pub(super) enum Event {
    Call(u32),
    /// The operation must have been placed by now.
    Return(u32),
    /// Invocation of an operation with an unknown outcome, which need never be placed.
    UnknownCall,
}

impl<'a, M: Model> Sequence<'a, M> {
    /// Sorts the calls and returns by time, and assigns each operation its position in the bit
    /// sets.
    pub(super) fn new(operations: &[&'a Operation<M::Op, M::Ret>]) -> Self {
        assert!(
            operations.len() < NONE as usize / 2,
            "the search numbers operations with 31 bits"
        );

        let mut items = Vec::with_capacity(operations.len());
        let mut edges: Vec<(Instant, Edge, u32)> = Vec::with_capacity(2 * operations.len());
        for (index, operation) in (0_u32..).zip(operations) {
            let item = Item::<M>::new(operation);
            let call = (operation.call, Edge::Call, index);
            match operation.ret {
                Some(end) => edges.extend([call, (end, Edge::Return, index)]),
                // A read without a reply constrains nothing.
                None if item.is_read => {}
                None => edges.push(call),
            }
            items.push(item);
        }
        edges.sort_unstable();

        let mut events = Vec::with_capacity(edges.len());
        let mut unknown = Vec::new();
        let mut equal_before = Vec::new();
        let mut latest_with_input = HashMap::new();
        let mut slots = 0;
        let mut free_slots = Vec::new();
        for (event, (_, edge, index)) in (0_u32..).zip(edges) {
            let item = &mut items[index as usize];
            match edge {
                Edge::Call if item.is_unknown => {
                    item.call_event = event;
                    item.bit = unknown.len() as u32;
                    unknown.push(index);
                    let duplicate = latest_with_input.insert(item.op, item.bit);
                    equal_before.push(duplicate.unwrap_or(NONE));
                    events.push(Event::UnknownCall);
                }
                Edge::Call => {
                    item.call_event = event;
                    item.bit = free_slots.pop().unwrap_or(slots);
                    slots = slots.max(item.bit + 1);
                    events.push(Event::Call(index));
                }
                Edge::Return => {
                    item.return_event = event;
                    free_slots.push(item.bit);
                    events.push(Event::Return(index));
                }
            }
        }

        let mut sequence = Self {
            items,
            events,
            unknown_operations: unknown,
            previous_duplicate: equal_before,
            slot_count: slots as usize,
            state_ids: HashMap::new(),
            needs: Vec::new(),
            wildcards: Vec::new(),
        };
        sequence.index_needed_states();
        sequence.index_producers();
        sequence
    }

    /// Assigns an id to each state that some operation needs, and records when it's last needed.
    fn index_needed_states(&mut self) {
        for item in &mut self.items {
            let Some(state) = item.ret.and_then(|ret| M::needs(item.op, ret)) else {
                continue;
            };

            let next_id = self.needs.len() as u32;
            item.needed_state = *self.state_ids.entry(state).or_insert(next_id);
            if item.needed_state == next_id {
                self.needs.push(Need {
                    last_needed: 0,
                    producer_count: 0,
                    first_produced: NONE,
                    last_produced: 0,
                    unknown_producers: Vec::new(),
                });
            }

            let need = &mut self.needs[item.needed_state as usize];
            need.last_needed = need.last_needed.max(item.call_event);
        }
    }

    fn index_producers(&mut self) {
        for (index, item) in (0_u32..).zip(&mut self.items) {
            match M::leaves(item.op, item.ret) {
                Leaves::Unchanged => {}
                Leaves::Only(state) => {
                    let Some(&state_id) = self.state_ids.get(&state) else {
                        continue;
                    };
                    item.produced_state = state_id;

                    let need = &mut self.needs[state_id as usize];
                    need.producer_count += 1;
                    need.first_produced = need.first_produced.min(item.call_event);
                    need.last_produced = need.last_produced.max(item.call_event);
                    if item.is_unknown {
                        need.unknown_producers.push(index);
                    }
                }
                Leaves::Among(can_produce) => self.wildcards.push(Wildcard { index, can_produce }),
            }
        }

        self.wildcards
            .sort_unstable_by_key(|wildcard| self.items[wildcard.index as usize].call_event);
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "callers treat each state independently of the others"
    )]
    pub(super) fn needed_states(&self) -> impl Iterator<Item = (&M::State, &u32)> {
        self.state_ids.iter()
    }

    pub(super) fn item(&self, index: u32) -> &Item<'a, M> {
        &self.items[index as usize]
    }
}
