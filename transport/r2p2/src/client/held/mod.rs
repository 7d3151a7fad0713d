mod overload;
mod queue;

use std::time::Duration;

use self::overload::OverloadDetector;
use self::queue::Queue;
use super::config::ClientConfig;
use super::congestion::{Congestion, Length};
use super::context::Context;
use super::outcome::{Class, NotExecuted, Ticket};
use super::request::{Operation, Order};
use super::sender::Sender;
use super::session::Sessions;
use crate::Instant;
use crate::congestion::{PAUSE_MAX, Turns};

/// For at least this long after the last sign of overload, delays are attributed to overload rather
/// than an outage.
const OVERLOAD_GRACE_PERIOD: Duration = PAUSE_MAX.saturating_mul(2);

/// The queue of ordered writes, which is always served from the front.
const ORDERED: usize = 2;

/// Operations that were accepted but not yet sent.
#[derive(Debug, Default)]
pub(crate) struct Held {
    /// Indexed by [`Length`], or by [`ORDERED`].
    queues: [Queue; 3],
    turns: Turns,
    is_turn_of_ordered: bool,
    is_held_back: bool,
    overload: OverloadDetector,
}

impl Held {
    pub(crate) const fn len(&self) -> usize {
        self.queues[0].len() + self.queues[1].len() + self.queues[ORDERED].len()
    }

    pub(crate) fn push(&mut self, length: Length, class: Class, operation: Operation) {
        if self.len() == 0 {
            self.overload.on_first_held(operation.submitted);
        }
        let queue = match operation.order {
            Order::Any => length as usize,
            Order::Chained | Order::Cancelled => ORDERED,
        };
        self.queues[queue].push(class, operation);
    }

    pub(crate) fn oldest(&self) -> Option<&Operation> {
        oldest_in(&self.queues)
    }

    pub(crate) fn oldest_unordered(&self) -> Option<&Operation> {
        oldest_in(&self.queues[..ORDERED])
    }

    pub(crate) fn oldest_ordered(&self) -> Option<&Operation> {
        Some(self.queues[ORDERED].oldest()?.1)
    }

    pub(crate) fn newest_ordered(&self) -> Option<&Operation> {
        Some(self.queues[ORDERED].newest()?.1)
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
        if self.overload.is_overloaded() {
            queue.newest()
        } else {
            queue.oldest()
        }
    }

    /// Picks the next operation that the windows admit.
    #[inline]
    pub(crate) fn choose_next(
        &mut self,
        now: Instant,
        sender: &mut Sender,
        sessions: &Sessions,
        cx: &Context,
    ) -> Option<Ticket> {
        let ordered = self.oldest_ordered().and_then(|write| {
            let len = write.body.len();
            let length = Length::of(len, &cx.config);
            let is_admitted = Sender::may_send_ordered(sessions, cx)
                && sender.admits(now, Class::Write, length, len, &cx.config);
            is_admitted.then_some(write.ticket)
        });
        // Under overload, the oldest of the others stays until it is shed, so take turns instead.
        let is_oldest = || ordered == self.oldest().map(|oldest| oldest.ticket);
        if ordered.is_some() && (is_oldest() || self.is_turn_of_ordered) {
            self.is_turn_of_ordered = false;
            return ordered;
        }
        self.is_turn_of_ordered = ordered.is_some() && self.overload.is_overloaded();
        self.choose_unordered(now, sender, &cx.config).or(ordered)
    }

    /// Short operations may overtake long ones.
    #[inline]
    fn choose_unordered(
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
            if now < at && (self.next_of(length).is_some() || self.oldest_ordered().is_some()) {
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

            let ticket = operation.ticket;
            let submitted = operation.submitted;
            let since = submitted - cx.config.timeout;
            let may_shed = congestion.is_enabled();
            let reason =
                if may_shed && is_overloaded(now, since, congestion, last_reply_at, &cx.config) {
                    NotExecuted::Overloaded
                } else if may_shed && congestion.has_abandoned_since(since) {
                    NotExecuted::NeverSent
                } else {
                    // This looks like an outage, such as a failover. The cluster may be back in
                    // time, so the operation waits for its deadline.
                    self.queues.iter_mut().for_each(|it| it.postpone(ticket));
                    continue;
                };
            cx.counters.shed += 1;
            self.overload.on_shed(submitted);
            return Some((ticket, reason));
        }
    }

    #[inline]
    pub(crate) fn next_timer(&self) -> Option<(Instant, &Operation)> {
        if self.len() == 0 {
            return None;
        }
        let timers = self.queues.iter().filter_map(Queue::next_timer);
        timers.min_by_key(|(at, operation)| (*at, operation.ticket))
    }

    pub(crate) fn remove(&mut self, ticket: Ticket) -> Option<(Class, Operation)> {
        let mut queues = self.queues.iter_mut();
        queues.find_map(|queue| queue.remove(ticket))
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        self.queues.iter().try_for_each(Queue::check)
    }
}

fn oldest_in(queues: &[Queue]) -> Option<&Operation> {
    let oldest = queues.iter().filter_map(|queue| Some(queue.oldest()?.1));
    oldest.min_by_key(|operation| operation.ticket)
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
