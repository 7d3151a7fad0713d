//! Clients of a group. [`Client`] runs one operation at a time, and [`PipelinedClient`] runs many.
//! With the feature `tokio`, the tasks of an asynchronous program share an `AsyncClient`.
//!
//! The parameter of a client is the service. `Client<Counter>` sends and returns the values of
//! [`Counter`](crate::Service), and `Client<Bytes>` sends and returns bytes.

#[cfg(feature = "tokio")]
#[doc(inline)]
pub use hovercraft_async::{AsyncClient, Subscription};
#[doc(inline)]
pub use hovercraft_runtime::client::{
    ActsFor, Client, ClientOptions, Completion, ConnectError, Event, KeyRefusal, Kind, NotExecuted, Obstacle, Outcome,
    PipelinedClient, StatusError, SubmitError, Ticket, status,
};
