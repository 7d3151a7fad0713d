//! Replies that explain a failure.

use bytes::Bytes;
use hovercraft_core::applier::{ONLY_READS, OVER_QUOTA};
use hovercraft_core::service::KEY_REUSED;
use hovercraft_runtime::client::{ConnectError, Kind, LastError, NotExecuted, Outcome};
use hyper::header::{ALLOW, CONNECTION, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode};
use serde_json::json;

use crate::response::{Body, response};

/// Maximum length in bytes of the `detail` text of an error response. The text may quote the
/// request, and is not charged to any memory budget.
const DETAIL_MAX: usize = 2048;

/// Whether the service has executed a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Executed {
    Yes,
    No,
    Perhaps,
}

impl Executed {
    /// Returns whether a request that was sent but never answered may have been executed. A write
    /// may have been. A read changes nothing, so it counts as not executed.
    pub(crate) fn without_reply(kind: Kind) -> Self {
        if kind == Kind::Read { Self::No } else { Self::Perhaps }
    }
}

/// A response that explains why there is no reply (RFC 9457).
#[derive(Debug)]
pub(crate) struct Problem {
    status: StatusCode,
    title: &'static str,
    detail: String,
    executed: Executed,
    allow: Option<&'static str>,
}

impl Problem {
    pub(crate) fn new(status: StatusCode, title: &'static str, detail: impl Into<String>) -> Self {
        let mut detail = detail.into();
        if detail.len() > DETAIL_MAX {
            // The cause is at the start, and the remedy at the end.
            let (start, end) =
                (&detail.as_bytes()[..DETAIL_MAX / 2], &detail.as_bytes()[detail.len() - DETAIL_MAX / 4..]);
            detail = [start, end].map(String::from_utf8_lossy).join(" … ");
        }
        Self { status, title, detail, executed: Executed::No, allow: None }
    }

    pub(crate) fn executed(self, executed: Executed) -> Self {
        Self { executed, ..self }
    }

    pub(crate) fn invalid(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid request", detail)
    }

    /// Explains that the encoding of a request exceeds the cluster's limit.
    pub(crate) fn too_long(limit: usize) -> Self {
        let detail = format!("the cluster accepts {limit} bytes; split the request, or raise `limits.request_max`");
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "the request is too long", detail)
    }

    /// Adapts this error, which says that there is no memory for a reply, to the request's `kind`.
    /// For a read it stays unchanged. For a write it warns that the write was executed, so the
    /// caller must not simply retry.
    pub(crate) fn for_reply(self, kind: Kind) -> Self {
        if kind == Kind::Read {
            return self;
        }
        let detail = format!("the request was executed; repeat it only with its Idempotency-Key: {}", self.detail);
        Self::new(StatusCode::BAD_GATEWAY, "the reply is lost", detail).executed(Executed::Yes)
    }

    pub(crate) fn forbidden(title: &'static str, detail: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, title, detail)
    }

    pub(crate) fn unavailable(title: &'static str, detail: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, title, detail)
    }

    pub(crate) fn wrong_method(allowed: &'static str, detail: impl Into<String>) -> Self {
        Self { allow: Some(allowed), ..Self::new(StatusCode::METHOD_NOT_ALLOWED, "wrong method", detail) }
    }

    /// Returns the error response for when the server cannot create a client of the cluster for the
    /// caller.
    pub(crate) fn no_client(error: &ConnectError) -> Self {
        match error {
            ConnectError::Key(error) => Self::forbidden("the client key cannot be used", error.to_string()),
            other => Self::unavailable("the server cannot create a client", other.to_string()),
        }
    }

    /// Explains why the cluster has not accepted a request, which was not executed.
    pub(crate) fn not_accepted(last_error: LastError) -> Self {
        match last_error {
            LastError::Key(refusal) => Self::forbidden("the cluster refuses the client key", refusal.to_string()),
            LastError::NoReply => Self::unavailable(
                "earlier requests got no reply in time",
                "this request was not sent; repeat it later. `hovercraft doctor` checks the cluster, but not the link \
                 between this server and the nodes",
            ),
            other => Self::unavailable("the cluster does not accept requests", other.to_string()),
        }
    }

    /// Returns the service's reply if `outcome` is a success. Converts any other outcome into an
    /// HTTP error response.
    pub(crate) fn of(outcome: Outcome, kind: Kind, last_error: impl FnOnce() -> LastError) -> Result<Bytes, Self> {
        let unknown = |status, title, cause: &str| {
            let remedy = match kind {
                Kind::Read => "You can repeat the request",
                Kind::Write => {
                    "You can repeat the request with the same Idempotency-Key; without one, read the state first"
                }
            };
            Self::new(status, title, format!("{cause}. {remedy}")).executed(Executed::without_reply(kind))
        };
        Err(match outcome {
            Outcome::Ok(reply) => return Ok(reply),
            Outcome::NotExecuted(NotExecuted::NeverSent) => Self::not_accepted(last_error()),
            Outcome::NotExecuted(NotExecuted::Key(refusal)) => Self::not_accepted(LastError::Key(refusal)),
            Outcome::NotExecuted(NotExecuted::Dropped | NotExecuted::Overloaded) => Self::unavailable(
                "the cluster did not admit the request in time",
                "the request was not executed; repeat it later",
            ),
            Outcome::NotExecuted(NotExecuted::Refused(reason)) if reason.starts_with(ONLY_READS) => {
                Self::forbidden("the client key lacks the right to write", reason)
            }
            Outcome::NotExecuted(NotExecuted::Refused(reason)) if reason.starts_with(OVER_QUOTA) => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, "the quota is exceeded", reason)
            }
            Outcome::NotExecuted(NotExecuted::Refused(reason)) => {
                Self::new(StatusCode::CONFLICT, "the cluster refuses the request", reason)
            }
            Outcome::NotExecuted(other) => Self::unavailable("the request was not executed", format!("{other:?}")),
            Outcome::TooLarge { limit } => Self::too_long(limit),
            Outcome::ServiceError(message) if message == KEY_REUSED => {
                Self::new(StatusCode::UNPROCESSABLE_ENTITY, "idempotency key reused", KEY_REUSED)
            }
            Outcome::ServiceError(message) => {
                let message = String::from_utf8_lossy(&message).into_owned();
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, "the service returned an error", message)
                    .executed(Executed::Yes)
            }
            Outcome::ReplyGone => {
                Self::new(StatusCode::BAD_GATEWAY, "the reply is lost", "the request was executed; read the state")
                    .executed(Executed::Yes)
            }
            Outcome::Unknown => match last_error() {
                LastError::Key(refusal) => {
                    unknown(StatusCode::FORBIDDEN, "the cluster refuses the client key", &refusal.to_string())
                }
                other => unknown(StatusCode::GATEWAY_TIMEOUT, "no reply in time", &other.to_string()),
            },
            Outcome::Expired => {
                unknown(StatusCode::GATEWAY_TIMEOUT, "no reply", "the cluster no longer knows the request's session")
            }
            Outcome::ClusterReplaced => unknown(
                StatusCode::GATEWAY_TIMEOUT,
                "no reply",
                "the cluster was replaced by a recovered or restored one while the request was in flight",
            ),
        })
    }

    pub(crate) fn response(self) -> Response<Body> {
        let Self { status, title, detail, executed, allow } = self;
        let executed = match executed {
            Executed::Yes => "yes",
            Executed::No => "no",
            Executed::Perhaps => "perhaps",
        };
        let body = json!({ "title": title, "status": status.as_u16(), "detail": detail, "executed": executed });
        let mut response = response(status, "application/problem+json", format!("{body}\n"));
        let mut set = |name, value| _ = response.headers_mut().insert(name, HeaderValue::from_static(value));
        if let Some(allow) = allow {
            set(ALLOW, allow);
        }
        match status {
            StatusCode::SERVICE_UNAVAILABLE => set(RETRY_AFTER, "1"),
            StatusCode::UNAUTHORIZED => set(WWW_AUTHENTICATE, "Bearer"),
            _ => {}
        }
        // A caller that was turned away must not keep a connection.
        if [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN, StatusCode::SERVICE_UNAVAILABLE].contains(&status) {
            set(CONNECTION, "close");
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overload_tells_the_caller_to_repeat_its_write_later() {
        let outcome = Outcome::NotExecuted(NotExecuted::Overloaded);
        let problem = Problem::of(outcome, Kind::Write, || LastError::NoReply).unwrap_err();
        assert_eq!((problem.title, problem.executed), ("the cluster did not admit the request in time", Executed::No));
        let response = problem.response();
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(response.headers()[RETRY_AFTER], "1");
    }

    #[test]
    fn a_write_whose_reply_has_no_room_counts_as_executed() {
        let lost = [Kind::Read, Kind::Write].map(|kind| Problem::unavailable("full", "").for_reply(kind));
        assert_eq!(lost.map(|of| (of.status.as_u16(), of.executed)), [(503, Executed::No), (502, Executed::Yes)]);
    }

    #[test]
    fn a_long_detail_keeps_its_start_and_its_end() {
        assert_eq!(Problem::invalid("a".repeat(DETAIL_MAX)).detail.len(), DETAIL_MAX);
        let detail = Problem::invalid(format!("a{}z", "ä".repeat(DETAIL_MAX / 2))).detail;
        assert!(detail.len() < DETAIL_MAX && detail.starts_with("aä") && detail.ends_with("äz"), "{detail}");
    }
}
