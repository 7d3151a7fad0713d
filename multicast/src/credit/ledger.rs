//! Table of the credits in use.

use std::time::Duration;

use r2p2::feedback::{Inbox, InboxCounters};
use r2p2::wire::{Answered, Feedback, Packet};
use r2p2::{Address, Instant};

use super::ExpiringMap;

/// Identifies a request on the wire until its client reuses the rid.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RpcId {
    /// Address of the client.
    pub client: Address,
    /// The client's number for the request.
    pub rid: u16,
}

/// Credits in use. `O` is the owner's data, which it gets back together with the credit.
#[derive(Debug)]
pub struct Credits<O> {
    held: ExpiringMap<RpcId, Held<O>>,
    inbox: Inbox,
    counters: CreditsCounters,
}

/// A credit in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Held<O> {
    /// Time at which it was given out.
    pub since: Instant,
    /// The owner's data.
    pub owner: O,
}

r2p2::counters! {
    /// Counters of credits and FEEDBACK.
    pub struct CreditsCounters;

    /// Credits given out.
    credits_charged,
    /// Credits returned because their request was answered.
    credits_returned,
    /// Credits returned at their deadline.
    credits_expired,
    /// FEEDBACK items for requests without a credit.
    feedback_ignored_without_credit,
    /// FEEDBACK items from an address that may not return the credit.
    feedback_ignored_wrong_sender,
    /// Malformed FEEDBACK packets.
    feedback_ignored_malformed,
}

impl<O: Copy> Credits<O> {
    /// Creates a table for at most `limit` credits, which return after `deadline` at the latest.
    /// `seed` is for hashing.
    pub fn new(deadline: Duration, limit: usize, seed: u64) -> Self {
        Self {
            held: ExpiringMap::new(deadline, limit, seed),
            inbox: Inbox::new(),
            counters: CreditsCounters::default(),
        }
    }

    /// Sets the length of the window in which repeated FEEDBACK is recognised.
    #[must_use]
    pub fn with_feedback_window(self, window: u64) -> Self {
        Self { inbox: Inbox::with_window(window), ..self }
    }

    /// Returns the number of credits in use.
    pub fn out(&self) -> usize {
        self.held.len()
    }

    /// Returns the credit of a request.
    pub fn get(&self, rpc: &RpcId) -> Option<&Held<O>> {
        self.held.get(rpc)
    }

    /// Returns the credits in use, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&RpcId, &Held<O>)> {
        self.held.iter().map(|(rpc, held, _)| (rpc, held))
    }

    /// Gives a credit to a request, and returns whether one was available. If the request holds a
    /// credit already, the new one replaces it and the old one counts as returned.
    pub fn charge(&mut self, now: Instant, rpc: RpcId, owner: O) -> bool {
        match self.held.insert(now, rpc, Held { since: now, owner }) {
            Ok(before) => {
                self.counters.credits_charged += 1;
                self.counters.credits_returned += u64::from(before.is_some());
                true
            }
            Err(_) => false,
        }
    }

    /// Returns the credit of a request to the table.
    pub fn give_back(&mut self, rpc: &RpcId) -> Option<Held<O>> {
        let held = self.held.remove(rpc)?;
        self.counters.credits_returned += 1;
        Some(held)
    }

    /// Processes a FEEDBACK packet, numbered or in the format of the C implementation. Passes every
    /// returned credit to `returned`. The caller has checked that `from` may send FEEDBACK. `may`
    /// decides by the owner's data whether it may return a credit.
    pub fn feedback(
        &mut self,
        from: Address,
        packet: &Packet<&[u8]>,
        may: impl Fn(&O) -> bool,
        returned: &mut dyn FnMut(RpcId, Held<O>),
    ) {
        let Self { held, inbox, counters } = self;
        let mut take = |Feedback { rid, client }| {
            let rpc = RpcId { client, rid };
            match held.get(&rpc) {
                None => counters.feedback_ignored_without_credit += 1,
                Some(credit) if !may(&credit.owner) => counters.feedback_ignored_wrong_sender += 1,
                Some(_) => {
                    if let Some(credit) = held.remove(&rpc) {
                        counters.credits_returned += 1;
                        returned(rpc, credit);
                    }
                }
            }
        };
        match Answered::of(packet) {
            Ok(Some(answered)) => inbox.accept(from, answered, packet.payload(), &mut take),
            Ok(None) => match Feedback::parse(packet.payload()) {
                Ok(feedback) => take(feedback),
                Err(_) => counters.feedback_ignored_malformed += 1,
            },
            Err(_) => counters.feedback_ignored_malformed += 1,
        }
    }

    /// Removes the oldest credit if its deadline has passed.
    pub fn pop_expired(&mut self, now: Instant) -> Option<(RpcId, Held<O>)> {
        let expired = self.held.pop_ended(now)?;
        self.counters.credits_expired += 1;
        Some(expired)
    }

    /// Returns the next deadline.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.held.next_end()
    }

    /// Removes the FEEDBACK state of a sender.
    pub fn forget_sender(&mut self, from: Address) {
        self.inbox.forget(from);
    }

    /// Returns the counters of credits.
    pub const fn counters(&self) -> &CreditsCounters {
        &self.counters
    }

    /// Returns the counters of numbered FEEDBACK.
    pub const fn inbox_counters(&self) -> &InboxCounters {
        self.inbox.counters()
    }
}
