//! A cluster session held on behalf of one HTTP caller.
//!
//! Services identify callers by their session, so each HTTP caller gets its own cluster client.
//! Left alone, that client would keep its session alive for as long as this process runs. We
//! therefore have to notice when the caller is gone, and end the session ourselves.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_commands::any_app::Codec;
use hovercraft_config::{ClientOptions, Frontend};
use hovercraft_runtime::client::{ActsFor, Executed, LastError, Notification};
use hovercraft_tokio::{AsyncClient, Subscription};
use hyper::StatusCode;
use serde_json::json;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::backlog::Backlog;
use crate::call::Call;
use crate::caller::Caller;
use crate::limits::Slot;
use crate::problem::Problem;
use crate::sse::{encode_event, event_data};
use crate::state::State;
use crate::sync::lock;

/// A session's task yields after buffering this much. Otherwise a burst could overflow the backlog
/// before even a fast stream gets to run.
const BURST_BYTES: usize = 4 << 20;

/// What a caller must do to keep its session alive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lifetime {
    /// Send a request at least once per expiry time.
    Requests,
    /// Keep the connection of its event stream open.
    Connection,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EndReason {
    Closed,
    /// The caller sent no request in time, or disconnected.
    CallerGone,
    ExpiredByCluster,
    /// The cluster didn't confirm the session for a whole expiry time, or rejected its key.
    Lost(LastError),
    Stopping,
    /// A newer stream of the same session took over.
    Replaced,
    /// The stream's token was revoked.
    Unauthorized,
}

impl EndReason {
    fn reason(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::CallerGone | Self::ExpiredByCluster => "expired",
            Self::Lost(LastError::Key(_)) | Self::Unauthorized => "refused",
            Self::Lost(_) => "lost",
            Self::Stopping => "stopping",
            Self::Replaced => "replaced",
        }
    }

    fn detail(self) -> String {
        match self {
            Self::Closed => "the caller closed the session".to_owned(),
            Self::CallerGone => "the caller did not keep the session alive".to_owned(),
            Self::ExpiredByCluster => "the cluster no longer knows the session".to_owned(),
            Self::Lost(LastError::Key(refusal)) => refusal.to_string(),
            Self::Lost(error) => format!("the server lost contact with the cluster: {error}"),
            Self::Stopping => "the server is shutting down".to_owned(),
            Self::Replaced => "another stream is reading this session's events".to_owned(),
            Self::Unauthorized => "the server no longer accepts the token".to_owned(),
        }
    }

    pub(crate) fn to_event(self) -> Bytes {
        let data = json!({ "reason": self.reason(), "detail": self.detail() });
        encode_event("end", None, data.to_string().as_bytes()).into()
    }

    fn to_problem(self) -> Problem {
        Problem::new(
            StatusCode::GONE,
            "the session has ended",
            format!("{}; open another one", self.detail()),
        )
    }
}

#[derive(Debug)]
struct SessionState {
    backlog: Backlog,
    /// Only the latest stream delivers events.
    streams_opened: u64,
    /// The last event id that the latest stream delivered. The channel closes with the stream.
    delivered: Option<watch::Receiver<u64>>,
    end: Option<EndReason>,
    /// Whether the cluster confirmed the end in time, once that's known.
    is_end_confirmed: Option<bool>,
}

#[derive(Debug)]
pub(crate) struct Session {
    client: AsyncClient<Bytes>,
    caller: Caller,
    expiry: Duration,
    lifetime: Lifetime,
    last_active: Mutex<Instant>,
    /// The encoding of the latest request, which is also used for events.
    codec: Mutex<&'static Codec>,
    state: watch::Sender<SessionState>,
    /// Counts against the session limit, or the stream limit for [`Lifetime::Connection`], for as
    /// long as `client` exists.
    _slot: Arc<Slot>,
}

/// Ends its session on drop, such as when a request is cancelled because the caller disconnected.
#[derive(Debug)]
pub(crate) struct SessionGuard(Arc<Session>);

#[derive(Debug)]
pub(crate) struct Reader {
    session_state: watch::Receiver<SessionState>,
    stream_number: u64,
    last_delivered: watch::Sender<u64>,
}

impl Session {
    /// Opens a cluster session for `caller`, and spawns the task that buffers its events.
    pub(crate) async fn open(
        state: &State,
        caller: &Caller,
        lifetime: Lifetime,
        expiry: Duration,
        slot: Arc<Slot>,
    ) -> Result<SessionGuard, Problem> {
        let options = state.options_for(caller);
        if options.frontend == Frontend::Router {
            let detail = "a router spreads requests over several servers, so it has no sessions; \
                          use POST /call";
            return Err(Problem::new(
                StatusCode::NOT_IMPLEMENTED,
                "no sessions",
                detail,
            ));
        }

        let options = ClientOptions {
            session_expiry: Some(expiry),
            acts_for: ActsFor::OneCaller,
            ..options
        };
        let client =
            AsyncClient::connect(&options).map_err(|error| Problem::from_connect_error(&error))?;
        let progress = SessionState {
            backlog: state.quotas().backlogs.open(caller.key()),
            streams_opened: 0,
            delivered: None,
            end: None,
            is_end_confirmed: None,
        };
        let session = Arc::new(Self {
            client,
            caller: caller.clone(),
            expiry,
            lifetime,
            last_active: Mutex::new(Instant::now()),
            codec: Mutex::new(state.app().codec()),
            state: watch::Sender::new(progress),
            _slot: slot,
        });

        // A session can't be ended until it's open, so open it in a task that finishes even if the
        // caller goes away.
        let stopping = state.subscribe_to_shutdown();
        let (opened_tx, opened_rx) = oneshot::channel();
        let guard = SessionGuard(Arc::clone(&session));
        tokio::spawn(async move {
            let messages = session.client.subscribe();
            if session.client.renew().await {
                session.touch();
                _ = opened_tx.send(());
                session.run(messages, stopping, options.timeout).await;
            }
        });

        match opened_rx.await {
            Ok(()) => Ok(guard),
            Err(_) => Err(Problem::not_accepted(guard.0.client.last_error())),
        }
    }

    /// Buffers the service's events until the session ends, then notifies the cluster.
    async fn run(
        &self,
        mut messages: Subscription,
        mut stopping: watch::Receiver<bool>,
        timeout: Duration,
    ) {
        let mut bytes_since_yield = 0;
        let end = loop {
            if bytes_since_yield > BURST_BYTES {
                bytes_since_yield = 0;
                tokio::task::yield_now().await;
            }

            let deadline = *lock(&self.last_active) + self.expiry;
            tokio::select! {
                // Drain the client eagerly, because its queue isn't covered by any budget.
                message = messages.next() => match self.handle_event(message) {
                    Ok(len) => bytes_since_yield += len,
                    Err(end) => break end,
                },
                () = tokio::time::sleep_until(deadline), if self.lifetime == Lifetime::Requests => {
                    if *lock(&self.last_active) + self.expiry <= Instant::now() {
                        break EndReason::CallerGone;
                    }
                }
                end = self.ended() => break end,
                _ = stopping.wait_for(|is_stopping| *is_stopping) => break EndReason::Stopping,
            }
        };

        let end = self.end(end);
        let started = Instant::now();
        match end {
            EndReason::Closed => self.client.close().await,
            // The caller was promised the full expiry time, so let the cluster expire the session.
            EndReason::Stopping if self.lifetime == Lifetime::Requests => {}
            _ => self.client.abandon().await,
        }

        // `close` and `abandon` don't report failure, so infer it from a timeout or a rejected key.
        let is_confirmed =
            started.elapsed() < timeout && !matches!(self.client.last_error(), LastError::Key(_));
        self.state
            .send_modify(|progress| progress.is_end_confirmed = Some(is_confirmed));
    }

    /// Handles an event from the cluster client. Returns the number of bytes buffered, or the
    /// reason to end the session.
    fn handle_event(&self, event: Option<Notification>) -> Result<usize, EndReason> {
        let codec = *lock(&self.codec);
        match event.ok_or(EndReason::Stopping)? {
            Notification::Event { number, body } => {
                let data = (codec.show_event)(&body).map(|shown| event_data(codec, shown));
                Ok(self.buffer_event(number, data))
            }
            Notification::Unreadable { number, reason } => {
                Ok(self.buffer_event(number, Err(reason)))
            }
            Notification::Missed { count } => {
                self.state
                    .send_modify(|progress| progress.backlog.record_missed(count));
                Ok(0)
            }
            Notification::ContactLost { .. } => Err(EndReason::Lost(self.client.last_error())),
            Notification::SessionEnded => match self.client.last_error() {
                error @ LastError::Key(_) => Err(EndReason::Lost(error)),
                _ => Err(EndReason::ExpiredByCluster),
            },
            _ => Ok(0),
        }
    }

    /// Buffers an event, or the reason it couldn't be decoded, and returns the encoded size.
    fn buffer_event(&self, number: u64, text: Result<Bytes, String>) -> usize {
        let event = match text {
            Ok(text) => encode_event("message", Some(&number), &text),
            Err(reason) => {
                tracing::warn!(
                    number,
                    reason,
                    "this binary cannot decode an event from the service"
                );
                encode_event("unreadable", Some(&number), reason.as_bytes())
            }
        };

        let len = event.len();
        self.state.send_modify(|progress| {
            let delivered = match &progress.delivered {
                // `has_changed` fails once the stream has closed.
                Some(delivered) if delivered.has_changed().is_ok() => Some(*delivered.borrow()),
                _ => None,
            };
            progress.backlog.push(number, event, delivered);
        });
        len
    }

    pub(crate) fn touch(&self) {
        *lock(&self.last_active) = Instant::now();
    }

    pub(crate) fn belongs_to(&self, caller: &Caller) -> bool {
        self.caller.key() == caller.key()
    }

    pub(crate) async fn call(&self, call: &Call) -> Result<Bytes, Problem> {
        self.check_open()?;
        *lock(&self.codec) = call.codec();
        tokio::select! {
            biased;
            reply = call.send(&self.client) => reply,
            end = self.ended() => Err(end.to_problem().unanswered(call.class())),
        }
    }

    /// Renews the session. This waits for the cluster's confirmation, because the caller will rely
    /// on another full expiry time.
    pub(crate) async fn keep_alive(&self) -> Result<(), Problem> {
        self.check_open()?;
        let is_confirmed = tokio::select! {
            is_confirmed = self.client.renew() => is_confirmed,
            _ = self.ended() => false,
        };

        self.check_open()?;
        if !is_confirmed {
            return Err(Problem::not_accepted(self.client.last_error()));
        }
        Ok(())
    }

    /// Closes the session and waits for the cluster's confirmation.
    pub(crate) async fn close(&self) -> Result<(), Problem> {
        let end = self.end(EndReason::Closed);
        if end != EndReason::Closed {
            return Err(end.to_problem());
        }

        if self.wait_for(|progress| progress.is_end_confirmed).await {
            return Ok(());
        }

        let detail = format!(
            "{}. The session ends after its expiry time at the latest",
            self.client.last_error()
        );
        Err(
            Problem::new(StatusCode::GATEWAY_TIMEOUT, "no reply in time", detail)
                .with_executed(Executed::Maybe),
        )
    }

    /// Starts a stream after the event `last`. This ends any earlier stream, whose connection may
    /// have broken unnoticed.
    pub(crate) fn read_after(&self, last: u64) -> Result<Reader, Problem> {
        let newest = self.state.borrow().backlog.newest_number();
        if last > newest {
            return Err(Problem::invalid(format!(
                "Last-Event-ID is {last}, but this session has had {newest} events"
            )));
        }

        let mut stream_number = 0;
        let (last_delivered, delivered) = watch::channel(last);
        self.state.send_modify(|progress| {
            progress.delivered = Some(delivered);
            progress.streams_opened += 1;
            stream_number = progress.streams_opened;
        });

        Ok(Reader {
            session_state: self.state.subscribe(),
            stream_number,
            last_delivered,
        })
    }

    pub(crate) async fn ended(&self) -> EndReason {
        self.wait_for(|progress| progress.end).await
    }

    fn check_open(&self) -> Result<(), Problem> {
        match self.state.borrow().end {
            Some(end) => Err(end.to_problem()),
            None => Ok(()),
        }
    }

    /// Ends the session and returns the reason. The first reason recorded wins.
    fn end(&self, mut end: EndReason) -> EndReason {
        self.state
            .send_modify(|progress| end = *progress.end.get_or_insert(end));
        end
    }

    async fn wait_for<T>(&self, get: fn(&SessionState) -> Option<T>) -> T {
        let mut changes = self.state.subscribe();
        let progress = changes.wait_for(|progress| get(progress).is_some()).await;
        progress
            .ok()
            .and_then(|progress| get(&progress))
            .expect("the session owns the sender")
    }
}

impl SessionGuard {
    pub(crate) const fn session(&self) -> &Arc<Session> {
        &self.0
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        self.0.end(EndReason::CallerGone);
    }
}

impl Reader {
    /// Returns the next event, or why the stream ended. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Bytes, EndReason> {
        let mut is_closed = false;
        loop {
            if let Some(event) = self.try_next()? {
                return Ok(event);
            }
            if is_closed {
                return Err(EndReason::Stopping);
            }
            // If the session is gone, look for a final event once more.
            is_closed = self.session_state.changed().await.is_err();
        }
    }

    fn try_next(&mut self) -> Result<Option<Bytes>, EndReason> {
        let progress = self.session_state.borrow_and_update();
        if progress.streams_opened != self.stream_number {
            return Err(EndReason::Replaced);
        }

        let last_id = *self.last_delivered.borrow();
        if let Some((id, event)) = progress.backlog.next_after(last_id) {
            self.last_delivered.send_replace(id);
            return Ok(Some(event));
        }

        match progress.end {
            Some(end) => Err(end),
            None => Ok(None),
        }
    }
}
