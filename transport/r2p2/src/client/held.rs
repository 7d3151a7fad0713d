//! The operations that the client has accepted and not sent.

use std::collections::VecDeque;

use super::congestion::Length;
use super::outcome::{Kind, Ticket};
use super::request::Operation;
use crate::Instant;

/// The operations that the client has accepted and not sent yet. They have neither a sequence
/// number nor a request id.
///
/// Operations nearly always arrive and leave in the order of their timers, so sorted queues serve
/// in place of trees.
#[derive(Debug, Default)]
pub(super) struct Held {
    /// Two queues of unsent operations, for single-packet and multi-packet requests ([`Length`]),
    /// each in the order of submission. Each operation has its kind and the time at which its timer
    /// fires.
    queues: [VecDeque<(Kind, Operation, Instant)>; 2],
    /// For each operation that the client has not sent yet, the time at which its timer fires, and
    /// its ticket. The earliest is first.
    timers: VecDeque<(Instant, Ticket)>,
}

impl Held {
    pub(super) fn len(&self) -> usize {
        self.timers.len()
    }

    /// Queues a newly submitted operation that cannot be sent yet. `length` selects the queue for
    /// single-packet or for multi-packet requests. Sets a timer for the operation, halfway between
    /// its submission and its deadline.
    pub(super) fn push(&mut self, length: Length, kind: Kind, operation: Operation) {
        let wake = operation.half_time();
        self.arm((wake, operation.ticket));
        self.queues[length as usize].push_back((kind, operation, wake));
    }

    /// Returns the ticket of the unsent operation that was submitted first.
    pub(super) fn oldest(&self) -> Option<Ticket> {
        self.queues.iter().filter_map(|queue| Some(queue.front()?.1.ticket)).min()
    }

    /// Returns the oldest unsent operation of this length class: single-packet or multi-packet.
    pub(super) fn oldest_of(&self, length: Length) -> Option<(Kind, &Operation)> {
        self.queues[length as usize].front().map(|(kind, operation, _)| (*kind, operation))
    }

    /// Returns the earliest timer among the operations that the client has not sent yet, with its
    /// operation.
    pub(super) fn next_timer(&self) -> Option<(Instant, &Operation)> {
        let &(wake, ticket) = self.timers.front()?;
        self.locate(ticket).map(|(length, at)| (wake, &self.queues[length][at].1))
    }

    /// Postpones the earliest timer of an unsent operation until that operation's deadline, so that
    /// the operation keeps waiting.
    pub(super) fn postpone_next(&mut self) {
        let Some((length, at)) = self.timers.pop_front().and_then(|(_, ticket)| self.locate(ticket)) else { return };
        let (_, Operation { ticket, deadline, .. }, ref mut wake) = self.queues[length][at];
        *wake = deadline;
        self.arm((deadline, ticket));
    }

    /// Removes and returns the unsent operation with this ticket, and cancels its timer.
    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<(Kind, Operation)> {
        let (length, at) = self.locate(ticket)?;
        let (kind, operation, wake) = self.queues[length].remove(at)?;
        self.timers.remove(search(&self.timers, |timer| *timer, (wake, ticket))?);
        Some((kind, operation))
    }

    /// Checks that `timers` is sorted, and has exactly one entry for each unsent operation. Also
    /// checks that no timer is later than its operation's deadline.
    pub(super) fn check(&self) -> Result<(), String> {
        let all = || self.queues.iter().flatten();
        let mut timers: Vec<_> = all().map(|(_, operation, wake)| (*wake, operation.ticket)).collect();
        timers.sort_unstable();
        invariant!(self.timers == timers, "the held operations have other timers than {:?}", self.timers);
        invariant!(all().all(|(_, of, wake)| *wake <= of.deadline), "a held operation has no timer by its deadline");
        Ok(())
    }

    fn arm(&mut self, timer: (Instant, Ticket)) {
        match self.timers.back() {
            Some(last) if *last > timer => self.timers.insert(self.timers.partition_point(|of| *of < timer), timer),
            _ => self.timers.push_back(timer),
        }
    }

    /// Returns the index of the queue that holds the operation `ticket`, and the operation's
    /// position in it.
    fn locate(&self, ticket: Ticket) -> Option<(usize, usize)> {
        (0..2).find_map(|length| Some((length, search(&self.queues[length], |held| held.1.ticket, ticket)?)))
    }
}

/// Returns the position of `wanted` in a queue that is sorted by `key`. It usually is the first.
fn search<T, K: Ord>(queue: &VecDeque<T>, key: impl Fn(&T) -> K, wanted: K) -> Option<usize> {
    if key(queue.front()?) == wanted { Some(0) } else { queue.binary_search_by_key(&wanted, key).ok() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_leave_by_ticket_and_their_timers_fire_by_age() {
        let (mut held, at) = (Held::default(), Instant::from_nanos);
        for (ticket, since, length) in [(1, 20, Length::Long), (2, 30, Length::Short), (3, 10, Length::Short)] {
            held.push(length, Kind::Write, Operation::new(Ticket(ticket), "".into(), at(since), at(since + 100)));
        }
        let next = |held: &Held| held.next_timer().map(|(wake, of)| (wake.as_nanos(), of.ticket.0));
        assert_eq!((held.oldest(), next(&held)), (Some(Ticket(1)), Some((60, 3))));
        assert_eq!(held.oldest_of(Length::Short).unwrap().1.ticket, Ticket(2));
        held.postpone_next();
        assert_eq!((next(&held), held.check()), (Some((70, 1)), Ok(())));
        assert_eq!([2, 2, 1].map(|ticket| held.remove(Ticket(ticket)).is_some()), [true, false, true]);
        assert_eq!((next(&held), held.len(), held.check()), (Some((110, 3)), 1, Ok(())));
    }
}
