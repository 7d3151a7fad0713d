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
use crate::watch::SharedReads;

#[derive(Debug)]
pub(crate) struct Quotas {
    pub(crate) connections: Arc<Connections>,
    pub(crate) calls: Arc<Slots>,
    pub(crate) streams: Arc<Slots>,
    pub(crate) watches: Arc<Slots>,
    pub(crate) sessions: Arc<Slots>,
    pub(crate) bodies: Arc<Slots>,
    pub(crate) backlogs: Arc<Backlogs>,
}

pub(crate) struct State {
    app: &'static AnyApp,
    options: ClientOptions,
    sites: Sites,
    tokens: Option<Mutex<Tokens>>,
    shared_clients: Mutex<BTreeMap<KeyFile, AsyncClient<Bytes>>>,
    quotas: Quotas,
    shared_reads: SharedReads,
    openapi_json: OnceLock<Bytes>,
    subscribe_to_shutdown: watch::Sender<bool>,
}

impl State {
    pub(crate) fn new(
        app: &'static AnyApp,
        options: ClientOptions,
        sites: Sites,
        tokens: Option<Tokens>,
        limits: Limits,
    ) -> Self {
        let quotas = Quotas {
            connections: Connections::new(limits.connections),
            calls: Slots::new("calls in flight", limits.calls),
            streams: Slots::new("streams", limits.streams),
            watches: Slots::new("watches", limits.watches),
            sessions: Slots::new("sessions", limits.sessions),
            bodies: Slots::new("bytes of bodies", BODY_BYTES_MAX),
            backlogs: Backlogs::new(MESSAGE_BYTES_MAX),
        };
        Self {
            app,
            options,
            sites,
            tokens: tokens.map(Mutex::new),
            shared_clients: Mutex::default(),
            shared_reads: SharedReads::default(),
            quotas,
            openapi_json: OnceLock::new(),
            subscribe_to_shutdown: watch::Sender::new(false),
        }
    }

    pub(crate) const fn app(&self) -> &'static AnyApp {
        self.app
    }

    pub(crate) const fn sites(&self) -> &Sites {
        &self.sites
    }

    pub(crate) const fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    pub(crate) const fn shared_reads(&self) -> &SharedReads {
        &self.shared_reads
    }

    pub(crate) fn one_caller_per_key(&self) -> Vec<Caller> {
        match &self.tokens {
            Some(tokens) => lock(tokens).one_caller_per_key(),
            None => vec![Caller::default()],
        }
    }

    pub(crate) const fn has_tokens(&self) -> bool {
        self.tokens.is_some()
    }

    /// Size limit for an encoded request, in bytes.
    pub(crate) const fn request_max(&self) -> usize {
        self.options.request_max
    }

    pub(crate) fn openapi_json(&self) -> Bytes {
        self.openapi_json
            .get_or_init(|| {
                format!("{:#}\n", openapi::describe(self.app, self.has_tokens())).into()
            })
            .clone()
    }

    pub(crate) fn authenticate(&self, headers: &HeaderMap) -> Result<Caller, Problem> {
        match &self.tokens {
            Some(tokens) => lock(tokens).authenticate(headers),
            None => Ok(Caller::default()),
        }
    }

    pub(crate) fn is_token_valid(&self, caller: &Caller) -> bool {
        self.tokens
            .as_ref()
            .is_none_or(|tokens| lock(tokens).is_token_valid(caller))
    }

    /// Returns client options with the caller's key, whose permissions the nodes enforce.
    pub(crate) fn options_for(&self, caller: &Caller) -> ClientOptions {
        let mut options = self.options.clone();
        if let Some(key) = caller.key() {
            options.keys = KeySource::File(key.to_path_buf());
        }
        options
    }

    /// Returns the client for calls outside sessions. Callers with the same key share it, so the
    /// service sees no client identity in these calls.
    pub(crate) fn shared_client(
        &self,
        caller: &Caller,
    ) -> Result<AsyncClient<Bytes>, ConnectError> {
        let mut clients = lock(&self.shared_clients);
        if let Some(client) = clients.get(caller.key()) {
            return Ok(client.clone());
        }

        // Drop the clients of keys that were removed from the token file.
        if let Some(tokens) = self.tokens.as_ref().map(lock) {
            clients.retain(|key, _| key.as_ref().is_some_and(|key| tokens.uses_key(key)));
        }

        let client = AsyncClient::connect(&ClientOptions {
            acts_for: ActsFor::Anyone,
            ..self.options_for(caller)
        })?;
        clients.insert(caller.key().clone(), client.clone());
        Ok(client)
    }

    pub(crate) fn limits_report(&self) -> Value {
        let Quotas {
            connections,
            calls,
            streams,
            watches,
            sessions,
            bodies,
            backlogs,
        } = &self.quotas;
        json!({
            "connections": connections.report(),
            "calls": calls.report(),
            "streams": streams.report(),
            "watches": watches.report(),
            "sessions": sessions.report(),
            "body_bytes": bodies.report(),
            "message_bytes": backlogs.report(),
        })
    }

    /// Subscribes to the shutdown signal. Shutdown waits until the receiver is dropped.
    pub(crate) fn subscribe_to_shutdown(&self) -> watch::Receiver<bool> {
        self.subscribe_to_shutdown.subscribe()
    }

    /// Shuts down all connections and sessions, and waits for them.
    pub(crate) async fn stop(&self) {
        self.subscribe_to_shutdown.send_replace(true);
        self.subscribe_to_shutdown.closed().await;

        let clients = std::mem::take(&mut *lock(&self.shared_clients));
        let closing: Vec<_> = clients
            .values()
            .map(|client| tokio::spawn(client.close()))
            .collect();
        for task in closing {
            _ = task.await;
        }
    }
}
