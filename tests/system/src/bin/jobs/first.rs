//! Version 1 of the job queue.

use std::collections::BTreeMap;
use std::fmt;

use hovercraft::{Class, Context, QueryContext, Service};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// A job id. Like a UUID, it serializes as a string in human-readable formats and as exactly 16
/// bytes otherwise.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id(u128);

impl Serialize for Id {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() {
            to.collect_str(&self.0)
        } else {
            to.serialize_bytes(&self.0.to_be_bytes())
        }
    }
}

impl<'de> Deserialize<'de> for Id {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Visitor;

        impl de::Visitor<'_> for Visitor {
            type Value = Id;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the id of a job")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Id, E> {
                text.parse().map(Id).map_err(E::custom)
            }

            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Id, E> {
                bytes
                    .try_into()
                    .map(u128::from_be_bytes)
                    .map(Id)
                    .map_err(E::custom)
            }
        }

        if from.is_human_readable() {
            from.deserialize_str(Visitor)
        } else {
            from.deserialize_bytes(Visitor)
        }
    }
}

pub(super) fn class(is_read: bool) -> Class {
    if is_read { Class::Read } else { Class::Write }
}

/// A queue of at most `LIMIT` jobs.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Jobs<const LIMIT: usize = 1000> {
    pub(super) queue: Queue,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Queue {
    pub(super) jobs: BTreeMap<Id, Job>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) text: String,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    List,
    Add(Id, String),
    Drop(Id),
}

/// The text of every job in the queue after the request.
pub(super) type Reply = Vec<String>;

impl<const LIMIT: usize> Service for Jobs<LIMIT> {
    type Request = Request;
    type Reply = Reply;
    type Event = ();

    fn classify(request: &Request) -> Class {
        class(matches!(request, Request::List))
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_>) -> Reply {
        match request {
            Request::Add(id, text) if self.queue.jobs.len() < LIMIT => {
                _ = self.queue.jobs.insert(id, Job { text })
            }
            Request::Drop(id) => _ = self.queue.jobs.remove(&id),
            Request::Add(..) | Request::List => {}
        }
        self.query(Request::List, context)
    }

    fn query(&self, _: Request, _: &QueryContext) -> Reply {
        self.queue
            .jobs
            .values()
            .map(|job| job.text.clone())
            .collect()
    }
}
