//! State that all connections share.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};

use crate::client::AsyncClient;
use bytes::Bytes;
use hovercraft_commands::AnyApp;
use hovercraft_config::ClientOptions;
use hovercraft_config::keys::KeySource;
use hovercraft_runtime::client::{ActsFor, ConnectError};
use hyper::HeaderMap;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::backlog::Backlogs;
use super::caller::{Caller, KeyFile};
use super::connections::Connections;
use super::health::Readiness;
use super::limits::{BODY_BYTES_MAX, Limits, MESSAGE_BYTES_MAX, Slots};
use super::lock;
use super::openapi;
use super::problem::Problem;
use super::sessions::Sessions;
use super::sites::Sites;
use super::tokens::Tokens;

/// The HTTP server's separate limits on concurrent work, such as connections, calls to the service
/// and event streams.
#[derive(Debug)]
pub(super) struct Room {
    pub(super) connections: Arc<Connections>,
    pub(super) calls: Arc<Slots>,
    pub(super) streams: Arc<Slots>,
    pub(super) sessions: Arc<Slots>,
    pub(super) bodies: Arc<Slots>,
    pub(super) backlogs: Arc<Backlogs>,
}

pub(super) struct State {
    app: &'static AnyApp,
    options: ClientOptions,
    sites: Sites,
    tokens: Option<Mutex<Tokens>>,
    /// The clients for calls outside sessions, one for each key file.
    clients: Mutex<BTreeMap<KeyFile, AsyncClient<Bytes>>>,
    sessions: Sessions,
    room: Room,
    readiness: Readiness,
    /// The body of `GET /openapi.json`, which all responses share.
    description: OnceLock<Bytes>,
    /// Signals that the server is stopping. Each connection and each session holds a receiver of
    /// this channel for as long as it runs.
    stopping: watch::Sender<bool>,
}

impl State {
    pub(super) fn new(
        app: &'static AnyApp,
        options: ClientOptions,
        sites: Sites,
        tokens: Option<Tokens>,
        limits: Limits,
    ) -> Self {
        let room = Room {
            connections: Connections::new(limits.connections),
            calls: Slots::new("calls in flight", limits.calls),
            streams: Slots::new("streams", limits.streams),
            sessions: Slots::new("sessions", limits.sessions),
            bodies: Slots::new("bytes of bodies", BODY_BYTES_MAX),
            backlogs: Backlogs::new(MESSAGE_BYTES_MAX),
        };
        let (tokens, clients, sessions) = (tokens.map(Mutex::new), Mutex::default(), Sessions::default());
        let (description, stopping) = (OnceLock::new(), watch::Sender::new(false));
        Self {
            app,
            options,
            sites,
            tokens,
            clients,
            sessions,
            room,
            readiness: Readiness::default(),
            description,
            stopping,
        }
    }

    pub(super) const fn app(&self) -> &'static AnyApp {
        self.app
    }

    pub(super) const fn sites(&self) -> &Sites {
        &self.sites
    }

    pub(super) const fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    pub(super) const fn room(&self) -> &Room {
        &self.room
    }

    pub(super) const fn readiness(&self) -> &Readiness {
        &self.readiness
    }

    /// Returns a caller for each key with which this server acts, in a stable order.
    pub(super) fn one_caller_per_key(&self) -> Vec<Caller> {
        self.tokens.as_ref().map_or_else(|| vec![Caller::default()], |tokens| lock(tokens).one_caller_per_key())
    }

    pub(super) const fn has_tokens(&self) -> bool {
        self.tokens.is_some()
    }

    /// Maximum length of an encoded request in bytes.
    pub(super) const fn request_max(&self) -> usize {
        self.options.request_max
    }

    /// Returns the body of `GET /openapi.json`.
    pub(super) fn description(&self) -> Bytes {
        self.description
            .get_or_init(|| format!("{:#}\n", openapi::describe(self.app, self.has_tokens())).into())
            .clone()
    }

    /// Returns the sender of a request with these headers.
    pub(super) fn authenticate(&self, headers: &HeaderMap) -> Result<Caller, Problem> {
        self.tokens.as_ref().map_or_else(|| Ok(Caller::default()), |tokens| lock(tokens).authenticate(headers))
    }

    /// Whether the bearer token of an already authenticated `caller` is still valid. Always true on
    /// a server without tokens.
    pub(super) fn admits(&self, caller: &Caller) -> bool {
        self.tokens.as_ref().is_none_or(|tokens| lock(tokens).admits(caller))
    }

    /// Options of a client with the key of this caller. The nodes enforce the rights of that key.
    pub(super) fn options_for(&self, caller: &Caller) -> ClientOptions {
        let mut options = self.options.clone();
        if let Some(key) = caller.key() {
            options.keys = KeySource::File(key.to_path_buf());
        }
        options
    }

    /// Returns the client for this caller's calls outside sessions. All callers with the same key
    /// file share it, so the service sees no client identity in these calls.
    pub(super) fn shared_client(&self, caller: &Caller) -> Result<AsyncClient<Bytes>, ConnectError> {
        let mut clients = lock(&self.clients);
        if let Some(client) = clients.get(caller.key()) {
            return Ok(client.clone());
        }
        if let Some(tokens) = self.tokens.as_ref().map(lock) {
            clients.retain(|key, _| key.as_ref().is_some_and(|key| tokens.names(key)));
        }
        let client = AsyncClient::connect(&ClientOptions { acts_for: ActsFor::Anyone, ..self.options_for(caller) })?;
        clients.insert(caller.key().clone(), client.clone());
        Ok(client)
    }

    /// Returns the body of `GET /limits`: each limit of the server, and how much of it is in use.
    pub(super) fn report(&self) -> Value {
        let Room { connections, calls, streams, sessions, bodies, backlogs } = &self.room;
        json!({
            "connections": connections.report(),
            "calls": calls.report(),
            "streams": streams.report(),
            "sessions": sessions.report(),
            "body_bytes": bodies.report(),
            "message_bytes": backlogs.report(),
        })
    }

    /// Returns a watch receiver whose value changes when the HTTP server begins to shut down. The
    /// shutdown waits until this receiver has been dropped.
    pub(super) fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// Ends all connections and sessions, and waits for that.
    pub(super) async fn stop(&self) {
        self.stopping.send_replace(true);
        self.stopping.closed().await;
        let clients = std::mem::take(&mut *lock(&self.clients));
        for closing in clients.values().map(|client| tokio::spawn(client.close())).collect::<Vec<_>>() {
            _ = closing.await;
        }
    }
}
