//! The reply to each request: first the checks of its sender, and then the work for its path.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::KEY_OF_SESSION;
use hovercraft_runtime::client::Class;
use hovercraft_tls::Certified;
use hyper::body::Incoming;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};
use r2p2::wire::SessionTerms;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::call::{Budget, Call, idempotency_key};
use crate::caller::Caller;
use crate::connections::Connection;
use crate::events::{self, query_parameter};
use crate::health::Readiness;
use crate::problem::Problem;
use crate::response::{Body, no_content, response};
use crate::session::{Lifetime, Session};
use crate::sessions::Sessions;
use crate::sse::{COMMENT, event};
use crate::state::State;

/// Expiry time of a cluster session whose HTTP caller has chosen none. It also applies to the
/// session that the server opens for a stream of server-sent events.
const EXPIRY_DEFAULT: Duration = Duration::from_secs(10);
/// The expiry times of a session that a caller can choose, in seconds. Every cluster permits the
/// longest of them.
const EXPIRY_RANGE: std::ops::RangeInclusive<f64> = 1.0..=SessionTerms::EXPIRY_MAX.as_secs_f64();

type Handled = Result<Response<Body>, Problem>;

/// A connection, and what is known about its other end.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) connection: Connection,
    /// Local IP address at which the server has accepted the connection.
    pub(crate) local: IpAddr,
    pub(crate) tls: Option<Arc<Certified>>,
    /// Whether the connection comes from another user although the server serves only its own user.
    pub(crate) is_other_user: bool,
}

/// Answers the requests of all connections.
pub(crate) struct Routes {
    state: Arc<State>,
    sessions: Sessions,
    readiness: Readiness,
}

impl Routes {
    pub(crate) fn new(state: Arc<State>) -> Self {
        Self {
            state,
            sessions: Sessions::default(),
            readiness: Readiness::default(),
        }
    }

    /// Answers a request.
    pub(crate) async fn answer(&self, peer: &Peer, request: Request<Incoming>) -> Response<Body> {
        let (head, body) = request.into_parts();
        let (reply, origin) = if let Some(reply) = self.readiness.answer(&self.state, &head).await {
            (reply, None)
        } else {
            match self
                .state
                .sites()
                .check(&head, peer.local, peer.tls.as_deref())
            {
                Ok(Some(origin)) if head.method == Method::OPTIONS => {
                    (Ok(preflight()), Some(origin))
                }
                Ok(origin) => (self.admit(peer, head, body).await, origin),
                Err(problem) => (Err(problem), None),
            }
        };
        let mut response = reply.unwrap_or_else(Problem::response);
        let headers = response.headers_mut();
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        // A reply may have bytes of any client, which a browser must not take for a page or a
        // script.
        headers.insert(
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        );
        if let Some(origin) = origin {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        }
        response
    }

    /// Authenticates the caller, and answers its request. The server never reads the body of a
    /// request that it has not admitted.
    async fn admit(&self, peer: &Peer, head: Parts, body: Incoming) -> Handled {
        if peer.is_other_user {
            let detail = "this server acts with the key of its user; to serve others too, start \
                          it with --tokens or --any-user";
            return Err(Problem::forbidden("not the user of this server", detail));
        }
        let caller = self.state.authenticate(&head.headers)?;
        peer.connection.prove(caller.key());
        let body = Budget::new(&self.state, caller.key()).read(body).await?;
        // Keep-alives have no limit, so they must not protect connections from being displaced.
        let _busy =
            (!head.uri.path().ends_with("/keep-alive")).then(|| peer.connection.busy(caller.key()));
        Exchange {
            state: &self.state,
            sessions: &self.sessions,
            connection: &peer.connection,
            caller,
            head,
        }
        .route(body)
        .await
    }
}

/// Answers a CORS preflight, which tells a browser which requests a permitted page may send.
/// Browsers send preflights without the token.
fn preflight() -> Response<Body> {
    let mut response = no_content();
    for (name, value) in [
        ("access-control-allow-methods", "GET, POST, DELETE"),
        (
            "access-control-allow-headers",
            "authorization, content-type, idempotency-key, last-event-id",
        ),
        ("access-control-allow-private-network", "true"),
        ("access-control-max-age", "600"),
    ] {
        response.headers_mut().insert(
            HeaderName::from_static(name),
            HeaderValue::from_static(value),
        );
    }
    response
}

/// An HTTP request whose sender has passed the access checks, with the context needed to answer it.
struct Exchange<'a> {
    state: &'a Arc<State>,
    sessions: &'a Sessions,
    connection: &'a Connection,
    caller: Caller,
    head: Parts,
}

impl Exchange<'_> {
    fn budget(&self) -> Budget<'_> {
        Budget::new(self.state, self.caller.key())
    }

    async fn route(&self, body: Bytes) -> Handled {
        let session = |secret| self.sessions.find(secret, &self.caller);
        let only = |allowed| {
            Err(Problem::wrong_method(
                allowed,
                format!("this path accepts only {allowed}"),
            ))
        };
        let path: Vec<&str> = self.head.uri.path().split('/').skip(1).collect();
        match (&self.head.method, &path[..]) {
            (&Method::POST, ["call"]) => self.call(body, None).await,
            (&Method::POST, ["sessions"]) => self.open_session(expiry(&body)?).await,
            (&Method::POST, ["sessions", secret, "call"]) => {
                self.call(body, Some(session(secret)?)).await
            }
            // These two take no slot, so that a flood of calls cannot make sessions expire.
            (&Method::POST, ["sessions", secret, "keep-alive"]) => {
                session(secret)?.keep_alive().await.map(|()| no_content())
            }
            (&Method::DELETE, ["sessions", secret]) => {
                session(secret)?.close().await.map(|()| no_content())
            }
            (&Method::GET, ["sessions", secret, "events"]) => self.read_events(&*session(secret)?),
            (&Method::POST, ["events"]) => self.begin_stream(body).await,
            (&Method::GET, ["events"]) => {
                let text = query_parameter(self.head.uri.query().unwrap_or_default(), "request")
                    .ok_or_else(|| {
                        Problem::invalid(
                            "name the request that begins the stream: /events?request=…",
                        )
                    })?;
                self.begin_stream(text.into()).await
            }
            (&Method::GET, ["limits"]) => Ok(json_response(StatusCode::OK, &self.state.report())),
            (&Method::GET, ["openapi.json"]) => Ok(response(
                StatusCode::OK,
                "application/json",
                self.state.description(),
            )),
            (_, ["call" | "sessions"] | ["sessions", _, "call" | "keep-alive"]) => only("POST"),
            (_, ["sessions", _]) => only("DELETE"),
            (_, ["limits" | "openapi.json"] | ["sessions", _, "events"]) => only("GET"),
            (_, ["events"]) => only("GET, POST"),
            _ => {
                let detail =
                    "GET /openapi.json describes the paths, such as POST /call and POST /sessions";
                Err(Problem::new(StatusCode::NOT_FOUND, "no such path", detail))
            }
        }
    }

    async fn call(&self, text: Bytes, session: Option<Arc<Session>>) -> Handled {
        let mut key = idempotency_key(&self.head.headers)?;
        // A reply such as "you hold the lock" is true only in its own session.
        if let Some(key) = key.as_mut().filter(|_| session.is_some()) {
            key.insert(0, KEY_OF_SESSION);
        }
        let call = Call::parse(self.budget(), text, key.as_deref())?;
        let _slot = self.state.room().calls.take(self.caller.key(), 1)?;
        let reply = match session {
            Some(session) => session.call(&call).await?,
            None => {
                call.send(
                    &self
                        .state
                        .shared_client(&self.caller)
                        .map_err(|error| Problem::no_client(&error))?,
                )
                .await?
            }
        };
        let reply = self
            .budget()
            .hold(reply.into())
            .map_err(|full| full.for_reply(call.class()))?;
        Ok(response(StatusCode::OK, call.codec().media_type, reply))
    }

    async fn open_session(&self, expiry: Duration) -> Handled {
        let room = self.state.room();
        let key = self.caller.key();
        let slot = room.sessions.take(key, 1)?;
        let _call = room.calls.take(key, 1)?;
        let held = Session::open(
            self.state,
            &self.caller,
            (Lifetime::Requests, expiry),
            Arc::new(slot),
        )
        .await?;
        let secret = self.sessions.insert(held);
        Ok(json_response(
            StatusCode::CREATED,
            &json!({ "session": secret, "expiry": expiry.as_secs_f64() }),
        ))
    }

    fn read_events(&self, session: &Session) -> Handled {
        let last = self.last_event_id()?.unwrap_or(0);
        let slot = self.state.room().streams.take(self.caller.key(), 1)?;
        let reader = session.read_after(last)?;
        self.connection.become_stream(Arc::new(slot));
        Ok(events::stream(
            Arc::clone(self.state),
            self.caller.clone(),
            COMMENT,
            reader,
            None,
        ))
    }

    /// Opens a session with the cluster, sends the request `text` in it, and streams the session's
    /// messages to the HTTP caller. The session ends when this HTTP connection closes.
    async fn begin_stream(&self, text: Bytes) -> Handled {
        let call = Call::parse(self.budget(), text, None)?;
        if call.class() == Class::Write && self.head.method == Method::GET {
            return Err(Problem::wrong_method(
                "POST",
                "this request writes; send it as the body of POST /events",
            ));
        }
        if idempotency_key(&self.head.headers)?.is_some() {
            return Err(Problem::invalid(
                "each stream is a new session, in which no request repeats; use POST /sessions",
            ));
        }
        if self.last_event_id()?.is_some() {
            let detail = "it has ended with its connection; to resume streams, open a session \
                          with POST /sessions";
            return Err(Problem::new(
                StatusCode::GONE,
                "the session has ended",
                detail,
            ));
        }
        let slot = Arc::new(self.state.room().streams.take(self.caller.key(), 1)?);
        // From here on the slot pays for the connection, so streams that open slowly delay no call.
        self.connection.become_stream(Arc::clone(&slot));
        let begin = async {
            let held = Session::open(
                self.state,
                &self.caller,
                (Lifetime::Connection, EXPIRY_DEFAULT),
                slot,
            )
            .await?;
            let first = event("reply", None, &held.session().call(&call).await?);
            let first = self
                .budget()
                .hold(first)
                .map_err(|full| full.for_reply(call.class()))?;
            let reader = held.session().read_after(0)?;
            Ok(events::stream(
                Arc::clone(self.state),
                self.caller.clone(),
                first,
                reader,
                Some(held),
            ))
        };
        let mut response = begin.await.unwrap_or_else(Problem::response);
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
        Ok(response)
    }

    fn last_event_id(&self) -> Result<Option<u64>, Problem> {
        let Some(value) = self
            .head
            .headers
            .get("last-event-id")
            .filter(|value| !value.is_empty())
        else {
            return Ok(None);
        };
        let id = value.to_str().ok().and_then(|text| text.parse().ok());
        id.map(Some).ok_or_else(|| {
            Problem::invalid("Last-Event-ID is the id of an event, which is a number")
        })
    }
}

/// The expiry time in the body of `POST /sessions`.
fn expiry(body: &[u8]) -> Result<Duration, Problem> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Options {
        expiry: Option<f64>,
    }
    let invalid = || {
        let (least, most) = EXPIRY_RANGE.into_inner();
        Problem::invalid(format!(
            "the body is empty, or {{\"expiry\": SECONDS}} with {least} to {most} seconds"
        ))
    };
    let body = if body.trim_ascii().is_empty() {
        b"{}"
    } else {
        body
    };
    let options: Options = serde_json::from_slice(body).map_err(|_| invalid())?;
    let seconds = options.expiry.unwrap_or(EXPIRY_DEFAULT.as_secs_f64());
    EXPIRY_RANGE
        .contains(&seconds)
        .then(|| Duration::from_secs_f64(seconds))
        .ok_or_else(invalid)
}

fn json_response(status: StatusCode, value: &Value) -> Response<Body> {
    response(status, "application/json", format!("{value}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expiry_time_is_optional_and_bounded() {
        let seconds = |body: &str| {
            expiry(body.as_bytes())
                .ok()
                .map(|expiry| expiry.as_secs_f64())
        };
        assert_eq!(
            ["", "{}", r#"{"expiry": 1}"#, r#"{"expiry": 120.0}"#].map(seconds),
            [10.0, 10.0, 1.0, 120.0].map(Some)
        );
        for wrong in [
            "5",
            r#"{"expiry": 0.9}"#,
            r#"{"expiry": 121}"#,
            r#"{"expiry": "5"}"#,
            r#"{"expires": 5}"#,
        ] {
            assert_eq!(seconds(wrong), None, "{wrong}");
        }
    }
}
