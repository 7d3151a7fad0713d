//! Searches for an order of the operations that explains a history.
//!
//! The algorithm is that of Wing & Gong ("Testing and verifying concurrent objects", 1993), with
//! the memory of configurations and the just-in-time placement of Lowe ("Testing for
//! linearizability", 2017). The search walks through time. An operation gets its place in the order
//! only when it returns, possibly after other operations that it needs. Where that fails, the
//! search backtracks. It is a loop with its own stack, so the length of a history is not limited by
//! the thread's stack.
//!
//! A *configuration* is the state of the model, and the set of operations in flight that already
//! have a place. Earlier operations are settled and need not be remembered. Equal configurations at
//! the same event have equal futures, so each is tried once. Five exact observations keep their
//! number small:
//!
//! 1. *Reads first.* An operation that only observes gets its place at the first moment at which it
//!    is in flight and its reply is correct. That never excludes a solution.
//!    [`Model::observes_only`]
//! 2. *Unknown outcomes last.* Operations with an unknown outcome get a place only where another
//!    operation needs them, and may stay without one. A configuration that used fewer of them is at
//!    least as good. Of several equal ones the first invoked is used first.
//! 3. *Unseen writes cost nothing.* A blind write that no operation observed can go directly before
//!    another blind write that got its place while the first was in flight. So that is always an
//!    option when it returns without a place. For the same reason a blind write never gets a place
//!    directly before another one. [`Model::overwrites`]
//! 4. *Keep needed states.* The search must not leave a state that a later operation needs and that
//!    no operation can restore. [`Model::needs`], [`Model::leaves`]
//! 5. *Fewest steps first.* Among the ways to let an operation return, those that place fewer other
//!    operations before it are tried first.

mod configuration;

use std::collections::{HashMap, VecDeque};
use std::mem;

use self::configuration::{Cursor, Freedom, Merit, Node};
use super::Model;
use super::bits::Bits;
use super::sequence::{Event, Item, NONE, Sequence};
use super::zones;
use crate::Operation;

/// Maximum number of possible states that [`Stuck`] lists.
pub(super) const STATES_MAX: usize = 4;

pub(super) struct Found<S> {
    pub(super) outcome: Outcome<S>,
    /// Number of configurations (states of the search) that were explored.
    pub(super) explored: u64,
}

pub(super) enum Outcome<S> {
    /// Indices of operations, in an order that explains the history. Operations with an unknown
    /// outcome are missing if they are not needed.
    Order(Vec<usize>),
    /// No order explains the history.
    Stuck(Stuck<S>),
    /// The budget is spent. Only the point that the search reached is known.
    OutOfBudget(Stuck<S>),
}

/// The point at which no order can continue.
pub(super) struct Stuck<S> {
    /// Index of the operation that no valid order can include.
    pub(super) at: usize,
    /// Indices of the operations that conflict with operation `at`, if they are known.
    pub(super) because: Vec<usize>,
    /// Some of the model states that are reachable before operation `at`, if the state is the cause
    /// of the failure.
    pub(super) states: Vec<S>,
}

pub(super) fn search<M: Model>(
    operations: &[&Operation<M::Op, M::Ret>],
    budget: u64,
) -> Found<M::State> {
    let sequence = Sequence::<M>::new(operations);
    if let Some(zones::Contradiction { at, because }) = zones::contradiction(&sequence) {
        let because = because.into_iter().map(|index| index as usize).collect();
        let stuck = Stuck {
            at: at as usize,
            because,
            states: Vec::new(),
        };
        return Found {
            outcome: Outcome::Stuck(stuck),
            explored: 0,
        };
    }
    let mut search = Search::new(&sequence);
    let outcome = search.run(budget);
    Found {
        outcome,
        explored: search.explored,
    }
}

/// A backtracking point of the search: the `event` at which the operation `awaited` returns,
/// although it is not yet in the order.
struct Frame<S> {
    event: u32,
    awaited: u32,
    /// Configurations to try, those with the fewest steps first.
    nodes: VecDeque<Node<S>>,
    /// The next attempt to make with the first configuration in `nodes`.
    next: Attempt,
}

#[derive(Clone, Copy)]
enum Attempt {
    /// Append the awaited operation, which is returning now, to the order.
    Place,
    /// Insert the awaited operation, a blind write, directly before the last blind write in the
    /// order. There no operation can observe it.
    Hide,
    /// Append another operation to the order before the awaited one.
    Expand,
}

/// One operation in a candidate order, with a link to the previous step of that order.
#[derive(Clone, Copy)]
struct Step {
    previous: u32,
    index: u32,
    /// Whether the operation goes directly before the last blind write so far, instead of to the
    /// end.
    hidden: bool,
}

struct Search<'t, 'a, M: Model> {
    sequence: &'t Sequence<'a, M>,
    cursor: Cursor,
    /// Configurations already found, by event, state and `placed`. They need not be tried again.
    found: HashMap<(u32, Bits, M::State), Merits>,
    /// Steps of all candidate orders. Each step has the index of its predecessor.
    steps: Vec<Step>,
    explored: u64,
    /// The furthest event that the search has reached but not passed. `deepest_states` has some
    /// states that are reachable before it.
    deepest: u32,
    deepest_states: Vec<M::State>,
    /// An operation that needs a state which the operation returning at the event `deepest` would
    /// have to destroy.
    deepest_starved: Option<u32>,
}

/// The merits (options left for later operations) with which the search has reached one
/// configuration. None of them dominates another. Usually there is only one.
struct Merits {
    first: Merit,
    more: Vec<Merit>,
}

impl<'t, 'a, M: Model> Search<'t, 'a, M> {
    fn new(sequence: &'t Sequence<'a, M>) -> Self {
        let cursor = Cursor {
            event: 0,
            in_flight: vec![NONE; sequence.slots],
            offered: 0,
        };
        Self {
            sequence,
            cursor,
            found: HashMap::new(),
            steps: Vec::new(),
            explored: 0,
            deepest: 0,
            deepest_states: Vec::new(),
            deepest_starved: None,
        }
    }

    fn run(&mut self, budget: u64) -> Outcome<M::State> {
        let merit = Merit {
            used: Bits::default(),
            seen: Bits::default(),
            hidden_before: 0,
            freedom: Freedom::All,
        };
        let mut arrived = Some((
            0,
            Node {
                state: M::init(),
                placed: Bits::default(),
                merit,
                trace: NONE,
            },
        ));
        let mut frames: Vec<Frame<M::State>> = Vec::new();
        loop {
            if let Some((event, node)) = arrived.take() {
                match self.advance(event, node) {
                    Ok(frame) => frames.extend(frame),
                    Err(end) => return Outcome::Order(self.order(end.trace)),
                }
            }
            let Some(frame) = frames.last_mut() else {
                return Outcome::Stuck(self.stuck());
            };
            if self.explored > budget {
                return Outcome::OutOfBudget(self.stuck());
            }
            self.cursor.move_to(frame.event, self.sequence);
            let Some(node) = frame.nodes.front() else {
                frames.pop();
                continue;
            };
            let event = frame.event;
            let awaited = frame.awaited;
            let item = self.sequence.item(awaited);
            if node.placed.contains(item.bit) || node.merit.seen.contains(item.bit) {
                arrived = frame.nodes.pop_front().map(|node| (event, node));
                continue;
            }
            match frame.next {
                Attempt::Place => {
                    frame.next = Attempt::Hide;
                    arrived = self.place(awaited, node).map(|node| (event, node));
                }
                Attempt::Hide => {
                    frame.next = Attempt::Expand;
                    arrived = self.hide(awaited, node).map(|node| (event, node));
                }
                Attempt::Expand => {
                    frame.next = Attempt::Place;
                    if let Some(node) = frame.nodes.pop_front() {
                        self.expand(awaited, &node, &mut frame.nodes);
                    }
                }
            }
        }
    }

    /// Moves a configuration through time, from directly before `event` to the next return that it
    /// cannot pass unchanged. Returns `None` if an equal or better configuration is already known
    /// there. Returns the configuration as an error if there is no such return, which means that
    /// the search has succeeded.
    fn advance(
        &mut self,
        event: u32,
        mut node: Node<M::State>,
    ) -> Result<Option<Frame<M::State>>, Node<M::State>> {
        node.merit.freedom = Freedom::All;
        for event in event.. {
            match self.sequence.events.get(event as usize) {
                None => break,
                Some(Event::Offer) => {}
                Some(&Event::Call(index)) => {
                    let item = self.sequence.item(index);
                    if item.observes && self.is_legal(item, &node.state) {
                        node.merit.seen.insert(item.bit);
                        self.step(&mut node, index, false);
                    }
                }
                Some(&Event::Return(index)) => {
                    let bit = self.sequence.item(index).bit;
                    if !node.placed.remove(bit) && !node.merit.seen.remove(bit) {
                        self.cursor.move_to(event, self.sequence);
                        if !self.is_new(&mut node) {
                            return Ok(None);
                        }
                        self.remember_deepest(event, &node.state);
                        let nodes = VecDeque::from([node]);
                        let next = Attempt::Place;
                        return Ok(Some(Frame {
                            event,
                            awaited: index,
                            nodes,
                            next,
                        }));
                    }
                }
            }
        }
        Err(node)
    }

    /// Adds to `nodes` every new configuration that results from placing one more operation in the
    /// order of `node`, before the operation `awaited`.
    fn expand(
        &mut self,
        awaited: u32,
        node: &Node<M::State>,
        nodes: &mut VecDeque<Node<M::State>>,
    ) {
        let sequence = self.sequence;
        let may_follow =
            |item: &Item<'_, M>| !item.overwrites || node.merit.freedom != Freedom::Unseen;
        let candidates = self
            .cursor
            .in_flight
            .iter()
            .filter(|&&index| index != NONE && index != awaited);
        let mut candidates: Vec<u32> = candidates.copied().collect();
        // An operation that returns earlier was more likely executed earlier.
        candidates.sort_unstable_by_key(|&index| sequence.item(index).end);
        for index in candidates {
            let item = sequence.item(index);
            // An operation that only observes gets its place as soon as it is legal. If it has
            // none, it is not legal here.
            if item.observes || node.placed.contains(item.bit) || !may_follow(item) {
                continue;
            }
            if let Some(mut child) = self.place(index, node)
                && self.is_new(&mut child)
            {
                nodes.push_back(child);
            }
        }
        for number in 0..self.cursor.offered {
            let equal = sequence.equal_before[number as usize];
            if node.merit.used.contains(number)
                || (equal != NONE && !node.merit.used.contains(equal))
            {
                continue;
            }
            let index = sequence.unknown[number as usize];
            let item = sequence.item(index);
            if !may_follow(item) {
                continue;
            }
            // Placing an operation without effect is useless, except that a blind write can hide
            // others.
            if let Some(mut child) = self.place(index, node)
                && (item.overwrites || child.state != node.state)
                && self.is_new(&mut child)
            {
                nodes.push_back(child);
            }
        }
    }

    /// Returns the configuration after placing an operation at the end of the order, followed by
    /// all operations that only observe and are legal there.
    fn place(&mut self, index: u32, node: &Node<M::State>) -> Option<Node<M::State>> {
        let item = self.sequence.item(index);
        if item.observes || (item.overwrites && node.merit.freedom == Freedom::Unseen) {
            return None;
        }
        let state = M::step(&node.state, item.op, item.ret)?;
        let mut child = Node {
            state,
            placed: node.placed.clone(),
            merit: node.merit.clone(),
            trace: node.trace,
        };
        if item.unknown {
            child.merit.used.insert(item.bit);
        } else {
            child.placed.insert(item.bit);
        }
        self.step(&mut child, index, false);
        child.merit.freedom = Freedom::Started;
        if item.overwrites {
            child.merit.hidden_before = self.cursor.event;
            child.merit.freedom = Freedom::Unseen;
        }
        for bit in 0..self.cursor.in_flight.len() {
            let index = self.cursor.in_flight[bit];
            if index == NONE || child.merit.seen.contains(bit as u32) {
                continue;
            }
            let item = self.sequence.item(index);
            if item.observes && self.is_legal(item, &child.state) {
                child.merit.seen.insert(bit as u32);
                child.merit.freedom = Freedom::Started;
                self.step(&mut child, index, false);
            }
        }
        let left = self
            .sequence
            .needed
            .get(&node.state)
            .filter(|_| child.state != node.state);
        if left.is_some_and(|&left| self.is_starved(left, &node.state, &child)) {
            return None;
        }
        Some(child)
    }

    /// Returns the configuration after inserting the blind write `index` directly before the last
    /// blind write in the order, where no operation observes it. `None` if that is impossible.
    fn hide(&mut self, index: u32, node: &Node<M::State>) -> Option<Node<M::State>> {
        let item = self.sequence.item(index);
        let is_possible = node.merit.freedom == Freedom::All
            && item.overwrites
            && item.call < node.merit.hidden_before;
        if !is_possible {
            return None;
        }
        let mut child = node.clone();
        child.placed.insert(item.bit);
        self.step(&mut child, index, true);
        if item.leaves != NONE && self.sequence.needed.get(&child.state) != Some(&item.leaves) {
            let state = M::step(&node.state, item.op, item.ret)?;
            if self.is_starved(item.leaves, &state, &child) {
                return None;
            }
        }
        Some(child)
    }

    /// Whether an operation still needs `state`, which `node` has left and no remaining operation
    /// can restore. `number` is the index of that state in `Sequence::needs`.
    fn is_starved(&mut self, number: u32, state: &M::State, node: &Node<M::State>) -> bool {
        let starved = self.starved(number, state, node);
        if self.cursor.event == self.deepest && self.deepest_starved.is_none() {
            self.deepest_starved = starved;
        }
        starved.is_some()
    }

    fn starved(&self, number: u32, state: &M::State, node: &Node<M::State>) -> Option<u32> {
        let sequence = self.sequence;
        let event = self.cursor.event;
        let need = &sequence.needs[number as usize];
        if need.last_left >= event {
            return None;
        }
        let is_open = |item: &Item<'_, M>| {
            if item.unknown {
                item.call >= event || !node.merit.used.contains(item.bit)
            } else if item.call >= event {
                true
            } else {
                let is_in_flight = self.cursor.in_flight[item.bit as usize];
                let is_in_flight =
                    is_in_flight != NONE && std::ptr::eq(sequence.item(is_in_flight), item);
                is_in_flight
                    && !node.placed.contains(item.bit)
                    && !node.merit.seen.contains(item.bit)
            }
        };
        let in_flight = || {
            let in_flight = self
                .cursor
                .in_flight
                .iter()
                .copied()
                .filter(|&index| index != NONE);
            in_flight
                .map(|index| (index, sequence.item(index)))
                .filter(|(_, item)| is_open(item))
        };
        let later = match sequence.events[need.last_needed as usize] {
            Event::Call(index) if need.last_needed >= event => Some(index),
            _ => None,
        };
        let needed = later.or_else(|| {
            in_flight()
                .find(|(_, item)| item.needs == number)
                .map(|(index, _)| index)
        })?;
        let can_come = in_flight().any(|(_, item)| item.leaves == number)
            || need
                .unknown
                .iter()
                .any(|&index| is_open(sequence.item(index)))
            || sequence
                .wild
                .iter()
                .any(|&(index, is_possible)| is_possible(state) && is_open(sequence.item(index)));
        (!can_come).then_some(needed)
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

    fn step(&mut self, node: &mut Node<M::State>, index: u32, hidden: bool) {
        let number = self.steps.len() as u32;
        assert!(number < NONE, "steps are numbered with 32 bits");
        self.steps.push(Step {
            previous: node.trace,
            index,
            hidden,
        });
        node.trace = number;
    }

    /// Whether no configuration found earlier at the cursor's event equals or dominates `node`. If
    /// so, records `node` as found.
    fn is_new(&mut self, node: &mut Node<M::State>) -> bool {
        // Only blind writes in flight matter here. Reducing the merit to them makes more
        // configurations equal.
        let in_flight = self.cursor.in_flight.iter().filter(|&&index| index != NONE);
        let hideable = in_flight
            .map(|&index| self.sequence.item(index))
            .filter(|item| {
                item.overwrites
                    && item.call < node.merit.hidden_before
                    && !node.placed.contains(item.bit)
            });
        node.merit.hidden_before = hideable.map(|item| item.call + 1).max().unwrap_or(0);

        self.explored += 1;
        let key = (self.cursor.event, node.placed.clone(), node.state.clone());
        let merit = &node.merit;
        let Some(known) = self.found.get_mut(&key) else {
            self.found.insert(
                key,
                Merits {
                    first: merit.clone(),
                    more: Vec::new(),
                },
            );
            return true;
        };
        if known.first.covers(merit) || known.more.iter().any(|known| known.covers(merit)) {
            return false;
        }
        known.more.retain(|known| !merit.covers(known));
        if merit.covers(&known.first) {
            known.first = merit.clone();
        } else {
            known.more.push(merit.clone());
        }
        true
    }

    fn remember_deepest(&mut self, event: u32, state: &M::State) {
        if event > self.deepest {
            self.deepest = event;
            self.deepest_states.clear();
            self.deepest_starved = None;
        }
        let room = event == self.deepest && self.deepest_states.len() < STATES_MAX;
        if room && !self.deepest_states.contains(state) {
            self.deepest_states.push(state.clone());
        }
    }

    fn stuck(&mut self) -> Stuck<M::State> {
        let awaited = match self.sequence.events.get(self.deepest as usize) {
            Some(&(Event::Call(index) | Event::Return(index))) => index as usize,
            Some(Event::Offer) | None => 0,
        };
        let states = mem::take(&mut self.deepest_states);
        match self.deepest_starved {
            Some(starved) => Stuck {
                at: starved as usize,
                because: vec![awaited],
                states,
            },
            None => Stuck {
                at: awaited,
                because: Vec::new(),
                states,
            },
        }
    }

    /// Returns the order whose last step is `trace`.
    fn order(&self, mut trace: u32) -> Vec<usize> {
        let mut steps = Vec::new();
        while trace != NONE {
            let step = self.steps[trace as usize];
            steps.push(step);
            trace = step.previous;
        }
        // Each step, with the operations hidden directly before it.
        let mut groups: Vec<(usize, Vec<usize>)> = Vec::new();
        let mut last_overwrite = None;
        for step in steps.into_iter().rev() {
            match last_overwrite.filter(|_| step.hidden) {
                Some(group) => {
                    let (_, hidden): &mut (usize, Vec<usize>) = &mut groups[group];
                    hidden.push(step.index as usize);
                }
                None => {
                    if self.sequence.item(step.index).overwrites {
                        last_overwrite = Some(groups.len());
                    }
                    groups.push((step.index as usize, Vec::new()));
                }
            }
        }
        groups
            .into_iter()
            .flat_map(|(index, hidden)| hidden.into_iter().chain([index]))
            .collect()
    }
}
