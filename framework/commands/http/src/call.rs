//! Requests to the service, and the memory budget for the bodies of HTTP requests and replies.

use std::time::Duration;

use bytes::Bytes;
use hovercraft_commands::any_app::Codec;
use hovercraft_core::service::check_key;
use hovercraft_runtime::client::{Class, Executed};
use hovercraft_tokio::AsyncClient;
use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::{HeaderMap, StatusCode};

use crate::caller::KeyFile;
use crate::inspect::inspect;
use crate::limits::Slot;
use crate::problem::Problem;
use crate::state::State;

/// Maximum length of a request's body in bytes. JSON is longer than the encoding that nodes
/// receive.
const BODY_MAX: usize = 1 << 20;
/// Length in bytes up to which an HTTP body does not count towards the server's memory budget for
/// bodies. So short calls and keep-alives still work when that budget is used up.
const SHORT_BODY_MAX: usize = 8 << 10;
/// Time in which a client must send the body of a request.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the server keeps reading and discarding the body of a request that it has refused. Many
/// clients read the response only after sending their whole body. Without this, they would see a
/// broken connection instead of the response.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// Handle to the server's memory budget for HTTP bodies. Memory taken through it is charged to
/// `key`, the key file with which the caller is authenticated.
#[derive(Clone, Copy)]
pub(crate) struct Budget<'a> {
    state: &'a State,
    key: &'a KeyFile,
}

impl<'a> Budget<'a> {
    pub(crate) const fn new(state: &'a State, key: &'a KeyFile) -> Self {
        Self { state, key }
    }

    /// Reserves memory for a body of `len` bytes, or fails if the budget is used up. Returns `None`
    /// for a short body, which needs no reservation.
    fn take(self, len: usize) -> Result<Option<Slot>, Problem> {
        (len > SHORT_BODY_MAX)
            .then(|| self.state.room().bodies.take(self.key, len))
            .transpose()
    }

    /// Charges `body` to the memory budget until the returned bytes are dropped, which a slow
    /// reader can delay.
    pub(crate) fn hold(self, body: Vec<u8>) -> Result<Bytes, Problem> {
        Ok(match self.take(body.len())? {
            Some(slot) => slot.attach(body),
            None => body.into(),
        })
    }

    /// Reads the body of a request.
    pub(crate) async fn read(self, mut body: Incoming) -> Result<Bytes, Problem> {
        match tokio::time::timeout(BODY_TIMEOUT, self.collect(&mut body)).await {
            Ok(Ok(whole)) => Ok(whole),
            Ok(Err(problem)) => {
                let discard = async { while let Some(Ok(_)) = body.frame().await {} };
                _ = tokio::time::timeout(DISCARD_TIMEOUT, discard).await;
                Err(problem)
            }
            Err(_) => Err(Problem::invalid(format!(
                "the body was not complete after {BODY_TIMEOUT:?}"
            ))),
        }
    }

    /// Copies the pieces of a body into one buffer, because each piece keeps a whole read buffer of
    /// the connection alive. The buffer grows only with the bytes that have arrived, so a stated
    /// length reserves nothing.
    async fn collect(self, body: &mut Incoming) -> Result<Bytes, Problem> {
        let stated = body
            .size_hint()
            .exact()
            .map(|len| usize::try_from(len).unwrap_or(usize::MAX));
        let mut whole = Vec::new();
        let mut slot = None;
        while let Some(frame) = body.frame().await {
            let frame = frame
                .map_err(|error| Problem::invalid(format!("the body cannot be read: {error}")))?;
            let Some(piece) = frame.data_ref() else {
                continue;
            };
            let len = whole.len() + piece.len();
            if stated.unwrap_or(len) > BODY_MAX {
                let detail = format!("the body is longer than {BODY_MAX} bytes; split the request");
                return Err(Problem::new(
                    StatusCode::PAYLOAD_TOO_LARGE,
                    "the request is too long",
                    detail,
                ));
            }
            if len > whole.capacity() {
                let capacity = len.next_power_of_two().min(stated.unwrap_or(BODY_MAX));
                drop(slot);
                slot = self.take(capacity)?;
                whole.reserve_exact(capacity - whole.len());
            }
            whole.extend_from_slice(piece);
        }
        drop(slot);
        self.hold(whole)
    }
}

/// An encoded request to the service.
pub(crate) struct Call {
    codec: &'static Codec,
    request: Bytes,
    class: Class,
}

impl Call {
    /// Converts the text of an HTTP request body into an encoded request for the service. Attaches
    /// the idempotency key `key`, if there is one.
    pub(crate) fn parse(
        budget: Budget<'_>,
        text: Bytes,
        key: Option<&str>,
    ) -> Result<Self, Problem> {
        let app = budget.state.app();
        let request_max = budget.state.request_max();
        let codec = app.codec_for(&text);
        if let Some([schema, ..]) = &*codec.schemas {
            inspect(&text, schema, request_max)?;
        }
        let mut request = (codec.parse)(&text).map_err(|why| {
            Problem::invalid(format!("this is no request of {}: {why}", app.name))
        })?;
        drop(text);
        let class = (codec.class)(&request);
        if let Some(key) = key {
            request = (codec.with_key)(&request, key).ok_or_else(|| {
                Problem::invalid(format!(
                    "{} has no idempotency keys; leave the header Idempotency-Key out",
                    app.name
                ))
            })?;
        }
        if request.len() > request_max {
            return Err(Problem::too_long(request_max));
        }
        Ok(Self {
            codec,
            request: budget.hold(request.into())?,
            class,
        })
    }

    pub(crate) const fn class(&self) -> Class {
        self.class
    }

    /// The encoding in which the caller has written the request, and expects the reply.
    pub(crate) const fn codec(&self) -> &'static Codec {
        self.codec
    }

    /// Sends the request to the cluster, and returns the reply in the caller's encoding.
    pub(crate) async fn send(&self, client: &AsyncClient<Bytes>) -> Result<Bytes, Problem> {
        let reply = client
            .call_as(self.class, &self.request)
            .await
            .map_err(|error| Problem::of(&error, self.class))?;
        (self.codec.show_reply)(&reply).map_err(|why| {
            let detail =
                format!("{why}; run this server with the version of the service that is in force");
            Problem::new(
                StatusCode::BAD_GATEWAY,
                "this server cannot decode the reply",
                detail,
            )
            .executed(Executed::Yes)
        })
    }
}

/// Value of the header `Idempotency-Key`. Its draft standard demands quotes, which most clients
/// omit.
pub(crate) fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let Some(value) = headers.get("idempotency-key") else {
        return Ok(None);
    };
    let key = value.to_str().unwrap_or_default().trim();
    let key = key
        .strip_prefix('"')
        .and_then(|key| key.strip_suffix('"'))
        .unwrap_or(key);
    check_key(key)
        .map_err(|error| Problem::invalid(format!("invalid Idempotency-Key: {error}")))?;
    Ok(Some(key.to_owned()))
}
