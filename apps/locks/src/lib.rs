//! A lock service with leases, fencing tokens, and waiting clients that are notified.
//!
//! Clients claim locks by name. The claims to a lock form a queue in the order of the log. The
//! first claim holds the lock. The others wait, and each client receives an [`Event::Granted`] when
//! its turn comes, so no client has to ask repeatedly.
//!
//! - *Lease.* A claim holds the lock for the time of its lease, measured in log time since the
//!   grant or the last renewal. If the client stops renewing it, the next claim gets the lock. A
//!   client knows from its own clock how long it may rely on the lock: [`Claim`] computes that.
//! - *Fencing token.* Each claim has a token, and a later holder always has a greater one. A
//!   resource that remembers the greatest token it has seen can refuse a former holder, such as one
//!   whose machine was suspended. This also holds after the cluster was restored, recovered or
//!   started empty.
//! - *New timeline.* After these events the service may not know of a holder. So a claim gets no
//!   lock until the length of its own lease has passed since then. Claims that it does know are
//!   never granted or renewed again, and block their lock for one more lease.
//! - *Sessions.* When a session ends, the client leaves all queues. The locks that it holds stay
//!   taken until their leases end, because the client may still rely on them. Only a client that
//!   closes its session gives them back at once.

#![forbid(unsafe_code)]

mod claim;
#[cfg(test)]
mod simulated;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use hovercraft::service::TIMERS_MAX;
use hovercraft::{Class, ClientId, Context, Metrics, QueryContext, Service, SessionEnd};
use serde::{Deserialize, Serialize};

pub use claim::{Claim, State};

/// Maximum number of claims, summed over all clients and locks. A claim is a client's place in the
/// queue of a lock, as its holder or as a waiter.
pub const CLAIMS_MAX: usize = 100_000;
const _: () = assert!(CLAIMS_MAX <= TIMERS_MAX, "each claim can have a timer");
/// Maximum length of the name of a lock or an owner, in bytes.
pub const NAME_MAX: usize = 256;
/// Shortest lease. A shorter one could end while the group elects a leader.
pub const LEASE_MIN: Duration = Duration::from_millis(500);
/// Longest lease.
pub const LEASE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of locks in one [`Reply::Locks`], which must fit into a reply.
pub const LIST_MAX: usize = 100;

/// A request of a client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Claims a lock. A client has at most one claim to each lock. If it repeats the request, it
    /// learns the state of that claim, and renews the lease if the claim holds the lock.
    Claim {
        /// Name of the lock.
        name: String,
        /// Name of the claiming client. It is shown as [`Lock::owner`] while this claim holds the
        /// lock.
        owner: String,
        /// Time for which the claim holds the lock without a renewal.
        lease: Duration,
        /// Whether to wait if another client holds the lock.
        wait: bool,
    },
    /// Restarts the client's lease on the lock, if the client holds the lock.
    Renew {
        /// Name of the lock.
        name: String,
    },
    /// Ends the client's claim, whether it holds the lock or waits.
    Release {
        /// Name of the lock.
        name: String,
    },
    /// Returns the locks that are held, in the order of their names.
    List {
        /// Name after which the list begins; `None` for the first locks.
        after: Option<String>,
    },
}

/// A reply of the service.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The client holds the lock. The lock's lease began after the client had sent its request, so
    /// the client can safely count the lease from the time of sending.
    Held {
        /// The fencing token.
        token: u64,
    },
    /// The client waits for the lock, and will receive [`Event::Granted`].
    Waiting,
    /// Another client holds the lock or waits for it, and the client did not want to wait.
    Busy,
    /// The client no longer holds the lock or waits for it, because of its [`Request::Release`].
    Released,
    /// The client neither holds this lock nor waits for it. It has not asked for the lock, or its
    /// lease or session has ended.
    NotClaimed,
    /// Reply to `List`: at most [`LIST_MAX`] locks. An empty list means that there are no further
    /// locks.
    Locks(Vec<Lock>),
    /// The claim was refused, and nothing has changed.
    Refused(Refusal),
    /// The client must wait for the lock, as with [`Reply::Waiting`]. The reason is that the
    /// cluster has just started empty, or was restored or recovered. A client that held the lock
    /// before that may still rely on it.
    Delayed {
        /// Minimum time that the client must still wait before it can get the lock.
        left: Duration,
    },
    /// The client did not want to wait, and the lock cannot be granted yet. The cluster has just
    /// been started empty, restored or recovered, so an earlier holder may still rely on the lock.
    /// A waiting client would be [delayed](Reply::Delayed).
    TooEarly {
        /// Time that the client must wait before the same request for the lock can succeed.
        left: Duration,
    },
}

/// A message to a waiting client.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Event {
    /// The client's claim holds the lock now.
    ///
    /// The message may have been delayed for a long time. So the client must renew the claim before
    /// it relies on the lock.
    Granted {
        /// Name of the lock.
        name: String,
        /// The fencing token.
        token: u64,
    },
}

/// A lock that a client holds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lock {
    /// Name of the lock.
    pub name: String,
    /// Name that the holder has given itself.
    pub owner: String,
    /// The holder's fencing token.
    pub token: u64,
    /// Number of clients that wait for the lock.
    pub waiting: u64,
}

/// Reason why the service refuses a client's request for a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The request has no session, so the service could not notify the client.
    #[error("only clients with a session can claim a lock")]
    NoSession,
    /// The name of the lock or of the owner is too long.
    #[error("the names of locks and owners have at most {NAME_MAX} bytes")]
    NameTooLong,
    /// The lease is too short or too long.
    #[error("a lease lasts from {LEASE_MIN:?} to {LEASE_MAX:?}")]
    LeaseOutOfRange,
    /// The service has reached its limit on the number of claims (locks held or waited for).
    #[error("the service has {CLAIMS_MAX} claims, which is the limit")]
    Full,
}

/// The lock service.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Locks {
    /// All claims, by fencing token. Later claims have greater tokens. The token is also the id of
    /// the claim's timer.
    claims: BTreeMap<u64, Entry>,
    /// For each lock name, the fencing tokens of the clients that hold or wait for that lock,
    /// oldest first. The first token is that of the holder, unless it is in `delayed`.
    queues: BTreeMap<String, BTreeSet<u64>>,
    /// The fencing token of each claim (a client holds a lock or waits for it), by client and lock
    /// name.
    clients: BTreeMap<(ClientId, String), u64>,
    /// Fencing tokens of the claims that are first in their queues but cannot be granted yet. After
    /// the cluster is restored, recovered or started empty, leases granted earlier may still be
    /// valid. A timer ends each claim's delay.
    delayed: BTreeSet<u64>,
}

/// A claim of a client to a lock.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Entry {
    client: ClientId,
    name: String,
    owner: String,
    lease: Duration,
}

impl Service for Locks {
    type Request = Request;
    type Reply = Reply;
    type Event = Event;

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::List { .. }) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_, Event>) -> Reply {
        match request {
            Request::Claim {
                name,
                owner,
                lease,
                wait,
            } => self
                .claim(name, owner, lease, wait, context)
                .unwrap_or_else(Reply::Refused),
            Request::Renew { name } => match self.find(name, context) {
                Some(token) => self.renew(token, context),
                None => Reply::NotClaimed,
            },
            Request::Release { name } => match self.find(name, context) {
                Some(token) => {
                    self.end(token, context);
                    Reply::Released
                }
                None => Reply::NotClaimed,
            },
            Request::List { after } => self.list(after),
        }
    }

    fn query(&self, request: Request, _: &QueryContext) -> Reply {
        match request {
            Request::List { after } => self.list(after),
            Request::Claim { .. } | Request::Renew { .. } | Request::Release { .. } => {
                unreachable!("`classify` makes these requests writes")
            }
        }
    }

    /// Handles the timer of a claim (a client's request to hold a lock), identified by its fencing
    /// token `token`. If granting the lock was delayed, the client now gets the lock, unless
    /// another delay is needed. Otherwise the timer means that the lease has expired, and the claim
    /// ends.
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

    fn timer(&mut self, token: u64, context: &mut Context<'_, Event>) {
        if self.delayed.contains(&token) {
            self.pass_to(token, context);
        } else {
            self.end(token, context);
        }
    }

    fn session_closed(
        &mut self,
        client: ClientId,
        reason: SessionEnd,
        context: &mut Context<'_, Event>,
    ) {
        let all = (client, String::new())..(ClientId(client.0 + 1), String::new());
        let tokens: Vec<u64> = self.clients.range(all).map(|(_, token)| *token).collect();
        for token in tokens {
            if token < context.timeline().first_token() {
                // In the lost end of the earlier timeline, this claim may have been renewed or have
                // got the lock.
                self.delayed.remove(&token);
                let end = context
                    .timeline()
                    .earlier_leases_end(self.claims[&token].lease);
                context
                    .set_timer(token, end)
                    .expect("there are fewer claims than timers");
            } else if reason == SessionEnd::Closed || !self.holds(token) {
                self.end(token, context);
            }
        }
    }
}

impl Locks {
    /// Checks the invariant of the state, for simulations: each claim is in the queue of its lock
    /// and in the index by client, and only the first claim of a queue can be delayed.
    pub fn is_consistent(&self) -> bool {
        let is_indexed = |(token, claim): (&u64, &Entry)| {
            self.queues
                .get(&claim.name)
                .is_some_and(|queue| queue.contains(token))
                && self.clients.get(&(claim.client, claim.name.clone())) == Some(token)
        };
        let queued: usize = self.queues.values().map(BTreeSet::len).sum();

        self.claims.iter().all(is_indexed)
            && queued == self.claims.len()
            && self.clients.len() == self.claims.len()
            && self.queues.values().all(|queue| !queue.is_empty())
            && self
                .delayed
                .iter()
                .all(|token| self.claims.contains_key(token) && self.is_first(*token))
    }

    fn claim(
        &mut self,
        name: String,
        owner: String,
        lease: Duration,
        wait: bool,
        context: &mut Context<'_, Event>,
    ) -> Result<Reply, Refusal> {
        let client = context.client().ok_or(Refusal::NoSession)?;
        if name.len().max(owner.len()) > NAME_MAX {
            return Err(Refusal::NameTooLong);
        }
        if !(LEASE_MIN..=LEASE_MAX).contains(&lease) {
            return Err(Refusal::LeaseOutOfRange);
        }
        if let Some(token) = self.find(name.clone(), context) {
            // The client may rely on the lease of either request.
            self.claims
                .entry(token)
                .and_modify(|claim| claim.lease = claim.lease.max(lease));
            return Ok(self.renew(token, context));
        }
        if !wait && self.queues.contains_key(&name) {
            return Ok(Reply::Busy);
        }
        if let Some(left) = delay(lease, context).filter(|_| !wait) {
            return Ok(Reply::TooEarly { left });
        }
        if self.claims.len() >= CLAIMS_MAX {
            return Err(Refusal::Full);
        }
        let token = context.token();
        self.queues.entry(name.clone()).or_default().insert(token);
        self.clients.insert((client, name.clone()), token);
        self.claims.insert(
            token,
            Entry {
                client,
                name,
                owner,
                lease,
            },
        );
        if self.is_first(token) {
            self.delay_or_admit(token, context);
        }
        Ok(self.renew(token, context))
    }

    /// Returns the fencing token with which the calling client holds or waits for the lock `name`,
    /// if it does.
    fn find(&self, name: String, context: &QueryContext) -> Option<u64> {
        self.clients.get(&(context.client()?, name)).copied()
    }

    fn is_first(&self, token: u64) -> bool {
        self.queues[&self.claims[&token].name].first() == Some(&token)
    }

    /// Whether the claim (a client's request for a lock) with this `token` currently holds its
    /// lock.
    fn holds(&self, token: u64) -> bool {
        self.is_first(token) && !self.delayed.contains(&token)
    }

    /// Makes the claim `token`, which is first in its queue, the holder of the lock, or sets a
    /// timer to do so later. The caller starts the lease. The grant is delayed just after a
    /// restore, a recovery or a start without data, because an earlier holder may still rely on the
    /// lock.
    fn delay_or_admit(&mut self, token: u64, context: &mut Context<'_, Event>) {
        if let Some(left) = delay(self.claims[&token].lease, context) {
            self.delayed.insert(token);
            context
                .set_timer(token, context.now() + left)
                .expect("there are fewer claims than timers");
        } else {
            self.delayed.remove(&token);
        }
    }

    /// Grants the lock to the request with the fencing token `token`, which is first in the lock's
    /// queue, and notifies its client.
    ///
    /// After a restore, a recovery or a start without data, an earlier holder may still rely on the
    /// lock. In that case a timer grants the lock later.
    fn pass_to(&mut self, token: u64, context: &mut Context<'_, Event>) {
        self.delay_or_admit(token, context);
        if let Reply::Held { token } = self.renew(token, context) {
            let Entry { client, name, .. } = &self.claims[&token];
            context.send(
                *client,
                &Event::Granted {
                    name: name.clone(),
                    token,
                },
            );
        }
    }

    /// Renews the lease of the lock request `token`, if that request holds the lock. Otherwise
    /// replies that it is still waiting, or that grants are delayed until leases from before a
    /// restore, recovery or empty start have expired.
    fn renew(&self, token: u64, context: &mut Context<'_, Event>) -> Reply {
        if !self.holds(token) {
            return delay(self.claims[&token].lease, context)
                .map_or(Reply::Waiting, |left| Reply::Delayed { left });
        }
        let end = context.now() + self.claims[&token].lease;
        context
            .set_timer(token, end)
            .expect("there are fewer claims than timers");
        Reply::Held { token }
    }

    /// Ends the claim with this `token`, whether it holds its lock or waits. If it was first in the
    /// queue, the lock passes to the next claim, unless that one predates the last restore or
    /// recovery.
    fn end(&mut self, token: u64, context: &mut Context<'_, Event>) {
        if !self.claims.contains_key(&token) {
            return;
        }
        let was_first = self.is_first(token);
        self.delayed.remove(&token);
        context.cancel_timer(token);
        let Some(Entry { client, name, .. }) = self.claims.remove(&token) else {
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
        // A claim of an earlier timeline only waits for its end.
        if let Some(next) =
            next.filter(|next| was_first && *next >= context.timeline().first_token())
        {
            self.pass_to(next, context);
        }
    }

    fn list(&self, after: Option<String>) -> Reply {
        let begin = after.map_or(Bound::Unbounded, Bound::Excluded);
        let claimed = self.queues.range((begin, Bound::Unbounded));
        let lock = |(name, queue): (&String, &BTreeSet<u64>)| {
            let token = *queue
                .first()
                .filter(|first| !self.delayed.contains(first))?;
            let owner = self.claims[&token].owner.clone();
            Some(Lock {
                name: name.clone(),
                owner,
                token,
                waiting: queue.len() as u64 - 1,
            })
        };
        Reply::Locks(claimed.filter_map(lock).take(LIST_MAX).collect())
    }
}

/// Remaining time for which no lock is granted with a lease of this length, or `None` if there is
/// no delay. After the cluster was restored, recovered or started empty, a forgotten earlier holder
/// may still rely on the lock.
fn delay(lease: Duration, context: &QueryContext) -> Option<Duration> {
    Some(
        context
            .timeline()
            .earlier_leases_end(lease)
            .since(context.now()),
    )
    .filter(|left| !left.is_zero())
}
