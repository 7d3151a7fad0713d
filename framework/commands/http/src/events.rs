//! Sends the events of a session or a watch as a stream of server-sent events.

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
use crate::session::{EndReason, Reader, SessionGuard};
use crate::sse::COMMENT;
use crate::state::State;
use crate::watch::Watch;

/// An idle stream sends a comment this often, to detect clients that have gone away.
const COMMENT_INTERVAL: Duration = Duration::from_secs(5);

/// Where a stream's events come from.
pub(crate) enum Origin {
    /// With a guard, the session ends with the stream.
    Session {
        reader: Reader,
        _guard: Option<SessionGuard>,
    },
    Watch(Watch),
}

impl Origin {
    /// Returns the next event, or as an error the last one. This is cancel safe.
    async fn next(&mut self) -> Result<Bytes, Bytes> {
        match self {
            Self::Session { reader, .. } => reader.next().await.map_err(EndReason::to_event),
            Self::Watch(watch) => watch.next().await,
        }
    }
}

/// Streams `first`, followed by the events from `origin`.
pub(crate) fn stream(
    state: Arc<State>,
    caller: Caller,
    first: Bytes,
    origin: Origin,
) -> Response<Body> {
    let source = Source {
        state,
        caller,
        origin,
    };
    let events = Events(Some(Box::pin(async {
        StreamItem {
            event: first,
            rest: Some(source),
        }
    })));

    let mut response = Response::new(Body::new(events));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    // By default, nginx holds a response back until its buffer is full.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    // The connection holds a stream slot until it closes, so don't let it be reused.
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

struct Source {
    state: Arc<State>,
    caller: Caller,
    origin: Origin,
}

struct StreamItem {
    event: Bytes,
    rest: Option<Source>,
}

impl StreamItem {
    fn last(event: Bytes) -> Self {
        Self { event, rest: None }
    }
}

/// A response body that pulls an event only when the connection can write it. The rest stay in the
/// backlog, where they can be evicted.
struct Events(Option<Pin<Box<dyn Future<Output = StreamItem> + Send>>>);

impl Source {
    /// Waits for the next event, or yields a keep-alive comment. Ends the stream if the caller's
    /// token has been revoked.
    async fn next(mut self) -> StreamItem {
        let next = tokio::time::timeout(COMMENT_INTERVAL, self.origin.next())
            .await
            .unwrap_or(Ok(COMMENT));
        if !self.state.is_token_valid(&self.caller) {
            return StreamItem::last(EndReason::Unauthorized.to_event());
        }

        match next {
            Ok(event) => StreamItem {
                event,
                rest: Some(self),
            },
            Err(end) => StreamItem::last(end),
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
        let StreamItem { event, rest } = ready!(step.as_mut().poll(context));
        self.0 = rest.map(|source| Box::pin(source.next()) as _);
        Poll::Ready(Some(Ok(Frame::data(event))))
    }
}

/// Percent-decodes the query parameter `name`. Returns `None` if it's missing.
pub(crate) fn query_parameter(query: &str, name: &str) -> Option<Vec<u8>> {
    let value = query
        .split('&')
        .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
    Some(percent_decode(value))
}

/// Percent-decodes each `name=value` of a query. Returns `None` if one is malformed.
pub(crate) fn query_words(query: &str) -> Option<Vec<String>> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    pairs
        .map(|pair| {
            String::from_utf8(percent_decode(pair))
                .ok()
                .filter(|_| pair.contains('='))
        })
        .collect()
}

/// Not `form_urlencoded`, which would change a request by replacing its invalid UTF-8.
fn percent_decode(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(&text.replace('+', " ")).collect()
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
        assert_eq!(value("request=5%+%zz").as_deref(), Some("5% %zz"));
        for wrong in ["", "requests=1", "request"] {
            assert_eq!(value(wrong), None, "{wrong}");
        }
    }
}
