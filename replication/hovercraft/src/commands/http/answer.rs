//! Requests to the service, and the bodies of HTTP requests and answers.

use std::convert::Infallible;
use std::time::Duration;

use crate::client::AsyncClient;
use bytes::Bytes;
use hovercraft_core::service::KEY_LEN_MAX;
use hovercraft_program::AnyApp;
use hovercraft_runtime::client::Kind;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Response, StatusCode};

use super::problem::{Executed, Problem};

/// Maximum length of a request's body in bytes. JSON is longer than the encoding that nodes
/// receive.
const BODY_MAX: usize = 1 << 20;
/// Time in which a client must send the body of a request.
const BODY_PATIENCE: Duration = Duration::from_secs(10);

pub(super) type Body = UnsyncBoxBody<Bytes, Infallible>;

/// An encoded request to the service.
pub(super) struct Call {
    app: &'static AnyApp,
    request: Bytes,
    kind: Kind,
}

impl Call {
    /// Encodes the text of a request, with its idempotency key if it has one.
    pub(super) fn parse(app: &'static AnyApp, text: &[u8], key: Option<&str>) -> Result<Self, Problem> {
        let mut request = (app.codec.parse)(text)
            .map_err(|why| Problem::invalid(format!("this is no request of {}: {why}", app.name)))?;
        let kind = (app.codec.kind)(&request);
        if let Some(key) = key {
            request = (app.codec.with_key)(&request, key).ok_or_else(|| {
                Problem::invalid(format!("{} exchanges bytes, and such a service has no idempotency keys", app.name))
            })?;
        }
        Ok(Self { app, request, kind })
    }

    pub(super) const fn kind(&self) -> Kind {
        self.kind
    }

    /// Sends the request, and returns the reply in the form for callers.
    pub(super) async fn send(&self, client: &AsyncClient<Bytes>) -> Result<Bytes, Problem> {
        let outcome = match self.kind {
            Kind::Read => client.read(&self.request).await,
            Kind::Write => client.write(&self.request).await,
        };
        let reply = Problem::of(outcome, self.kind, || client.obstacle())?;
        (self.app.codec.show_reply)(&reply).map_err(|why| {
            let detail = format!("{why}; run this server with the version of the service that is in force");
            Problem::new(StatusCode::BAD_GATEWAY, "this server cannot decode the reply", detail).executed(Executed::Yes)
        })
    }
}

/// Reads the body of a request.
pub(super) async fn read_body(body: Incoming) -> Result<Bytes, Problem> {
    match tokio::time::timeout(BODY_PATIENCE, Limited::new(body, BODY_MAX).collect()).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<http_body_util::LengthLimitError>() => {
            Err(Problem::too_long(format!("the body is longer than {BODY_MAX} bytes")))
        }
        Ok(Err(error)) => Err(Problem::invalid(format!("the body cannot be read: {error}"))),
        Err(_) => Err(Problem::invalid(format!("the body was not complete after {BODY_PATIENCE:?}"))),
    }
}

/// Value of the header `Idempotency-Key`. Its draft standard demands quotes, which most clients
/// omit.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let Some(value) = headers.get("idempotency-key") else { return Ok(None) };
    let key = value.to_str().unwrap_or_default().trim();
    let key = key.strip_prefix('"').and_then(|key| key.strip_suffix('"')).unwrap_or(key);
    if (1..=KEY_LEN_MAX).contains(&key.len()) {
        Ok(Some(key.to_owned()))
    } else {
        Err(Problem::invalid(format!("an Idempotency-Key has 1 to {KEY_LEN_MAX} printable characters")))
    }
}

pub(super) fn response(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Full::new(body.into()).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

/// An answer with the status 204.
pub(super) fn no_content() -> Response<Body> {
    let mut response = Response::new(Body::default());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}
