//! Table of the credits in use.

use std::time::Duration;

use r2p2::feedback::{Inbox, InboxCounters};
use r2p2::wire::{Answered, Feedback, Packet};
use r2p2::{Address, Instant};

use super::ExpiringMap;

/// Identifies a request on the wire, until its client reuses the 16-bit request id (`rid`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RpcId {
    /// Address of the client.
    pub client: Address,
    /// The client's number for the request.
    pub rid: u16,
}

/// Table of the credits in use. A credit is the right of one request to be in flight. `O` is data
/// that the caller stores with each credit, and gets back when the credit is released.
#[derive(Debug)]
pub struct Credits<O> {
    held: ExpiringMap<RpcId, Held<O>>,
    inbox: Inbox,
    counters: CreditsCounters,
}

/// A credit in use: the record of one request in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Held<O> {
    /// Time at which the request got its credit, the permit to be in flight.
    pub since: Instant,
    /// Data that the gateway or router keeps with this record of a request in flight.
    pub owner: O,
}

r2p2::counters! {
    /// Counters of credits, which permit one request each to be in flight, and of the FEEDBACK
    /// packets with which servers return them.
    pub struct CreditsCounters;

    /// Credits given out. A credit permits one request to be in flight behind the gateway or
    /// router.
    credits_charged,
    /// Credits (permits for one request in flight each) released because their request was
    /// answered, or because a new request with the same RPC id replaced it.
    credits_returned,
    /// Credits (permits for one request in flight each) that were reclaimed at their deadline,
    /// because no answer was reported.
    credits_expired,
    /// Reports of answered requests (FEEDBACK items) that were ignored, because the request held no
    /// credit, that is, did not count as in flight.
    feedback_ignored_without_credit,
    /// FEEDBACK items (reports that a request was answered) ignored because their sender may not
    /// report on that request.
    feedback_ignored_wrong_sender,
    /// Malformed FEEDBACK packets.
    feedback_ignored_malformed,
}

impl<O: Copy> Credits<O> {
    /// Creates a table for at most `limit` credits (requests in flight). A credit expires
    /// `deadline` after it was taken. `seed` randomises the hashes.
    pub fn new(deadline: Duration, limit: usize, seed: u64) -> Self {
        Self {
            held: ExpiringMap::new(deadline, limit, seed),
            inbox: Inbox::new(),
            counters: CreditsCounters::default(),
        }
    }

    /// Sets the number of a sender's latest FEEDBACK items (reports of answered requests) among
    /// which duplicates are detected.
    #[must_use]
    pub fn with_feedback_window(self, window: u64) -> Self {
        Self {
            inbox: Inbox::with_window(window),
            ..self
        }
    }

    /// Returns the number of credits in use, which is the number of requests in flight.
    pub fn out(&self) -> usize {
        self.held.len()
    }

    /// Returns the record of the request `rpc` if it holds a credit, which is the gateway's or
    /// router's permit to be in flight.
    pub fn get(&self, rpc: &RpcId) -> Option<&Held<O>> {
        self.held.get(rpc)
    }

    /// Returns the requests that hold a credit (a permit to be in flight), oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&RpcId, &Held<O>)> {
        self.held.iter().map(|(rpc, held, _)| (rpc, held))
    }

    /// Gives a request a credit (the right to be in flight behind a gateway or router), and returns
    /// whether one was available. If the request holds a credit already, the new one replaces it
    /// and the old one counts as returned.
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

    /// Releases the credit of a request (its permission to be in flight), and returns the credit's
    /// record. Returns `None` if the request holds no credit.
    pub fn give_back(&mut self, rpc: &RpcId) -> Option<Held<O>> {
        let held = self.held.remove(rpc)?;
        self.counters.credits_returned += 1;
        Some(held)
    }

    /// Processes a FEEDBACK packet, in which a server reports answered requests, and releases their
    /// credits. A credit is the right of one request to be in flight. The packet may have sequence
    /// numbers, or use the format of R2P2's C implementation.
    ///
    /// The caller has checked that `from` may send FEEDBACK. The predicate `may` gets a credit's
    /// data, and decides whether `from` may release that credit. Each released credit is passed to
    /// `returned`.
    pub fn feedback(
        &mut self,
        from: Address,
        packet: &Packet<&[u8]>,
        may: impl Fn(&O) -> bool,
        returned: &mut dyn FnMut(RpcId, Held<O>),
    ) {
        let Self {
            held,
            inbox,
            counters,
        } = self;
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

    /// Removes and returns the oldest credit (a request's right to be in flight) if its deadline
    /// has passed.
    pub fn pop_expired(&mut self, now: Instant) -> Option<(RpcId, Held<O>)> {
        let expired = self.held.pop_ended(now)?;
        self.counters.credits_expired += 1;
        Some(expired)
    }

    /// Returns when the oldest credit expires, or `None` if no credit is in use.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.held.next_end()
    }

    /// Discards the state used to detect duplicate reports from the server `from`. In these reports
    /// (FEEDBACK items), a server says which requests it has answered.
    pub fn forget_sender(&mut self, from: Address) {
        self.inbox.forget(from);
    }

    /// Returns the event counters of this table of credits. A credit is the right of one request to
    /// be in flight behind a gateway or router.
    pub const fn counters(&self) -> &CreditsCounters {
        &self.counters
    }

    /// Returns the counters for received FEEDBACK messages with sequence numbers, in which servers
    /// report the requests that they have answered.
    pub const fn inbox_counters(&self) -> &InboxCounters {
        self.inbox.counters()
    }
}
