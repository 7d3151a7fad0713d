use std::collections::VecDeque;
use std::time::Duration;

use super::config::ClientConfig;
use super::congestion::{Congestion, Length};
use super::context::Context;
use super::outcome::{Class, NotExecuted, Ticket};
use super::overload::OverloadDetector;
use super::request::Operation;
use super::sender::Sender;
use crate::Instant;
use crate::congestion::{PAUSE_MAX, Turns};

/// For at least this long after the last sign of overload, delays are attributed to overload rather
/// than an outage.
const OVERLOAD_GRACE_PERIOD: Duration = PAUSE_MAX.saturating_mul(2);

#[derive(Debug)]
struct Entry {
    class: Class,
    operation: Operation,
    wake_at: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Timer {
    wake_at: Instant,
    ticket: Ticket,
}

/// Operations that were accepted but not yet sent. They nearly always arrive in timer order and
/// leave at either end, so sorted queues replace trees.
#[derive(Debug, Default)]
pub(crate) struct Held {
    /// Indexed by [`Length`], each in submission order.
    queues: [VecDeque<Entry>; 2],
    timers: VecDeque<Timer>,
    turns: Turns,
    is_held_back: bool,
    overload: OverloadDetector,
}

/// Where an operation is in [`Held::queues`].
struct Location {
    queue: usize,
    position: usize,
}

impl Held {
    pub(crate) fn len(&self) -> usize {
        self.timers.len()
    }

    pub(crate) fn push(&mut self, length: Length, class: Class, operation: Operation) {
        if self.len() == 0 {
            self.overload.on_first_held(operation.submitted);
        }

        let wake = operation.shed_at();
        self.insert_timer(Timer {
            wake_at: wake,
            ticket: operation.ticket,
        });
        self.queues[length as usize].push_back(Entry {
            class,
            operation,
            wake_at: wake,
        });
    }

    pub(crate) fn oldest(&self) -> Option<&Operation> {
        self.queues
            .iter()
            .filter_map(|queue| Some(&queue.front()?.operation))
            .min_by_key(|operation| operation.ticket)
    }

    pub(crate) const fn overload(&self) -> &OverloadDetector {
        &self.overload
    }

    pub(crate) const fn overload_mut(&mut self) -> &mut OverloadDetector {
        &mut self.overload
    }

    /// Returns the oldest operation of this length, or the newest under overload. Not all can be
    /// answered then, and those that are needn't wait for the rest to fail.
    fn next_of(&self, length: Length) -> Option<(Class, &Operation)> {
        let queue = &self.queues[length as usize];
        let entry = if self.overload.is_overloaded() {
            queue.back()
        } else {
            queue.front()
        };
        entry.map(|entry| (entry.class, &entry.operation))
    }

    /// Picks the next operation that the windows admit. Short ones may overtake long ones.
    #[inline]
    pub(crate) fn choose_next(
        &mut self,
        now: Instant,
        sender: &mut Sender,
        config: &ClientConfig,
    ) -> Option<Ticket> {
        let mut candidate = |length| {
            let (class, operation) = self.next_of(length)?;
            let len = operation.body.len();
            if !sender.admits(now, class, length, len, config) {
                return None;
            }
            Some((operation.ticket, len))
        };
        let short = candidate(Length::Short).map(|(ticket, _)| ticket);
        let Some((long, long_len)) = candidate(Length::Long) else {
            return short;
        };

        // Under overload the queues are served from the back, where the tickets say nothing about
        // whose turn it is. A steady supply of either length must not starve the other.
        if let Some(short) = short
            && (short < long && !self.overload.is_overloaded()
                || self
                    .turns
                    .may_overtake(Length::packet_count(long_len, config)))
        {
            // Count this even if the short operation is older. Otherwise the long one could become
            // the oldest just before being shed, and still have to wait for its turn.
            self.turns.on_overtaken();
            return Some(short);
        }

        self.turns.on_large_sent();
        Some(long)
    }

    pub(crate) fn is_held_back(&self) -> bool {
        self.is_held_back && self.len() > 0
    }

    pub(crate) const fn set_held_back(&mut self, is_held_back: bool) {
        self.is_held_back = is_held_back;
    }

    #[inline]
    pub(crate) fn pause_end(&self, now: Instant, congestion: &Congestion) -> Option<Instant> {
        if !self.is_held_back {
            return None;
        }

        let pause_end_for = |length| {
            let at = congestion.resume_at(length);
            if now < at && self.next_of(length).is_some() {
                Some(at)
            } else {
                None
            }
        };
        match (pause_end_for(Length::Short), pause_end_for(Length::Long)) {
            (Some(short), Some(long)) => Some(short.min(long)),
            (short, long) => short.or(long),
        }
    }

    /// Returns an operation that has waited too long, for the caller to remove.
    ///
    /// Operations are shed after half of their timeout under overload, or if one in flight was
    /// recently abandoned. During an outage they wait until their deadline.
    pub(crate) fn next_to_shed(
        &mut self,
        now: Instant,
        congestion: &Congestion,
        last_reply_at: Option<Instant>,
        cx: &mut Context,
    ) -> Option<(Ticket, NotExecuted)> {
        loop {
            let (_, operation) = self.next_timer().filter(|(at, _)| *at <= now)?;
            if now >= operation.deadline {
                return Some((operation.ticket, NotExecuted::NeverSent));
            }

            let since = operation.submitted - cx.config.timeout;
            let may_shed = congestion.is_enabled();
            let reason =
                if may_shed && is_overloaded(now, since, congestion, last_reply_at, &cx.config) {
                    NotExecuted::Overloaded
                } else if may_shed && congestion.has_abandoned_since(since) {
                    NotExecuted::NeverSent
                } else {
                    self.postpone_next_to_deadline();
                    continue;
                };
            let ticket = operation.ticket;
            cx.counters.shed += 1;
            self.overload.on_shed();
            return Some((ticket, reason));
        }
    }

    #[inline]
    pub(crate) fn next_timer(&self) -> Option<(Instant, &Operation)> {
        let &Timer { wake_at, ticket } = self.timers.front()?;
        let Location { queue, position } = self.locate(ticket)?;
        Some((wake_at, &self.queues[queue][position].operation))
    }

    fn postpone_next_to_deadline(&mut self) {
        let Some(Timer { ticket, .. }) = self.timers.pop_front() else {
            return;
        };
        let Some(Location { queue, position }) = self.locate(ticket) else {
            return;
        };

        let entry = &mut self.queues[queue][position];
        let deadline = entry.operation.deadline;
        entry.wake_at = deadline;
        self.insert_timer(Timer {
            wake_at: deadline,
            ticket,
        });
    }

    pub(crate) fn remove(&mut self, ticket: Ticket) -> Option<(Class, Operation)> {
        let Location { queue, position } = self.locate(ticket)?;
        let entry = self.queues[queue].remove(position)?;
        let wanted = Timer {
            wake_at: entry.wake_at,
            ticket,
        };
        let timer = search_front_first(&self.timers, |timer| *timer, wanted)?;
        self.timers.remove(timer);
        Some((entry.class, entry.operation))
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let all = || self.queues.iter().flatten();
        let mut timers: Vec<_> = all()
            .map(|entry| Timer {
                wake_at: entry.wake_at,
                ticket: entry.operation.ticket,
            })
            .collect();
        timers.sort_unstable();

        invariant!(
            self.timers == timers,
            "timers {:?} do not match the held operations",
            self.timers
        );
        invariant!(
            all().all(|entry| entry.wake_at <= entry.operation.deadline),
            "a held operation's timer is after its deadline"
        );
        Ok(())
    }

    fn insert_timer(&mut self, timer: Timer) {
        match self.timers.back() {
            Some(last) if *last > timer => {
                let position = self.timers.partition_point(|other| *other < timer);
                self.timers.insert(position, timer);
            }
            _ => self.timers.push_back(timer),
        }
    }

    fn locate(&self, ticket: Ticket) -> Option<Location> {
        (0..2).find_map(|queue| {
            let position =
                search_front_first(&self.queues[queue], |entry| entry.operation.ticket, ticket)?;
            Some(Location { queue, position })
        })
    }
}

/// Returns whether operations are being held because of overload rather than an outage.
///
/// A recent reply counts as overload too, because no queue forms while the window is growing.
/// Otherwise old operations would be sent, time out and keep the window small.
fn is_overloaded(
    now: Instant,
    since: Instant,
    congestion: &Congestion,
    last_reply_at: Option<Instant>,
    config: &ClientConfig,
) -> bool {
    congestion.was_overloaded_since(since.min(now - OVERLOAD_GRACE_PERIOD))
        || last_reply_at.is_some_and(|at| now.since(at) < config.timeout / 4)
}

fn search_front_first<T, K: Ord>(
    queue: &VecDeque<T>,
    key: impl Fn(&T) -> K,
    wanted: K,
) -> Option<usize> {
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
            (held.oldest().map(|oldest| oldest.ticket), next(&held)),
            (Some(Ticket(1)), Some((60, 3)))
        );
        assert_eq!(held.next_of(Length::Short).unwrap().1.ticket, Ticket(2));
        held.postpone_next_to_deadline();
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
