use std::time::Duration;

use r2p2::feedback::{Inbox, InboxCounters};
use r2p2::wire::{Answered, Feedback, Packet};
use r2p2::{Address, Instant};

use super::ExpiringMap;

/// Identifies a request on the wire until its client reuses the `rid`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RpcId {
    /// The client's address.
    pub client: Address,
    /// The request id chosen by the client.
    pub rid: u16,
}

/// The credits in use, one for each request in flight. Each stores an `O`.
#[derive(Debug)]
pub struct Credits<O> {
    held: ExpiringMap<RpcId, Credit<O>>,
    inbox: Inbox,
    counters: CreditsCounters,
}

/// A credit in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Credit<O> {
    /// When it was charged.
    pub charged_at: Instant,
    /// The caller's data.
    pub owner: O,
}

r2p2::counters! {
    /// Event counts for [`Credits`].
    pub struct CreditsCounters;

    /// Credits charged. Each allows one request to be in flight.
    credits_charged,
    /// Credits released because the request was answered or its RPC id was reused.
    credits_returned,
    /// Credits reclaimed at their deadline because no answer was reported.
    credits_expired,
    /// FEEDBACK items ignored because the request was not in flight.
    feedback_ignored_without_credit,
    /// FEEDBACK items ignored because the sender may not report on that request.
    feedback_ignored_wrong_sender,
    /// Malformed FEEDBACK packets.
    feedback_ignored_malformed,
}

impl<O: Copy> Credits<O> {
    /// Creates a table of up to `limit` credits that expire after `deadline`. `seed` randomizes its
    /// hashes.
    pub fn new(deadline: Duration, limit: usize, seed: u64) -> Self {
        Self {
            held: ExpiringMap::new(deadline, limit, seed),
            inbox: Inbox::new(),
            counters: CreditsCounters::default(),
        }
    }

    /// Sets how many recent FEEDBACK items per sender are checked for duplicates.
    #[must_use]
    pub fn with_feedback_window(self, window: u64) -> Self {
        Self {
            inbox: Inbox::with_window(window),
            ..self
        }
    }

    /// Returns the number of credits in use.
    pub fn in_use(&self) -> usize {
        self.held.len()
    }

    /// Returns the credit held by `rpc`, if any.
    pub fn get(&self, rpc: &RpcId) -> Option<&Credit<O>> {
        self.held.get(rpc)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&RpcId, &Credit<O>)> {
        self.held.iter().map(|(rpc, held, _)| (rpc, held))
    }

    /// Charges a credit to `rpc`, or returns `false` if none is available.
    ///
    /// If `rpc` already holds one, that credit is replaced and counts as returned.
    pub fn charge(&mut self, now: Instant, rpc: RpcId, owner: O) -> bool {
        let Ok(replaced) = self.held.insert(
            now,
            rpc,
            Credit {
                charged_at: now,
                owner,
            },
        ) else {
            return false;
        };

        self.counters.credits_charged += 1;
        if replaced.is_some() {
            self.counters.credits_returned += 1;
        }
        true
    }

    /// Releases the credit held by `rpc`, if any.
    pub fn release(&mut self, rpc: &RpcId) -> Option<Credit<O>> {
        let held = self.held.remove(rpc)?;
        self.counters.credits_returned += 1;
        Some(held)
    }

    /// Releases the credits for the requests that a FEEDBACK packet reports as answered, passing
    /// each to `on_release`.
    ///
    /// Accepts both the sequenced format and that of R2P2's C implementation. The caller must have
    /// checked that `from` may send FEEDBACK at all; `may_release` decides for each credit.
    pub fn handle_feedback(
        &mut self,
        from: Address,
        packet: &Packet<&[u8]>,
        may_release: impl Fn(&O) -> bool,
        on_release: &mut dyn FnMut(RpcId, Credit<O>),
    ) {
        let Self {
            held,
            inbox,
            counters,
        } = self;
        let mut release = |Feedback { rid, client }| {
            let rpc = RpcId { client, rid };
            match held.get(&rpc) {
                None => counters.feedback_ignored_without_credit += 1,
                Some(credit) if !may_release(&credit.owner) => {
                    counters.feedback_ignored_wrong_sender += 1
                }
                Some(_) => {
                    if let Some(credit) = held.remove(&rpc) {
                        counters.credits_returned += 1;
                        on_release(rpc, credit);
                    }
                }
            }
        };

        // Only the sequenced format has the `Answered` extension.
        match Answered::of(packet) {
            Ok(Some(answered)) => inbox.accept(from, answered, packet.payload(), &mut release),
            Ok(None) => match Feedback::parse(packet.payload()) {
                Ok(feedback) => release(feedback),
                Err(_) => counters.feedback_ignored_malformed += 1,
            },
            Err(_) => counters.feedback_ignored_malformed += 1,
        }
    }

    /// Reclaims the oldest credit if its deadline has passed.
    pub fn pop_expired(&mut self, now: Instant) -> Option<(RpcId, Credit<O>)> {
        let expired = self.held.pop_expired(now)?;
        self.counters.credits_expired += 1;
        Some(expired)
    }

    /// Returns when the oldest credit expires.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.held.next_expiry()
    }

    /// Discards the duplicate-detection state for `from`.
    pub fn forget_sender(&mut self, from: Address) {
        self.inbox.forget(from);
    }

    /// Returns the credit counters.
    pub const fn counters(&self) -> &CreditsCounters {
        &self.counters
    }

    /// Returns the counters for sequenced FEEDBACK.
    pub const fn inbox_counters(&self) -> &InboxCounters {
        self.inbox.counters()
    }
}
