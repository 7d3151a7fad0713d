use bytes::Bytes;
use hovercraft_runtime::client::{
    CallError, CallErrorKind, Class, ConnectError, ConnectErrorKind, Executed, LastError,
};
use hyper::header::{ALLOW, CONNECTION, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode};
use serde_json::json;

use crate::response::{Body, response};
use crate::sse::encode_event;

/// Limits `detail`, in bytes, because it may quote the request and isn't charged to any budget.
const DETAIL_MAX: usize = 2048;

pub(crate) const MEDIA_TYPE: &str = "application/problem+json";

/// The status for a method that returned `Err`. Nothing else may use it, because callers rely on it
/// to tell their service's errors from ours.
pub(crate) const METHOD_ERROR: StatusCode = StatusCode::FAILED_DEPENDENCY;

/// An error response in the format of RFC 9457.
#[derive(Debug)]
pub(crate) struct Problem {
    status: StatusCode,
    title: &'static str,
    detail: String,
    with_executed: Executed,
    allow: Option<&'static str>,
}

impl Problem {
    pub(crate) fn new(status: StatusCode, title: &'static str, detail: impl Into<String>) -> Self {
        let mut detail = detail.into();
        if detail.len() > DETAIL_MAX {
            // Keep both ends: the cause comes first and the remedy last.
            let start = &detail.as_bytes()[..DETAIL_MAX / 2];
            let end = &detail.as_bytes()[detail.len() - DETAIL_MAX / 4..];
            detail = [start, end].map(String::from_utf8_lossy).join(" … ");
        }

        Self {
            status,
            title,
            detail,
            with_executed: Executed::No,
            allow: None,
        }
    }

    pub(crate) fn with_executed(self, executed: Executed) -> Self {
        Self {
            with_executed: executed,
            ..self
        }
    }

    /// Marks the request as sent but unanswered. A read has no effects, so it counts as not
    /// executed.
    pub(crate) fn unanswered(self, class: Class) -> Self {
        self.with_executed(match class {
            Class::Read => Executed::No,
            Class::Write => Executed::Maybe,
        })
    }

    pub(crate) fn invalid(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid request", detail)
    }

    pub(crate) fn too_long(limit: usize) -> Self {
        let detail = format!(
            "the cluster accepts at most {limit} bytes; split the request, or raise \
             `limits.request_max`"
        );
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "the request is too long",
            detail,
        )
    }

    /// Adapts an out-of-memory error to a reply that couldn't be buffered. A write has already been
    /// executed by then, so the caller must not blindly retry it.
    pub(crate) fn for_lost_reply(self, class: Class) -> Self {
        if class == Class::Read {
            return self;
        }

        let detail = format!(
            "the request was executed; retry it only with its Idempotency-Key: {}",
            self.detail
        );
        Self::new(StatusCode::BAD_GATEWAY, "the reply is lost", detail).with_executed(Executed::Yes)
    }

    pub(crate) fn undecodable_reply(why: &str) -> Self {
        let title = "this server cannot decode the reply";
        Self::new(StatusCode::BAD_GATEWAY, title, why).with_executed(Executed::Yes)
    }

    /// Returns the body for a `method` that returned `error`, which is JSON. This isn't a `Problem`
    /// because the error can be as large as any reply, so it must be charged to the budget.
    pub(crate) fn method_error_body(method: &str, error: &[u8]) -> Vec<u8> {
        let error = String::from_utf8_lossy(error);
        let detail = format!("`{method}` returned the error {error}");
        let problem = Self::new(METHOD_ERROR, "the method returned an error", detail);

        // Add the member as text, because a `Value` would round large integers.
        let mut members = problem.with_executed(Executed::Yes).to_json();
        members.pop();
        format!("{members},\"error\":{error}}}\n").into_bytes()
    }

    pub(crate) fn forbidden(title: &'static str, detail: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, title, detail)
    }

    pub(crate) fn unavailable(title: &'static str, detail: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, title, detail)
    }

    pub(crate) fn wrong_method(allowed: &'static str, detail: impl Into<String>) -> Self {
        Self {
            allow: Some(allowed),
            ..Self::new(StatusCode::METHOD_NOT_ALLOWED, "wrong method", detail)
        }
    }

    pub(crate) fn from_connect_error(error: &ConnectError) -> Self {
        match error.kind() {
            ConnectErrorKind::Key => {
                Self::forbidden("the client key cannot be used", error.to_string())
            }
            _ => Self::unavailable("the server cannot create a client", error.to_string()),
        }
    }

    /// For a request that the cluster never accepted, and so didn't execute.
    pub(crate) fn not_accepted(last_error: LastError) -> Self {
        match last_error {
            LastError::Key(refusal) => {
                Self::forbidden("the cluster refuses the client key", refusal.to_string())
            }
            LastError::NoReply => Self::unavailable(
                "earlier requests got no reply in time",
                "this request was not sent; retry it later. `hovercraft doctor` checks the \
                 cluster, but not the link between this server and the nodes",
            ),
            other => Self::unavailable("the cluster does not accept requests", other.to_string()),
        }
    }

    /// Converts a failed call to a response, with advice on retrying if the outcome is unknown.
    pub(crate) fn from_call(error: &CallError, class: Class) -> Self {
        use CallErrorKind as Kind;

        let (status, title) = match (error.kind(), error.executed()) {
            (Kind::Unavailable, _) => {
                return Self::not_accepted(error.diagnosis().unwrap_or(LastError::NoReply));
            }
            (Kind::Overloaded, _) => (
                StatusCode::SERVICE_UNAVAILABLE,
                "the cluster did not admit the request",
            ),
            (Kind::Unauthenticated, _) => {
                (StatusCode::FORBIDDEN, "the cluster refuses the client key")
            }
            (Kind::PermissionDenied, _) => (
                StatusCode::FORBIDDEN,
                "the client key has no write permission",
            ),
            (Kind::OverQuota, _) => (StatusCode::INSUFFICIENT_STORAGE, "the quota is exceeded"),
            (Kind::RequestTooLarge, _) => {
                (StatusCode::PAYLOAD_TOO_LARGE, "the request is too long")
            }
            (Kind::IdempotencyKeyReused, _) => {
                (StatusCode::UNPROCESSABLE_ENTITY, "idempotency key reused")
            }
            (Kind::Refused | Kind::Skipped, _) => {
                (StatusCode::CONFLICT, "the cluster refuses the request")
            }
            (
                Kind::Service
                | Kind::QueryPanicked
                | Kind::WriteFailed
                | Kind::Misclassified
                | Kind::ReplyTooLarge,
                _,
            ) => (StatusCode::INTERNAL_SERVER_ERROR, "the service failed"),
            (_, Executed::No) => (
                StatusCode::SERVICE_UNAVAILABLE,
                "the request was not executed",
            ),
            (_, Executed::Maybe) => (StatusCode::GATEWAY_TIMEOUT, "no reply in time"),
            (_, Executed::Yes) => (StatusCode::BAD_GATEWAY, "the reply is lost"),
        };

        if error.executed() != Executed::Maybe {
            return Self::new(status, title, error.reason()).with_executed(error.executed());
        }

        let cause = error.diagnosis().map_or_else(
            || error.reason().to_owned(),
            |diagnosis| diagnosis.to_string(),
        );
        let remedy = match class {
            Class::Read => "You can retry the request",
            Class::Write => {
                "You can retry the request with the same Idempotency-Key; without one, read the \
                 state first"
            }
        };
        Self::new(status, title, format!("{cause}. {remedy}")).unanswered(class)
    }

    fn to_json(&self) -> String {
        let executed = match self.with_executed {
            Executed::Yes => "yes",
            Executed::No => "no",
            Executed::Maybe => "perhaps",
        };
        let body = json!({
            "title": self.title,
            "status": self.status.as_u16(),
            "detail": self.detail,
            "executed": executed,
        });
        body.to_string()
    }

    /// Returns the event with which this ends a stream.
    pub(crate) fn into_event(self) -> Bytes {
        let reason = match self.status {
            StatusCode::GONE => "expired",
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => "lost",
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => "refused",
            _ => "error",
        };
        let detail = format!("{}: {}", self.title, self.detail);
        let data = json!({ "reason": reason, "detail": detail });
        encode_event("end", None, data.to_string().as_bytes()).into()
    }

    pub(crate) fn into_response(self) -> Response<Body> {
        let Self { status, allow, .. } = self;
        let mut response = response(status, MEDIA_TYPE, format!("{}\n", self.to_json()));

        let headers = response.headers_mut();
        let mut set_header = |name, value| {
            headers.insert(name, HeaderValue::from_static(value));
        };
        if let Some(allow) = allow {
            set_header(ALLOW, allow);
        }
        match status {
            StatusCode::SERVICE_UNAVAILABLE => set_header(RETRY_AFTER, "1"),
            StatusCode::UNAUTHORIZED => set_header(WWW_AUTHENTICATE, "Bearer"),
            _ => {}
        }

        // Don't let a rejected caller hold on to its connection.
        if matches!(
            status,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::SERVICE_UNAVAILABLE
        ) {
            set_header(CONNECTION, "close");
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overload_tells_the_caller_to_repeat_its_write_later() {
        let problem = Problem::from_call(
            &CallError::new(CallErrorKind::Overloaded, Executed::No, "busy"),
            Class::Write,
        );
        assert_eq!(
            (problem.title, problem.with_executed),
            ("the cluster did not admit the request", Executed::No)
        );
        let response = problem.into_response();
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(response.headers()[RETRY_AFTER], "1");
    }

    #[test]
    fn a_response_says_whether_the_call_was_executed() {
        for (kind, class, call_executed, status, executed) in [
            (
                CallErrorKind::Skipped,
                Class::Write,
                Executed::No,
                409,
                Executed::No,
            ),
            (
                CallErrorKind::QueryPanicked,
                Class::Read,
                Executed::No,
                500,
                Executed::No,
            ),
            (
                CallErrorKind::WriteFailed,
                Class::Write,
                Executed::No,
                500,
                Executed::No,
            ),
            (
                CallErrorKind::WriteFailed,
                Class::Write,
                Executed::Maybe,
                500,
                Executed::Maybe,
            ),
            (
                CallErrorKind::ReplyTooLarge,
                Class::Write,
                Executed::Yes,
                500,
                Executed::Yes,
            ),
            (
                CallErrorKind::ReplyLost,
                Class::Write,
                Executed::Yes,
                502,
                Executed::Yes,
            ),
            (
                CallErrorKind::Timeout,
                Class::Write,
                Executed::Maybe,
                504,
                Executed::Maybe,
            ),
            (
                CallErrorKind::Timeout,
                Class::Read,
                Executed::Maybe,
                504,
                Executed::No,
            ),
        ] {
            let problem = Problem::from_call(&CallError::new(kind, call_executed, "reason"), class);
            assert_eq!(
                (problem.status.as_u16(), problem.with_executed),
                (status, executed),
                "{kind:?}"
            );
        }
    }

    #[test]
    fn a_write_whose_reply_exceeds_the_capacity_counts_as_executed() {
        let lost = [Class::Read, Class::Write]
            .map(|class| Problem::unavailable("full", "").for_lost_reply(class));
        assert_eq!(
            lost.map(|problem| (problem.status.as_u16(), problem.with_executed)),
            [(503, Executed::No), (502, Executed::Yes)]
        );
    }

    #[test]
    fn the_error_of_a_method_is_complete_even_if_the_detail_is_not() {
        let error = format!(r#"["{}",{}]"#, "a".repeat(DETAIL_MAX), u128::MAX);
        let body = String::from_utf8(Problem::method_error_body("take", error.as_bytes())).unwrap();
        assert!(body.contains(&format!(r#""error":{error}"#)), "{body}");

        let problem: serde_json::Value = serde_json::from_str(&body).unwrap();
        assert_eq!(problem["status"], 424);
        assert_eq!(problem["executed"], "yes");
        assert!(problem["detail"].as_str().unwrap().len() < DETAIL_MAX);
    }

    #[test]
    fn a_long_detail_keeps_its_start_and_its_end() {
        assert_eq!(
            Problem::invalid("a".repeat(DETAIL_MAX)).detail.len(),
            DETAIL_MAX
        );
        let detail = Problem::invalid(format!("a{}z", "ä".repeat(DETAIL_MAX / 2))).detail;
        assert!(
            detail.len() < DETAIL_MAX && detail.starts_with("aä") && detail.ends_with("äz"),
            "{detail}"
        );
    }
}
