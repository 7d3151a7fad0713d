//! Durable event logs, for side effects and projections.
//!
//! A [`Feed`] keeps events until their consumer is ready for them, so it can serve as an outbox or
//! as the source of a projection. Because it's part of the service's state, an event exists if and
//! only if the write that pushed it took effect.
//!
//! To expose a feed, add a read that takes a [`Cursor`] and returns a [`Page`]. A [`Consumer`], or
//! an `AsyncConsumer` with the `tokio` feature, then calls that method, and can
//! [wait](Consumer::waiting) for events. See
//! `docs/guide/feeds.md` for recipes.
//!
//! # Examples
//!
//! An outbox, and a worker that acknowledges what it has processed:
//!
//! ```no_run
//! use hovercraft::feed::{Consumer, Cursor, Page, Start};
//! use hovercraft::{ClusterConfig, Context, Feed};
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
//! #[hovercraft::service]
//! impl Shop {
//!     pub fn order(&mut self, item: u32, context: &mut Context<'_>) {
//!         let change = Change::Ordered(item);
//!         self.outbox.push(change, context).expect("it is small");
//!     }
//!
//!     pub fn outbox(&self, after: Cursor) -> Page<Change> {
//!         self.outbox.read(after)
//!     }
//!
//!     #[over_quota]
//!     pub fn ack(&mut self, cursor: Cursor) {
//!         self.outbox.trim(cursor);
//!     }
//! }
//!
//! let config = ClusterConfig::load("cluster.toml")?;
//! let shop = ShopClient::connect(&config.client_options())?;
//! let mut consumer = Consumer::new(shop, Start::Outbox, ShopClient::outbox);
//! while let Some(batch) = consumer.next() {
//!     let batch = batch?;
//!     for entry in &batch.entries {
//!         println!("{}: {:?}", entry.cursor, entry.event);
//!     }
//!     consumer.client_mut().ack(batch.cursor)?;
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
pub use self::pager::{Batch, FeedError, IntoPage, Start};
pub use self::store::{
    EVENT_BYTES_MAX, EVENT_NESTING_MAX, Feed, PAGE_BYTES_MAX, PAGE_EVENTS_MAX, PushError,
};
