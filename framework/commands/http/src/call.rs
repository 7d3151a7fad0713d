//! Calls to the service, and the memory budget for HTTP bodies.

use std::time::Duration;

use bytes::Bytes;
use hovercraft_commands::any_app::Codec;
use hovercraft_commands::methods::{JsonMethod, Outcome};
use hovercraft_core::service::check_key;
use hovercraft_runtime::client::Class;
use hovercraft_tokio::AsyncClient;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::{HeaderMap, Response, StatusCode};

use crate::caller::KeyFile;
use crate::limits::Slot;
use crate::problem::{self, Problem};
use crate::response::{Body, response};
use crate::state::State;

/// In bytes. Generous, because JSON is larger than the wire encoding.
const BODY_MAX: usize = 1 << 20;
/// Bodies up to this size are exempt from the budget, so small calls and keep-alives still work
/// when it's exhausted.
const SMALL_BODY_MAX: usize = 8 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long we drain the body of a rejected request. Many clients only read the response once they
/// have sent the whole body, and would otherwise see a broken connection.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Charges HTTP bodies to one caller's share of the memory budget.
#[derive(Clone, Copy)]
pub(crate) struct Budget<'a> {
    state: &'a State,
    key: &'a KeyFile,
}

impl<'a> Budget<'a> {
    pub(crate) const fn new(state: &'a State, key: &'a KeyFile) -> Self {
        Self { state, key }
    }

    fn reserve(self, len: usize) -> Result<Option<Slot>, Problem> {
        if len <= SMALL_BODY_MAX {
            return Ok(None);
        }
        self.state.quotas().bodies.acquire(self.key, len).map(Some)
    }

    /// Charges `body` to the budget until the returned bytes are dropped, which a slow reader can
    /// delay.
    pub(crate) fn charge(self, body: Vec<u8>) -> Result<Bytes, Problem> {
        Ok(match self.reserve(body.len())? {
            Some(slot) => slot.attach(body),
            None => body.into(),
        })
    }

    /// Reads a request body within the size, memory and time limits.
    pub(crate) async fn read_body(self, mut body: Incoming) -> Result<Bytes, Problem> {
        match tokio::time::timeout(BODY_TIMEOUT, self.collect(&mut body)).await {
            Ok(Ok(bytes)) => Ok(bytes),
            Ok(Err(problem)) => {
                let discard = async { while let Some(Ok(_)) = body.frame().await {} };
                _ = tokio::time::timeout(DISCARD_TIMEOUT, discard).await;
                Err(problem)
            }
            Err(_) => Err(Problem::invalid(format!(
                "the request body did not arrive within {BODY_TIMEOUT:?}"
            ))),
        }
    }

    /// Copies the body into one buffer, because keeping the chunks would pin a whole read buffer
    /// for each. Memory is reserved only as data arrives, whatever `Content-Length` claims.
    async fn collect(self, body: &mut Incoming) -> Result<Bytes, Problem> {
        let content_length = body
            .size_hint()
            .exact()
            .map(|len| usize::try_from(len).unwrap_or(usize::MAX));
        let mut buffer = Vec::new();
        let mut slot = None;

        while let Some(frame) = body.frame().await {
            let frame = frame
                .map_err(|error| Problem::invalid(format!("cannot read the body: {error}")))?;
            let Some(chunk) = frame.data_ref() else {
                continue;
            };

            let len = buffer.len() + chunk.len();
            if content_length.unwrap_or(len) > BODY_MAX {
                let detail = format!("the body is longer than {BODY_MAX} bytes; split the request");
                return Err(Problem::new(
                    StatusCode::PAYLOAD_TOO_LARGE,
                    "the request is too long",
                    detail,
                ));
            }

            if len > buffer.capacity() {
                let capacity = len
                    .next_power_of_two()
                    .min(content_length.unwrap_or(BODY_MAX));
                // Release the old reservation first, so that the buffer isn't counted twice.
                drop(slot);
                slot = self.reserve(capacity)?;
                buffer.reserve_exact(capacity - buffer.len());
            }
            buffer.extend_from_slice(chunk);
        }

        drop(slot);
        self.charge(buffer)
    }
}

#[derive(Clone)]
pub(crate) struct Call {
    codec: &'static Codec,
    /// `None` if the caller sent a whole request, and so gets the whole reply.
    method: Option<&'static JsonMethod>,
    request: Bytes,
    class: Class,
}

impl Call {
    /// Converts an HTTP body to the service's encoding, and attaches the idempotency `key`. The
    /// body holds the arguments of `method`, or else a whole request.
    pub(crate) fn parse(
        budget: Budget<'_>,
        method: Option<&'static JsonMethod>,
        mut text: Bytes,
        key: Option<&str>,
    ) -> Result<Self, Problem> {
        let app = budget.state.app();
        let request_max = budget.state.request_max();
        if let Some(method) = method {
            text = method.request(&text).map_err(Problem::invalid)?.into();
        }
        let codec = app.codec_for(&text);

        let mut request = codec
            .parse(&text, request_max)
            .map_err(|error| match method {
                _ if error.is_too_large() => Problem::too_long(request_max),
                Some(method) => Problem::invalid(method.explain(error)),
                None => Problem::invalid(format!("not a valid {} request: {error}", app.name)),
            })?;
        drop(text);

        let class = (codec.class)(&request);
        if let Some(key) = key {
            request = (codec.with_key)(&request, key).ok_or_else(|| {
                Problem::invalid(format!(
                    "{} does not support idempotency keys; remove the Idempotency-Key header",
                    app.name
                ))
            })?;
        }

        if request.len() > request_max {
            return Err(Problem::too_long(request_max));
        }
        Ok(Self {
            codec,
            method,
            request: budget.charge(request.into())?,
            class,
        })
    }

    pub(crate) const fn class(&self) -> Class {
        self.class
    }

    pub(crate) const fn codec(&self) -> &'static Codec {
        self.codec
    }

    pub(crate) const fn method(&self) -> Option<&'static JsonMethod> {
        self.method
    }

    /// The request in the service's encoding.
    pub(crate) fn request(&self) -> Bytes {
        self.request.clone()
    }

    /// Sends the request and returns the reply in the caller's encoding.
    pub(crate) async fn send(&self, client: &AsyncClient<Bytes>) -> Result<Bytes, Problem> {
        let reply = client
            .call_as(self.class, &self.request)
            .await
            .map_err(|error| Problem::from_call(&error, self.class))?;

        (self.codec.show_reply)(&reply).map_err(|why| Problem::undecodable_reply(&why))
    }

    /// Builds the response for a `reply` from [`send`](Self::send).
    pub(crate) fn respond(
        &self,
        budget: Budget<'_>,
        reply: Bytes,
    ) -> Result<Response<Body>, Problem> {
        let success = |body: Vec<u8>| (StatusCode::OK, self.codec.media_type, body);
        let (status, media_type, body) = match self.method {
            None => success(reply.into()),
            Some(method) => match method.outcome(&reply) {
                Ok(Outcome::Value(value)) => success(value.to_vec()),
                Ok(Outcome::Error(error)) => (
                    problem::METHOD_ERROR,
                    problem::MEDIA_TYPE,
                    Problem::method_error_body(method.name(), error),
                ),
                Err(why) => return Err(Problem::undecodable_reply(&why)),
            },
        };

        let body = budget
            .charge(body)
            .map_err(|problem| problem.for_lost_reply(self.class))?;
        Ok(response(status, media_type, body))
    }
}

/// Parses the `Idempotency-Key` header. The draft standard requires quotes, but most clients omit
/// them.
pub(crate) fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let Some(value) = headers.get("idempotency-key") else {
        return Ok(None);
    };
    if headers
        .get_all("idempotency-key")
        .iter()
        .any(|it| it != value)
    {
        return Err(Problem::invalid(
            "there are different Idempotency-Key headers; send only one",
        ));
    }
    let key = value.to_str().unwrap_or_default().trim();
    let key = key
        .strip_prefix('"')
        .and_then(|key| key.strip_suffix('"'))
        .unwrap_or(key);

    check_key(key)
        .map_err(|error| Problem::invalid(format!("invalid Idempotency-Key: {error}")))?;
    Ok(Some(key.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_loses_one_pair_of_quotes_and_must_be_unambiguous() {
        let key_of = |values: &[&str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append("idempotency-key", value.parse().unwrap());
            }
            idempotency_key(&headers).ok().flatten()
        };
        assert_eq!(key_of(&[r#"""etag"""#]).unwrap(), r#""etag""#);
        assert_eq!(key_of(&["a", "a"]).unwrap(), "a");
        assert_eq!(key_of(&["a", "b"]), None);
    }
}
