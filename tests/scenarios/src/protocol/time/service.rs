//! A service with timers, events and a lease, and a world to run it in.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::client::Notification;
use hovercraft_core::service::{BoxError, Typed, decode, encode};
use hovercraft_core::{
    Class, ClientId, Context, QueryContext, Reply, Service, SessionEnd, StateMachine, Timing,
    UnixTime,
};
use r2p2::Instant;
use r2p2::client::Outcome;
use serde::{Deserialize, Serialize};
use simulator::{World, WorldConfig};

use crate::common::{MS, SECOND};

/// Does everything that a service can do without a request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Desk {
    /// Pending timers, with their deadline and the client that set them.
    pub(super) reminders: BTreeMap<u64, (Instant, ClientId)>,
    /// Timers that have fired, with their id, deadline and actual log time.
    pub(super) fired: Vec<(u64, Instant, Instant)>,
    /// The time of day at which the last of them fired.
    pub(super) fired_on: UnixTime,
    /// Everything that was sent to each session.
    pub(super) sent: BTreeMap<ClientId, Vec<Note>>,
    /// The log time at which each session ended, and whether it expired.
    pub(super) ended: BTreeMap<ClientId, (Instant, bool)>,
    holder: Option<ClientId>,
    /// Number of [`Request::Crowd`] timers that have fired.
    pub(super) crowd: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Sends [`Note::Rang`] after this delay.
    Remind(Duration),
    /// Sets this many timers with the same deadline.
    Crowd(u64, Duration),
    /// Sends [`Note::Told`] to all open sessions.
    Tell(u64),
    /// Acquires the lock for this long, if it's free.
    Acquire(Duration),
    Time,
    /// Like `Time`, but a read.
    ReadTime,
    /// A read that compares the log time with this deadline.
    HasPassed(Instant),
    Panic,
    /// Returns a token, and how long until earlier leases of this length have expired.
    Token(Duration),
}

#[derive(PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum DeskReply {
    Done,
    Acquired(bool),
    HasPassed(bool),
    Time(UnixTime),
    Token(u64, Duration),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Note {
    Rang(u64),
    Told(u64),
}

/// Id of the timer that ends the lease on the lock.
const LEASE: u64 = 0;
/// The timer ids of each [`Request::Crowd`] start at a multiple of this.
const CROWD: u64 = 1 << 32;

impl Desk {
    fn send(&mut self, to: ClientId, note: Note, context: &mut Context<'_, Note>) {
        context.send(to, &note);
        self.sent.entry(to).or_default().push(note);
    }
}

impl Service for Desk {
    type Request = Request;
    type Reply = DeskReply;
    type Event = Note;

    fn classify(request: &Request) -> Class {
        match request {
            Request::ReadTime | Request::HasPassed(_) => Class::Read,
            _ => Class::Write,
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_, Note>) -> DeskReply {
        let client = context.client().expect("all clients have sessions");
        match request {
            Request::Remind(after) => {
                let id = context.index();
                let at = context.now() + after;
                context.set_timer(id, at).expect("there are few timers");
                self.reminders.insert(id, (at, client));
            }
            Request::Crowd(count, after) => {
                let first = CROWD * context.index();
                for id in first..first + count {
                    context
                        .set_timer(id, context.now() + after)
                        .expect("the timers are within the limit");
                }
            }
            Request::Tell(number) => {
                for client in self.sent.keys().copied().collect::<Vec<_>>() {
                    if !self.ended.contains_key(&client) {
                        self.send(client, Note::Told(number), context);
                    }
                }
            }
            Request::Acquire(lease) => {
                let is_free = self.holder.is_none();
                if is_free {
                    self.holder = Some(client);
                    context
                        .set_timer(LEASE, context.now() + lease)
                        .expect("there are few timers");
                }
                return DeskReply::Acquired(is_free);
            }
            Request::Time | Request::ReadTime | Request::HasPassed(_) => {
                return self.query(request, context);
            }
            Request::Panic => panic!("the request asks for a panic"),
            Request::Token(lease) => {
                return DeskReply::Token(
                    context.token(),
                    context
                        .timeline()
                        .earlier_leases_end(lease)
                        .since(context.now()),
                );
            }
        }
        DeskReply::Done
    }

    fn query(&self, request: Request, context: &QueryContext) -> DeskReply {
        match request {
            Request::HasPassed(deadline) => DeskReply::HasPassed(context.has_passed(deadline)),
            _ => DeskReply::Time(context.wall_clock()),
        }
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_, Note>) {
        if id == LEASE {
            self.holder = None;
        } else if id >= CROWD {
            self.crowd += 1;
        } else if let Some((at, client)) = self.reminders.remove(&id) {
            self.fired.push((id, at, context.now()));
            self.fired_on = context.wall_clock();
            self.send(client, Note::Rang(id), context);
        }
    }

    fn session_opened(&mut self, client: ClientId, _: &mut Context<'_, Note>) {
        self.sent.insert(client, Vec::new());
    }

    fn session_closed(
        &mut self,
        client: ClientId,
        reason: SessionEnd,
        context: &mut Context<'_, Note>,
    ) {
        self.ended
            .insert(client, (context.now(), reason == SessionEnd::Expired));
    }
}

/// [`Desk`] with a state hash, so that the simulator compares its replicas.
#[derive(Default)]
pub(super) struct Hashed(Typed<Desk>);

impl StateMachine for Hashed {
    fn classify(request: &[u8]) -> Class {
        Typed::<Desk>::classify(request)
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        self.0.apply(request, context, reply);
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        self.0.query(request, context, reply);
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        self.0.timer(id, context);
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        self.0.session_opened(client, context);
    }

    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        self.0.session_closed(client, reason, context);
    }

    fn state_hash(&self) -> Option<u64> {
        // The simulator compares after every entry, so hashing the tail of append-only lists is
        // enough.
        fn end<T>(list: &[T]) -> (usize, &[T]) {
            (list.len(), &list[list.len().saturating_sub(4)..])
        }
        let Desk {
            reminders,
            fired,
            fired_on,
            sent,
            ended,
            holder,
            crowd,
        } = &self.0.service;
        let sent: Vec<_> = sent
            .iter()
            .map(|(client, notes)| (client, end(notes)))
            .collect();

        let mut hasher = DefaultHasher::new();
        hasher.write(&encode(&(
            reminders,
            end(fired),
            fired_on,
            sent,
            ended,
            holder,
            crowd,
        )));
        Some(hasher.finish())
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0.restore(snapshot)
    }
}

pub(super) type Office = World;

pub(super) fn office(seed: u64, change: impl FnOnce(&mut WorldConfig)) -> Office {
    let mut config = WorldConfig::new(seed, 3);
    config.node.timing = Timing {
        tick: MS,
        ..Timing::default()
    };
    change(&mut config);
    World::new(config, Hashed::default)
}

pub(super) fn submit(world: &mut Office, client: usize, request: &Request) {
    world
        .client_mut(client)
        .submit(Desk::classify(request), encode(request));
}

pub(super) fn call(world: &mut Office, client: usize, request: &Request) -> DeskReply {
    submit(world, client, request);
    let mut done = Vec::new();
    world.run_until(9 * SECOND, |world| {
        done = world.client_mut(client).take_completions();
        !done.is_empty()
    });
    match &done[0].1.outcome {
        Outcome::Ok(reply) => decode(reply).expect("the reply is valid"),
        other => panic!("{other:?}"),
    }
}

/// Returns the service's state on any running node.
pub(super) fn desk(world: &Office) -> &Desk {
    &world.service::<Hashed>(world.running()[0]).0.service
}

pub(super) fn notes(events: Vec<(Instant, Notification)>) -> Vec<(Instant, Note)> {
    let note = |(at, event): (Instant, Notification)| match event {
        Notification::Event { body, .. } => (at, decode(&body).expect("the note is valid")),
        other => panic!("{other:?}"),
    };
    events.into_iter().map(note).collect()
}

pub(super) fn last_index(world: &Office) -> u64 {
    world
        .node(world.leader().expect("there is a leader"))
        .expect("it runs")
        .consensus()
        .log()
        .last()
}
