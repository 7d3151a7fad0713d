use std::collections::VecDeque;

use crate::Instant;
use crate::client::outcome::{Class, Ticket};
use crate::client::request::Operation;

/// Tombstones that a queue may have, beyond one per operation.
const SPARE_TOMBSTONES: usize = 64;

#[derive(Debug)]
struct Entry {
    class: Class,
    operation: Operation,
    /// Only the ticket of a tombstone means anything.
    is_tombstone: bool,
}

/// Held operations in submission order, which is also the order of their tickets and timers.
///
/// They nearly always leave at either end. One that is cancelled in between leaves a tombstone,
/// because closing the gap would move megabytes in a long queue.
#[derive(Debug, Default)]
pub(super) struct Queue {
    /// Has no tombstone at either end, or at the position `postponed`.
    entries: VecDeque<Entry>,
    len: usize,
    /// How many entries at the front weren't shed when they could be, and wait for their deadline.
    postponed: usize,
}

impl Queue {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn push(&mut self, class: Class, operation: Operation) {
        self.len += 1;
        self.entries.push_back(Entry {
            class,
            operation,
            is_tombstone: false,
        });
    }

    pub(super) fn oldest(&self) -> Option<(Class, &Operation)> {
        self.entries.front().map(|it| (it.class, &it.operation))
    }

    pub(super) fn newest(&self) -> Option<(Class, &Operation)> {
        self.entries.back().map(|it| (it.class, &it.operation))
    }

    /// Returns the operation that is due to be shed or to time out next, and when.
    #[inline]
    pub(super) fn next_timer(&self) -> Option<(Instant, &Operation)> {
        let oldest = &self.entries.front()?.operation;
        match self.entries.get(self.postponed) {
            Some(Entry { operation, .. }) if operation.shed_at() < oldest.deadline => {
                Some((operation.shed_at(), operation))
            }
            _ => Some((oldest.deadline, oldest)),
        }
    }

    /// Lets the operation `ticket` wait for its deadline, if it's the next to be shed.
    pub(super) fn postpone(&mut self, ticket: Ticket) {
        let next = self.entries.get(self.postponed);
        if next.is_some_and(|entry| entry.operation.ticket == ticket) {
            self.postponed += 1;
            self.tidy();
        }
    }

    #[inline]
    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<(Class, Operation)> {
        let removed = if self.entries.front()?.operation.ticket == ticket {
            self.postponed = self.postponed.saturating_sub(1);
            let entry = self.entries.pop_front()?;
            (entry.class, entry.operation)
        } else {
            self.replace_with_tombstone(ticket)?
        };

        self.len -= 1;
        if self.entries.len() > self.len {
            self.tidy();
        }
        Some(removed)
    }

    fn replace_with_tombstone(&mut self, ticket: Ticket) -> Option<(Class, Operation)> {
        let position = self
            .entries
            .binary_search_by_key(&ticket, |entry| entry.operation.ticket)
            .ok()?;
        let entry = &mut self.entries[position];
        if std::mem::replace(&mut entry.is_tombstone, true) {
            return None;
        }

        let body = std::mem::take(&mut entry.operation.body);
        let operation = Operation {
            body,
            waiting: entry.operation.waiting.take(),
            ..entry.operation
        };
        Some((entry.class, operation))
    }

    /// Restores the invariant of `entries`, and limits the number of tombstones.
    fn tidy(&mut self) {
        let is_tombstone = |entry: Option<&Entry>| entry.is_some_and(|entry| entry.is_tombstone);
        while is_tombstone(self.entries.front()) {
            self.entries.pop_front();
            self.postponed = self.postponed.saturating_sub(1);
        }
        while is_tombstone(self.entries.back()) {
            self.entries.pop_back();
        }
        self.postponed = self.postponed.min(self.entries.len());
        while is_tombstone(self.entries.get(self.postponed)) {
            self.postponed += 1;
        }

        if self.entries.len() > 2 * self.len + SPARE_TOMBSTONES {
            let postponed = self.entries.range(..self.postponed);
            self.postponed = postponed.filter(|entry| !entry.is_tombstone).count();
            self.entries.retain(|entry| !entry.is_tombstone);
        }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let live = self.entries.iter().filter(|entry| !entry.is_tombstone);
        invariant!(
            live.count() == self.len && self.postponed <= self.entries.len(),
            "the counts of a held queue do not match its entries"
        );
        invariant!(
            self.entries.len() <= 2 * self.len + SPARE_TOMBSTONES,
            "{} entries hold {} operations",
            self.entries.len(),
            self.len
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    const TIMEOUT: u64 = 200;

    proptest! {
        /// Operation `n` is submitted at `2 * n` ns, so that no two timers coincide.
        #[test]
        fn a_queue_behaves_like_a_map_from_tickets_to_timers(
            removals in prop::collection::vec(prop::option::weighted(0.9, 0..300_u64), 0..900),
        ) {
            let at = Instant::from_nanos;
            let mut queue = Queue::default();
            let mut model = BTreeMap::new();
            for n in 0..300 {
                let deadline = at(2 * n + TIMEOUT + 2);
                let operation = Operation::new(Ticket(n), "x".into(), at(2 * n), deadline);
                model.insert(Ticket(n), (operation.shed_at(), deadline));
                queue.push(Class::Write, operation);
            }

            for removal in removals {
                if let Some(ticket) = removal.map(Ticket) {
                    let body = queue.remove(ticket).map(|(_, operation)| operation.body);
                    prop_assert_eq!(body, model.remove(&ticket).map(|_| "x".into()));
                } else if let Some((_, &Operation { ticket, deadline, .. })) = queue.next_timer() {
                    queue.postpone(ticket);
                    model.insert(ticket, (deadline, deadline));
                }

                let timer = queue.next_timer().map(|(at, operation)| (at, operation.ticket));
                let expected = model.iter().map(|(ticket, (at, _))| (*at, *ticket)).min();
                prop_assert_eq!(timer, expected);
                let ends = [queue.oldest(), queue.newest()].map(|end| end.map(|it| &it.1.ticket));
                prop_assert_eq!(ends, [model.keys().next(), model.keys().last()]);
                prop_assert_eq!((queue.len(), queue.check()), (model.len(), Ok(())));
            }
        }
    }
}
