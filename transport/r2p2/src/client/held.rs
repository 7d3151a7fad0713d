//! The operations that the client has accepted and not sent: which one is sent next, and when one
//! has waited too long.

use std::collections::VecDeque;
use std::time::Duration;

use super::config::ClientConfig;
use super::congestion::{Congestion, Length};
use super::context::Context;
use super::outcome::{Class, NotExecuted, Ticket};
use super::request::Operation;
use super::sender::Sender;
use crate::Instant;
use crate::congestion::{PAUSE_MAX, Turns};

/// Minimum time for which the client assumes that an overload continues after the last sign of it.
/// During this time, the client blames delays of unsent operations on overload rather than on an
/// outage. The value is twice the longest pause that congestion control imposes.
const OVERLOAD_LASTS: Duration = PAUSE_MAX.saturating_mul(2);

/// The operations that the client has accepted and not sent yet. They have neither a sequence
/// number nor a request id.
///
/// Operations nearly always arrive and leave in the order of their timers, so sorted queues serve
/// in place of trees.
#[derive(Debug, Default)]
pub(crate) struct Held {
    /// Two queues of unsent operations, for single-packet and multi-packet requests ([`Length`]),
    /// each in the order of submission. Each operation has its class and the time at which its
    /// timer fires.
    queues: [VecDeque<(Class, Operation, Instant)>; 2],
    /// For each operation that the client has not sent yet, the time at which its timer fires, and
    /// its ticket. The earliest is first.
    timers: VecDeque<(Instant, Ticket)>,
    /// Decides whether a single-packet or a multi-packet operation is sent next, when both kinds
    /// wait.
    turns: Turns,
    /// Whether congestion control stopped the last attempt to send the waiting operations.
    is_held_back: bool,
}

impl Held {
    pub(crate) fn len(&self) -> usize {
        self.timers.len()
    }

    /// Queues a newly submitted operation that cannot be sent yet. `length` selects the queue for
    /// single-packet or for multi-packet requests. Sets a timer for the operation, halfway between
    /// its submission and its deadline.
    pub(crate) fn push(&mut self, length: Length, class: Class, operation: Operation) {
        let wake = operation.half_time();
        self.arm((wake, operation.ticket));
        self.queues[length as usize].push_back((class, operation, wake));
    }

    /// Returns the ticket of the unsent operation that was submitted first.
    pub(crate) fn oldest(&self) -> Option<Ticket> {
        self.queues
            .iter()
            .filter_map(|queue| Some(queue.front()?.1.ticket))
            .min()
    }

    /// Returns the oldest unsent operation of this length class: single-packet or multi-packet.
    fn oldest_of(&self, length: Length) -> Option<(Class, &Operation)> {
        self.queues[length as usize]
            .front()
            .map(|(class, operation, _)| (*class, operation))
    }

    /// Returns the next unsent operation for which the congestion windows have room. That is the
    /// oldest one, unless a single-packet operation may overtake a multi-packet one.
    #[inline]
    pub(crate) fn choose_next(
        &mut self,
        now: Instant,
        sender: &mut Sender,
        config: &ClientConfig,
    ) -> Option<Ticket> {
        let [short, long] = [Length::Short, Length::Long].map(|length| {
            let (class, operation) = self.oldest_of(length)?;
            let len = operation.body.len();
            sender
                .admits(now, class, length, len, config)
                .then_some((operation.ticket, len))
        });
        let Some((long, len)) = long else {
            return short.map(|(short, _)| short);
        };
        match short {
            // Older short ones count too. Failure that this prevents: a long one is the oldest only
            // just before it is shed, and still has to wait for its turn.
            Some((short, _))
                if short < long || self.turns.is_short_next(Length::packets(len, config)) =>
            {
                self.turns.short_passed();
                Some(short)
            }
            _ => {
                self.turns.long_taken();
                Some(long)
            }
        }
    }

    /// Returns whether operations wait because congestion control has stopped them.
    pub(crate) fn is_held_back(&self) -> bool {
        self.is_held_back && self.len() > 0
    }

    pub(crate) const fn set_held_back(&mut self, is_held_back: bool) {
        self.is_held_back = is_held_back;
    }

    /// Returns the earliest time after `now` at which congestion control ends a pause for which an
    /// operation waits.
    #[inline]
    pub(crate) fn pause_end(&self, now: Instant, congestion: &Congestion) -> Option<Instant> {
        if !self.is_held_back {
            return None;
        }
        let end = |length| {
            Some(congestion.resume(length))
                .filter(|at| now < *at && self.oldest_of(length).is_some())
        };
        match (end(Length::Short), end(Length::Long)) {
            (Some(short), Some(long)) => Some(short.min(long)),
            (short, long) => short.or(long),
        }
    }

    /// Returns an operation that has waited too long, with the reason. The caller must remove it.
    /// `answered` is the time of the latest reply to an operation.
    ///
    /// Under overload, an operation fails after half of its timeout, which sheds load. During an
    /// outage it waits until its deadline. The exception is when the client has recently given up
    /// on an operation in flight: then it also fails after half of its timeout.
    pub(crate) fn next_to_shed(
        &mut self,
        now: Instant,
        congestion: &Congestion,
        answered: Option<Instant>,
        cx: &mut Context,
    ) -> Option<(Ticket, NotExecuted)> {
        loop {
            let (_, operation) = self.next_timer().filter(|(at, _)| *at <= now)?;
            let since = operation.submitted - cx.config.timeout;
            let is_early = now < operation.deadline;
            let reason = match congestion.is_enabled() {
                _ if !is_early => NotExecuted::NeverSent,
                true if is_overloaded(now, since, congestion, answered, &cx.config) => {
                    NotExecuted::Overloaded
                }
                true if congestion.has_given_up(since) => NotExecuted::NeverSent,
                _ => {
                    self.postpone_next();
                    continue;
                }
            };
            cx.counters.shed += u64::from(is_early);
            return Some((operation.ticket, reason));
        }
    }

    /// Returns the earliest timer among the operations that the client has not sent yet, with its
    /// operation.
    #[inline]
    pub(crate) fn next_timer(&self) -> Option<(Instant, &Operation)> {
        let &(wake, ticket) = self.timers.front()?;
        self.locate(ticket)
            .map(|(length, at)| (wake, &self.queues[length][at].1))
    }

    /// Postpones the earliest timer of an unsent operation until that operation's deadline, so that
    /// the operation keeps waiting.
    fn postpone_next(&mut self) {
        let Some((length, at)) = self
            .timers
            .pop_front()
            .and_then(|(_, ticket)| self.locate(ticket))
        else {
            return;
        };
        let (
            _,
            Operation {
                ticket, deadline, ..
            },
            ref mut wake,
        ) = self.queues[length][at];
        *wake = deadline;
        self.arm((deadline, ticket));
    }

    /// Removes and returns the unsent operation with this ticket, and cancels its timer.
    pub(crate) fn remove(&mut self, ticket: Ticket) -> Option<(Class, Operation)> {
        let (length, at) = self.locate(ticket)?;
        let (class, operation, wake) = self.queues[length].remove(at)?;
        self.timers
            .remove(search(&self.timers, |timer| *timer, (wake, ticket))?);
        Some((class, operation))
    }

    /// Checks that `timers` is sorted, and has exactly one entry for each unsent operation. Also
    /// checks that no timer is later than its operation's deadline.
    pub(crate) fn check(&self) -> Result<(), String> {
        let all = || self.queues.iter().flatten();
        let mut timers: Vec<_> = all()
            .map(|(_, operation, wake)| (*wake, operation.ticket))
            .collect();
        timers.sort_unstable();
        invariant!(
            self.timers == timers,
            "the held operations have other timers than {:?}",
            self.timers
        );
        invariant!(
            all().all(|(_, of, wake)| *wake <= of.deadline),
            "a held operation has no timer by its deadline"
        );
        Ok(())
    }

    fn arm(&mut self, timer: (Instant, Ticket)) {
        match self.timers.back() {
            Some(last) if *last > timer => self
                .timers
                .insert(self.timers.partition_point(|of| *of < timer), timer),
            _ => self.timers.push_back(timer),
        }
    }

    /// Returns the index of the queue that holds the operation `ticket`, and the operation's
    /// position in it.
    fn locate(&self, ticket: Ticket) -> Option<(usize, usize)> {
        (0..2).find_map(|length| {
            Some((
                length,
                search(&self.queues[length], |held| held.1.ticket, ticket)?,
            ))
        })
    }
}

/// Returns whether unsent operations wait because of overload, and not because of an outage. That
/// is so if the client has seen signs of queueing since `since` or within the last
/// `OVERLOAD_LASTS`, or has recently got replies: the latest one at `answered`.
///
/// Replies count too, because no queue forms while the congestion window grows. Old operations
/// would otherwise be sent and then time out, which keeps the window small.
pub(crate) fn is_overloaded(
    now: Instant,
    since: Instant,
    congestion: &Congestion,
    answered: Option<Instant>,
    config: &ClientConfig,
) -> bool {
    congestion.saw_overload(since.min(now - OVERLOAD_LASTS))
        || answered.is_some_and(|at| now.since(at) < config.timeout / 4)
}

/// Returns the position of `wanted` in a queue that is sorted by `key`. It usually is the first.
fn search<T, K: Ord>(queue: &VecDeque<T>, key: impl Fn(&T) -> K, wanted: K) -> Option<usize> {
    if key(queue.front()?) == wanted {
        Some(0)
    } else {
        queue.binary_search_by_key(&wanted, key).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_leave_by_ticket_and_their_timers_fire_by_age() {
        let mut held = Held::default();
        let at = Instant::from_nanos;
        for (ticket, since, length) in [
            (1, 20, Length::Long),
            (2, 30, Length::Short),
            (3, 10, Length::Short),
        ] {
            held.push(
                length,
                Class::Write,
                Operation::new(Ticket(ticket), "".into(), at(since), at(since + 100)),
            );
        }
        let next = |held: &Held| {
            held.next_timer()
                .map(|(wake, of)| (wake.as_nanos(), of.ticket.0))
        };
        assert_eq!(
            (held.oldest(), next(&held)),
            (Some(Ticket(1)), Some((60, 3)))
        );
        assert_eq!(held.oldest_of(Length::Short).unwrap().1.ticket, Ticket(2));
        held.postpone_next();
        assert_eq!((next(&held), held.check()), (Some((70, 1)), Ok(())));
        assert_eq!(
            [2, 2, 1].map(|ticket| held.remove(Ticket(ticket)).is_some()),
            [true, false, true]
        );
        assert_eq!(
            (next(&held), held.len(), held.check()),
            (Some((110, 3)), 1, Ok(()))
        );
    }
}
