//! Blocking clients for a group.
//!
//! [`Client`] runs one operation at a time and [`PipelinedClient`] runs many. For async
//! applications, see the `hovercraft` crate.
//!
//! There is no background thread, so replies are received and requests retransmitted only while you
//! are inside one of the client's methods.
//!
//! In a forked child, a client reconnects on first use. Its session and any operations in flight
//! stay with the parent (docs/guide/clients.md#forks-and-runtimes).
//!
//! ```no_run
//! use hovercraft_config::ClusterConfig;
//! use hovercraft_runtime::client::Client;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // `Client<Counter>` would exchange the values of a service `Counter`.
//! let mut client = Client::<bytes::Bytes>::connect(&ClusterConfig::default().client_options())?;
//! println!("{:?}", client.call(b"increment")?);
//! # Ok(()) }
//! ```

mod blocking;
mod connection;
mod error;
mod key;
mod lasting_waker;
mod network_changes;
mod pipelined;
mod waiter;

use bytes::Bytes;
use hovercraft_core::service::{Interface, Service, check_key, encode_request, with_key};

pub use blocking::Client;
pub use connection::Connection;
pub use error::{ConnectError, ConnectErrorKind};
pub use hovercraft_admin::operator::{Accepted, BackupError, Copied, OperatorError, TransferError};
pub use hovercraft_core::client::{CallError, CallErrorKind, Executed, LastError};
#[doc(hidden)]
pub use hovercraft_platform::fork::Origin;
pub use pipelined::{Completion, PipelinedClient};
pub use r2p2::client::{ActsFor, Class, ClientCounters, KeyRefusal, Notification, Ticket};
#[doc(hidden)]
pub use waiter::{Waited, Waiter};

/// Encodes a request of `S` with an idempotency key. Fails if the key is invalid.
pub fn encode_idempotent<S: Service>(key: &str, request: &S::Request) -> Result<Bytes, CallError> {
    check_key(key)?;
    Ok(with_key(&encode_request(request)?, key))
}

/// Decodes the reply to an executed request. Fails if it isn't a valid reply of `S`.
pub fn decode_reply<S: Interface>(reply: Bytes) -> Result<S::Reply, CallError> {
    S::decode_reply(reply).map_err(|error| {
        let reason = format!(
            "this client cannot decode the reply: {error}; check that the client and the nodes \
             have the same version of the service"
        );
        CallError::new(CallErrorKind::InvalidReply, Executed::Yes, reason)
    })
}

/// Decodes a service event, or turns it into [`Notification::Unreadable`].
pub fn decode_event<S: Interface>(event: Notification) -> Notification<S::Event> {
    event.decoded(|body| S::decode_event(body).map_err(|error| error.to_string()))
}
