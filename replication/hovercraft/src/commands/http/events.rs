//! Messages of the service as server-sent events.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use http_body_util::channel::{Channel, Sender};
use hyper::Response;
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderValue};
use tokio::task::JoinSet;

use super::answer::Body;
use super::caller::Caller;
use super::session::{End, Held, Reader};
use super::state::State;

/// Interval of the comments that show whether the HTTP client is still there.
const COMMENT_EVERY: Duration = Duration::from_secs(5);
/// A comment line of server-sent events, which HTTP clients ignore.
pub(super) const COMMENT: Bytes = Bytes::from_static(b":\n\n");

/// Returns a stream of the event `first`, and then those of `reader`. The session `held` ends with
/// the stream.
pub(super) fn stream(
    state: Arc<State>,
    caller: Caller,
    first: Bytes,
    reader: Reader,
    held: Option<Held>,
) -> Response<Body> {
    let (to, body) = Channel::new(1);
    let mut task = JoinSet::new();
    task.spawn(async move {
        _ = send_all(&state, &caller, first, reader, to).await;
        drop(held);
    });
    // The body owns the task, so that a closed connection ends it at once.
    let body = body.map_frame(move |frame| {
        let _owned = &task;
        frame
    });
    let mut response = Response::new(body.boxed_unsync());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    // The connection has the slot of a stream until it closes.
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Sends events until the stream ends. Returns `None` if the HTTP client is gone.
async fn send_all(
    state: &State,
    caller: &Caller,
    mut next: Bytes,
    mut reader: Reader,
    mut to: Sender<Bytes, Infallible>,
) -> Option<()> {
    let end = loop {
        to.send_data(next).await.ok()?;
        next = match tokio::time::timeout(COMMENT_EVERY, reader.next()).await.unwrap_or(Ok(COMMENT)) {
            _ if !state.admits(caller) => break End::Unauthorized,
            Ok(event) => event,
            Err(end) => break end,
        };
    };
    to.send_data(end.event()).await.ok()
}

/// Encodes an event. Its data has one field for each line.
pub(super) fn event(name: &str, id: Option<u64>, data: &[u8]) -> Bytes {
    let mut text = format!("event: {name}\n").into_bytes();
    if let Some(id) = id {
        text.extend_from_slice(format!("id: {id}\n").as_bytes());
    }
    for line in data.split(|byte| matches!(byte, b'\n' | b'\r')) {
        text.extend_from_slice(b"data: ");
        text.extend_from_slice(line);
        text.push(b'\n');
    }
    text.push(b'\n');
    text.into()
}

/// Value of a parameter in the query of a URL, without its escapes.
pub(super) fn query_parameter(query: &str, name: &str) -> Option<Vec<u8>> {
    let value = query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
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
    fn events_have_one_field_for_each_line() {
        assert_eq!(event("reply", None, b"3"), "event: reply\ndata: 3\n\n");
        assert_eq!(event("message", Some(7), b"a\nb"), "event: message\nid: 7\ndata: a\ndata: b\n\n");
    }

    #[test]
    fn parameters_are_found_and_unescaped() {
        let value = |query| query_parameter(query, "request").map(|bytes| String::from_utf8(bytes).unwrap());
        assert_eq!(value("a=1&request=%7B%22Add%22%3A+5%7D").as_deref(), Some(r#"{"Add": 5}"#));
        assert_eq!(value("request=").as_deref(), Some(""));
        for wrong in ["", "requests=1", "request", "request=%7", "request=%zz"] {
            assert_eq!(value(wrong), None, "{wrong}");
        }
    }
}
