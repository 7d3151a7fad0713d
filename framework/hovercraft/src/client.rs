//! Clients for calling a replicated service.
//!
//! - [`Client`] is blocking, and makes one call at a time.
//! - [`PipelinedClient`] keeps many calls in flight.
//! - `AsyncClient`, with the `tokio` feature, can be shared between async tasks.
//!
//! A `Client<Counter>` uses the request and reply types of the service `Counter`, while a
//! `Client<Bytes>` exchanges raw bytes.
//!
//! # Handling errors
//!
//! A failed call may still have taken effect, so a [`CallError`] says whether the request was
//! [executed](CallError::executed). If the answer is "maybe", it's only safe to retry with an
//! [idempotency key](Client::call_idempotent):
//!
//! ```no_run
//! # use hovercraft::{Class, Context, QueryContext, Service};
//! # #[derive(Default, serde::Serialize, serde::Deserialize)]
//! # struct Counter(u64);
//! # #[derive(serde::Serialize, serde::Deserialize)]
//! # enum Request { Add(u64) }
//! # impl Service for Counter {
//! #     type Request = Request;
//! #     type Reply = u64;
//! #     type Event = ();
//! #     fn classify(_: &Request) -> Class { Class::Write }
//! #     fn apply(&mut self, _: Request, _: &mut Context) -> u64 { 0 }
//! #     fn query(&self, _: Request, _: &QueryContext) -> u64 { 0 }
//! # }
//! use std::time::Duration;
//!
//! use hovercraft::client::{CallErrorKind, ClientOptions};
//! use hovercraft::{Client, ClusterConfig, Executed};
//!
//! let config = ClusterConfig::load("cluster.toml")?;
//! let options = ClientOptions { timeout: Duration::from_secs(2), ..config.client_options() };
//! let mut client = Client::<Counter>::connect(&options)?;
//!
//! let count = loop {
//!     match client.call_idempotent("order-7", &Request::Add(1)) {
//!         Ok(count) => break count,
//!         Err(error) if error.executed() == Executed::Maybe => eprintln!("retrying: {error}"),
//!         Err(error) if error.kind() == CallErrorKind::Unavailable => eprintln!("{error}"),
//!         Err(error) => return Err(error.into()),
//!     }
//! };
//! println!("the counter is {count} at {}", client.position());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#[doc(inline)]
pub use hovercraft_config::ClientOptions;
#[doc(inline)]
pub use hovercraft_core::{ParsePositionError, Position};
#[doc(inline)]
pub use hovercraft_runtime::client::{
    ActsFor, CallError, CallErrorKind, Client, Completion, ConnectError, ConnectErrorKind,
    Executed, KeyRefusal, LastError, Notification, PipelinedClient, Ticket,
};
#[cfg(feature = "tokio")]
#[doc(inline)]
pub use hovercraft_tokio::{AsyncClient, Subscription};
#[doc(inline)]
pub use r2p2::client::ClientCounters;
