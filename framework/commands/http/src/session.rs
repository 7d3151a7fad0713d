//! The session of one caller.
//!
//! A service knows a caller by its session, so each one has a client of the cluster to itself. That
//! client keeps the session alive for as long as this process runs. So this process has to notice
//! when the caller is gone, and end the session for it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_commands::any_app::Codec;
use hovercraft_config::{ClientOptions, Frontend};
use hovercraft_runtime::client::{ActsFor, Event, Executed, LastError};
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
use crate::sse::event;
use crate::state::State;
use crate::sync::lock;

/// Bytes of messages after which a session's task yields, so that its event stream can write. A
/// burst of messages would otherwise overflow the backlog before even a fast stream gets to run.
const BURST_BYTES: usize = 4 << 20;

/// What a caller must do to keep its session alive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lifetime {
    /// The session lasts as long as the HTTP caller keeps sending requests. It ends if no request
    /// arrives within the session's expiry time.
    Requests,
    /// The session lasts as long as the caller keeps the HTTP connection of its only event stream
    /// open.
    Connection,
}

/// Reason why a session or a stream has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum End {
    /// The caller has closed the session.
    Closed,
    /// The caller has not kept the session alive: it sent no request in time, or its connection
    /// closed.
    Silent,
    /// The cluster has ended the session.
    ByCluster,
    /// The cluster has not confirmed the session for a whole expiry period, or it rejects the key
    /// with which the session authenticates.
    Lost(LastError),
    Stopping,
    /// A newer event stream of the same session has replaced this stream.
    Replaced,
    /// The token of this stream is no longer valid.
    Unauthorized,
}

impl End {
    /// Returns the reason twice: as a word for programs, and as a sentence for people.
    fn explain(self) -> (&'static str, String) {
        let (reason, detail) = match self {
            Self::Closed => ("closed", "the caller has closed the session"),
            Self::Silent => ("expired", "the caller has not kept the session alive"),
            Self::ByCluster => ("expired", "the cluster no longer knows the session"),
            Self::Lost(LastError::Key(refusal)) => return ("refused", refusal.to_string()),
            Self::Lost(last_error) => {
                return (
                    "lost",
                    format!("the server has lost the cluster: {last_error}"),
                );
            }
            Self::Stopping => ("stopping", "the server stops"),
            Self::Replaced => (
                "replaced",
                "another stream reads the events of this session",
            ),
            Self::Unauthorized => ("refused", "the server no longer accepts the token"),
        };
        (reason, detail.to_owned())
    }

    /// Returns the encoded server-sent event `end`, which tells the HTTP caller why its event
    /// stream ends.
    pub(crate) fn event(self) -> Bytes {
        let (reason, detail) = self.explain();
        event(
            "end",
            None,
            json!({ "reason": reason, "detail": detail })
                .to_string()
                .as_bytes(),
        )
        .into()
    }

    fn problem(self) -> Problem {
        Problem::new(
            StatusCode::GONE,
            "the session has ended",
            format!("{}; open another one", self.explain().1),
        )
    }
}

/// The changing state of a session, which its streams and calls watch: its messages, its current
/// stream, and its end.
#[derive(Debug)]
struct Progress {
    backlog: Backlog,
    /// Number of HTTP event streams that have been opened for this session. Only the newest stream
    /// continues to deliver events.
    streams: u64,
    /// Id of the last event delivered by this session's newest HTTP event stream. The watch channel
    /// closes when that stream ends.
    delivered: Option<watch::Receiver<u64>>,
    end: Option<End>,
    /// Whether the cluster has confirmed the end of the session in time. `None` until that is
    /// known.
    is_end_confirmed: Option<bool>,
}

/// The session of one caller.
#[derive(Debug)]
pub(crate) struct Session {
    client: AsyncClient<Bytes>,
    caller: Caller,
    expiry: Duration,
    lifetime: Lifetime,
    /// Time of the caller's last request.
    heard: Mutex<Instant>,
    /// The encoding of the session's last request. The service's messages to the session are shown
    /// in the same encoding.
    codec: Mutex<&'static Codec>,
    progress: watch::Sender<Progress>,
    /// The session's reservation under the server's limit on sessions, or on streams if the session
    /// ends with its stream. It is held for as long as the session's client of the cluster exists.
    _slot: Arc<Slot>,
}

/// A guard that ends its session when the guard is dropped. That happens, for example, when an HTTP
/// request is cancelled because its caller has disconnected.
#[derive(Debug)]
pub(crate) struct Held(Arc<Session>);

/// The position of a stream in the events of its session.
#[derive(Debug)]
pub(crate) struct Reader {
    progress: watch::Receiver<Progress>,
    number: u64,
    /// Id of the last event that the stream has delivered.
    last: watch::Sender<u64>,
}

impl Session {
    /// Opens a session in the cluster.
    pub(crate) async fn open(
        state: &State,
        caller: &Caller,
        (lifetime, expiry): (Lifetime, Duration),
        slot: Arc<Slot>,
    ) -> Result<Held, Problem> {
        let options = state.options_for(caller);
        if options.frontend == Frontend::Router {
            let detail = "a router sends each request to another server, so it has no sessions; \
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
        let client = AsyncClient::connect(&options).map_err(|error| Problem::no_client(&error))?;
        let backlog = state.room().backlogs.open(caller.key());
        let progress = Progress {
            backlog,
            streams: 0,
            delivered: None,
            end: None,
            is_end_confirmed: None,
        };
        let heard = Mutex::new(Instant::now());
        let progress = watch::Sender::new(progress);
        let caller = caller.clone();
        let codec = Mutex::new(state.app().codec());
        let session = Arc::new(Self {
            client,
            caller,
            expiry,
            lifetime,
            heard,
            codec,
            progress,
            _slot: slot,
        });
        let stopping = state.stopping();
        let (opened, is_open) = oneshot::channel();
        let held = Held(Arc::clone(&session));
        // A task of its own completes the opening even if the caller leaves. Only then it knows the
        // session, and can end it.
        tokio::spawn(async move {
            let messages = session.client.subscribe();
            if session.client.renew().await {
                session.hear();
                _ = opened.send(());
                session.run(messages, stopping, options.timeout).await;
            }
        });
        match is_open.await {
            Ok(()) => Ok(held),
            Err(_) => Err(Problem::not_accepted(held.0.client.last_error())),
        }
    }

    /// Collects the messages that the service pushes to this session, until the session ends. Then
    /// tells the cluster that the session has ended. A stopping server instead lets a session with
    /// `Lifetime::Requests` expire.
    async fn run(
        &self,
        mut messages: Subscription,
        mut stopping: watch::Receiver<bool>,
        timeout: Duration,
    ) {
        let mut burst = 0;
        let end = loop {
            if burst > BURST_BYTES {
                burst = 0;
                tokio::task::yield_now().await;
            }
            let deadline = *lock(&self.heard) + self.expiry;
            tokio::select! {
                // Messages leave the client at once, because no budget counts them there.
                message = messages.next() => match self.take(message) {
                    Ok(len) => burst += len,
                    Err(end) => break end,
                },
                () = tokio::time::sleep_until(deadline), if self.lifetime == Lifetime::Requests => {
                    if *lock(&self.heard) + self.expiry <= Instant::now() {
                        break End::Silent;
                    }
                }
                end = self.ended() => break end,
                _ = stopping.wait_for(|is_stopping| *is_stopping) => break End::Stopping,
            }
        };
        let end = self.end(end);
        let began = Instant::now();
        match end {
            End::Closed => self.client.close().await,
            // The caller was promised its expiry time, after which the cluster ends the session.
            End::Stopping if self.lifetime == Lifetime::Requests => {}
            _ => self.client.abandon().await,
        }
        let is_confirmed =
            began.elapsed() < timeout && !matches!(self.client.last_error(), LastError::Key(_));
        self.progress
            .send_modify(|progress| progress.is_end_confirmed = Some(is_confirmed));
    }

    /// Handles an event from the cluster client that serves this HTTP session. Returns the number
    /// of bytes added to the buffer for the caller's event stream, or the reason why the session
    /// ends.
    fn take(&self, event: Option<Event>) -> Result<usize, End> {
        let codec = *lock(&self.codec);
        match event.ok_or(End::Stopping)? {
            Event::Message { number, body } => {
                return Ok(self.keep(number, (codec.show_event)(&body)));
            }
            Event::Unreadable { number, reason } => return Ok(self.keep(number, Err(reason))),
            Event::Missed { count } => self
                .progress
                .send_modify(|progress| progress.backlog.miss(count)),
            Event::ContactLost { .. } => return Err(End::Lost(self.client.last_error())),
            Event::SessionEnded => {
                let last_error = self.client.last_error();
                return Err(if matches!(last_error, LastError::Key(_)) {
                    End::Lost(last_error)
                } else {
                    End::ByCluster
                });
            }
            _ => {}
        }
        Ok(0)
    }

    /// Queues the service's message `number` as an event for the HTTP caller. If `text` is an
    /// error, the event says why the message cannot be decoded. Returns the event's length in
    /// bytes.
    fn keep(&self, number: u64, text: Result<Bytes, String>) -> usize {
        let event = match text {
            Ok(text) => event("message", Some(number), &text),
            Err(reason) => {
                tracing::warn!(
                    number,
                    reason,
                    "this program cannot decode a message of the service; upgrade it"
                );
                event("unreadable", Some(number), reason.as_bytes())
            }
        };
        let len = event.len();
        self.progress.send_modify(|progress| {
            let open = progress
                .delivered
                .as_ref()
                .filter(|delivered| delivered.has_changed().is_ok());
            progress
                .backlog
                .push(number, event, open.map(|delivered| *delivered.borrow()));
        });
        len
    }

    /// Records that the caller has just been active, which postpones the session's expiry.
    pub(crate) fn hear(&self) {
        *lock(&self.heard) = Instant::now();
    }

    /// Whether a caller has the key with which the session was opened.
    pub(crate) fn belongs_to(&self, caller: &Caller) -> bool {
        self.caller.key() == caller.key()
    }

    /// Sends a request in this session.
    pub(crate) async fn call(&self, call: &Call) -> Result<Bytes, Problem> {
        self.check_open()?;
        *lock(&self.codec) = call.codec();
        tokio::select! {
            biased;
            reply = call.send(&self.client) => reply,
            end = self.ended() => Err(end.problem().unanswered(call.class())),
        }
    }

    /// Renews the session. Succeeds only if the cluster confirms the renewal, because the caller
    /// will assume that the session lasts for another full expiry period.
    pub(crate) async fn keep_alive(&self) -> Result<(), Problem> {
        self.check_open()?;
        let is_confirmed = tokio::select! {
            is_confirmed = self.client.renew() => is_confirmed,
            _ = self.ended() => false,
        };
        self.check_open()?;
        if is_confirmed {
            Ok(())
        } else {
            Err(Problem::not_accepted(self.client.last_error()))
        }
    }

    /// Closes the session for its caller, and waits until the cluster has confirmed that.
    pub(crate) async fn close(&self) -> Result<(), Problem> {
        match self.end(End::Closed) {
            End::Closed => {}
            other => return Err(other.problem()),
        }
        if self.wait(|progress| progress.is_end_confirmed).await {
            return Ok(());
        }
        let detail = format!(
            "{}. The session ends after its expiry time at the latest",
            self.client.last_error()
        );
        Err(
            Problem::new(StatusCode::GATEWAY_TIMEOUT, "no reply in time", detail)
                .executed(Executed::Maybe),
        )
    }

    /// Starts a stream of the session's events after the id `last`. Any earlier stream ends,
    /// because its connection may have broken unnoticed.
    pub(crate) fn read_after(&self, last: u64) -> Result<Reader, Problem> {
        let newest = self.progress.borrow().backlog.newest();
        if last > newest {
            return Err(Problem::invalid(format!(
                "Last-Event-ID is {last}, but this session has had {newest} messages"
            )));
        }
        let mut number = 0;
        let (last, delivered) = watch::channel(last);
        self.progress.send_modify(|progress| {
            progress.delivered = Some(delivered);
            progress.streams += 1;
            number = progress.streams;
        });
        Ok(Reader {
            progress: self.progress.subscribe(),
            number,
            last,
        })
    }

    /// Completes when the session has ended.
    pub(crate) async fn ended(&self) -> End {
        self.wait(|progress| progress.end).await
    }

    fn check_open(&self) -> Result<(), Problem> {
        self.progress
            .borrow()
            .end
            .map_or(Ok(()), |end| Err(end.problem()))
    }

    /// Ends the session, unless it has already ended. Returns the reason that was recorded first.
    fn end(&self, mut end: End) -> End {
        self.progress
            .send_modify(|progress| end = *progress.end.get_or_insert(end));
        end
    }

    async fn wait<T>(&self, get: fn(&Progress) -> Option<T>) -> T {
        let mut changes = self.progress.subscribe();
        let progress = changes.wait_for(|progress| get(progress).is_some()).await;
        progress
            .ok()
            .and_then(|progress| get(&progress))
            .expect("this session has the sender")
    }
}

impl Held {
    pub(crate) const fn session(&self) -> &Arc<Session> {
        &self.0
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.0.end(End::Silent);
    }
}

impl Reader {
    /// Returns the next event, or why the stream ends. A dropped future loses no event.
    pub(crate) async fn next(&mut self) -> Result<Bytes, End> {
        let mut is_over = false;
        loop {
            {
                let progress = self.progress.borrow_and_update();
                if progress.streams != self.number {
                    return Err(End::Replaced);
                }
                let last = *self.last.borrow();
                if let Some((id, event)) = progress.backlog.after(last) {
                    self.last.send_replace(id);
                    return Ok(event);
                }
                if let Some(end) = progress.end.or(is_over.then_some(End::Stopping)) {
                    return Err(end);
                }
            }
            is_over = self.progress.changed().await.is_err();
        }
    }
}
