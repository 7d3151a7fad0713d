//! Calls of the service, and answers that explain a failure.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::{KEY_LEN_MAX, KEY_REUSED};
use hovercraft_runtime::client::{AsyncClient, Kind, NotExecuted, Outcome};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use hyper::{Request, Response, StatusCode};
use serde_json::json;

use crate::api::Api;
use crate::state::State;

/// Maximum length of a request's body in bytes. JSON is longer than the encoding that nodes
/// receive.
const BODY_MAX: usize = 1 << 20;
/// Time in which a client must send the body of a request.
const BODY_PATIENCE: Duration = Duration::from_secs(10);

pub(crate) type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Answers `POST /call`.
pub(crate) async fn call(state: &State, request: Request<Incoming>) -> Result<Response<Body>, Problem> {
    let key = idempotency_key(&request)?;
    let body = tokio::time::timeout(BODY_PATIENCE, Limited::new(request.into_body(), BODY_MAX).collect()).await;
    let body = match body {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(error)) if error.is::<http_body_util::LengthLimitError>() => {
            return Err(Problem::too_long(format!("the body is longer than {BODY_MAX} bytes")));
        }
        Ok(Err(error)) => return Err(Problem::invalid(format!("the body cannot be read: {error}"))),
        Err(_) => return Err(Problem::invalid(format!("the body was not complete after {BODY_PATIENCE:?}"))),
    };
    let reply = send(state.api, &state.client, &body, key.as_deref()).await?;
    Ok(response(StatusCode::OK, state.api.codec.media_type, reply))
}

/// Sends a request to the service, and returns the reply in the form for clients.
pub(crate) async fn send(
    api: Api,
    client: &AsyncClient<Bytes>,
    text: &[u8],
    key: Option<&str>,
) -> Result<Bytes, Problem> {
    let mut request = (api.codec.parse)(text)
        .map_err(|why| Problem::invalid(format!("this is no request of {}: {why}", api.name)))?;
    let kind = (api.codec.kind)(&request);
    if let Some(key) = key {
        request = (api.codec.with_key)(&request, key).ok_or_else(|| {
            Problem::invalid(format!("{} exchanges bytes, and such a service has no idempotency keys", api.name))
        })?;
    }
    let outcome = match kind {
        Kind::Read => client.read(&request).await,
        Kind::Write => client.write(&request).await,
    };
    let reply = Problem::of(outcome, kind)?;
    (api.codec.show_reply)(&reply)
        .map_err(|why| Problem::new(StatusCode::BAD_GATEWAY, "the reply cannot be shown", why).executed(Executed::Yes))
}

/// Value of the header `Idempotency-Key`. Its draft standard demands quotes, which most clients
/// omit.
fn idempotency_key(request: &Request<Incoming>) -> Result<Option<String>, Problem> {
    let Some(value) = request.headers().get("idempotency-key") else { return Ok(None) };
    let key = value.to_str().unwrap_or_default().trim();
    let key = key.strip_prefix('"').and_then(|key| key.strip_suffix('"')).unwrap_or(key);
    if (1..=KEY_LEN_MAX).contains(&key.len()) {
        Ok(Some(key.to_owned()))
    } else {
        Err(Problem::invalid(format!("an Idempotency-Key has 1 to {KEY_LEN_MAX} printable characters")))
    }
}

pub(crate) fn response(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Full::new(body.into()).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// Whether the service has executed a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Executed {
    Yes,
    No,
    Perhaps,
}

/// An answer that explains why there is no reply (RFC 9457).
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
        Self { status, title, detail: detail.into(), executed: Executed::No, allow: None }
    }

    fn executed(self, executed: Executed) -> Self {
        Self { executed, ..self }
    }

    pub(crate) fn invalid(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid request", detail)
    }

    fn too_long(detail: String) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "the request is too long", detail)
    }

    pub(crate) fn other_user() -> Self {
        let detail = "this server acts with the key of its user; to serve others too, start it with --any-user";
        Self::new(StatusCode::FORBIDDEN, "not the user of this server", detail)
    }

    pub(crate) fn no_such_path() -> Self {
        let detail = "the paths are POST /call, GET /events and GET /openapi.json, which describes them";
        Self::new(StatusCode::NOT_FOUND, "no such path", detail)
    }

    pub(crate) fn wrong_method(allowed: &'static str) -> Self {
        let detail = format!("this path accepts only {allowed}");
        let problem = Self::new(StatusCode::METHOD_NOT_ALLOWED, "wrong method", detail);
        Self { allow: Some(allowed), ..problem }
    }

    /// Returns the reply, or explains any other outcome.
    pub(crate) fn of(outcome: Outcome, kind: Kind) -> Result<Bytes, Self> {
        const REPEAT: &str = "repeat the request with the same Idempotency-Key; without one, read the state first";
        Err(match outcome {
            Outcome::Ok(reply) => return Ok(reply),
            Outcome::NotExecuted(NotExecuted::NeverSent | NotExecuted::Dropped) => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, "the cluster does not accept requests", "try again")
            }
            Outcome::NotExecuted(NotExecuted::Key(refusal)) => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, "the cluster refuses the key", refusal.to_string())
            }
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
            Outcome::Unknown | Outcome::Expired | Outcome::ClusterReplaced if kind == Kind::Read => {
                Self::new(StatusCode::GATEWAY_TIMEOUT, "no reply in time", "try again")
            }
            Outcome::Unknown | Outcome::Expired | Outcome::ClusterReplaced => {
                Self::new(StatusCode::GATEWAY_TIMEOUT, "no reply in time", REPEAT).executed(Executed::Perhaps)
            }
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
        if let Some(allow) = allow {
            response.headers_mut().insert(ALLOW, HeaderValue::from_static(allow));
        }
        if status == StatusCode::SERVICE_UNAVAILABLE {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}
