//! A lock service with leases, fencing tokens and wait queues.
//!
//! A *claim* is a client's place in the queue for a named lock. Claims queue in log order, and the
//! first one holds the lock. The others receive an [`Event::Granted`] when their turn comes, so
//! clients never need to poll.
//!
//! - **Leases.** A holder must renew its lease, measured in log time, or the lock passes to the
//!   next claim. [`Claim`] works out how long a client can rely on the lock by its own clock.
//! - **Fencing tokens.** Each holder has a higher token than the last, even after the cluster is
//!   restored, recovered or started empty. A resource can therefore reject a former holder, such as
//!   one whose machine was suspended, by tracking the highest token it has seen.
//! - **New timelines.** After a restore, recovery or empty start, there may be a holder that the
//!   service has no record of. A claim is therefore *delayed* until the timeline is as old as its
//!   lease, and as the longest one that its lock had before. Claims inherited from the earlier
//!   timeline are never granted or renewed, but block their lock for one more lease. An operator
//!   can [end this wait](Request::EndWait).
//! - **Versions.** Version 2 added `EndWait`, and remembers leases after their claims have ended.
//! - **Sessions.** When a session ends, its client stops waiting. It keeps the locks it holds until
//!   their leases expire, since it may still rely on them, unless it closed the session itself.

#![forbid(unsafe_code)]

mod claim;
mod history;
#[cfg(test)]
mod simulated;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use hovercraft::service::TIMERS_MAX;
use hovercraft::{Class, ClientId, Context, Instant, Metrics, QueryContext, Service, SessionEnd};
use serde::{Deserialize, Serialize};

pub use claim::{Claim, State};
pub use history::HISTORY_MAX;

use history::History;

/// Maximum number of claims across all clients and locks.
pub const CLAIMS_MAX: usize = 100_000;
const _: () = assert!(CLAIMS_MAX <= TIMERS_MAX, "each claim can have a timer");
/// Maximum length of a lock or owner name, in bytes.
pub const NAME_MAX: usize = 256;
/// Minimum lease. Anything shorter could expire during a leader election.
pub const LEASE_MIN: Duration = Duration::from_millis(500);
/// Maximum lease.
pub const LEASE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of locks in a [`Reply::Locks`], which keeps it within the reply size limit.
pub const LIST_MAX: usize = 100;

/// A request to the lock service.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Claims a lock.
    ///
    /// A client has at most one claim per lock. Repeating the request reports the claim's state,
    /// and renews the lease if it holds the lock.
    Claim {
        /// The lock's name.
        name: String,
        /// A label for the client, reported as [`Lock::owner`].
        owner: String,
        /// How long the lock is held without a renewal.
        lease: Duration,
        /// Whether to queue if the lock isn't free.
        wait: bool,
    },
    /// Renews the lease if the client holds the lock.
    Renew {
        /// The lock's name.
        name: String,
    },
    /// Releases the lock, or stops waiting for it.
    Release {
        /// The lock's name.
        name: String,
    },
    /// Lists the held locks in name order. An expired lease is listed until its timer has fired.
    List {
        /// The last name on the previous page, or `None` for the first page.
        after: Option<String>,
    },
    /// Stops waiting for leases from before the last restore, recovery or empty start. Needs
    /// operator permission.
    ///
    /// If an earlier holder is still running, the lock then has two.
    EndWait {
        /// The lock's name, or `None` for all locks.
        name: Option<String>,
    },
}

/// A reply from the lock service.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The client holds the lock. The lease started after the request was sent, so it's safe to
    /// count it from then.
    Held {
        /// The fencing token.
        token: u64,
    },
    /// The client is queued, and will receive [`Event::Granted`].
    Waiting,
    /// The lock isn't free, and the client asked not to wait.
    Busy,
    /// The claim was released.
    Released,
    /// The client has no claim on this lock. It never made one, or its lease or session has ended.
    NotClaimed,
    /// Up to [`LIST_MAX`] locks. An empty list marks the end.
    Locks(Vec<Lock>),
    /// The request was refused, and nothing changed.
    Refused(Refusal),
    /// Like [`Waiting`](Self::Waiting), but leases from an earlier timeline may still be valid.
    Delayed {
        /// Minimum time until the lock can be granted.
        left: Duration,
    },
    /// The claim would be [delayed](Self::Delayed), and the client asked not to wait.
    TooEarly {
        /// Time until the same request can succeed.
        left: Duration,
    },
    /// The lock no longer waits for leases from an earlier timeline.
    WaitEnded {
        /// Number of claims that were waiting, and now hold their lock.
        granted: u64,
    },
}

/// A notification for a waiting client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Event {
    /// The client now holds the lock.
    ///
    /// The event may arrive arbitrarily late, so renew the claim before relying on the lock.
    Granted {
        /// The lock's name.
        name: String,
        /// The fencing token.
        token: u64,
    },
}

/// A held lock, as reported by [`Request::List`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lock {
    /// The lock's name.
    pub name: String,
    /// The holder's label.
    pub owner: String,
    /// The holder's fencing token.
    pub token: u64,
    /// Number of waiting clients.
    pub waiting: u64,
}

/// Why a request was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The client has no session, so it couldn't be notified.
    #[error("only clients with a session can claim a lock")]
    NoSession,
    /// The lock or owner name exceeds [`NAME_MAX`].
    #[error("lock and owner names are limited to {NAME_MAX} bytes")]
    NameTooLong,
    /// The lease isn't between [`LEASE_MIN`] and [`LEASE_MAX`].
    #[error("a lease lasts from {LEASE_MIN:?} to {LEASE_MAX:?}")]
    LeaseOutOfRange,
    /// There are already [`CLAIMS_MAX`] claims.
    #[error("the service has {CLAIMS_MAX} claims, which is the limit")]
    Full,
    /// Only an operator may end a wait.
    #[error("ending the wait needs operator permission")]
    NotOperator,
    /// The waits of [`HISTORY_MAX`] locks have already been ended by name.
    #[error(
        "the waits of {HISTORY_MAX} locks have been ended, which is the limit; end all at once"
    )]
    TooManyEndedWaits,
}

/// The lock service.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Locks {
    /// All claims by fencing token, which doubles as the claim's timer id.
    claims: BTreeMap<u64, ClaimRecord>,
    /// Each lock's tokens, oldest first. The first is the holder, unless it's `delayed`.
    queues: BTreeMap<String, BTreeSet<u64>>,
    clients: BTreeMap<(ClientId, String), u64>,
    /// Claims at the front of their queue that are waiting out an earlier timeline's leases.
    delayed: BTreeSet<u64>,
    #[serde(default)]
    history: History,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct ClaimRecord {
    client: ClientId,
    name: String,
    owner: String,
    lease: Duration,
}

impl Service for Locks {
    type Request = Request;
    type Reply = Reply;
    type Event = Event;

    const VERSION: u32 = 2;

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::List { .. }) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_, Event>) -> Reply {
        self.history.follow_timeline(context);
        if let Request::Claim { name, .. } | Request::Renew { name } | Request::Release { name } =
            &request
        {
            self.run_overdue_timers(name, context);
        }

        match request {
            Request::Claim {
                name,
                owner,
                lease,
                wait,
            } => self
                .claim(name, owner, lease, wait, context)
                .unwrap_or_else(Reply::Refused),
            Request::Renew { name } => match self.find_token(name, context) {
                Some(token) => self.renew(token, context),
                None => Reply::NotClaimed,
            },
            Request::Release { name } => match self.find_token(name, context) {
                Some(token) => {
                    self.remove(token, context);
                    Reply::Released
                }
                None => Reply::NotClaimed,
            },
            Request::List { after } => self.list(after),
            Request::EndWait { name } => self
                .end_wait(name.as_deref(), context)
                .unwrap_or_else(Reply::Refused),
        }
    }

    fn query(&self, request: Request, _: &QueryContext) -> Reply {
        match request {
            Request::List { after } => self.list(after),
            Request::Claim { .. }
            | Request::Renew { .. }
            | Request::Release { .. }
            | Request::EndWait { .. } => {
                unreachable!("`classify` makes these requests writes")
            }
        }
    }

    fn metrics(&self, metrics: &mut Metrics) {
        metrics.gauge(
            "locks_claimed",
            "Locks that a client holds or waits for.",
            self.queues.len(),
        );
        metrics.gauge(
            "locks_claims",
            "Claims of clients that hold a lock or wait for it.",
            self.claims.len(),
        );
    }

    fn upgraded(&mut self, from: u32, context: &mut Context<'_, Event>) {
        if from >= 2 || context.version() < 2 {
            return;
        }

        // Version 1 knew only the leases of its claims, some of which may be from a backup.
        let first_token = context.timeline().first_token();
        for (_, claim) in self.claims.range(..first_token) {
            self.history.record(&claim.name, claim.lease, context);
        }
        self.history.follow_timeline(context);
        for (_, claim) in self.claims.range(first_token..) {
            self.history.record(&claim.name, claim.lease, context);
        }
    }

    /// Ends a claim's delay or its lease, whichever the timer was set for.
    fn timer(&mut self, token: u64, context: &mut Context<'_, Event>) {
        self.history.follow_timeline(context);
        if self.delayed.contains(&token) {
            self.grant(token, context);
        } else {
            self.remove(token, context);
        }
    }

    fn session_closed(
        &mut self,
        client: ClientId,
        reason: SessionEnd,
        context: &mut Context<'_, Event>,
    ) {
        self.history.follow_timeline(context);
        let client_keys = (client, String::new())..(ClientId(client.0 + 1), String::new());
        let tokens: Vec<u64> = self
            .clients
            .range(client_keys)
            .map(|(_, token)| *token)
            .collect();

        for token in tokens {
            let is_from_earlier_timeline = token < context.timeline().first_token();
            if is_from_earlier_timeline {
                // The claim may have been granted or renewed in the lost tail of the earlier
                // timeline, so it blocks the lock for a full lease.
                self.delayed.remove(&token);
                let lease = self.claims[&token].lease;
                let expiry = context.timeline().earlier_leases_end(lease);
                set_timer(token, expiry, context);
            } else if reason == SessionEnd::Closed || !self.is_holder(token) {
                self.remove(token, context);
            }
        }
    }
}

impl Locks {
    /// Checks the service's invariants, for use in simulations.
    pub fn is_consistent(&self) -> bool {
        let is_indexed = |(token, claim): (&u64, &ClaimRecord)| {
            let queue = self.queues.get(&claim.name);
            queue.is_some_and(|queue| queue.contains(token))
                && self.clients.get(&(claim.client, claim.name.clone())) == Some(token)
        };
        let is_first_claim =
            |token: &u64| self.claims.contains_key(token) && self.is_first_in_queue(*token);
        let queued_count: usize = self.queues.values().map(BTreeSet::len).sum();

        self.claims.iter().all(is_indexed)
            && queued_count == self.claims.len()
            && self.clients.len() == self.claims.len()
            && self.queues.values().all(|queue| !queue.is_empty())
            && self.delayed.iter().all(is_first_claim)
            && self.history.len() <= HISTORY_MAX
    }

    /// Ends the lock's lease or delay if its timer is late. Otherwise a holder could renew an
    /// expired lease, and a free lock would appear busy.
    fn run_overdue_timers(&mut self, name: &str, context: &mut Context<'_, Event>) {
        while let Some(&token) = self.queues.get(name).and_then(BTreeSet::first)
            && context.is_timer_overdue(token)
        {
            context.cancel_timer(token);
            self.timer(token, context);
        }
    }

    /// Queues the calling client for the lock `name`, or renews the claim that it already has.
    fn claim(
        &mut self,
        name: String,
        owner: String,
        lease: Duration,
        wait: bool,
        context: &mut Context<'_, Event>,
    ) -> Result<Reply, Refusal> {
        let client = context.client().ok_or(Refusal::NoSession)?;
        if name.len() > NAME_MAX || owner.len() > NAME_MAX {
            return Err(Refusal::NameTooLong);
        }
        if !(LEASE_MIN..=LEASE_MAX).contains(&lease) {
            return Err(Refusal::LeaseOutOfRange);
        }

        if let Some(token) = self.find_token(name.clone(), context) {
            // The client may be relying on either request's lease, so keep the longer one.
            if let Some(claim) = self.claims.get_mut(&token) {
                claim.lease = claim.lease.max(lease);
            }
            self.history.record(&name, lease, context);
            return Ok(self.renew(token, context));
        }

        if !wait && self.queues.contains_key(&name) {
            return Ok(Reply::Busy);
        }
        if !wait && let Some(left) = self.history.remaining_delay(&name, lease, context) {
            return Ok(Reply::TooEarly { left });
        }
        if self.claims.len() >= CLAIMS_MAX {
            return Err(Refusal::Full);
        }

        self.history.record(&name, lease, context);
        let token = context.token();
        self.queues.entry(name.clone()).or_default().insert(token);
        self.clients.insert((client, name.clone()), token);
        let entry = ClaimRecord {
            client,
            name,
            owner,
            lease,
        };
        self.claims.insert(token, entry);

        if self.is_first_in_queue(token) {
            self.update_delay(token, context);
        }
        Ok(self.renew(token, context))
    }

    /// Ends the wait for an earlier timeline's leases, for the lock `name` or for all locks.
    fn end_wait(
        &mut self,
        name: Option<&str>,
        context: &mut Context<'_, Event>,
    ) -> Result<Reply, Refusal> {
        if !context.is_operator() {
            return Err(Refusal::NotOperator);
        }
        if name.is_some_and(|name| name.len() > NAME_MAX) {
            return Err(Refusal::NameTooLong);
        }
        if !self.history.end_wait(name) {
            return Err(Refusal::TooManyEndedWaits);
        }

        let first_token = context.timeline().first_token();
        let is_affected = |token: &u64| {
            (*token < first_token || self.delayed.contains(token))
                && name.is_none_or(|name| self.claims[token].name == name)
        };
        let tokens: Vec<u64> = self.claims.keys().copied().filter(is_affected).collect();

        let mut granted = 0;
        for token in tokens {
            let name = self.claims[&token].name.clone();
            if token < first_token {
                self.remove(token, context);
            } else {
                self.grant(token, context);
            }
            let first = self.queues.get(&name).and_then(BTreeSet::first);
            granted += u64::from(first.is_some_and(|first| *first >= first_token));
        }
        Ok(Reply::WaitEnded { granted })
    }

    fn remaining_delay(&self, token: u64, context: &QueryContext) -> Option<Duration> {
        let ClaimRecord { name, lease, .. } = &self.claims[&token];
        self.history.remaining_delay(name, *lease, context)
    }

    fn find_token(&self, name: String, context: &QueryContext) -> Option<u64> {
        self.clients.get(&(context.client()?, name)).copied()
    }

    fn is_first_in_queue(&self, token: u64) -> bool {
        self.queues[&self.claims[&token].name].first() == Some(&token)
    }

    fn is_holder(&self, token: u64) -> bool {
        self.is_first_in_queue(token) && !self.delayed.contains(&token)
    }

    /// Delays the first claim in a queue while an earlier timeline's leases may be valid. Otherwise
    /// the claim now holds the lock, and the caller must start its lease.
    fn update_delay(&mut self, token: u64, context: &mut Context<'_, Event>) {
        if let Some(left) = self.remaining_delay(token, context) {
            self.delayed.insert(token);
            set_timer(token, context.now() + left, context);
        } else {
            self.delayed.remove(&token);
        }
    }

    /// Grants the lock and notifies the client, unless the claim is delayed.
    fn grant(&mut self, token: u64, context: &mut Context<'_, Event>) {
        self.update_delay(token, context);
        if let Reply::Held { token } = self.renew(token, context) {
            let claim = &self.claims[&token];
            let name = claim.name.clone();
            context.send(claim.client, &Event::Granted { name, token });
        }
    }

    /// Restarts the lease if the claim holds its lock, and reports the claim's state.
    fn renew(&self, token: u64, context: &mut Context<'_, Event>) -> Reply {
        let lease = self.claims[&token].lease;
        if !self.is_holder(token) {
            return match self.remaining_delay(token, context) {
                Some(left) => Reply::Delayed { left },
                None => Reply::Waiting,
            };
        }

        set_timer(token, context.now() + lease, context);
        Reply::Held { token }
    }

    /// Removes a claim and, if it was first in its queue, passes the lock on.
    fn remove(&mut self, token: u64, context: &mut Context<'_, Event>) {
        if !self.claims.contains_key(&token) {
            return;
        }

        let was_first = self.is_first_in_queue(token);
        self.delayed.remove(&token);
        context.cancel_timer(token);
        let Some(ClaimRecord { client, name, .. }) = self.claims.remove(&token) else {
            return;
        };
        let Some(queue) = self.queues.get_mut(&name) else {
            return;
        };

        queue.remove(&token);
        let next = queue.first().copied();
        if next.is_none() {
            self.queues.remove(&name);
        }
        self.clients.remove(&(client, name));

        // Claims from an earlier timeline are never granted. They just block the lock until they
        // expire.
        if was_first
            && let Some(next) = next
            && next >= context.timeline().first_token()
        {
            self.grant(next, context);
        }
    }

    fn list(&self, after: Option<String>) -> Reply {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let locks = self
            .queues
            .range((start, Bound::Unbounded))
            .filter_map(|(name, queue)| self.describe(name, queue))
            .take(LIST_MAX)
            .collect();
        Reply::Locks(locks)
    }

    /// Returns `None` if the lock has no holder yet.
    fn describe(&self, name: &str, queue: &BTreeSet<u64>) -> Option<Lock> {
        let token = *queue.first()?;
        if self.delayed.contains(&token) {
            return None;
        }

        Some(Lock {
            name: name.to_owned(),
            owner: self.claims[&token].owner.clone(),
            token,
            waiting: queue.len() as u64 - 1,
        })
    }
}

fn set_timer(token: u64, at: Instant, context: &mut Context<'_, Event>) {
    context
        .set_timer(token, at)
        .expect("there are fewer claims than timers");
}
