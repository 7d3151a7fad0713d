use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use r2p2::client::{NotExecuted, Outcome, SubmitError};

use super::last_error::LastError;
use crate::applier::LocalReadError;
use crate::reasons::{CallErrorKind, Executed, classify_failure};
use crate::service::{EncodeError, InvalidKey};

/// Why a call failed, and whether the service executed its request.
///
/// The client has already retransmitted the request and followed leader changes, so an error is
/// final. Use [`is_transient`](Self::is_transient) to decide whether a retry can help,
/// [`executed`](Self::executed) to decide whether it is safe, and [`kind`](Self::kind) for the
/// cause. The `Display` text includes the client's diagnosis.
///
/// An error that your service returns in its `Reply` type is a successful call, not a `CallError`.
///
/// ```
/// # use hovercraft_core as hovercraft;
/// use hovercraft::client::{CallError, CallErrorKind, Executed};
///
/// fn http_status(error: &CallError) -> u16 {
///     match (error.kind(), error.executed()) {
///         (CallErrorKind::OverQuota, _) => 507,
///         _ if !error.is_transient() => 500,
///         (_, Executed::No) => 503,
///         (_, Executed::Maybe | Executed::Yes) => 504,
///     }
/// }
///
/// let reason = "no reply arrived within 2s";
/// let error = CallError::new(CallErrorKind::Timeout, Executed::Maybe, reason);
/// assert_eq!(http_status(&error), 504);
/// assert_eq!(
///     error.to_string(),
///     "the request may or may not have been executed: no reply arrived within 2s",
/// );
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct CallError(Box<Details>);

#[derive(Clone, PartialEq, Eq)]
struct Details {
    kind: CallErrorKind,
    executed: Executed,
    reason: Cow<'static, str>,
    diagnosis: Option<LastError>,
}

impl CallError {
    /// Creates an error, for example to test your error handling. `reason` should describe the
    /// cause without saying whether the request was executed.
    pub fn new(
        kind: CallErrorKind,
        executed: Executed,
        reason: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self(Box::new(Details {
            kind,
            executed,
            reason: reason.into(),
            diagnosis: None,
        }))
    }

    /// Returns the category of this error.
    pub fn kind(&self) -> CallErrorKind {
        self.0.kind
    }

    /// Returns whether the service executed the request.
    ///
    /// This applies to this call only: when retrying with an idempotency key, an earlier attempt
    /// may have been executed even if this returns [`Executed::No`]. Reads are always safe to
    /// retry.
    pub fn executed(&self) -> Executed {
        self.0.executed
    }

    /// Returns whether the cause is temporary, like a timeout or overload, so that a retry may
    /// succeed. Other errors persist until the request, key or cluster is changed.
    ///
    /// See [`executed`](Self::executed) for whether a retry is *safe*.
    pub fn is_transient(&self) -> bool {
        use CallErrorKind::{
            Cancelled, ClusterReplaced, Overloaded, QueueFull, SessionExpired, Timeout, Unavailable,
        };

        matches!(
            self.kind(),
            Unavailable
                | Overloaded
                | QueueFull
                | Timeout
                | Cancelled
                | SessionExpired
                | ClusterReplaced
        )
    }

    /// Describes the cause, without saying whether the request was executed. If a `StateMachine`
    /// called `Reply::fail` or `Reply::refuse`, this is the text it passed.
    pub fn reason(&self) -> &str {
        &self.0.reason
    }

    /// Returns the client's diagnosis of why no reply arrived, if the call timed out as
    /// [`Unavailable`](CallErrorKind::Unavailable) or [`Timeout`](CallErrorKind::Timeout).
    pub fn diagnosis(&self) -> Option<LastError> {
        self.0.diagnosis
    }

    /// Converts an operation's outcome to its reply, or to an error.
    ///
    /// `timeout` and `diagnosis` explain why no reply arrived.
    #[cold]
    pub(super) fn check_outcome(
        outcome: Outcome,
        timeout: Duration,
        diagnosis: LastError,
    ) -> Result<Bytes, Self> {
        use CallErrorKind as Kind;

        Err(match outcome {
            Outcome::Ok(reply) => return Ok(reply),
            Outcome::NotExecuted(NotExecuted::Refused(reason)) => Self::from_refusal(reason),
            Outcome::NotExecuted(NotExecuted::Key(refusal)) => {
                Self::new(Kind::Unauthenticated, Executed::No, refusal.to_string())
            }
            Outcome::NotExecuted(NotExecuted::Dropped | NotExecuted::Overloaded) => Self::new(
                Kind::Overloaded,
                Executed::No,
                "the cluster did not admit the request in time; retry later",
            ),
            Outcome::NotExecuted(NotExecuted::NeverSent) => {
                let reason = format!("the client could not send the request within {timeout:?}");
                Self::new(Kind::Unavailable, Executed::No, reason).with_diagnosis(diagnosis)
            }
            Outcome::NotExecuted(NotExecuted::EarlierWriteFailed) => Self::new(
                Kind::Cancelled,
                Executed::No,
                "an earlier write has failed, and this one must not run in its place",
            ),
            Outcome::TooLarge { limit } => Self::request_too_large(limit),
            Outcome::Unknown => {
                let reason = format!("no reply arrived within {timeout:?}");
                Self::new(Kind::Timeout, Executed::Maybe, reason).with_diagnosis(diagnosis)
            }
            Outcome::Expired => Self::new(
                Kind::SessionExpired,
                Executed::Maybe,
                "the session of this client has expired",
            ),
            Outcome::ClusterReplaced => Self::new(
                Kind::ClusterReplaced,
                Executed::Maybe,
                "a restored or recovered cluster has replaced the one that received the request",
            ),
            Outcome::ReplyGone => Self::new(
                Kind::ReplyLost,
                Executed::Yes,
                "the cluster has already evicted the reply from its cache",
            ),
            Outcome::ServiceError(text) => Self::from_failure(&text),
        })
    }

    #[doc(hidden)]
    pub fn from_refusal(reason: String) -> Self {
        Self::new(CallErrorKind::from_refusal(&reason), Executed::No, reason)
    }

    #[doc(hidden)]
    pub fn from_failure(text: &[u8]) -> Self {
        let text = String::from_utf8_lossy(text);
        let (kind, executed, reason) = classify_failure(&text);
        Self::new(kind, executed, reason.to_owned())
    }

    /// Attaches a diagnosis.
    ///
    /// If the nodes reject the key, that is the root cause, and replaces the error.
    fn with_diagnosis(mut self, diagnosis: LastError) -> Self {
        if let LastError::Key(refusal) = diagnosis {
            return Self::new(
                CallErrorKind::Unauthenticated,
                self.executed(),
                refusal.to_string(),
            );
        }
        self.0.diagnosis = Some(diagnosis);
        self
    }

    fn request_too_large(limit: usize) -> Self {
        let reason = format!(
            "the request exceeds the limit of {limit} bytes; split it, or raise \
             `limits.request_max`"
        );
        Self::new(CallErrorKind::RequestTooLarge, Executed::No, reason)
    }
}

#[doc(hidden)]
impl From<SubmitError> for CallError {
    #[cold]
    fn from(error: SubmitError) -> Self {
        match error {
            SubmitError::Full { .. } | SubmitError::Overloaded => {
                Self::new(CallErrorKind::QueueFull, Executed::No, error.to_string())
            }
            SubmitError::TooLarge { limit, .. } => Self::request_too_large(limit),
        }
    }
}

#[doc(hidden)]
impl From<EncodeError> for CallError {
    #[cold]
    fn from(error: EncodeError) -> Self {
        let reason = format!("it cannot be encoded: {error}");
        Self::new(CallErrorKind::InvalidRequest, Executed::No, reason)
    }
}

#[doc(hidden)]
impl From<InvalidKey> for CallError {
    fn from(error: InvalidKey) -> Self {
        Self::new(
            CallErrorKind::InvalidIdempotencyKey,
            Executed::No,
            error.to_string(),
        )
    }
}

#[doc(hidden)]
impl From<LocalReadError> for CallError {
    #[cold]
    fn from(error: LocalReadError) -> Self {
        let kind = match &error {
            LocalReadError::Unavailable(_) => CallErrorKind::Unavailable,
            LocalReadError::ForeignPosition(_) => CallErrorKind::ClusterReplaced,
            LocalReadError::PositionNotReached(_) | LocalReadError::Timeout => {
                CallErrorKind::Timeout
            }
            LocalReadError::QueueFull => CallErrorKind::QueueFull,
            LocalReadError::TooLarge { .. } => CallErrorKind::RequestTooLarge,
            LocalReadError::NotARead => CallErrorKind::Misclassified,
            LocalReadError::Incompatible(_) | LocalReadError::Refused(_) => CallErrorKind::Refused,
            LocalReadError::MetricsPanicked(_) | LocalReadError::InvalidMetric(_) => {
                CallErrorKind::Service
            }
            LocalReadError::Failed(text) => {
                let (kind, executed, reason) = classify_failure(text);
                // Local reads are never retransmitted, so the outcome is certain.
                let executed = if executed == Executed::Yes {
                    Executed::Yes
                } else {
                    Executed::No
                };
                return Self::new(kind, executed, reason.to_owned());
            }
        };
        Self::new(kind, Executed::No, error.to_string())
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.executed() {
            Executed::No => "the request was not executed: ",
            Executed::Maybe => "the request may or may not have been executed: ",
            Executed::Yes if self.kind() == CallErrorKind::Service => {
                "the request was executed, but the service reported an error: "
            }
            Executed::Yes => "the request was executed, but ",
        })?;
        f.write_str(self.reason())?;

        match self.diagnosis() {
            Some(diagnosis) => write!(f, " ({diagnosis})"),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for CallError {
    /// Includes the full message, since this is what `unwrap` and a failing `main` print.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallError")
            .field("kind", &self.kind())
            .field("executed", &self.executed())
            .field("message", &self.to_string())
            .finish()
    }
}

impl std::error::Error for CallError {}

#[cfg(test)]
mod tests {
    use r2p2::client::KeyRefusal;

    use super::*;
    use crate::reasons::{LOST_IN_UPGRADE, MISCLASSIFIED, REASON_EVICTED, SKIPPED};

    fn error(outcome: Outcome, diagnosis: LastError) -> CallError {
        CallError::check_outcome(outcome, Duration::from_secs(2), diagnosis).unwrap_err()
    }

    /// The remaining kinds are covered by tests against real clusters.
    #[test]
    fn rare_outcomes_say_whether_the_request_was_executed() {
        use CallErrorKind as Kind;

        for (outcome, kind, executed) in [
            (
                Outcome::NotExecuted(NotExecuted::Dropped),
                Kind::Overloaded,
                Executed::No,
            ),
            (
                Outcome::NotExecuted(NotExecuted::Overloaded),
                Kind::Overloaded,
                Executed::No,
            ),
            (
                Outcome::NotExecuted(NotExecuted::Key(KeyRefusal::Expired)),
                Kind::Unauthenticated,
                Executed::No,
            ),
            (
                Outcome::NotExecuted(NotExecuted::Refused(REASON_EVICTED.into())),
                Kind::Refused,
                Executed::No,
            ),
            (Outcome::Expired, Kind::SessionExpired, Executed::Maybe),
            (
                Outcome::ClusterReplaced,
                Kind::ClusterReplaced,
                Executed::Maybe,
            ),
            (
                Outcome::ServiceError(MISCLASSIFIED.into()),
                Kind::Misclassified,
                Executed::Maybe,
            ),
            (
                Outcome::ServiceError(LOST_IN_UPGRADE.into()),
                Kind::ReplyLost,
                Executed::Yes,
            ),
            (Outcome::ReplyGone, Kind::ReplyLost, Executed::Yes),
        ] {
            let error = error(outcome, LastError::NoReply);
            assert_eq!(
                (error.kind(), error.executed(), error.diagnosis()),
                (kind, executed, None),
                "{error}"
            );
        }
    }

    #[test]
    fn a_skipped_request_is_not_worth_a_retry_although_it_was_not_executed() {
        let skipped = error(
            Outcome::NotExecuted(NotExecuted::Refused(SKIPPED.into())),
            LastError::NoReply,
        );
        assert_eq!(
            (skipped.executed(), skipped.is_transient()),
            (Executed::No, false)
        );
        assert!(
            error(
                Outcome::NotExecuted(NotExecuted::Overloaded),
                LastError::NoReply
            )
            .is_transient()
        );
        assert!(error(Outcome::Unknown, LastError::NoLeader).is_transient());
        assert!(!error(Outcome::Unknown, LastError::Key(KeyRefusal::Revoked)).is_transient());
    }

    #[test]
    fn a_timeout_includes_what_the_client_has_observed() {
        let message = error(Outcome::Unknown, LastError::NoLeader).to_string();
        let expected = "the request may or may not have been executed: no reply arrived within 2s \
                        (the cluster has no";
        assert!(message.starts_with(expected), "{message}");
    }

    #[test]
    fn a_request_that_was_sent_before_its_key_was_revoked_may_have_been_executed() {
        let error = error(Outcome::Unknown, LastError::Key(KeyRefusal::Revoked));
        assert_eq!(
            (error.kind(), error.executed()),
            (CallErrorKind::Unauthenticated, Executed::Maybe)
        );
        assert!(error.reason().contains("is revoked"), "{error}");
    }

    #[test]
    fn the_error_does_not_enlarge_a_result() {
        assert_eq!(size_of::<Result<Bytes, CallError>>(), size_of::<Bytes>());
        assert_eq!(size_of::<CallError>(), size_of::<usize>());
    }
}
