//! Versions of a job queue, with and without typical upgrade bugs.
//!
//! The bug is a type parameter, because a field would become part of the schema.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::service::{BoxError, Needs, ParallelService};
use hovercraft_core::{Class, ClientId, Context, QueryContext, Service};
use serde::{Deserialize, Serialize};

pub(super) const CORRECT: u8 = 0;
/// Takes the newest job regardless of the active version.
pub(super) const NEWEST_FIRST: u8 = 1;
pub(super) const NEW_FIELD_IN_READ: u8 = 2;
pub(super) const NEW_FIELD_IN_WRITE: u8 = 3;
pub(super) const READ_BECOMES_WRITE: u8 = 4;
pub(super) const NEW_REPLY: u8 = 5;
pub(super) const NEW_EVENT: u8 = 6;
pub(super) const NEW_VARIANT_IN_STATE: u8 = 7;
pub(super) const MIGRATION_PANICS: u8 = 8;
pub(super) const MIGRATION_DIFFERS: u8 = 9;

pub(super) mod v1 {
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub(crate) struct Queue<const MISTAKE: u8> {
        pub(super) jobs: BTreeMap<u64, Job>,
        pub(super) last: u64,
    }

    #[derive(Serialize, Deserialize)]
    pub(crate) struct Job {
        pub(super) kind: Kind,
        pub(super) owner: Option<ClientId>,
    }

    #[derive(Clone, Copy, Debug, Serialize, Deserialize)]
    pub(crate) enum Kind {
        Mail,
        Print,
    }

    #[derive(Serialize, Deserialize)]
    pub(crate) enum Request {
        Add(Kind),
        Take,
        Last,
    }

    #[derive(Serialize, Deserialize)]
    pub(crate) enum Reply {
        Number(u64),
        Taken(Option<u64>),
    }

    #[derive(Serialize, Deserialize)]
    pub(crate) enum Event {
        Added(u64),
    }

    impl<const MISTAKE: u8> Service for Queue<MISTAKE> {
        type Request = Request;
        type Reply = Reply;
        type Event = Event;

        fn classify(request: &Request) -> Class {
            if matches!(request, Request::Last) {
                Class::Read
            } else {
                Class::Write
            }
        }

        fn apply(&mut self, request: Request, context: &mut Context<'_, Event>) -> Reply {
            let Request::Add(kind) = request else {
                let taken = if MISTAKE == NEWEST_FIRST {
                    self.jobs.pop_last()
                } else {
                    self.jobs.pop_first()
                };
                return Reply::Taken(taken.map(|(number, _)| number));
            };

            self.last += 1;
            self.jobs.insert(
                self.last,
                Job {
                    kind,
                    owner: context.client(),
                },
            );
            if let Some(client) = context.client() {
                context.send(client, &Event::Added(self.last));
            }
            Reply::Number(self.last)
        }

        fn query(&self, _: Request, _: &QueryContext) -> Reply {
            Reply::Number(self.last)
        }

        fn state_hash(&self) -> Option<u64> {
            Some(self.last)
        }
    }

    impl ParallelService for Queue<CORRECT> {
        const PARTITIONS: usize = 2;

        fn cost(_: &Request) -> Duration {
            Duration::from_micros(100)
        }

        fn needs(request: &Request) -> Needs {
            Needs::one(matches!(request, Request::Add(Kind::Print)).into())
        }
    }
}

/// Appends variants and fields at several depths, and takes the newest job first.
pub(super) mod v2 {
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub(crate) struct Queue<const MISTAKE: u8> {
        jobs: BTreeMap<u64, Job>,
        last: u64,
        /// Jobs added since this version became active.
        #[serde(default)]
        added: u64,
    }

    impl<const MISTAKE: u8> Queue<MISTAKE> {
        pub(crate) fn is_consistent(&self) -> bool {
            self.added <= self.last && self.jobs.values().all(|job| job.overtaken <= self.added)
        }

        pub(crate) fn added(&self) -> u64 {
            self.added
        }
    }

    #[derive(Serialize, Deserialize)]
    struct Job {
        kind: Kind,
        owner: Option<ClientId>,
        /// Jobs added after this one.
        #[serde(default)]
        overtaken: u64,
    }

    #[derive(Clone, Copy, Serialize, Deserialize)]
    pub(crate) enum Kind {
        Mail,
        Print,
        Scan,
    }

    #[derive(Serialize, Deserialize)]
    pub(crate) enum Request {
        Add(Kind),
        Take,
        Last,
        Added,
        Clear,
    }

    #[derive(Serialize, Deserialize)]
    pub(crate) enum Reply {
        Number(u64),
        Taken(Option<u64>),
        Empty,
    }

    #[derive(Serialize, Deserialize)]
    pub(crate) enum Event {
        Added(u64),
        Queued { number: u64, waiting: usize },
    }

    impl<const MISTAKE: u8> Service for Queue<MISTAKE> {
        type Request = Request;
        type Reply = Reply;
        type Event = Event;

        const VERSION: u32 = 2;

        fn classify(request: &Request) -> Class {
            match request {
                Request::Last if MISTAKE == READ_BECOMES_WRITE => Class::Write,
                Request::Last | Request::Added => Class::Read,
                _ => Class::Write,
            }
        }

        fn apply(&mut self, request: Request, context: &mut Context<'_, Event>) -> Reply {
            let version = context.version();
            let is_new = |mistake| version >= 2 || MISTAKE == mistake;
            match request {
                Request::Add(kind) => {
                    self.last += 1;
                    self.added += 1;
                    for job in self.jobs.values_mut() {
                        job.overtaken += 1;
                    }
                    let kind = if is_new(NEW_VARIANT_IN_STATE) && self.last.is_multiple_of(3) {
                        Kind::Scan
                    } else {
                        kind
                    };
                    self.jobs.insert(
                        self.last,
                        Job {
                            kind,
                            owner: context.client(),
                            overtaken: 0,
                        },
                    );

                    let number = self.last;
                    let waiting = self.jobs.len();
                    let event = if is_new(NEW_EVENT) {
                        Event::Queued { number, waiting }
                    } else {
                        Event::Added(number)
                    };
                    if let Some(client) = context.client() {
                        context.send(client, &event);
                    }

                    Reply::Number(if MISTAKE == NEW_FIELD_IN_WRITE {
                        self.added
                    } else {
                        number
                    })
                }
                Request::Take if self.jobs.is_empty() && is_new(NEW_REPLY) => Reply::Empty,
                Request::Take => {
                    let taken = if is_new(NEWEST_FIRST) {
                        self.jobs.pop_last()
                    } else {
                        self.jobs.pop_first()
                    };
                    Reply::Taken(taken.map(|(number, _)| number))
                }
                Request::Clear => Reply::Number(
                    std::mem::take(&mut self.jobs)
                        .values()
                        .map(|job| job.overtaken)
                        .sum(),
                ),
                read => self.query(read, context),
            }
        }

        fn query(&self, request: Request, _: &QueryContext) -> Reply {
            let is_added = matches!(request, Request::Added) || MISTAKE == NEW_FIELD_IN_READ;
            Reply::Number(if is_added { self.added } else { self.last })
        }

        fn state_hash(&self) -> Option<u64> {
            Some(self.last << 32 | self.added)
        }
    }

    impl ParallelService for Queue<CORRECT> {
        const PARTITIONS: usize = 2;

        fn cost(_: &Request) -> Duration {
            Duration::from_micros(100)
        }

        fn needs(request: &Request) -> Needs {
            Needs::one(matches!(request, Request::Add(Kind::Print)).into())
        }
    }
}

/// A successor to version 1 with different state and requests, so it needs a migration.
pub(super) mod rewritten {
    use std::sync::atomic::{AtomicU64, Ordering};

    use hovercraft_core::service::Migration;

    use super::*;

    static MIGRATIONS: AtomicU64 = AtomicU64::new(0);

    #[derive(Default, Serialize, Deserialize)]
    pub(crate) struct Titles<const MISTAKE: u8> {
        pub(crate) issued: u64,
        pub(crate) is_migrated: bool,
        pub(crate) waiting: Vec<(String, Option<ClientId>)>,
    }

    #[derive(Serialize, Deserialize)]
    pub(crate) enum Request {
        Count,
        Push { title: String },
        Pop,
    }

    impl<const MISTAKE: u8> Service for Titles<MISTAKE> {
        type Request = Request;
        type Reply = String;
        type Event = String;

        const VERSION: u32 = 2;

        fn migration() -> Option<Migration<Self>> {
            Some(Migration::new(v1::Queue::<CORRECT>::default, |old| {
                assert!(
                    MISTAKE != MIGRATION_PANICS || old.jobs.is_empty(),
                    "jobs are waiting"
                );
                let more = if MISTAKE == MIGRATION_DIFFERS {
                    MIGRATIONS.fetch_add(1, Ordering::Relaxed)
                } else {
                    0
                };

                let waiting = old
                    .jobs
                    .iter()
                    .map(|(number, job)| (format!("{:?} {number}", job.kind), job.owner))
                    .collect();
                Self {
                    issued: old.last + more,
                    is_migrated: true,
                    waiting,
                }
            }))
        }

        fn classify(request: &Request) -> Class {
            if matches!(request, Request::Count) {
                Class::Read
            } else {
                Class::Write
            }
        }

        fn apply(&mut self, request: Request, context: &mut Context<'_, String>) -> String {
            let Request::Push { title } = request else {
                let (title, owner) = self.waiting.pop().unwrap_or_default();
                if let Some(owner) = owner {
                    context.send(owner, &title);
                }
                return title;
            };

            self.issued += 1;
            self.waiting.push((title, context.client()));
            self.issued.to_string()
        }

        fn query(&self, _: Request, _: &QueryContext) -> String {
            self.waiting.len().to_string()
        }
    }
}

/// A state machine that counts the bytes of its requests.
pub(super) mod bytewise {
    use bytes::Bytes;
    use hovercraft_core::{Reply, StateMachine};

    use super::*;

    /// Writes snapshots of `LEN` bytes, and can restore those of up to `LEN_MAX` bytes.
    #[derive(Default)]
    pub(crate) struct Counter<const VERSION: u32, const LEN: usize, const LEN_MAX: usize>(u32);

    impl<const VERSION: u32, const LEN: usize, const LEN_MAX: usize> StateMachine
        for Counter<VERSION, LEN, LEN_MAX>
    {
        const VERSION: u32 = VERSION;

        fn classify(_: &[u8]) -> Class {
            Class::Write
        }

        fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
            self.0 += request.len() as u32 * context.version();
            self.query(request, context, reply);
        }

        fn query(&self, _: &Bytes, _: &QueryContext, reply: &mut Reply) {
            reply.write(&self.0.to_le_bytes());
        }

        fn snapshot(&self) -> Vec<u8> {
            u64::from(self.0).to_le_bytes()[..LEN].to_vec()
        }

        fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
            let count = snapshot.first_chunk().filter(|_| snapshot.len() <= LEN_MAX);
            self.0 = u32::from_le_bytes(
                *count.ok_or_else(|| format!("{} bytes are no counter", snapshot.len()))?,
            );
            Ok(())
        }
    }
}
