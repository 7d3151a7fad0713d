//! Messages of the service as server-sent events.
//!
//! A service sends messages to sessions. So each stream has a client, and with it a session, of its
//! own. The service learns that the session has ended when the HTTP client is gone.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_runtime::client::{AsyncClient, ClientOptions, Event, Subscription};
use http_body_util::BodyExt;
use http_body_util::channel::{Channel, Sender};
use hyper::body::Frame;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use tokio::sync::watch;

use crate::answer::{Body, Problem, send};
use crate::api::Api;
use crate::state::State;

/// Time without a sign of life after which the group ends the session of a stream.
const SESSION_EXPIRY: Duration = Duration::from_secs(10);
/// Interval of the comments that show whether the HTTP client is still there.
const COMMENT_EVERY: Duration = Duration::from_secs(5);

/// Answers `GET /events` with this query.
pub(crate) async fn stream(state: &State, query: &str) -> Result<Response<Body>, Problem> {
    let text = query_parameter(query, "request")
        .ok_or_else(|| Problem::invalid("name the request that begins the stream: /events?request=…"))?;
    let options = ClientOptions { session_expiry: Some(SESSION_EXPIRY), ..state.options.clone() };
    let client = AsyncClient::connect(&options).map_err(|error| {
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, "no further stream is possible", error.to_string())
    })?;
    let messages = client.subscribe();
    let reply = send(state.api, &client, &text, None).await?;
    let (to, body) = Channel::new(1);
    let stream = Stream { api: state.api, client, messages, to, stopping: state.stopping.subscribe() };
    tokio::spawn(stream.run(reply));
    let mut response = Response::new(body.boxed_unsync());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

struct Stream {
    api: Api,
    client: AsyncClient<Bytes>,
    messages: Subscription<Bytes>,
    to: Sender<Bytes, Infallible>,
    stopping: watch::Receiver<bool>,
}

impl Stream {
    /// Sends events until the HTTP client is gone, the session has ended, or the server stops.
    async fn run(mut self, reply: Bytes) {
        let mut next = event("reply", None, &reply);
        while self.to.send(Frame::data(next)).await.is_ok() {
            next = tokio::select! {
                message = self.messages.next() => match message {
                    Some(Event::Message { number, body }) => match (self.api.codec.show_event)(&body) {
                        Ok(shown) => event("message", Some(number), &shown),
                        Err(error) => {
                            tracing::warn!(number, error, "a message of the service cannot be shown");
                            event("missed", None, b"1")
                        }
                    },
                    Some(Event::Missed { count }) => event("missed", None, count.to_string().as_bytes()),
                    Some(Event::SessionEnded | Event::ContactLost { .. }) | None => break,
                },
                () = tokio::time::sleep(COMMENT_EVERY) => Bytes::from_static(b":\n\n"),
                _ = self.stopping.changed() => break,
            };
        }
        _ = self.to.send(Frame::data(event("end", None, b""))).await;
        self.client.close().await;
    }
}

/// Encodes an event. Its data has one field for each line.
fn event(name: &str, id: Option<u64>, data: &[u8]) -> Bytes {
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
fn query_parameter(query: &str, name: &str) -> Option<Vec<u8>> {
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
