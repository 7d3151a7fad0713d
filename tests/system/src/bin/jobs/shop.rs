//! A feed of orders, in several versions.

use hovercraft::feed::{Cursor, Page};
use hovercraft::{CLUSTER_KEY, Class, Context, Feed, QueryContext, Service, client_key_of};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Shop<const VERSION: u32> {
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

impl<const VERSION: u32> Service for Shop<VERSION> {
    type Request = Request;
    type Reply = Reply;
    type Event = ();

    const VERSION: u32 = VERSION;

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
            Request::Ack(cursor) => {
                let workers = [CLUSTER_KEY, client_key_of("mailer")];
                if context
                    .client_key()
                    .is_some_and(|key| workers.contains(&key))
                {
                    self.changes.trim(cursor);
                }
            }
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
