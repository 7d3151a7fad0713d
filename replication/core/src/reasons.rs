//! Why a request gets no reply: [`CallErrorKind`], and the texts by which a client recognizes a
//! kind.
//!
//! The status of a response says whether the request was executed: REFUSED means no, and SERVICE
//! ERROR means yes (docs/internals/protocol/sessions.md). The start of the body tells the reasons
//! with one status apart. No other module interprets these texts.
//!
//! Replicas cache and hash these texts like replies, so changing one makes different builds
//! diverge.

/// Start of the reason for refusing a write, because the client's key permits only reads.
pub const ONLY_READS: &str = "the key of this client permits only reads";

/// Start of the reason for refusing a write, because the tables exceed the cluster's quota.
pub const OVER_QUOTA: &str = "the cluster's data exceeds its quota";

/// Reason for refusing a write whose idempotency key was used with another request, or is tied to
/// another session.
pub const KEY_REUSED: &str = "this idempotency key belongs to another request or session";

/// Reason for refusing a request that an operator has skipped.
pub const SKIPPED: &str = "the request was skipped by decision of the operator";

/// Replaces the reason for a refusal once it has left the reply cache.
pub const REASON_EVICTED: &str = "the nodes no longer know the reason";

/// Start of the error for a reply that is too large or nested too deeply.
pub(crate) const REPLY_TOO_LARGE: &str = "executed, but the reply ";

/// Error for a retry whose original reply was dropped by a migration.
pub(crate) const LOST_IN_UPGRADE: &str =
    "executed before an upgrade that has changed requests or replies; the reply is lost";

/// Start of the error for a read whose query has panicked. The panic's message follows.
pub(crate) const QUERY_PANICKED: &str = "the service panicked in a query: ";

/// Error for a request that the leader has ordered as a read, and that the replier takes for a
/// write.
pub(crate) const MISCLASSIFIED: &str = "the leader classifies this request as a read, but the \
                                        answering node classifies it as a write; all versions of \
                                        a service must classify a request alike";

/// Whether the service has executed a request that ended with an error.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Executed {
    /// The request had no effect, and never will. It is safe to send it again.
    No,
    /// The request was executed. Sending it again would execute it a second time.
    Yes,
    /// The request may have been executed, or may still be. Send a write again only if it is
    /// idempotent, or with the same idempotency key.
    Maybe,
}

/// The reason why a call has failed.
///
/// To decide whether a retry is safe, use `CallError::executed`, which also covers kinds that later
/// releases add. Each variant states the values that it can have there.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum CallErrorKind {
    /// The request was never sent, because the client could not open a session in time, or the
    /// replica cannot answer local reads at present. Not executed.
    Unavailable,
    /// The cluster or the network is overloaded, so the request was not admitted. Not executed.
    Overloaded,
    /// Too many requests are already waiting in this process. Not executed.
    QueueFull,
    /// No reply arrived in time, or a local read has not reached its position. A request that was
    /// sent may have been executed.
    Timeout,
    /// The call was cancelled, or the client's socket or runtime has stopped working. A request
    /// that was sent may have been executed.
    Cancelled,
    /// The client's session has expired. An earlier transmission may have been executed. The next
    /// call opens a new session.
    SessionExpired,
    /// A restored or recovered cluster has replaced the one to which the request was sent. That one
    /// may have executed it. For a local read, its position belongs to another cluster.
    ClusterReplaced,
    /// The client's key has expired or is revoked. A request that was sent may have been executed.
    Unauthenticated,
    /// The request is a write, and the client's key permits only reads. Not executed.
    PermissionDenied,
    /// The tables exceed the cluster's quota, and the service does not allow this write above it.
    /// Not executed.
    OverQuota,
    /// The encoded request exceeds `limits.request_max`. Not executed.
    RequestTooLarge,
    /// The idempotency key is empty, too long, or not printable ASCII. Not executed.
    InvalidIdempotencyKey,
    /// The idempotency key was already used for a different request. Not executed.
    IdempotencyKeyReused,
    /// The request made the service panic, and an operator has skipped it. Not executed.
    Skipped,
    /// The cluster has refused the request for another reason. For example, it runs a different
    /// service, or a version that does not know the request. Not executed.
    Refused,
    /// The service panicked in `query`, which changes nothing. Not executed.
    QueryPanicked,
    /// The request was treated as a read, but the service that received it classifies it as a
    /// write. In a cluster whose nodes disagree on that, a retransmission may have been executed.
    Misclassified,
    /// A `StateMachine` has answered with `Reply::fail`. Executed.
    Service,
    /// The reply exceeds `limits.reply_max`, or is nested too deeply. Executed.
    ReplyTooLarge,
    /// The cluster no longer has the reply. Executed.
    ReplyLost,
    /// This client cannot decode the reply. Executed.
    InvalidReply,
}

impl CallErrorKind {
    /// Classifies the body of a response with the status REFUSED.
    pub(crate) fn of_refusal(reason: &str) -> Self {
        match reason {
            KEY_REUSED => Self::IdempotencyKeyReused,
            SKIPPED => Self::Skipped,
            _ if reason.starts_with(OVER_QUOTA) => Self::OverQuota,
            _ if reason.starts_with(ONLY_READS) => Self::PermissionDenied,
            _ => Self::Refused,
        }
    }
}

/// Classifies the body of a response with the status SERVICE ERROR. Also returns whether the
/// request was executed, and the reason without the words that say so.
///
/// Two errors of reads have this status although nothing was executed. Reads leave nothing in their
/// session, so the status REFUSED could not rule out that a retransmission is executed.
pub(crate) fn classify_failure(text: &str) -> (CallErrorKind, Executed, &str) {
    match text {
        LOST_IN_UPGRADE => (
            CallErrorKind::ReplyLost,
            Executed::Yes,
            "an upgrade of the service has dropped its reply",
        ),
        MISCLASSIFIED => (CallErrorKind::Misclassified, Executed::Maybe, text),
        _ if text.starts_with(QUERY_PANICKED) => (CallErrorKind::QueryPanicked, Executed::No, text),
        _ if text.starts_with(REPLY_TOO_LARGE) => (
            CallErrorKind::ReplyTooLarge,
            Executed::Yes,
            text.trim_start_matches("executed, but "),
        ),
        _ => (CallErrorKind::Service, Executed::Yes, text),
    }
}
