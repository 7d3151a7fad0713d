//! Messages of the service as server-sent events.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::Response;
use hyper::body::Frame;
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue};

use crate::caller::Caller;
use crate::response::Body;
use crate::session::{End, Held, Reader};
use crate::sse::COMMENT;
use crate::state::State;

/// Time without an event after which a stream sends a comment line, to detect whether the HTTP
/// client is still there.
const COMMENT_EVERY: Duration = Duration::from_secs(5);

/// Returns a response that streams the server-sent event `first`, and then the events of `reader`.
/// If `held` is set, that session ends with the stream.
pub(crate) fn stream(
    state: Arc<State>,
    caller: Caller,
    first: Bytes,
    reader: Reader,
    held: Option<Held>,
) -> Response<Body> {
    let source = Source {
        state,
        caller,
        reader,
        _held: held,
    };
    let mut response = Response::new(Body::new(Events(Some(Box::pin(async {
        (first, Some(source))
    })))));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    // The connection has the slot of a stream until it closes.
    response
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// The state from which a stream of server-sent events gets its next event.
struct Source {
    state: Arc<State>,
    caller: Caller,
    reader: Reader,
    _held: Option<Held>,
}

/// An event, and the source of further ones unless it is the last.
type Step = (Bytes, Option<Source>);

/// The HTTP response body of a stream of server-sent events. It takes an event only when the
/// connection can write it. All other events stay in the session's backlog, which can drop them.
struct Events(Option<Pin<Box<dyn Future<Output = Step> + Send>>>);

impl Source {
    async fn next(mut self) -> Step {
        match tokio::time::timeout(COMMENT_EVERY, self.reader.next())
            .await
            .unwrap_or(Ok(COMMENT))
        {
            _ if !self.state.admits(&self.caller) => (End::Unauthorized.event(), None),
            Ok(event) => (event, Some(self)),
            Err(end) => (end.event(), None),
        }
    }
}

impl hyper::body::Body for Events {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Some(step) = &mut self.0 else {
            return Poll::Ready(None);
        };
        let (event, source) = ready!(step.as_mut().poll(context));
        self.0 = source.map(|source| Box::pin(source.next()) as _);
        Poll::Ready(Some(Ok(Frame::data(event))))
    }
}

/// Returns the decoded value of the parameter `name` in a URL's query. `None` if it is missing or
/// has an invalid escape.
pub(crate) fn query_parameter(query: &str, name: &str) -> Option<Vec<u8>> {
    let value = query
        .split('&')
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
    let mut bytes = value.bytes();
    let mut decoded = Vec::new();
    while let Some(byte) = bytes.next() {
        decoded.push(match byte {
            b'+' => b' ',
            b'%' => {
                let digits = [bytes.next()?, bytes.next()?];
                u8::from_str_radix(std::str::from_utf8(&digits).ok()?, 16).ok()?
            }
            byte => byte,
        });
    }
    Some(decoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_found_and_unescaped() {
        let value = |query| {
            query_parameter(query, "request").map(|bytes| String::from_utf8(bytes).unwrap())
        };
        assert_eq!(
            value("a=1&request=%7B%22Add%22%3A+5%7D").as_deref(),
            Some(r#"{"Add": 5}"#)
        );
        assert_eq!(value("request=").as_deref(), Some(""));
        for wrong in ["", "requests=1", "request", "request=%7", "request=%zz"] {
            assert_eq!(value(wrong), None, "{wrong}");
        }
    }
}
