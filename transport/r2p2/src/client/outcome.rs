use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;

use crate::wire::{Policy, ReplyStatus};
use crate::{Address, Instant};

/// Identifies a submitted operation until it completes.
///
/// Tickets increase, but skip the numbers used by internal requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ticket(pub u64);

/// Whether a request can change the state of the service.
///
/// The service classifies each request itself. Clients use the class only for routing and bundling,
/// so getting it wrong costs time but is never unsafe.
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

/// How a [waiting read](super::Client::submit_waiting) waits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Waiting {
    /// How long the node may hold the read. At most a quarter of the timeout is used.
    pub duration: Duration,
    /// The log index and body of the last reply to the same read. With it, news is any other reply.
    /// Without, the service says whether a reply is news.
    pub last_reply: Option<(u64, Bytes)>,
}

/// Destination of an outgoing packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// All nodes. The I/O layer uses multicast, a copy per node, or a gateway or router.
    Group,
    /// A known node, the target of an admin request, or the source of a received packet.
    Address(Address),
}

/// Result of an operation.
///
/// | Outcome | Executed? |
/// |---|---|
/// | `Ok`, `ServiceError` | Yes; exactly once with a session |
/// | `ReplyGone` | Yes, exactly once, but the reply is lost |
/// | `NotExecuted`, `TooLarge` | No |
/// | `Unknown`, `Expired`, `ClusterReplaced` | Maybe; resubmitting could execute it twice |
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The operation was executed. Contains the reply.
    Ok(Bytes),
    /// The operation was not executed and never will be.
    NotExecuted(NotExecuted),
    /// The operation timed out, was cancelled, or lost its key, and may have been executed.
    ///
    /// Without sessions it may still execute later. With a session, the servers ignore late copies
    /// once they have executed a request that was made after all operations that overlapped this
    /// one had ended.
    Unknown,
    /// The servers rejected the operation because its session is expired or unknown, but may have
    /// executed an earlier transmission. Later operations use a new session.
    Expired,
    /// The cluster was replaced, for example by a restore. The old cluster may have executed the
    /// operation, and the new one may or may not reflect it. Later operations use a new session.
    ClusterReplaced,
    /// The servers rejected the request as too large.
    TooLarge {
        /// The server's limit in bytes, or the client's `request_max` if it didn't report one.
        limit: usize,
    },
    /// The operation was executed, but the servers no longer have the reply.
    ReplyGone,
    /// The service returned this error message, which is the same on all replicas.
    ServiceError(Bytes),
}

impl Outcome {
    /// Whether a sent operation has ended without the servers' decision.
    pub(super) const fn is_unanswered(&self) -> bool {
        matches!(
            self,
            Self::Unknown
                | Self::Expired
                | Self::ClusterReplaced
                | Self::NotExecuted(NotExecuted::Dropped)
        )
    }

    /// Returns `None` for NOT LEADER, which leaves the operation pending.
    #[inline]
    pub(super) fn from_reply(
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
                limit: parse_size_limit(&body).unwrap_or(request_max),
            },
            Some(ReplyStatus::NotLeader) => return None,
        })
    }
}

fn parse_size_limit(body: &[u8]) -> Option<usize> {
    let limit = u64::from_be_bytes(body.try_into().ok()?);
    Some(usize::try_from(limit).unwrap_or(usize::MAX))
}

/// Why an operation was definitely not executed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NotExecuted {
    /// A server or gateway rejected the only transmission with a DROP. Clients with a session retry
    /// instead.
    Dropped,
    /// The operation timed out or was cancelled before it was sent.
    NeverSent,
    /// The operation was held and then shed, because the servers or the network are
    /// [overloaded](super::Client#overload). Or it's a read that waited for half of its timeout on
    /// a server, which then withdrew it.
    Overloaded,
    /// The ordered write was not sent, because the client has given up on an earlier one.
    EarlierWriteFailed,
    /// The operation was not sent because the servers rejected the client's key.
    Key(KeyRefusal),
    /// The servers rejected the operation for the given reason, such as an unknown request type.
    /// Retrying won't help until the cause is fixed.
    Refused(String),
}

/// Why the servers reject a client's key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Error)]
#[non_exhaustive]
pub enum KeyRefusal {
    /// The key has expired.
    #[error("the key of this client has expired; ask an operator for a new one")]
    Expired,
    /// An operator revoked the key.
    #[error("the key of this client is revoked; ask an operator for a new one")]
    Revoked,
}

/// A finished operation. Every ticket gets exactly one completion.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Completion {
    /// Ticket that `submit` returned.
    pub ticket: Ticket,
    /// Result of the operation.
    pub outcome: Outcome,
    /// Log index at which the operation executed, if reported. With [`Outcome::ReplyGone`] it may
    /// be a later index.
    pub entry_index: Option<u64>,
    /// Node that answered, or `None` without a reply.
    pub from: Option<Address>,
    /// Number of transmissions. Simultaneous copies count as one.
    pub attempts: u32,
    /// When the operation was submitted.
    pub submitted: Instant,
    /// Whether a node has treated it as a [waiting read](super::Client::submit_waiting). If not,
    /// the reply may have come at once without news, so pause before the next one.
    pub has_waited: bool,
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
    /// An operation completed.
    Done(Completion),
    /// Nothing is left to do until this time, when `handle_timeout` must be called. It is
    /// [`Instant::FAR_FUTURE`] if no timer is set. The string labels the timer.
    Timeout(Instant, &'static str),
}

/// Why a submission was rejected. The operation was neither stored nor sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum SubmitError {
    /// Too many operations are waiting.
    #[error(
        "the limit of {limit} waiting operations is reached; take completions before submitting \
         more"
    )]
    Full {
        /// `held_max` for operations, or `admin_max` for admin requests.
        limit: usize,
    },
    /// Ordered writes are waiting for too long.
    #[error("the servers are overloaded; take completions before submitting more writes")]
    Overloaded,
    /// The body exceeds `request_max`.
    #[error("the request is {len} bytes long, the limit is {limit}")]
    TooLarge {
        /// Body size in bytes.
        len: usize,
        /// Size limit in bytes.
        limit: usize,
    },
}
