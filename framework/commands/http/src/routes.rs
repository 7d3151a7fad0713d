//! Access checks and routing.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_commands::json::{Aliases, Input};
use hovercraft_commands::methods::JsonMethod;
use hovercraft_config::text;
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
use crate::events::{self, Origin, query_parameter, query_words};
use crate::health::Readiness;
use crate::limits::Slot;
use crate::problem::Problem;
use crate::response::{Body, no_content, response};
use crate::session::{Lifetime, Session};
use crate::sessions::Sessions;
use crate::sse::{COMMENT, encode_event, event_data};
use crate::state::State;
use crate::watch::{Subject, Watch};

const EXPIRY_DEFAULT: Duration = Duration::from_secs(10);
/// The expiry times that a caller may choose, in seconds. Every cluster allows the maximum.
const EXPIRY_RANGE: std::ops::RangeInclusive<f64> = 1.0..=SessionTerms::EXPIRY_MAX.as_secs_f64();

type RouteResult = Result<Response<Body>, Problem>;

#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) connection: Connection,
    pub(crate) local_ip: IpAddr,
    pub(crate) tls: Option<Arc<Certified>>,
    /// Set if the server is private and the connection belongs to another user.
    pub(crate) is_other_user: bool,
}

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

    /// Handles one HTTP request, and adds the headers that every response carries.
    pub(crate) async fn handle(&self, peer: &Peer, request: Request<Incoming>) -> Response<Body> {
        let (head, body) = request.into_parts();
        // Health probes skip all access checks.
        let (reply, origin) = match self.readiness.handle_probe(&self.state, &head).await {
            Some(reply) => (reply, None),
            None => self.check_site_and_route(peer, head, body).await,
        };

        let mut response = reply.unwrap_or_else(Problem::into_response);
        let headers = response.headers_mut();
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        // Replies can contain data from any client, which a browser must not treat as a page or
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

    /// Rejects requests from foreign web pages, and routes the others. Also returns the origin, if
    /// any, that may read the response.
    async fn check_site_and_route(
        &self,
        peer: &Peer,
        head: Parts,
        body: Incoming,
    ) -> (RouteResult, Option<HeaderValue>) {
        let sites = self.state.sites();
        match sites.check(&head, peer.local_ip, peer.tls.as_deref()) {
            Ok(Some(origin)) if head.method == Method::OPTIONS => {
                (Ok(preflight_response()), Some(origin))
            }
            Ok(origin) => (self.authenticate_and_route(peer, head, body).await, origin),
            Err(problem) => (Err(problem), None),
        }
    }

    /// Authenticates the caller, and only then reads the body and routes the request.
    async fn authenticate_and_route(
        &self,
        peer: &Peer,
        head: Parts,
        body: Incoming,
    ) -> RouteResult {
        if peer.is_other_user {
            let detail = "this server acts with its owner's key; to serve other users too, start \
                          it with --tokens or --any-user";
            return Err(Problem::forbidden("not the user of this server", detail));
        }

        let caller = self.state.authenticate(&head.headers)?;
        peer.connection.attribute_to(caller.key());
        let body = Budget::new(&self.state, caller.key())
            .read_body(body)
            .await?;

        // Keep-alives aren't limited, so they must not protect a connection from displacement.
        let _busy = if head.uri.path().ends_with("/keep-alive") {
            None
        } else {
            Some(peer.connection.mark_busy(caller.key()))
        };

        let exchange = AuthenticatedRequest {
            state: &self.state,
            sessions: &self.sessions,
            connection: &peer.connection,
            caller,
            head,
        };
        exchange.route(body).await
    }
}

/// Answers a CORS preflight, which browsers send without the token.
fn preflight_response() -> Response<Body> {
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

struct AuthenticatedRequest<'a> {
    state: &'a Arc<State>,
    sessions: &'a Sessions,
    connection: &'a Connection,
    caller: Caller,
    head: Parts,
}

impl AuthenticatedRequest<'_> {
    fn budget(&self) -> Budget<'_> {
        Budget::new(self.state, self.caller.key())
    }

    async fn route(&self, body: Bytes) -> RouteResult {
        let find_session = |secret| self.sessions.find(secret, &self.caller);
        let allow_only = |allowed| {
            Err(Problem::wrong_method(
                allowed,
                format!("this path accepts only {allowed}"),
            ))
        };

        let path: Vec<&str> = self.head.uri.path().split('/').skip(1).collect();
        match (&self.head.method, &path[..]) {
            (&Method::POST, ["call"]) => self.call(None, body, None).await,
            (&Method::POST, ["call", name]) => {
                self.call(Some(self.find_method(name)?), body, None).await
            }
            (&Method::POST, ["sessions"]) => self.open_session(parse_session_expiry(&body)?).await,
            (&Method::POST, ["sessions", secret, "call"]) => {
                self.call(None, body, Some(find_session(secret)?)).await
            }
            (&Method::POST, ["sessions", secret, "call", name]) => {
                let session = find_session(secret)?;
                self.call(Some(self.find_method(name)?), body, Some(session))
                    .await
            }
            // Keep-alives and closes bypass the call limit, so that a flood of calls can't make
            // sessions expire.
            (&Method::POST, ["sessions", secret, "keep-alive"]) => {
                find_session(secret)?.keep_alive().await?;
                Ok(no_content())
            }
            (&Method::DELETE, ["sessions", secret]) => {
                find_session(secret)?.close().await?;
                Ok(no_content())
            }
            (&Method::GET, ["sessions", secret, "events"]) => {
                self.read_events(&*find_session(secret)?)
            }
            (&Method::POST, ["events"]) => self.open_stream(body).await,
            (&Method::GET, ["events"]) => {
                let query = self.head.uri.query().unwrap_or_default();
                let text = query_parameter(query, "request").ok_or_else(|| {
                    Problem::invalid("pass the request that starts the stream: /events?request=…")
                })?;
                self.open_stream(text.into()).await
            }
            (_, ["watch", name @ ..]) if name.len() <= 1 => {
                self.watch(name.first().copied(), body, None).await
            }
            (_, ["sessions", secret, "watch", name @ ..]) if name.len() <= 1 => {
                let session = find_session(secret)?;
                self.watch(name.first().copied(), body, Some(session)).await
            }
            (&Method::GET, ["limits"]) => {
                Ok(json_response(StatusCode::OK, &self.state.limits_report()))
            }
            (&Method::GET, ["openapi.json"]) => Ok(response(
                StatusCode::OK,
                "application/json",
                self.state.openapi_json(),
            )),
            (_, ["call" | "sessions"] | ["sessions", _, "call" | "keep-alive"]) => {
                allow_only("POST")
            }
            (_, ["call", name] | ["sessions", _, "call", name]) => {
                self.find_method(name)?;
                allow_only("POST")
            }
            (_, ["sessions", _]) => allow_only("DELETE"),
            (_, ["limits" | "openapi.json"] | ["sessions", _, "events"]) => allow_only("GET"),
            (_, ["events"]) => allow_only("GET, POST"),
            _ => {
                let detail =
                    "GET /openapi.json describes the paths, such as POST /call and POST /sessions";
                Err(Problem::new(StatusCode::NOT_FOUND, "no such path", detail))
            }
        }
    }

    fn find_method(&self, name: &str) -> Result<&'static JsonMethod, Problem> {
        // Ignoring it would call the method without its optional arguments.
        if self.head.uri.query().is_some() {
            return Err(Problem::invalid(
                "pass the arguments as a JSON object in the body, not in the query",
            ));
        }
        self.method_named(name)
    }

    fn method_named(&self, name: &str) -> Result<&'static JsonMethod, Problem> {
        let app = self.state.app();
        let methods = app.codec().methods();
        methods.find(name).ok_or_else(|| {
            let names: Vec<_> = methods.all().iter().map(JsonMethod::name).collect();
            let remedy = if names.is_empty() {
                "send a whole request to POST /call".to_owned()
            } else {
                format!("its methods are `{}`", names.join("`, `"))
            };
            let detail = format!("{} has no method `{name}`; {remedy}", app.name);
            Problem::new(StatusCode::NOT_FOUND, "no such method", detail)
        })
    }

    /// Forwards a request to the service, in `session` or else through the client that the caller's
    /// key shares.
    async fn call(
        &self,
        method: Option<&'static JsonMethod>,
        text: Bytes,
        session: Option<Arc<Session>>,
    ) -> RouteResult {
        let mut key = idempotency_key(&self.head.headers)?;
        // A reply such as "you hold the lock" is only valid in its own session, so scope the key to
        // it.
        if session.is_some()
            && let Some(key) = &mut key
        {
            key.insert(0, KEY_OF_SESSION);
        }

        let call = Call::parse(self.budget(), method, text, key.as_deref())?;
        let _slot = self.state.quotas().calls.acquire(self.caller.key(), 1)?;
        let reply = match session {
            Some(session) => session.call(&call).await?,
            None => {
                let client = self
                    .state
                    .shared_client(&self.caller)
                    .map_err(|error| Problem::from_connect_error(&error))?;
                call.send(&client).await?
            }
        };

        call.respond(self.budget(), reply)
    }

    async fn open_session(&self, expiry: Duration) -> RouteResult {
        let quotas = self.state.quotas();
        let key = self.caller.key();
        let slot = quotas.sessions.acquire(key, 1)?;
        let _call_slot = quotas.calls.acquire(key, 1)?;

        let guard = Session::open(
            self.state,
            &self.caller,
            Lifetime::Requests,
            expiry,
            Arc::new(slot),
        )
        .await?;

        let secret = self.sessions.insert(guard);
        let body = json!({ "session": secret, "expiry": expiry.as_secs_f64() });
        Ok(json_response(StatusCode::CREATED, &body))
    }

    /// Streams the events of an existing session, resuming after `Last-Event-ID`.
    fn read_events(&self, session: &Session) -> RouteResult {
        let last_id = self.last_event_id()?.unwrap_or(0);
        let slot = self.state.quotas().streams.acquire(self.caller.key(), 1)?;
        let reader = session.read_after(last_id)?;

        self.connection.become_stream(Arc::new(slot));
        Ok(events::stream(
            Arc::clone(self.state),
            self.caller.clone(),
            COMMENT,
            Origin::Session {
                reader,
                _guard: None,
            },
        ))
    }

    /// Sends the request `text` in a new session that lasts as long as this connection, and streams
    /// the session's events.
    async fn open_stream(&self, text: Bytes) -> RouteResult {
        let call = Call::parse(self.budget(), None, text, None)?;
        if call.class() == Class::Write && self.head.method == Method::GET {
            return Err(Problem::wrong_method(
                "POST",
                "this request is a write; send it as the body of POST /events",
            ));
        }
        if idempotency_key(&self.head.headers)?.is_some() {
            return Err(Problem::invalid(
                "each stream is a new session, so its request cannot be retried; use POST \
                 /sessions",
            ));
        }
        if self.last_event_id()?.is_some() {
            let detail = "it ended with its connection; for a resumable stream, open a session \
                          with POST /sessions";
            return Err(Problem::new(
                StatusCode::GONE,
                "the session has ended",
                detail,
            ));
        }

        let slot = Arc::new(self.state.quotas().streams.acquire(self.caller.key(), 1)?);
        // Switch to the stream limit now, so that streams that are slow to open can't delay calls.
        self.connection.become_stream(Arc::clone(&slot));

        let mut response = self
            .call_and_stream(&call, slot)
            .await
            .unwrap_or_else(Problem::into_response);
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
        Ok(response)
    }

    async fn call_and_stream(&self, call: &Call, slot: Arc<Slot>) -> RouteResult {
        let guard = Session::open(
            self.state,
            &self.caller,
            Lifetime::Connection,
            EXPIRY_DEFAULT,
            slot,
        )
        .await?;

        let reply = guard.session().call(call).await?;
        let reply_event = encode_event("reply", None, &event_data(call.codec(), reply));
        let reply_event = self
            .budget()
            .charge(reply_event)
            .map_err(|problem| problem.for_lost_reply(call.class()))?;

        let reader = guard.session().read_after(0)?;
        Ok(events::stream(
            Arc::clone(self.state),
            self.caller.clone(),
            reply_event,
            Origin::Session {
                reader,
                _guard: Some(guard),
            },
        ))
    }

    /// Streams a read of the method `name`, or else of a whole request.
    async fn watch(
        &self,
        name: Option<&str>,
        body: Bytes,
        session: Option<Arc<Session>>,
    ) -> RouteResult {
        let query = self.head.uri.query().unwrap_or_default();
        let (method, text) = match (&self.head.method, name) {
            (&Method::POST, None) => (None, body),
            (&Method::POST, Some(name)) => (Some(self.find_method(name)?), body),
            (&Method::GET, None) => {
                let text = query_parameter(query, "request")
                    .ok_or_else(|| Problem::invalid("pass the read to follow: /watch?request=…"))?;
                (None, text.into())
            }
            (&Method::GET, Some(name)) => {
                let method = self.method_named(name)?;
                let words = query_words(query).ok_or_else(|| {
                    Problem::invalid("write the query as percent-encoded UTF-8: ?name=value&…")
                })?;
                let text = method.parse_words(&words).map_err(Problem::invalid)?;
                (Some(method), text.into())
            }
            _ => {
                let detail = "this path accepts only GET, POST";
                return Err(Problem::wrong_method("GET, POST", detail));
            }
        };

        let last_id = (self.head.headers.get("last-event-id"))
            .map(|value| value.to_str().unwrap_or("?"))
            .filter(|id| !id.is_empty());
        let subject = Subject::parse(self.budget(), method, text, last_id)?;
        let slot = self.state.quotas().watches.acquire(self.caller.key(), 1)?;
        // Switch to the watch limit now, so that streams that are slow to open can't delay calls.
        self.connection.become_stream(Arc::new(slot));

        let opened = Watch::open(self.state, &self.caller, session, subject, last_id).await;
        let mut response = opened.map_or_else(Problem::into_response, |(first, watch)| {
            let (state, caller) = (Arc::clone(self.state), self.caller.clone());
            events::stream(state, caller, first, Origin::Watch(watch))
        });
        (response.headers_mut()).insert(header::CONNECTION, HeaderValue::from_static("close"));
        Ok(response)
    }

    fn last_event_id(&self) -> Result<Option<u64>, Problem> {
        let value = match self.head.headers.get("last-event-id") {
            Some(value) if !value.is_empty() => value,
            _ => return Ok(None),
        };

        match value.to_str().ok().and_then(|text| text.parse().ok()) {
            Some(id) => Ok(Some(id)),
            None => Err(Problem::invalid("Last-Event-ID must be a numeric event id")),
        }
    }
}

fn parse_session_expiry(body: &[u8]) -> Result<Duration, Problem> {
    #[derive(Deserialize)]
    struct Options {
        expiry: Option<f64>,
    }

    let invalid = || {
        let (min, max) = EXPIRY_RANGE.into_inner();
        Problem::invalid(format!(
            "the body must be empty, or {{\"expiry\": SECONDS}} with {min} to {max} seconds"
        ))
    };

    let body = text::decode(body)
        .map_err(|error| Problem::invalid(format!("cannot read the body: {error}")))?;
    let is_empty = body.trim_ascii().is_empty();
    let input = Input {
        text: if is_empty { b"{}" } else { body.as_bytes() },
        aliases: &Aliases::default(),
        size_max: usize::MAX,
    };
    let options: Options = input.read().map_err(|_| invalid())?;
    let seconds = options.expiry.unwrap_or(EXPIRY_DEFAULT.as_secs_f64());
    if !EXPIRY_RANGE.contains(&seconds) {
        return Err(invalid());
    }
    Ok(Duration::from_secs_f64(seconds))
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
            parse_session_expiry(body.as_bytes())
                .ok()
                .map(|expiry| expiry.as_secs_f64())
        };
        assert_eq!(
            [
                "",
                "\u{feff}{}\r\n",
                r#"{"expiry": 1}"#,
                r#"{"expiry": 120.0}"#
            ]
            .map(seconds),
            [10.0, 10.0, 1.0, 120.0].map(Some)
        );
        for wrong in [
            "5",
            r#"{"expiry": 0.9}"#,
            r#"{"expiry": 121}"#,
            r#"{"expiry": "5"}"#,
            r#"{"expiry": "NaN"}"#,
            r#"{"expires": 5}"#,
        ] {
            assert_eq!(seconds(wrong), None, "{wrong}");
        }
    }
}
