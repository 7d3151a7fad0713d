//! Clients of a group. [`Client`] runs one operation at a time, and [`PipelinedClient`] runs many.
//! The crate `hovercraft` has a client for asynchronous programs.
//!
//! The clients wrap two cores that perform no I/O. [`r2p2::client`] handles sessions,
//! retransmission and the matching of replies. [`Endpoint`](hovercraft_core::client::Endpoint) keeps
//! track of the members, so that all nodes can be replaced while operations are in flight. The clients
//! have no threads of their own. Blocking clients receive replies and send retransmissions only while
//! the caller waits in one of their methods.
//!
//! ```no_run
//! use hovercraft_config::ClusterConfig;
//! use hovercraft_runtime::client::{Client, Outcome};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // `Client<Counter>` would exchange the values of a service `Counter`.
//! let mut client = Client::<bytes::Bytes>::connect(&ClusterConfig::default().client_options())?;
//! match client.write(b"increment") {
//!     Outcome::Ok(reply) => println!("{reply:?}"),
//!     // The request may have been executed. Read the state to find out.
//!     Outcome::Unknown => println!("no answer in time"),
//!     other => println!("{other:?}"),
//! }
//! # Ok(()) }
//! ```

mod blocking;
mod connection;
mod key;
mod network_changes;
mod pipelined;

use hovercraft_config::keys::KeyError;
use hovercraft_core::service::Interface;
use hovercraft_multicast::fan_out::SenderError;
use r2p2_udp::SetupError;

pub use blocking::Client;
pub use connection::Connection;
pub use hovercraft_admin::operator::{Accepted, BackupError, Copied, OperatorError, TransferError};
pub use hovercraft_core::client::LastError;
pub use pipelined::PipelinedClient;
pub use r2p2::client::{
    ActsFor, ClientCounters, Completion, Event, KeyRefusal, Kind, NotExecuted, Outcome, SubmitError, Ticket,
};

/// Decodes the reply of a completion.
fn complete<S: Interface>(completion: Completion) -> Completion<S::Reply> {
    let Completion { ticket, outcome, entry_index, from, attempts, submitted } = completion;
    Completion { ticket, outcome: decode_reply::<S>(outcome), entry_index, from, attempts, submitted }
}

/// Decodes the reply in `outcome`. If decoding fails, the result is a `ServiceError` whose message
/// says that the operation was executed nevertheless.
pub fn decode_reply<S: Interface>(outcome: Outcome) -> Outcome<S::Reply> {
    outcome.and_then(|reply| match S::decode_reply(reply) {
        Ok(reply) => Outcome::Ok(reply),
        Err(error) => {
            let message = format!(
                "executed, but this program cannot read the reply: {error}; check that client and nodes have the same \
                 service in the same version"
            );
            Outcome::ServiceError(message.into())
        }
    })
}

/// Decodes a message of the service. One that this program cannot read becomes
/// [`Event::Unreadable`].
pub fn decode_event<S: Interface>(event: Event) -> Event<S::Event> {
    event.decoded(|body| S::decode_event(body).map_err(|error| error.to_string()))
}

/// Reason why a client cannot be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The encoding does not support a type of the service. The text names the type and the reason.
    #[error("{0}")]
    Types(String),
    /// The key file cannot be used.
    #[error(transparent)]
    #[doc(hidden)]
    Key(#[from] KeyError),
    /// No socket can send to the group.
    #[error(transparent)]
    #[doc(hidden)]
    Sender(#[from] SenderError),
    /// The socket cannot be configured.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The tokio runtime cannot wait for the socket.
    #[error("the tokio runtime cannot wait for the client's socket: {0}")]
    Runtime(#[source] std::io::Error),
}
