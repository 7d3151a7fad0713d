//! A lock service with leases, fencing tokens and wait queues, built from timers, events and
//! sessions.
//!
//! ```console
//! $ cargo run --release --example lease_lock -- up
//! $ cargo run --release --example lease_lock -- call acquire 7
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::process::ExitCode;
use std::time::Duration;

use hovercraft::{ClientId, Context, SessionEnd};
use serde::{Deserialize, Serialize};

/// How long a holder keeps a lock without renewing it.
const LEASE: Duration = Duration::from_millis(500);

/// The locks in use. Each has a timer whose id is the lock's number.
#[derive(Default, Serialize, Deserialize)]
struct Locks {
    held: BTreeMap<u16, Lock>,
    last_token: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Lock {
    /// The holder, followed by the waiting clients. Never empty.
    queue: VecDeque<ClientId>,
    /// The holder's fencing token, or `None` while waiting out leases from an earlier timeline.
    token: Option<u64>,
}

impl Lock {
    fn token_of(&self, client: ClientId) -> Option<u64> {
        if self.queue.front() == Some(&client) {
            self.token
        } else {
            None
        }
    }
}

/// The event that tells a client it now holds a lock.
#[derive(Serialize, Deserialize)]
struct Granted {
    lock: u16,
    token: u64,
}

#[hovercraft::service]
impl Locks {
    type Event = Granted;

    /// Renews the lease if the caller holds the lock, and queues the caller otherwise.
    ///
    /// Returns the fencing token if the caller holds the lock afterwards. A caller without its own
    /// session can neither hold a lock nor queue for one.
    pub fn acquire(&mut self, number: u16, context: &mut Context<'_, Granted>) -> Option<u64> {
        let client = context.client()?;

        // Timers can be late, and a holder must not renew a lease that has already ended.
        if context.is_timer_overdue(number.into()) {
            context.cancel_timer(number.into());
            self.end_lease(number, context);
        }

        let lock = self.held.entry(number).or_default();
        if lock.token_of(client).is_some() {
            renew_lease(number, context);
        } else if !lock.queue.contains(&client) {
            lock.queue.push_back(client);
            if lock.queue.len() == 1 {
                self.grant(number, context);
            }
        }

        self.held.get(&number)?.token_of(client)
    }

    /// Releases the lock, or stops waiting for it.
    pub fn release(&mut self, number: u16, context: &mut Context<'_, Granted>) {
        let (Some(client), Some(lock)) = (context.client(), self.held.get_mut(&number)) else {
            return;
        };

        let was_holder = lock.queue[0] == client;
        lock.queue.retain(|other| *other != client);
        if was_holder {
            self.grant(number, context);
        }
    }

    /// Returns the fencing token of the lock's holder.
    pub fn token(&self, number: u16) -> Option<u64> {
        self.held.get(&number)?.token
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_, Granted>) {
        self.end_lease(id as u16, context);
    }

    /// Only removes waiting clients, because a partitioned holder may still rely on its lease.
    fn session_closed(&mut self, client: ClientId, _: SessionEnd, _: &mut Context<'_, Granted>) {
        for lock in self.held.values_mut() {
            if lock.queue[0] != client {
                lock.queue.retain(|other| *other != client);
            }
        }
    }

    fn end_lease(&mut self, number: u16, context: &mut Context<'_, Granted>) {
        // If there's no token, we were only waiting out an earlier timeline's leases, and the first
        // client hasn't had its turn yet.
        if let Some(lock) = self.held.get_mut(&number)
            && lock.token.is_some()
        {
            lock.queue.pop_front();
        }
        self.grant(number, context);
    }

    /// Grants a lock to the first client in its queue, or frees it if the queue is empty.
    fn grant(&mut self, number: u16, context: &mut Context<'_, Granted>) {
        let lock = match self.held.get_mut(&number) {
            Some(lock) if !lock.queue.is_empty() => lock,
            _ => {
                self.held.remove(&number);
                context.cancel_timer(number.into());
                return;
            }
        };

        // After a restore or an empty start, a client we have no record of may still hold a lease.
        let free_at = context.timeline().earlier_leases_end(LEASE);
        if context.now() < free_at {
            lock.token = None;
            context
                .set_timer(number.into(), free_at)
                .expect("there are more timers than locks");
            return;
        }

        // A restore would roll back our own counter, and `context.token()` is the same for all
        // grants in one entry. Combining them keeps tokens increasing.
        let token = context.token().max(self.last_token + 1);
        self.last_token = token;
        lock.token = Some(token);

        let granted = Granted {
            lock: number,
            token,
        };
        context.send(lock.queue[0], &granted);
        renew_lease(number, context);
    }
}

fn renew_lease(number: u16, context: &mut Context<'_, Granted>) {
    context
        .set_timer(number.into(), context.now() + LEASE)
        .expect("there are more timers than locks");
}

fn main() -> ExitCode {
    hovercraft::main("lease_lock", Locks::default)
}

#[test]
fn a_waiting_client_gets_the_lock_when_the_lease_of_a_lost_holder_ends() {
    let mut locks = LocksClient::from(hovercraft::testing::Harness::new(Locks::default));
    let ada = locks.connect();
    let bob = locks.connect();

    // A new cluster first waits out any leases granted by a predecessor.
    assert_eq!(locks.in_session(ada).acquire(7), Ok(None));
    locks.advance(LEASE);
    let first = locks.events(ada).pop().expect("ada has the lock");

    assert_eq!(locks.in_session(bob).acquire(7), Ok(None));
    locks.expire(ada);
    assert!(
        locks.events(bob).is_empty(),
        "ada may still rely on her lease"
    );

    locks.advance(LEASE);
    let second = locks.events(bob).pop().expect("bob has the lock");
    assert!(second.token > first.token);
}

#[test]
fn a_lease_cannot_be_renewed_while_its_timer_is_late() {
    let mut locks = LocksClient::from(hovercraft::testing::Harness::new(Locks::default));
    let bob = locks.connect();
    locks.advance(LEASE);
    assert!(locks.acquire(7).unwrap().is_some());
    assert_eq!(locks.in_session(bob).acquire(7), Ok(None));

    locks.advance(LEASE);
    assert_eq!(locks.acquire(7), Ok(None));
    assert_eq!(locks.events(bob).len(), 1);
}

#[test]
fn every_held_lock_has_a_holder_and_a_token_of_its_own_under_faults() {
    use std::collections::BTreeSet;

    let tokens = |locks: &Locks| {
        locks
            .held
            .values()
            .filter_map(|lock| lock.token)
            .collect::<Vec<_>>()
    };

    hovercraft::simulator::check(Locks::default)
        .invariant(|locks| locks.held.values().all(|lock| !lock.queue.is_empty()))
        .invariant(move |locks| tokens(locks).len() == BTreeSet::from_iter(tokens(locks)).len())
        .runs(prerequisites::sample_size(50, 5));
}
