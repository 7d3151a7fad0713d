//! Records the operations that clients observe in a [`History`], to be checked for
//! [`linearizability`]. The [`subject`] module generates the requests.
//!
//! This crate does no I/O, and is shared by the simulator, `demo` and the system tests.

#![forbid(unsafe_code)]

pub mod linearizability;
pub mod subject;

use r2p2::Instant;

/// A client operation, from invocation to reply.
///
/// | `ret` | `output` | Meaning |
/// |---|---|---|
/// | `Some` | `Some` | Took effect between `call` and `ret`, with this output |
/// | `Some` | `None` | Took effect by `ret`, but the reply was lost |
/// | `None` | `None` | Unknown: may take effect at any time after `call`, or never |
///
/// Operations known not to have executed are only [counted](History::not_executed_count). See
/// docs/internals/protocol/invariants.md#consistent-replies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation<I, O> {
    /// Used only in reports, since one client's operations may overlap.
    pub client: u64,
    /// When the operation was invoked.
    pub call: Instant,
    /// When it was known to have executed, or `None` if the outcome is unknown.
    pub ret: Option<Instant>,
    /// The request.
    pub input: I,
    /// The reply, if one was received.
    pub output: Option<O>,
}

/// The operations of a set of clients, in invocation order.
///
/// ```
/// use r2p2::Instant;
/// use history::History;
///
/// let mut history = History::new();
/// let ticket = history.call(7, Instant::from_nanos(10), "increment");
/// history.ret(ticket, Instant::from_nanos(25), 1);
/// history.call(7, Instant::from_nanos(30), "increment"); // never answered: outcome unknown
/// assert_eq!(history.operations().count(), 2);
/// assert_eq!(history.unknown_count(), 1);
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct History<I, O> {
    /// Indexed by ticket. `None` marks an operation that wasn't executed.
    slots: Vec<Option<Operation<I, O>>>,
}

/// Identifies an operation in a [`History`], for recording its outcome.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Ticket(usize);

impl<I, O> History<I, O> {
    /// Creates an empty history.
    pub const fn new() -> Self {
        Self { slots: Vec::new() }
    }

    /// Records an invocation, whose outcome is unknown for now.
    pub fn call(&mut self, client: u64, now: Instant, input: I) -> Ticket {
        self.slots.push(Some(Operation {
            client,
            call: now,
            ret: None,
            input,
            output: None,
        }));
        Ticket(self.slots.len() - 1)
    }

    /// Records an operation's reply. Panics if it already has an outcome, or was invoked after
    /// `now`.
    pub fn ret(&mut self, ticket: Ticket, now: Instant, output: O) {
        self.complete(ticket, now).output = Some(output);
    }

    /// Like [`ret`](Self::ret), for an operation that executed but whose reply was lost.
    pub fn record_executed(&mut self, ticket: Ticket, now: Instant) {
        self.complete(ticket, now);
    }

    /// Records that a pending operation wasn't executed and never will be.
    ///
    /// Don't use this after a timeout or a DROP, because the operation may still execute. See
    /// docs/internals/protocol/flow-control.md.
    pub fn record_not_executed(&mut self, ticket: Ticket) {
        let slot = &mut self.slots[ticket.0];
        assert!(
            slot.as_ref()
                .is_some_and(|operation| operation.ret.is_none()),
            "{ticket:?} already has an outcome"
        );
        *slot = None;
    }

    /// Appends a history recorded with the same clock, invalidating its tickets.
    pub fn append(&mut self, other: Self) {
        self.slots.extend(other.slots);
    }

    /// Returns every operation that may have been executed.
    pub fn operations(&self) -> impl Iterator<Item = &Operation<I, O>> + Clone {
        self.slots.iter().flatten()
    }

    /// Maps tickets to indices into [`History::operations`], skipping those that weren't executed.
    pub(crate) fn operation_indices(&self, tickets: &[Ticket]) -> Vec<usize> {
        let mut index_by_ticket = vec![None; self.slots.len()];
        let mut next_index = 0;
        for (ticket, slot) in self.slots.iter().enumerate() {
            if slot.is_some() {
                index_by_ticket[ticket] = Some(next_index);
                next_index += 1;
            }
        }

        tickets
            .iter()
            .filter_map(|ticket| index_by_ticket[ticket.0])
            .collect()
    }

    /// Counts the operations with an unknown outcome.
    pub fn unknown_count(&self) -> usize {
        self.operations()
            .filter(|operation| operation.ret.is_none())
            .count()
    }

    /// Counts the operations known not to have executed.
    pub fn not_executed_count(&self) -> usize {
        self.slots.iter().filter(|slot| slot.is_none()).count()
    }

    fn complete(&mut self, ticket: Ticket, now: Instant) -> &mut Operation<I, O> {
        let Some(operation @ Operation { ret: None, .. }) = &mut self.slots[ticket.0] else {
            panic!("{ticket:?} already has an outcome")
        };
        assert!(
            operation.call <= now,
            "{ticket:?} has a reply from before it was invoked"
        );

        operation.ret = Some(now);
        operation
    }
}

impl<I, O> Default for History<I, O> {
    fn default() -> Self {
        Self::new()
    }
}

impl<I, O> FromIterator<Operation<I, O>> for History<I, O> {
    fn from_iter<T: IntoIterator<Item = Operation<I, O>>>(operations: T) -> Self {
        Self {
            slots: operations.into_iter().map(Some).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(nanos: u64) -> Instant {
        Instant::from_nanos(nanos)
    }

    #[test]
    fn records_every_outcome() {
        let mut history = History::new();
        let answered = history.call(1, at(1), 'a');
        let lost = history.call(2, at(2), 'b');
        let refused = history.call(3, at(3), 'c');
        history.call(4, at(4), 'd');
        history.ret(answered, at(5), 10);
        history.record_executed(lost, at(6));
        history.record_not_executed(refused);

        let seen: Vec<_> = history
            .operations()
            .map(|o| (o.client, o.ret, o.input, o.output))
            .collect();
        assert_eq!(
            seen,
            [
                (1, Some(at(5)), 'a', Some(10)),
                (2, Some(at(6)), 'b', None),
                (4, None, 'd', None)
            ]
        );
        assert_eq!(history.unknown_count(), 1);
        assert_eq!(history.not_executed_count(), 1);
    }

    #[test]
    fn append_keeps_operations_and_counts_of_both_histories() {
        let mut one = History::<_, ()>::new();
        one.call(1, at(1), 'a');
        let mut two = History::new();
        let refused = two.call(2, at(1), 'b');
        two.record_not_executed(refused);
        two.call(2, at(2), 'c');

        one.append(two);
        assert_eq!(one.operations().map(|o| o.input).collect::<String>(), "ac");
        assert_eq!(one.not_executed_count(), 1);
    }

    #[test]
    #[should_panic(expected = "already has an outcome")]
    fn a_second_reply_panics() {
        let mut history = History::new();
        let ticket = history.call(1, at(1), ());
        history.ret(ticket, at(2), ());
        history.ret(ticket, at(3), ());
    }

    #[test]
    #[should_panic(expected = "before it was invoked")]
    fn a_reply_before_the_invocation_panics() {
        let mut history = History::new();
        let ticket = history.call(1, at(2), ());
        history.ret(ticket, at(1), ());
    }
}
