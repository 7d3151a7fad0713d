//! Input and output types of the client endpoint.

use bytes::Bytes;
use thiserror::Error;

use crate::wire::{Policy, ReplyStatus};
use crate::{Address, Instant};

/// Identifies one submitted operation until its completion. Tickets increase but may skip numbers,
/// because the client also uses them for its internal requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ticket(pub u64);

/// Whether a request can change the state of the service.
///
/// The service decides this from the request alone. A client uses the class only to route and
/// bundle the request, so a wrong class in a client costs time but is never unsafe.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Class {
    /// The request changes nothing. One node executes it, with `query`.
    Read,
    /// The request may change the state. Every node executes it, with `apply`.
    Write,
}

impl Class {
    pub(super) const fn policy(self) -> Policy {
        match self {
            Self::Read => Policy::ReplicatedNoSideEffects,
            Self::Write => Policy::Replicated,
        }
    }
}

/// Destination of an outgoing packet. For a packet to all nodes, the code that does the I/O
/// supplies the actual addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// All nodes: through IP multicast, one copy for each node, or a gateway or router in front of
    /// them.
    Group,
    /// A single node: one of `ClientConfig::nodes` or
    /// [`Client::set_nodes`](super::Client::set_nodes), the node of an admin request, or the source
    /// of a received packet.
    Address(Address),
}

/// Result of an operation.
///
/// | outcome | executed? |
/// |---|---|
/// | `Ok`, `ServiceError` | yes, with a session exactly once |
/// | `ReplyGone` | yes, exactly once, but the reply is lost |
/// | `NotExecuted`, `TooLarge` | no |
/// | `Unknown`, `Expired`, `ClusterReplaced` | unknown; a new submission may execute it again |
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The operation was executed. Contains the reply.
    Ok(Bytes),
    /// The operation was not executed and never will be.
    NotExecuted(NotExecuted),
    /// The operation was given up: by timeout, by `cancel`, or because the client's key was refused
    /// or replaced. The servers may have executed it. Without sessions they may still execute it
    /// later. With a session, the client's next request in that session makes them ignore late
    /// copies.
    Unknown,
    /// The session has expired or is unknown to the servers, so they rejected the operation. They
    /// may still have executed an earlier transmission of it before the session expired. Later
    /// operations use a new session.
    Expired,
    /// The cluster to which the operation was sent has been replaced, for example by a restore from
    /// a backup. The former cluster may have executed the operation, and the new one may or may not
    /// contain its effect. Later operations use a new session.
    ClusterReplaced,
    /// The servers refused the request because it is too long.
    TooLarge {
        /// Length limit of a request body in bytes, as stated by the server, or else this client's
        /// own `request_max`.
        limit: usize,
    },
    /// The operation was executed, but the servers no longer have the reply.
    ReplyGone,
    /// The service returned an error, which is the same on all replicas. Contains the error
    /// message.
    ServiceError(Bytes),
}

impl Outcome {
    /// Converts a reply's `status` and `body` into the outcome of the operation. Returns `None` for
    /// the status NOT LEADER, because the operation is then still pending.
    #[inline]
    pub(super) fn of_reply(
        status: Option<ReplyStatus>,
        body: Bytes,
        request_max: usize,
    ) -> Option<Self> {
        Some(match status {
            None => Self::Ok(body),
            Some(ReplyStatus::ServiceError) => Self::ServiceError(body),
            Some(ReplyStatus::Refused) => {
                Self::NotExecuted(NotExecuted::Refused(String::from_utf8_lossy(&body).into()))
            }
            Some(ReplyStatus::Expired) => Self::Expired,
            Some(ReplyStatus::ReplyGone) => Self::ReplyGone,
            Some(ReplyStatus::TooLarge) => Self::TooLarge {
                limit: stated_limit(&body).unwrap_or(request_max),
            },
            Some(ReplyStatus::NotLeader) => return None,
        })
    }
}

/// Parses the limit in the body of a TOO LARGE reply: eight bytes in network order.
fn stated_limit(body: &[u8]) -> Option<usize> {
    let limit = u64::from_be_bytes(body.try_into().ok()?);
    Some(usize::try_from(limit).unwrap_or(usize::MAX))
}

/// Reason why an operation was certainly not executed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NotExecuted {
    /// The request was sent only once, and a server or gateway refused it with a DROP packet. This
    /// happens only without a session, because a client with a session retries after a DROP.
    Dropped,
    /// The operation was given up or cancelled before it was sent.
    NeverSent,
    /// The operation was not sent, because the servers or the network are overloaded. It has waited
    /// in the client for half of its timeout.
    Overloaded,
    /// The operation was not sent, because the servers refuse the client's key.
    Key(KeyRefusal),
    /// The servers have refused the operation, for example because their service does not know the
    /// request. Contains their reason. The same request is refused again until its cause is gone.
    Refused(String),
}

/// Reason why the servers refuse the key of a client. The message says what to do.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Error)]
#[non_exhaustive]
pub enum KeyRefusal {
    /// The key with which this client authenticates itself has expired.
    #[error("the key of this client has expired; ask an operator for a new one")]
    Expired,
    /// An operator has revoked the key with which this client authenticates itself.
    #[error("the key of this client is revoked; ask an operator for a new one")]
    Revoked,
}

/// End of an operation. Every ticket gets exactly one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Completion {
    /// Ticket that `submit` returned.
    pub ticket: Ticket,
    /// Result of the operation.
    pub outcome: Outcome,
    /// Index of the log entry in which the operation was executed, if the server stated it. With
    /// [`Outcome::ReplyGone`] it may be that of a later entry.
    pub entry_index: Option<u64>,
    /// Node that answered, or `None` without a reply.
    pub from: Option<Address>,
    /// How often the request was sent. Copies sent to several targets at the same time count once.
    pub attempts: u32,
    /// Time at which the application submitted the operation.
    pub submitted: Instant,
}

/// Action for the caller, returned by [`Client::poll_output`](super::Client::poll_output).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClientOutput {
    /// Send a UDP payload.
    Transmit {
        /// Destination of the packet.
        target: Target,
        /// The complete UDP payload.
        packet: Bytes,
    },
    /// An operation ended.
    Done(Completion),
    /// Nothing else to do now. Call `handle_timeout` at this time; the text is the reason. The time
    /// is [`Instant::FAR_FUTURE`] if there is nothing to wait for.
    Timeout(Instant, &'static str),
}

/// Reason why `submit` refused an operation. The client has neither stored nor sent it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum SubmitError {
    /// Too many operations are waiting.
    #[error(
        "the limit of {limit} waiting operations is reached; take completions before submitting \
         more"
    )]
    Full {
        /// The limit that applies: `held_max` for operations that wait in the client, or
        /// `admin_max` for administrative requests in flight.
        limit: usize,
    },
    /// The body is longer than `request_max`.
    #[error("the request is {len} bytes long, the limit is {limit}")]
    TooLarge {
        /// Length of the body in bytes.
        len: usize,
        /// Length limit in bytes.
        limit: usize,
    },
}
