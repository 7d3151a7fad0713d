//! Clients of a group. [`Client`] runs one operation at a time, and [`PipelinedClient`] runs many.
//! With the feature `tokio`, the tasks of an asynchronous program share an `AsyncClient`.
//!
//! The parameter of a client is the service. `Client<Counter>` sends and returns the values of
//! [`Counter`](crate::Service), and `Client<Bytes>` sends and returns bytes.
//!
//! This client tells the outcomes apart, and then waits for a message of the service:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use hovercraft::ClusterConfig;
//! use hovercraft::client::{
//!     Client, ClientOptions, Completion, Event, KeyRefusal, Kind, NotExecuted, LastError, Outcome,
//! };
//!
//! let config = ClusterConfig::load("cluster.toml".as_ref())?;
//! let options = ClientOptions { give_up: Duration::from_secs(2), ..config.client_options() };
//! let mut client: Client = Client::connect(&options)?;
//!
//! let Completion { outcome, attempts, .. } = client.run(Kind::Write, b"order 7")?;
//! match outcome {
//!     Outcome::Ok(reply) => println!("{reply:?} after {attempts} attempts"),
//!     Outcome::NotExecuted(NotExecuted::Key(KeyRefusal::Expired)) => println!("get a new key"),
//!     Outcome::NotExecuted(_) => println!("it is safe to send the request again"),
//!     Outcome::Unknown if client.last_error() == LastError::NoLeader => println!("no majority runs"),
//!     other => println!("the request may have been executed: {other:?}"),
//! }
//! if let Some(Event::Message { body, .. }) = client.next_event(Duration::from_secs(1))? {
//!     println!("the service sends {body:?}");
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#[doc(inline)]
pub use hovercraft_config::ClientOptions;
#[doc(inline)]
pub use hovercraft_core::applier::OVER_QUOTA;
#[doc(inline)]
pub use hovercraft_runtime::client::{
    ActsFor, Client, Completion, ConnectError, Event, KeyRefusal, Kind, LastError, NotExecuted, Outcome,
    PipelinedClient, SubmitError, Ticket,
};
#[cfg(feature = "tokio")]
#[doc(inline)]
pub use hovercraft_tokio::{AsyncClient, Subscription};
#[doc(inline)]
pub use r2p2::client::ClientCounters;
