//! Durable event logs, for side effects and projections.
//!
//! A [`Feed`] keeps events until their consumer is ready for them, so it can serve as an outbox or
//! as the source of a projection. Because it's part of the service's state, an event exists if and
//! only if the write that pushed it took effect.
//!
//! To expose a feed, add a read request that takes a [`Cursor`] and returns a [`Page`]. A
//! [`Consumer`], or an `AsyncConsumer` with the `tokio` feature, then polls with that request. See
//! `docs/guide/feeds.md` for recipes.
//!
//! # Examples
//!
//! An outbox, and a worker that acknowledges what it has processed:
//!
//! ```no_run
//! use hovercraft::feed::{Consumer, Cursor, Page, Start};
//! use hovercraft::{Class, Client, ClusterConfig, Context};
//! use hovercraft::{Feed, QueryContext, Service};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Default, Serialize, Deserialize)]
//! struct Shop {
//!     outbox: Feed<Change>,
//! }
//!
//! #[derive(Debug, Serialize, Deserialize)]
//! enum Change {
//!     Ordered(u32),
//! }
//!
//! #[derive(Serialize, Deserialize)]
//! enum Request {
//!     Order(u32),
//!     Events(Cursor),
//!     Ack(Cursor),
//! }
//!
//! impl Service for Shop {
//!     type Request = Request;
//!     type Reply = Option<Page<Change>>;
//!     type Event = ();
//!
//!     fn classify(request: &Request) -> Class {
//!         match request {
//!             Request::Events(_) => Class::Read,
//!             _ => Class::Write,
//!         }
//!     }
//!
//!     fn apply(&mut self, request: Request, context: &mut Context) -> Self::Reply {
//!         match request {
//!             Request::Order(item) => {
//!                 let change = Change::Ordered(item);
//!                 self.outbox.push(change, context).expect("it is small");
//!             }
//!             Request::Ack(cursor) => _ = self.outbox.trim(cursor),
//!             Request::Events(_) => {}
//!         }
//!         None
//!     }
//!
//!     fn query(&self, request: Request, _: &QueryContext) -> Self::Reply {
//!         let Request::Events(after) = request else { return None };
//!         Some(self.outbox.read(after))
//!     }
//! }
//!
//! let config = ClusterConfig::load("cluster.toml")?;
//! let client = Client::<Shop>::connect(&config.client_options())?;
//! let mut consumer =
//!     Consumer::new(client, Start::Outbox, Request::Events, |reply| reply);
//! while let Some(batch) = consumer.next() {
//!     let batch = batch?;
//!     for entry in &batch.entries {
//!         println!("{}: {:?}", entry.cursor, entry.event);
//!     }
//!     consumer.client_mut().call(&Request::Ack(batch.cursor))?;
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#[cfg(feature = "tokio")]
mod async_consumer;
mod consumer;
mod cursor;
mod page;
mod pager;
mod store;

#[cfg(feature = "tokio")]
pub use self::async_consumer::AsyncConsumer;
pub use self::consumer::Consumer;
pub use self::cursor::{Cursor, ParseCursorError};
pub use self::page::{Entry, Page};
pub use self::pager::{Batch, FeedError, Start};
pub use self::store::{
    EVENT_BYTES_MAX, EVENT_NESTING_MAX, Feed, PAGE_BYTES_MAX, PAGE_EVENTS_MAX, PushError,
};
