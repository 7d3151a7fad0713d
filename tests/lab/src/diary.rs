//! A service with bugs, for the tests of failed calls (docs/internals/protocol/panics.md).
//!
//! Each write makes a note of its number, so a state shows exactly which writes have taken effect.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::reasons::{SKIPPED, WRITE_FAILED, WRITE_PRESUMED_FAILED};
use hovercraft_core::service::{
    BoxError, IntoStateMachine, Parallel, ParallelService, decode, encode,
};
use hovercraft_core::{
    Class, ClientId, Context, QueryContext, Reply, Service, SessionEnd, StateMachine,
};
use r2p2::client::{NotExecuted, Outcome};
use serde::{Deserialize, Serialize};
use simulator::World;
use simulator::check::PLANNED_PANIC;
use simulator::world::{FatalWrites, Program};

use crate::scenario::Operation;

/// The build with which nodes start.
pub const BUGGY: usize = 0;
/// The build in which nothing panics.
pub const FIXED: usize = 1;
/// Like [`BUGGY`], but it panics on another line.
pub const MOVED: usize = 2;

/// How the service is implemented.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// As a [`Service`], whose calls are rolled back.
    Typed,
    /// As a [`StateMachine`].
    Bytes,
    /// As a [`ParallelService`].
    Partitioned,
}

impl Kind {
    /// Returns the builds [`BUGGY`], [`FIXED`] and [`MOVED`].
    pub fn programs(self) -> Vec<Program> {
        vec![
            self.program::<BUGGY>(),
            self.program::<FIXED>(),
            self.program::<MOVED>(),
        ]
    }

    fn program<const BUILD: usize>(self) -> Program {
        match self {
            Self::Typed => Program::new(|| Diary::<BUILD>::default().into_state_machine()),
            Self::Bytes => Program::new(Raw::<BUILD>::default),
            Self::Partitioned => {
                Program::new(|| Parallel::<Diary<BUILD>>::default().into_state_machine())
            }
        }
    }
}

/// A request to the service.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Makes a note.
    Note(u64),
    /// Makes a note, and then panics.
    Trip(u64),
    /// Makes a note, but never returns on a host with [`hanging`] writes.
    Risk(u64),
    /// Makes a note, and sets the timer with that id this far ahead.
    Remind(u64, Duration),
    /// Sets whether session callbacks and timers with an odd id panic.
    Jam(bool),
    /// Asks whether a timer is overdue, which only a write can.
    IsOverdue(u64),
    /// Reads a note.
    Has(u64),
    /// Reads the whole state.
    Dump,
}

impl Operation for Request {
    fn class(&self) -> Class {
        match self {
            Self::Has(_) | Self::Dump => Class::Read,
            _ => Class::Write,
        }
    }

    fn body(&self) -> Bytes {
        encode(self)
    }
}

/// A reply of the service.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// The state has this note.
    Noted(u64),
    /// The reply to any other write, and to a read of a missing note.
    Flag(bool),
    /// The whole state.
    Pages(Pages),
}

/// How an operation has ended for its client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum End {
    /// It was executed.
    Answered(Answer),
    /// The cluster has dropped it, and says that it wasn't executed.
    Dropped,
    /// The cluster has dropped it, and says that it may have been executed.
    Presumed,
    /// An operator has skipped it.
    Skipped,
    /// Anything else.
    Other(Outcome),
}

impl From<Outcome> for End {
    fn from(outcome: Outcome) -> Self {
        use NotExecuted::Refused;
        match outcome {
            Outcome::Ok(reply) => Self::Answered(decode(&reply).expect("replies are answers")),
            Outcome::NotExecuted(Refused(reason)) if reason == WRITE_FAILED => Self::Dropped,
            Outcome::NotExecuted(Refused(reason)) if reason == SKIPPED => Self::Skipped,
            Outcome::ServiceError(text) if text == WRITE_PRESUMED_FAILED => Self::Presumed,
            other => Self::Other(other),
        }
    }
}

/// The state of the service.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Pages {
    /// The writes that have taken effect.
    pub notes: BTreeSet<u64>,
    /// The timers that have fired, in order.
    pub fired: Vec<u64>,
    /// The sessions of whose start the service has heard, in order.
    pub opened: Vec<u64>,
    /// The sessions of whose end it has heard, in order.
    pub closed: Vec<u64>,
    /// See [`Request::Jam`].
    pub is_jammed: bool,
}

impl Pages {
    /// Returns the state of a running node.
    ///
    /// # Panics
    /// If the node isn't running.
    pub fn of(world: &World, id: u16) -> Self {
        let service = world.applier(id).expect("the node runs").service();
        let mut reply = Reply::new(usize::MAX);
        service.query(&Request::Dump.body(), &QueryContext::at(0), &mut reply);
        match decode(reply.as_bytes()) {
            Ok(Answer::Pages(pages)) => pages,
            other => panic!("n{id} answers {other:?}"),
        }
    }
}

/// Makes each [`Request::Risk`] end the process after this long.
pub fn hanging(hang: Duration) -> Option<FatalWrites> {
    let matches = |body: &[u8]| matches!(decode(body), Ok(Request::Risk(_)));
    Some(FatalWrites { matches, hang })
}

#[derive(Default, Serialize, Deserialize)]
struct Diary<const BUILD: usize>(Pages);

impl<const BUILD: usize> Diary<BUILD> {
    fn fail_if(condition: bool) {
        assert!(!condition || BUILD != BUGGY, "{PLANNED_PANIC}");
        assert!(!condition || BUILD != MOVED, "{PLANNED_PANIC}");
    }
}

impl<const BUILD: usize> Service for Diary<BUILD> {
    type Request = Request;
    type Reply = Answer;
    type Event = ();

    fn classify(request: &Request) -> Class {
        request.class()
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_, ()>) -> Answer {
        let note = match request {
            Request::Note(note) | Request::Trip(note) | Request::Risk(note) => note,
            Request::Remind(note, after) => {
                let at = context.now() + after;
                context.set_timer(note, at).expect("there are few timers");
                note
            }
            Request::Jam(is_jammed) => {
                self.0.is_jammed = is_jammed;
                return Answer::Flag(is_jammed);
            }
            Request::IsOverdue(id) => return Answer::Flag(context.is_timer_overdue(id)),
            Request::Has(_) | Request::Dump => return self.query(request, context),
        };
        self.0.notes.insert(note);
        Self::fail_if(request == Request::Trip(note));
        Answer::Noted(note)
    }

    fn query(&self, request: Request, _: &QueryContext) -> Answer {
        match request {
            Request::Has(note) if self.0.notes.contains(&note) => Answer::Noted(note),
            Request::Dump => Answer::Pages(self.0.clone()),
            _ => Answer::Flag(false),
        }
    }

    fn timer(&mut self, id: u64, _: &mut Context<'_, ()>) {
        self.0.fired.push(id);
        Self::fail_if(self.0.is_jammed && id % 2 == 1);
    }

    fn session_opened(&mut self, client: ClientId, _: &mut Context<'_, ()>) {
        self.0.opened.push(client.0);
        Self::fail_if(self.0.is_jammed);
    }

    fn session_closed(&mut self, client: ClientId, _: SessionEnd, _: &mut Context<'_, ()>) {
        self.0.closed.push(client.0);
        Self::fail_if(self.0.is_jammed);
    }

    fn state_hash(&self) -> Option<u64> {
        let pages = &self.0;
        let counts = [&pages.fired, &pages.opened, &pages.closed].map(Vec::len);
        let hash = |hash: u64, count| hash << 16 ^ count as u64;
        Some(counts.into_iter().fold(pages.notes.len() as u64, hash))
    }
}

impl<const BUILD: usize> ParallelService for Diary<BUILD> {
    fn cost(_: &Request) -> Duration {
        Duration::from_millis(1)
    }
}

#[derive(Default)]
struct Raw<const BUILD: usize>(Diary<BUILD>);

impl<const BUILD: usize> StateMachine for Raw<BUILD> {
    fn classify(request: &[u8]) -> Class {
        decode(request).map_or(Class::Write, |request: Request| request.class())
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        let request = decode(request).expect("clients send valid requests");
        reply.write(&encode(&self.0.apply(request, &mut context.with_events())));
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        let request = decode(request).expect("clients send valid requests");
        reply.write(&encode(&self.0.query(request, context)));
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        self.0.timer(id, &mut context.with_events());
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        self.0.session_opened(client, &mut context.with_events());
    }

    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        self.0
            .session_closed(client, reason, &mut context.with_events());
    }

    fn state_hash(&self) -> Option<u64> {
        self.0.state_hash()
    }

    fn snapshot(&self) -> Vec<u8> {
        encode(&self.0).into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0 = decode(snapshot)?;
        Ok(())
    }
}
