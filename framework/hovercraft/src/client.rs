//! Clients for calling a replicated service.
//!
//! For a service `Counter`, [`#[service]`](macro@crate::service) generates the
//! [typed clients](crate::methods) `CounterClient` and `AsyncCounterClient`, which have the
//! service's methods. They wrap the clients in this module, and dereference to them:
//!
//! - [`Client`] is blocking, and makes one call at a time.
//! - `AsyncClient`, with the `tokio` feature, can be shared between async tasks.
//!
//! [`PipelinedClient`] keeps many calls in flight on one thread, and takes them as values such as
//! `CounterRequest::add(5)`.
//!
//! Use these clients directly for a service that implements the [`Service`](crate::Service) trait
//! by hand. A `Client<S>` uses the request and reply types of `S`, while a `Client<Bytes>`
//! exchanges raw bytes.
//!
//! # Handling errors
//!
//! A call returns `Ok` with whatever the method returned, which may itself be a `Result`. If there
//! is no reply, the call may still have taken effect, so a [`CallError`] says whether it was
//! [executed](CallError::executed). If the answer is "maybe", it's only safe to retry with an
//! [idempotency key](Client::call_idempotent):
//!
//! ```no_run
//! # #[derive(Default, serde::Serialize, serde::Deserialize)]
//! # struct Counter { count: u64 }
//! # #[hovercraft::service]
//! # impl Counter {
//! #     pub fn add(&mut self, amount: u64) -> u64 { self.count += amount; self.count }
//! # }
//! use std::time::Duration;
//!
//! use hovercraft::client::{CallErrorKind, ClientOptions};
//! use hovercraft::{ClusterConfig, Executed};
//!
//! let config = ClusterConfig::load("cluster.toml")?;
//! let options = ClientOptions { timeout: Duration::from_secs(2), ..config.client_options() };
//! let mut counter = CounterClient::connect(&options)?;
//!
//! let count = loop {
//!     match counter.idempotent("order-7").add(1) {
//!         Ok(count) => break count,
//!         Err(error) if error.executed() == Executed::Maybe => eprintln!("retrying: {error}"),
//!         Err(error) if error.kind() == CallErrorKind::Unavailable => eprintln!("{error}"),
//!         Err(error) => return Err(error.into()),
//!     }
//! };
//! println!("the counter is {count} at {}", counter.position());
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
