//! What all connections, sessions and checks share: the service, the callers' keys, and the limits.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use hovercraft_commands::AnyApp;
use hovercraft_config::ClientOptions;
use hovercraft_config::keys::KeySource;
use hovercraft_runtime::client::{ActsFor, ConnectError};
use hovercraft_tokio::AsyncClient;
use hyper::HeaderMap;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::backlog::Backlogs;
use crate::caller::{Caller, KeyFile};
use crate::connections::Connections;
use crate::limits::{BODY_BYTES_MAX, Limits, MESSAGE_BYTES_MAX, Slots};
use crate::openapi;
use crate::problem::Problem;
use crate::sites::Sites;
use crate::sync::lock;
use crate::tokens::Tokens;

/// The HTTP server's separate limits on concurrent work, such as connections, calls to the service
/// and event streams.
#[derive(Debug)]
pub(crate) struct Room {
    pub(crate) connections: Arc<Connections>,
    pub(crate) calls: Arc<Slots>,
    pub(crate) streams: Arc<Slots>,
    pub(crate) sessions: Arc<Slots>,
    pub(crate) bodies: Arc<Slots>,
    pub(crate) backlogs: Arc<Backlogs>,
}

pub(crate) struct State {
    app: &'static AnyApp,
    options: ClientOptions,
    sites: Sites,
    tokens: Option<Mutex<Tokens>>,
    /// The clients for calls outside sessions, one for each key file.
    clients: Mutex<BTreeMap<KeyFile, AsyncClient<Bytes>>>,
    room: Room,
    /// The body of `GET /openapi.json`, which all responses share.
    description: OnceLock<Bytes>,
    /// Signals that the server is stopping. Each connection and each session holds a receiver of
    /// this channel for as long as it runs.
    stopping: watch::Sender<bool>,
}

impl State {
    pub(crate) fn new(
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
        Self {
            app,
            options,
            sites,
            tokens: tokens.map(Mutex::new),
            clients: Mutex::default(),
            room,
            description: OnceLock::new(),
            stopping: watch::Sender::new(false),
        }
    }

    pub(crate) const fn app(&self) -> &'static AnyApp {
        self.app
    }

    pub(crate) const fn sites(&self) -> &Sites {
        &self.sites
    }

    pub(crate) const fn room(&self) -> &Room {
        &self.room
    }

    /// Returns a caller for each key with which this server acts, in a stable order.
    pub(crate) fn one_caller_per_key(&self) -> Vec<Caller> {
        self.tokens.as_ref().map_or_else(
            || vec![Caller::default()],
            |tokens| lock(tokens).one_caller_per_key(),
        )
    }

    pub(crate) const fn has_tokens(&self) -> bool {
        self.tokens.is_some()
    }

    /// Maximum length of an encoded request in bytes.
    pub(crate) const fn request_max(&self) -> usize {
        self.options.request_max
    }

    /// Returns the body of `GET /openapi.json`.
    pub(crate) fn description(&self) -> Bytes {
        self.description
            .get_or_init(|| {
                format!("{:#}\n", openapi::describe(self.app, self.has_tokens())).into()
            })
            .clone()
    }

    /// Returns the sender of a request with these headers.
    pub(crate) fn authenticate(&self, headers: &HeaderMap) -> Result<Caller, Problem> {
        self.tokens.as_ref().map_or_else(
            || Ok(Caller::default()),
            |tokens| lock(tokens).authenticate(headers),
        )
    }

    /// Whether the bearer token of an already authenticated `caller` is still valid. Always true on
    /// a server without tokens.
    pub(crate) fn admits(&self, caller: &Caller) -> bool {
        self.tokens
            .as_ref()
            .is_none_or(|tokens| lock(tokens).admits(caller))
    }

    /// Options of a client with the key of this caller. The nodes enforce the rights of that key.
    pub(crate) fn options_for(&self, caller: &Caller) -> ClientOptions {
        let mut options = self.options.clone();
        if let Some(key) = caller.key() {
            options.keys = KeySource::File(key.to_path_buf());
        }
        options
    }

    /// Returns the client for this caller's calls outside sessions. All callers with the same key
    /// file share it, so the service sees no client identity in these calls.
    pub(crate) fn shared_client(
        &self,
        caller: &Caller,
    ) -> Result<AsyncClient<Bytes>, ConnectError> {
        let mut clients = lock(&self.clients);
        if let Some(client) = clients.get(caller.key()) {
            return Ok(client.clone());
        }
        if let Some(tokens) = self.tokens.as_ref().map(lock) {
            clients.retain(|key, _| key.as_ref().is_some_and(|key| tokens.names(key)));
        }
        let client = AsyncClient::connect(&ClientOptions {
            acts_for: ActsFor::Anyone,
            ..self.options_for(caller)
        })?;
        clients.insert(caller.key().clone(), client.clone());
        Ok(client)
    }

    /// Returns the body of `GET /limits`: each limit of the server, and how much of it is in use.
    pub(crate) fn report(&self) -> Value {
        let Room {
            connections,
            calls,
            streams,
            sessions,
            bodies,
            backlogs,
        } = &self.room;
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
    pub(crate) fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// Ends all connections and sessions, and waits for that.
    pub(crate) async fn stop(&self) {
        self.stopping.send_replace(true);
        self.stopping.closed().await;
        let clients = std::mem::take(&mut *lock(&self.clients));
        for closing in clients
            .values()
            .map(|client| tokio::spawn(client.close()))
            .collect::<Vec<_>>()
        {
            _ = closing.await;
        }
    }
}
