//! Answers that explain a failure.

use bytes::Bytes;
use hovercraft_core::applier::ONLY_READS;
use hovercraft_core::service::KEY_REUSED;
use hovercraft_runtime::client::{ConnectError, Kind, NotExecuted, Obstacle, Outcome};
use hyper::header::{ALLOW, CONNECTION, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode};
use serde_json::json;

use super::answer::{Body, response};

/// Whether the service has executed a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Executed {
    Yes,
    No,
    Perhaps,
}

impl Executed {
    /// Returns what is known about a request that was sent and has no reply. A read changes
    /// nothing, so it counts as not executed.
    pub(super) fn without_reply(kind: Kind) -> Self {
        if kind == Kind::Read { Self::No } else { Self::Perhaps }
    }
}

/// An answer that explains why there is no reply (RFC 9457).
#[derive(Debug)]
pub(super) struct Problem {
    status: StatusCode,
    title: &'static str,
    detail: String,
    executed: Executed,
    allow: Option<&'static str>,
}

impl Problem {
    pub(super) fn new(status: StatusCode, title: &'static str, detail: impl Into<String>) -> Self {
        Self { status, title, detail: detail.into(), executed: Executed::No, allow: None }
    }

    pub(super) fn executed(self, executed: Executed) -> Self {
        Self { executed, ..self }
    }

    pub(super) fn invalid(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid request", detail)
    }

    pub(super) fn too_long(detail: String) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "the request is too long", detail)
    }

    pub(super) fn forbidden(title: &'static str, detail: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, title, detail)
    }

    pub(super) fn unavailable(title: &'static str, detail: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, title, detail)
    }

    pub(super) fn wrong_method(allowed: &'static str, detail: impl Into<String>) -> Self {
        Self { allow: Some(allowed), ..Self::new(StatusCode::METHOD_NOT_ALLOWED, "wrong method", detail) }
    }

    /// Explains why the server has no client for the caller.
    pub(super) fn no_client(error: &ConnectError) -> Self {
        match error {
            ConnectError::Key(error) => Self::forbidden("the client key cannot be used", error.to_string()),
            other => Self::unavailable("the server cannot create a client", other.to_string()),
        }
    }

    /// Explains why the cluster has not accepted a request, which was not executed.
    pub(super) fn not_accepted(obstacle: Obstacle) -> Self {
        match obstacle {
            Obstacle::Key(refusal) => Self::forbidden("the cluster refuses the client key", refusal.to_string()),
            Obstacle::NoReply => Self::unavailable(
                "earlier requests got no reply in time",
                "this request was not sent; repeat it later. `hovercraft doctor` checks the cluster, but not the link \
                 between this server and the nodes",
            ),
            other => Self::unavailable("the cluster does not accept requests", other.to_string()),
        }
    }

    /// Returns the reply, or explains any other outcome.
    pub(super) fn of(outcome: Outcome, kind: Kind, obstacle: impl FnOnce() -> Obstacle) -> Result<Bytes, Self> {
        let unknown = |status, title, cause: &str| {
            let remedy = match kind {
                Kind::Read => "Then try again",
                Kind::Write => {
                    "Then repeat the request with the same Idempotency-Key; without one, read the state first"
                }
            };
            Self::new(status, title, format!("{cause}. {remedy}")).executed(Executed::without_reply(kind))
        };
        Err(match outcome {
            Outcome::Ok(reply) => return Ok(reply),
            Outcome::NotExecuted(NotExecuted::NeverSent) => Self::not_accepted(obstacle()),
            Outcome::NotExecuted(NotExecuted::Key(refusal)) => Self::not_accepted(Obstacle::Key(refusal)),
            Outcome::NotExecuted(NotExecuted::Dropped | NotExecuted::Overloaded) => {
                Self::unavailable("the cluster is overloaded", "the request was not executed; repeat it later")
            }
            Outcome::NotExecuted(NotExecuted::Refused(reason)) if reason.starts_with(ONLY_READS) => {
                Self::forbidden("the client key lacks the right to write", reason)
            }
            Outcome::NotExecuted(NotExecuted::Refused(reason)) => {
                Self::new(StatusCode::CONFLICT, "the cluster refuses the request", reason)
            }
            Outcome::NotExecuted(other) => Self::unavailable("the request was not executed", format!("{other:?}")),
            Outcome::TooLarge { limit } => Self::too_long(format!("the cluster accepts {limit} bytes")),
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
            Outcome::Unknown => match obstacle() {
                Obstacle::Key(refusal) => {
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
                "another cluster has taken the place of the former one",
            ),
        })
    }

    pub(super) fn response(self) -> Response<Body> {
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
        let problem = Problem::of(outcome, Kind::Write, || Obstacle::NoReply).unwrap_err();
        assert_eq!((problem.title, problem.executed), ("the cluster is overloaded", Executed::No));
        let response = problem.response();
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(response.headers()[RETRY_AFTER], "1");
    }
}
