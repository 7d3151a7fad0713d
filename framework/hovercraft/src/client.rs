//! Clients of a cluster. [`Client`] makes one call at a time, and [`PipelinedClient`] has many in
//! flight. With the `tokio` feature, the tasks of an asynchronous application share an
//! `AsyncClient`.
//!
//! The parameter of a client is the service. `Client<Counter>` sends and returns the values of
//! [`Counter`](crate::Service), and `Client<Bytes>` sends and returns bytes.
//!
//! A call returns the reply or a [`CallError`], which says whether the request was
//! [executed](CallError::executed) anyway. If it may have been, only a retry with an [idempotency
//! key](Client::call_idempotent) is safe:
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
//!         Err(error) if error.kind() == CallErrorKind::Unavailable => eprintln!("retrying: {error}"),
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
    ActsFor, CallError, CallErrorKind, Client, Completion, ConnectError, ConnectErrorKind, Event,
    Executed, KeyRefusal, LastError, PipelinedClient, Ticket,
};
#[cfg(feature = "tokio")]
#[doc(inline)]
pub use hovercraft_tokio::{AsyncClient, Subscription};
#[doc(inline)]
pub use r2p2::client::ClientCounters;
