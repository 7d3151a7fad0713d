//! The shop from docs/guide/feeds.md, used by the Python consumer in docs/guide/http.md.

use hovercraft::feed::{Cursor, Page};
use hovercraft::{Class, Context, Feed, QueryContext, Service};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Shop {
    changes: Feed<Change>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Change {
    Ordered { item: String },
}

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    Order { item: String },
    Events(Cursor),
    Ack(Cursor),
}

#[derive(Serialize, Deserialize)]
pub(super) enum Reply {
    Done,
    Page(Page<Change>),
}

impl Service for Shop {
    type Request = Request;
    type Reply = Reply;
    type Event = ();

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Events(_)) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_>) -> Reply {
        match request {
            Request::Order { item } => _ = self.changes.push(Change::Ordered { item }, context),
            Request::Ack(cursor) => _ = self.changes.trim(cursor),
            Request::Events(_) => return self.query(request, context),
        }
        Reply::Done
    }

    fn query(&self, request: Request, _: &QueryContext) -> Reply {
        let Request::Events(after) = request else {
            return Reply::Done;
        };
        Reply::Page(self.changes.read(after))
    }
}
