//! A lock with leases, fencing tokens and waiting clients. It shows timers, messages and sessions.
//!
//! ```console
//! $ cargo run --release --example lease_lock -- up
//! $ cargo run --release --example lease_lock -- call '{"Acquire": 7}'
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::process::ExitCode;
use std::time::Duration;

use hovercraft::{Class, ClientId, Context, QueryContext, Service, SessionEnd};
use serde::{Deserialize, Serialize};

/// A holder loses its lock after this time, unless it acquires it again.
const LEASE: Duration = Duration::from_millis(500);

/// The locks that have a holder. The number of a lock is also the id of its timer.
#[derive(Default, Serialize, Deserialize)]
struct Locks {
    held: BTreeMap<u16, Lock>,
    last_token: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Lock {
    /// The holder, and behind it the waiting clients.
    queue: VecDeque<ClientId>,
    /// The holder's token. `None` while the first client waits for an earlier timeline.
    token: Option<u64>,
}

#[derive(Serialize, Deserialize)]
enum Request {
    Acquire(u16),
    Release(u16),
    Token(u16),
}

/// The message for a client that has got a lock.
#[derive(Serialize, Deserialize)]
struct Granted {
    lock: u16,
    token: u64,
}

impl Locks {
    /// Gives a lock to the first client in its queue.
    fn grant(&mut self, number: u16, context: &mut Context<'_, Granted>) {
        let Some(lock) = self
            .held
            .get_mut(&number)
            .filter(|lock| !lock.queue.is_empty())
        else {
            self.held.remove(&number);
            context.cancel_timer(number.into());
            return;
        };
        // After a restore or an empty start, the state may not know of the last holder.
        let free_at = context.timeline().earlier_leases_end(LEASE);
        if context.now() < free_at {
            lock.token = None;
            return context
                .set_timer(number.into(), free_at)
                .expect("there are more timers than locks");
        }
        // A counter alone would go back with the state. One entry can cause several grants.
        self.last_token = context.token().max(self.last_token + 1);
        lock.token = Some(self.last_token);
        context.send(
            lock.queue[0],
            &Granted {
                lock: number,
                token: self.last_token,
            },
        );
        renew(number, context);
    }
}

fn renew(number: u16, context: &mut Context<'_, Granted>) {
    context
        .set_timer(number.into(), context.now() + LEASE)
        .expect("there are more timers than locks");
}

impl Service for Locks {
    type Request = Request;
    /// The fencing token of the holder. A client that has to wait gets `None`. So does a caller
    /// without a session of its own, which can neither hold a lock nor wait for one.
    type Reply = Option<u64>;
    type Event = Granted;

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Token(_)) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_, Granted>) -> Option<u64> {
        let client = context.client()?;
        match request {
            Request::Acquire(number) => {
                let Lock { queue, token } = self.held.entry(number).or_default();
                if queue.front() == Some(&client) && token.is_some() {
                    renew(number, context);
                } else if !queue.contains(&client) {
                    queue.push_back(client);
                    if queue.len() == 1 {
                        self.grant(number, context);
                    }
                }
                self.held
                    .get(&number)
                    .filter(|lock| lock.queue[0] == client)?
                    .token
            }
            Request::Release(number) => {
                let queue = &mut self.held.get_mut(&number)?.queue;
                let was_holder = queue[0] == client;
                queue.retain(|other| *other != client);
                if was_holder {
                    self.grant(number, context);
                }
                None
            }
            Request::Token(_) => self.query(request, context),
        }
    }

    fn query(&self, request: Request, _: &QueryContext) -> Option<u64> {
        let Request::Token(number) = request else {
            return None;
        };
        self.held.get(&number)?.token
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_, Granted>) {
        if let Some(lock) = self
            .held
            .get_mut(&(id as u16))
            .filter(|lock| lock.token.is_some())
        {
            lock.queue.pop_front();
        }
        self.grant(id as u16, context);
    }

    /// A holder may be cut off and still rely on its lease, so only waiting clients leave.
    fn session_closed(&mut self, client: ClientId, _: SessionEnd, _: &mut Context<'_, Granted>) {
        for lock in self
            .held
            .values_mut()
            .filter(|lock| lock.queue[0] != client)
        {
            lock.queue.retain(|other| *other != client);
        }
    }
}

fn main() -> ExitCode {
    hovercraft::main("lease_lock", Locks::default)
}

#[test]
fn a_waiting_client_gets_the_lock_when_the_lease_of_a_lost_holder_ends() {
    let mut locks = hovercraft::testing::Harness::new(Locks::default);
    let ada = locks.connect();
    let bob = locks.connect();

    // A new cluster first waits for the leases of a possible predecessor.
    assert_eq!(locks.call_from(ada, &Request::Acquire(7)), Ok(None));
    locks.advance(LEASE);
    let first = locks.events(ada).pop().expect("ada has the lock");

    assert_eq!(locks.call_from(bob, &Request::Acquire(7)), Ok(None));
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
