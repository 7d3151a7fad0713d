//! The texts that identify each [`CallErrorKind`] on the wire.
//!
//! A response's status says whether the request was executed: REFUSED means no, and SERVICE ERROR
//! yes. The start of its body gives the reason.
//!
//! Released clients match these texts, so they must not change. The rest of a message may, because
//! replicas cache only its code (`service/error_code.rs`).

/// Refusal prefix for a write with a read-only key.
pub const READ_ONLY_KEY: &str = "this client's key is read-only";

/// Refusal prefix for a write while over quota.
pub const OVER_QUOTA: &str = "the cluster's data exceeds its quota";

/// Refusal of an idempotency key that is tied to another request or session.
pub const KEY_REUSED: &str = "this idempotency key belongs to another request or session";

/// Refusal of a new idempotency key, when making space for it would forget another too early.
pub const KEYS_FULL: &str = "there is no space for another idempotency key; retry later, or raise \
                             `limits.idempotency_bytes_max` with `cluster set`";

/// Refusal of a request that an operator skipped.
pub const SKIPPED: &str = "the request was skipped by decision of the operator";

/// Refusal of a write that the cluster has dropped.
pub const WRITE_FAILED: &str = "the method panicked or did not finish, and has changed nothing; \
                                the nodes' logs have the details";

/// The same, if a silent member may have executed it.
pub const WRITE_PRESUMED_FAILED: &str = "the method panicked on all nodes that could be reached, \
                                         and has changed nothing there; their logs have the details";

/// Stands in for a refusal evicted from the reply cache.
pub const REASON_EVICTED: &str = "the nodes no longer know the reason";

/// Prefix for a reply that is too large, too deeply nested or not encodable.
pub(crate) const REPLY_TOO_LARGE: &str = "executed, but the reply ";

/// For a retry whose cached reply was dropped by a migration.
pub(crate) const LOST_IN_UPGRADE: &str =
    "executed before an upgrade that changed requests or replies; the reply is lost";

/// Prefix for a read that has panicked.
pub(crate) const QUERY_PANICKED: &str = "the service panicked in a query: ";

pub(crate) const MISCLASSIFIED: &str = "the leader classifies this request as a read, but the \
                                        answering node classifies it as a write; all versions of \
                                        a service must classify a request alike";

/// Whether the service executed a failed request.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Executed {
    /// The request had no effect, and never will. Retrying is safe.
    No,
    /// The request was executed. Retrying would execute it again.
    Yes,
    /// The request may have been executed, or may still be. Retry a write only if it is idempotent,
    /// or with the same idempotency key.
    Maybe,
}

/// The cause of a failed call.
///
/// Each variant notes whether the request was executed. To decide whether a retry is safe, prefer
/// `CallError::executed`, which also covers kinds added in future releases.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum CallErrorKind {
    /// The request was never sent, because the client couldn't open a session in time, or the
    /// replica can't currently serve local reads. Not executed.
    Unavailable,
    /// The cluster or network was too overloaded to admit the request, or there was no space for
    /// its idempotency key. Not executed.
    Overloaded,
    /// Too many requests are already waiting in this process. Not executed.
    QueueFull,
    /// No reply arrived in time, or a local read didn't reach its position. May have been executed
    /// if it was sent.
    Timeout,
    /// The call was cancelled, the client's socket failed, or the operation was inherited through
    /// `fork`. May have been executed if it was sent.
    Cancelled,
    /// The client's session expired; the next call opens a new one. May have been executed.
    SessionExpired,
    /// The cluster was replaced by a restored or recovered one, and the original may have executed
    /// the request. For a local read, the position is from another cluster.
    ClusterReplaced,
    /// The client's key has expired or been revoked. May have been executed if it was sent.
    Unauthenticated,
    /// The request is a write, but the client's key is read-only. Not executed.
    PermissionDenied,
    /// The tables are over quota, and the service doesn't exempt this write. Not executed.
    OverQuota,
    /// The encoded request exceeds `limits.request_max`. Not executed.
    RequestTooLarge,
    /// The request cannot be encoded, or would not arrive unchanged. Not executed.
    InvalidRequest,
    /// The idempotency key is empty, too long, or not printable ASCII. Not executed.
    InvalidIdempotencyKey,
    /// The idempotency key was already used for a different request. Not executed.
    IdempotencyKeyReused,
    /// The request made the service panic, and an operator skipped it. Not executed.
    Skipped,
    /// The write panicked, hung or killed the nodes, and was rolled back. Not executed, unless a
    /// member was unreachable at the time: then it may have been.
    WriteFailed,
    /// The cluster refused the request for another reason, such as running a different service, or
    /// a version that doesn't support it. Not executed.
    Refused,
    /// The service panicked in `query`, which has no side effects. Not executed.
    QueryPanicked,
    /// The request was treated as a read, but the service classifies it as a write. If the nodes
    /// disagree about that, a retransmission may have been executed.
    Misclassified,
    /// A `StateMachine` responded with `Reply::fail`. Executed.
    Service,
    /// The reply exceeds `limits.reply_max`, is nested too deeply, or cannot be encoded. Executed.
    ReplyTooLarge,
    /// The cluster no longer has the reply. Executed.
    ReplyLost,
    /// This client cannot decode the reply. Executed.
    InvalidReply,
    /// This client can't make calls, because its async runtime has shut down, or because it was
    /// inherited through `fork` and cannot reconnect. May have been executed if it was sent.
    ClientStopped,
}

impl CallErrorKind {
    pub(crate) fn from_refusal(reason: &str) -> Self {
        match reason {
            KEY_REUSED => Self::IdempotencyKeyReused,
            KEYS_FULL => Self::Overloaded,
            SKIPPED => Self::Skipped,
            WRITE_FAILED => Self::WriteFailed,
            _ if reason.starts_with(OVER_QUOTA) => Self::OverQuota,
            _ if reason.starts_with(READ_ONLY_KEY) => Self::PermissionDenied,
            _ => Self::Refused,
        }
    }
}

/// Classifies the body of a SERVICE ERROR, and strips any "executed" wording from its text.
///
/// Two read errors use this status too: REFUSED promises that no retransmission will be executed,
/// and sessions don't track reads.
pub(crate) fn classify_failure(text: &str) -> (CallErrorKind, Executed, &str) {
    match text {
        LOST_IN_UPGRADE => (
            CallErrorKind::ReplyLost,
            Executed::Yes,
            "a service upgrade dropped its reply",
        ),
        WRITE_PRESUMED_FAILED => (CallErrorKind::WriteFailed, Executed::Maybe, text),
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
