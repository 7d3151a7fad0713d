use crate::client::counters::ClientCounters;
use crate::client::outcome::Ticket;

/// The state of a client's ordered writes. See docs/internals/protocol/order.md.
#[derive(Debug, Default)]
pub(crate) struct Chain {
    /// The session of those in flight.
    pub(crate) session: u64,
    pub(crate) in_flight: usize,
    /// Counts those that the servers couldn't keep in order, and wraps around.
    pub(crate) lone_writes: u32,
    /// Whether one of those in flight has arrived early.
    pub(crate) is_repairing: bool,
    pub(crate) may_have_parked: bool,
    /// How many parked requests may be sent again. Only completions add to it, or writes that keep
    /// arriving early would each be sent once for every write before them.
    pub(crate) credit: usize,
    /// Whether the repair may be able to make progress.
    pub(crate) needs_review: bool,
    /// The first that the client has given up on, until the later ones have failed too.
    pub(crate) failed: Option<Ticket>,
}

impl Chain {
    pub(crate) const fn on_completed(&mut self) {
        self.in_flight -= 1;
        self.credit += 2;
    }

    pub(crate) const fn on_parked(&mut self) {
        if !self.is_repairing {
            self.credit = self.in_flight;
        }
        self.is_repairing = true;
        self.may_have_parked = true;
        self.needs_review = true;
    }

    pub(crate) fn on_given_up(&mut self, ticket: Ticket, counters: &mut ClientCounters) {
        counters.ordered_writes_failed += 1;
        self.failed = Some(self.failed.map_or(ticket, |first| first.min(ticket)));
    }
}
