//! Searches for an order of operations that explains a history.
//!
//! This is the algorithm of Wing & Gong ("Testing and verifying concurrent objects", 1993), with
//! Lowe's memoization and just-in-time placement ("Testing for linearizability", 2017): each
//! operation is *placed* (added to the order) only when it returns. The stack is explicit, so that
//! long histories can't overflow it.
//!
//! A *configuration* is the model's state plus the in-flight operations already placed. Equal
//! configurations at the same event have the same future, so each is tried only once. Five
//! optimizations keep their number small without losing solutions:
//!
//! 1. *Reads first.* A [read](Model::observes_only) is placed as soon as it's in flight and its
//!    reply is correct.
//! 2. *Unknown outcomes last.* Such operations are placed only when another needs them, and
//!    identical ones in invocation order.
//! 3. *Unobserved writes are free.* A [blind write](Model::overwrites) can be *hidden*: inserted
//!    just before another that was placed while it was in flight. The search therefore never needs
//!    to append one blind write directly after another.
//! 4. *Keep needed states.* The search never leaves a state that a later operation
//!    [needs](Model::needs) and none can [restore](Model::leaves).
//! 5. *Fewest steps first.* Orders that place fewer operations before the returning one are tried
//!    first.

mod configuration;

use std::collections::{HashMap, VecDeque};
use std::mem;

use self::configuration::{Cursor, Freedom, Merit, Node};
use super::Model;
use super::bits::Bits;
use super::sequence::{Event, Item, NONE, Sequence};
use super::zones;
use crate::Operation;

pub(super) const STATES_MAX: usize = 4;

pub(super) struct SearchResult<S> {
    pub(super) outcome: Outcome<S>,
    pub(super) explored: u64,
}

pub(super) enum Outcome<S> {
    /// A valid order of operation indices, omitting unknown outcomes that aren't needed.
    Order(Vec<usize>),
    Stuck(Stuck<S>),
    OutOfBudget(Stuck<S>),
}

pub(super) struct Stuck<S> {
    /// The operation that no valid order can include.
    pub(super) culprit: usize,
    pub(super) conflicts: Vec<usize>,
    /// A sample of the states reachable before it, if the state caused the failure.
    pub(super) states: Vec<S>,
}

/// Searches for a valid order, visiting about `budget` configurations at most.
pub(super) fn search<M: Model>(
    operations: &[&Operation<M::Op, M::Ret>],
    budget: u64,
) -> SearchResult<M::State> {
    let sequence = Sequence::<M>::new(operations);
    if let Some(zones::Contradiction {
        culprit: at,
        conflicts: because,
    }) = zones::find_contradiction(&sequence)
    {
        let because = because.into_iter().map(|index| index as usize).collect();
        let stuck = Stuck {
            culprit: at as usize,
            conflicts: because,
            states: Vec::new(),
        };
        return SearchResult {
            outcome: Outcome::Stuck(stuck),
            explored: 0,
        };
    }

    let mut search = Search::new(&sequence);
    let outcome = search.run(budget);
    SearchResult {
        outcome,
        explored: search.explored,
    }
}

/// A backtracking point, where `awaited` returns without having been placed.
struct Frame<S> {
    event: u32,
    awaited: u32,
    /// Configurations to try, fewest steps first.
    nodes: VecDeque<Node<S>>,
    next_attempt: Attempt,
}

#[derive(Clone, Copy)]
enum Attempt {
    /// Append the awaited operation to the order.
    Place,
    /// Insert it just before the last blind write, where nothing can observe it.
    Hide,
    /// Append some other operation first.
    Expand,
}

enum Expansion<S> {
    /// An unplaced operation returns, so there's a choice to make.
    Blocked(Frame<S>),
    /// An equal or better configuration has already been tried.
    Dominated,
    /// The order that ends at step `trace` explains the whole history.
    Finished { trace: u32 },
}

/// One operation in a candidate order, linked to the step before it.
#[derive(Clone, Copy)]
struct OrderLink {
    previous: u32,
    index: u32,
    position: Position,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    End,
    Hidden,
}

struct Search<'t, 'a, M: Model> {
    sequence: &'t Sequence<'a, M>,
    cursor: Cursor,
    /// Keyed by event, placed writes and state.
    visited: HashMap<(u32, Bits, M::State), Merits>,
    steps: Vec<OrderLink>,
    explored: u64,
    /// The furthest event reached but not passed.
    deepest_event: u32,
    deepest_states: Vec<M::State>,
    /// An operation that needs a state which the return at `deepest_event` would destroy.
    deepest_starved: Option<u32>,
}

/// The merits with which a configuration has been reached, none dominating another. There's usually
/// just one, which `first` stores without allocating.
struct Merits {
    first: Merit,
    more: Vec<Merit>,
}

impl Merits {
    /// Returns `false` if a known merit dominates `merit`.
    fn insert(&mut self, merit: &Merit) -> bool {
        if self.first.dominates(merit) || self.more.iter().any(|known| known.dominates(merit)) {
            return false;
        }

        self.more.retain(|known| !merit.dominates(known));
        if merit.dominates(&self.first) {
            self.first = merit.clone();
        } else {
            self.more.push(merit.clone());
        }
        true
    }
}

impl<'t, 'a, M: Model> Search<'t, 'a, M> {
    fn new(sequence: &'t Sequence<'a, M>) -> Self {
        let cursor = Cursor {
            event: 0,
            in_flight: vec![NONE; sequence.slot_count],
            unknown_calls: 0,
        };
        Self {
            sequence,
            cursor,
            visited: HashMap::new(),
            steps: Vec::new(),
            explored: 0,
            deepest_event: 0,
            deepest_states: Vec::new(),
            deepest_starved: None,
        }
    }

    /// A depth-first search, with one frame for each return that requires a choice.
    fn run(&mut self, budget: u64) -> Outcome<M::State> {
        // The configuration produced by the last choice, and the event that it resumes from.
        let mut to_advance = Some((0, Node::root(M::init())));
        let mut frames = Vec::new();
        loop {
            if let Some((event, node)) = to_advance.take() {
                match self.advance(event, node) {
                    Expansion::Blocked(frame) => frames.push(frame),
                    Expansion::Dominated => {}
                    Expansion::Finished { trace } => {
                        return Outcome::Order(self.reconstruct_order(trace));
                    }
                }
            }

            let Some(frame) = frames.last_mut() else {
                return Outcome::Stuck(self.describe_failure());
            };
            if self.explored > budget {
                return Outcome::OutOfBudget(self.describe_failure());
            }

            self.cursor.move_to(frame.event, self.sequence);
            let Some(node) = frame.nodes.front() else {
                frames.pop();
                continue;
            };

            let event = frame.event;
            let awaited = frame.awaited;
            let awaited_bit = self.sequence.item(awaited).bit;
            let is_awaited_placed = node.placed_writes.contains(awaited_bit)
                || node.merit.placed_reads.contains(awaited_bit);
            if is_awaited_placed {
                to_advance = frame.nodes.pop_front().map(|node| (event, node));
                continue;
            }

            match frame.next_attempt {
                Attempt::Place => {
                    frame.next_attempt = Attempt::Hide;
                    to_advance = self.place(awaited, node).map(|node| (event, node));
                }
                Attempt::Hide => {
                    frame.next_attempt = Attempt::Expand;
                    to_advance = self.hide(awaited, node).map(|node| (event, node));
                }
                Attempt::Expand => {
                    frame.next_attempt = Attempt::Place;
                    if let Some(node) = frame.nodes.pop_front() {
                        self.expand(awaited, &node, &mut frame.nodes);
                    }
                }
            }
        }
    }

    /// Moves a configuration forward to the next return of an unplaced operation, placing legal
    /// reads on the way.
    fn advance(&mut self, first_event: u32, mut node: Node<M::State>) -> Expansion<M::State> {
        node.merit.freedom = Freedom::All;
        for event in first_event.. {
            match self.sequence.events.get(event as usize) {
                None => break,
                Some(Event::UnknownCall) => {}
                Some(&Event::Call(index)) => {
                    let item = self.sequence.item(index);
                    if item.is_read && self.is_legal(item, &node.state) {
                        node.merit.placed_reads.insert(item.bit);
                        self.push_step(&mut node, index, Position::End);
                    }
                }
                Some(&Event::Return(index)) => {
                    let bit = self.sequence.item(index).bit;
                    let was_placed =
                        node.placed_writes.remove(bit) || node.merit.placed_reads.remove(bit);
                    if was_placed {
                        continue;
                    }

                    self.cursor.move_to(event, self.sequence);
                    if !self.mark_visited(&mut node) {
                        return Expansion::Dominated;
                    }
                    self.record_deepest(event, &node.state);
                    return Expansion::Blocked(Frame {
                        event,
                        awaited: index,
                        nodes: VecDeque::from([node]),
                        next_attempt: Attempt::Place,
                    });
                }
            }
        }
        Expansion::Finished {
            trace: node.last_step,
        }
    }

    /// Queues every new configuration reachable by placing one more operation before `awaited`.
    fn expand(
        &mut self,
        awaited: u32,
        node: &Node<M::State>,
        nodes: &mut VecDeque<Node<M::State>>,
    ) {
        let sequence = self.sequence;
        let can_go_next = |item: &Item<'_, M>| {
            !item.is_blind_write || node.merit.freedom != Freedom::NoBlindWrite
        };

        let mut candidates: Vec<u32> = self
            .cursor
            .in_flight_operations()
            .filter(|&index| index != awaited)
            .collect();
        // An operation that returned earlier probably executed earlier.
        candidates.sort_unstable_by_key(|&index| sequence.item(index).return_event);
        for index in candidates {
            let item = sequence.item(index);
            // Reads are placed as soon as they're legal, so an unplaced one isn't legal here.
            if item.is_read || node.placed_writes.contains(item.bit) || !can_go_next(item) {
                continue;
            }
            if let Some(mut child) = self.place(index, node)
                && self.mark_visited(&mut child)
            {
                nodes.push_back(child);
            }
        }

        for bit in 0..self.cursor.unknown_calls {
            // Identical operations with an unknown outcome are used in invocation order.
            let duplicate = sequence.previous_duplicate[bit as usize];
            let has_unused_duplicate =
                duplicate != NONE && !node.merit.placed_unknowns.contains(duplicate);
            if node.merit.placed_unknowns.contains(bit) || has_unused_duplicate {
                continue;
            }

            let index = sequence.unknown_operations[bit as usize];
            let item = sequence.item(index);
            if !can_go_next(item) {
                continue;
            }

            // A no-op is useless, unless it's a blind write that others can hide behind.
            if let Some(mut child) = self.place(index, node)
                && (item.is_blind_write || child.state != node.state)
                && self.mark_visited(&mut child)
            {
                nodes.push_back(child);
            }
        }
    }

    /// Appends a write to the order, followed by any reads that it makes legal. Returns `None` if
    /// the write can't go next.
    fn place(&mut self, index: u32, node: &Node<M::State>) -> Option<Node<M::State>> {
        let item = self.sequence.item(index);
        if item.is_read || (item.is_blind_write && node.merit.freedom == Freedom::NoBlindWrite) {
            return None;
        }

        let state = M::step(&node.state, item.op, item.ret)?;
        let mut child = Node {
            state,
            placed_writes: node.placed_writes.clone(),
            merit: node.merit.clone(),
            last_step: node.last_step,
        };
        if item.is_unknown {
            child.merit.placed_unknowns.insert(item.bit);
        } else {
            child.placed_writes.insert(item.bit);
        }
        self.push_step(&mut child, index, Position::End);

        child.merit.freedom = Freedom::NoHiding;
        if item.is_blind_write {
            child.merit.hideable_before = self.cursor.event;
            child.merit.freedom = Freedom::NoBlindWrite;
        }
        self.place_reads(&mut child);

        // Don't leave a state for good while an operation still needs it.
        if let Some(&need) = self.sequence.state_ids.get(&node.state)
            && child.state != node.state
            && self.check_starvation(need, &node.state, &child)
        {
            return None;
        }
        Some(child)
    }

    fn place_reads(&mut self, node: &mut Node<M::State>) {
        for bit in 0..self.cursor.in_flight.len() {
            let index = self.cursor.in_flight[bit];
            if index == NONE || node.merit.placed_reads.contains(bit as u32) {
                continue;
            }

            let item = self.sequence.item(index);
            if item.is_read && self.is_legal(item, &node.state) {
                node.merit.placed_reads.insert(bit as u32);
                node.merit.freedom = Freedom::NoHiding;
                self.push_step(node, index, Position::End);
            }
        }
    }

    /// Inserts a blind write just before the last one in the order, if possible.
    fn hide(&mut self, index: u32, node: &Node<M::State>) -> Option<Node<M::State>> {
        let item = self.sequence.item(index);
        let can_hide = node.merit.freedom == Freedom::All
            && item.is_blind_write
            && item.call_event < node.merit.hideable_before;
        if !can_hide {
            return None;
        }

        let mut child = node.clone();
        child.placed_writes.insert(item.bit);
        self.push_step(&mut child, index, Position::Hidden);

        // The hidden write's state is overwritten immediately, so no operation may depend on it.
        if item.produced_state != NONE
            && self.sequence.state_ids.get(&child.state) != Some(&item.produced_state)
        {
            let state = M::step(&node.state, item.op, item.ret)?;
            if self.check_starvation(item.produced_state, &state, &child) {
                return None;
            }
        }
        Some(child)
    }

    fn check_starvation(&mut self, state_id: u32, state: &M::State, node: &Node<M::State>) -> bool {
        let starved = self.find_starved(state_id, state, node);
        if self.cursor.event == self.deepest_event && self.deepest_starved.is_none() {
            self.deepest_starved = starved;
        }
        starved.is_some()
    }

    /// Finds an operation that still needs `state`, which `node` has left and no unplaced operation
    /// can restore.
    fn find_starved(&self, state_id: u32, state: &M::State, node: &Node<M::State>) -> Option<u32> {
        let sequence = self.sequence;
        let event = self.cursor.event;
        let need = &sequence.needs[state_id as usize];
        let has_future_producer = need.last_produced >= event;
        if has_future_producer {
            return None;
        }

        let is_unplaced = |index: u32| self.is_unplaced(index, node);
        let unplaced_in_flight = || {
            self.cursor
                .in_flight_operations()
                .filter(|&index| is_unplaced(index))
        };

        let starved = match sequence.events[need.last_needed as usize] {
            Event::Call(index) if need.last_needed >= event => index,
            _ => {
                unplaced_in_flight().find(|&index| sequence.item(index).needed_state == state_id)?
            }
        };

        let can_restore = unplaced_in_flight()
            .any(|index| sequence.item(index).produced_state == state_id)
            || need
                .unknown_producers
                .iter()
                .any(|&index| is_unplaced(index))
            || sequence
                .wildcards
                .iter()
                .any(|wildcard| (wildcard.can_produce)(state) && is_unplaced(wildcard.index));
        if can_restore { None } else { Some(starved) }
    }

    fn is_unplaced(&self, index: u32, node: &Node<M::State>) -> bool {
        let item = self.sequence.item(index);
        if item.call_event >= self.cursor.event {
            return true;
        }
        if item.is_unknown {
            return !node.merit.placed_unknowns.contains(item.bit);
        }

        let is_in_flight = self.cursor.in_flight[item.bit as usize] == index;
        is_in_flight
            && !node.placed_writes.contains(item.bit)
            && !node.merit.placed_reads.contains(item.bit)
    }

    fn is_legal(&self, item: &Item<'_, M>, state: &M::State) -> bool {
        let after = M::step(state, item.op, item.ret);
        debug_assert!(
            after.as_ref().is_none_or(|after| after == state),
            "the model says that {:?} only observes, but it changes the state",
            item.op
        );
        after.is_some()
    }

    fn push_step(&mut self, node: &mut Node<M::State>, index: u32, position: Position) {
        let step_id = self.steps.len() as u32;
        assert!(step_id < NONE, "steps are numbered with 32 bits");
        self.steps.push(OrderLink {
            previous: node.last_step,
            index,
            position,
        });
        node.last_step = step_id;
    }

    /// Returns `false` if an equal or better configuration was already visited at the cursor.
    fn mark_visited(&mut self, node: &mut Node<M::State>) -> bool {
        // Lower `hideable_before` to just after the last write that can still be hidden, so that
        // more configurations compare equal.
        let mut hidden_before = 0;
        for index in self.cursor.in_flight_operations() {
            let item = self.sequence.item(index);
            let can_hide = item.is_blind_write
                && item.call_event < node.merit.hideable_before
                && !node.placed_writes.contains(item.bit);
            if can_hide {
                hidden_before = hidden_before.max(item.call_event + 1);
            }
        }
        node.merit.hideable_before = hidden_before;

        self.explored += 1;
        let key = (
            self.cursor.event,
            node.placed_writes.clone(),
            node.state.clone(),
        );
        if let Some(merits) = self.visited.get_mut(&key) {
            return merits.insert(&node.merit);
        }

        let merits = Merits {
            first: node.merit.clone(),
            more: Vec::new(),
        };
        self.visited.insert(key, merits);
        true
    }

    /// Tracks the furthest event reached and a sample of its states, for the failure report.
    fn record_deepest(&mut self, event: u32, state: &M::State) {
        if event > self.deepest_event {
            self.deepest_event = event;
            self.deepest_states.clear();
            self.deepest_starved = None;
        }

        if event == self.deepest_event
            && self.deepest_states.len() < STATES_MAX
            && !self.deepest_states.contains(state)
        {
            self.deepest_states.push(state.clone());
        }
    }

    fn describe_failure(&mut self) -> Stuck<M::State> {
        let awaited = match self.sequence.events.get(self.deepest_event as usize) {
            Some(&(Event::Call(index) | Event::Return(index))) => index as usize,
            Some(Event::UnknownCall) | None => 0,
        };

        let states = mem::take(&mut self.deepest_states);
        match self.deepest_starved {
            Some(starved) => Stuck {
                culprit: starved as usize,
                conflicts: vec![awaited],
                states,
            },
            None => Stuck {
                culprit: awaited,
                conflicts: Vec::new(),
                states,
            },
        }
    }

    fn reconstruct_order(&self, mut trace: u32) -> Vec<usize> {
        let mut steps = Vec::new();
        while trace != NONE {
            let step = self.steps[trace as usize];
            steps.push(step);
            trace = step.previous;
        }

        // Group each step with the writes hidden just before it.
        let mut groups: Vec<(usize, Vec<usize>)> = Vec::new();
        let mut last_overwrite: Option<usize> = None;
        for step in steps.into_iter().rev() {
            let index = step.index as usize;
            if step.position == Position::Hidden
                && let Some(group) = last_overwrite
            {
                let (_, hidden) = &mut groups[group];
                hidden.push(index);
                continue;
            }

            if self.sequence.item(step.index).is_blind_write {
                last_overwrite = Some(groups.len());
            }
            groups.push((index, Vec::new()));
        }

        groups
            .into_iter()
            .flat_map(|(index, hidden)| hidden.into_iter().chain([index]))
            .collect()
    }
}
