//! The accept loop and per-connection setup.

use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hovercraft_commands::AnyApp;
use hovercraft_config::ClientOptions;
use hovercraft_config::keys::KeySource;
use hovercraft_platform::network::{is_own_connection, limit_unsent_bytes, limit_write_stalls};
use hovercraft_platform::process::raise_open_files;
use hovercraft_runtime::client::ConnectError;
use hovercraft_tls::Tls;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{Notify, watch};
use tokio_rustls::TlsAcceptor;

use crate::caller::Caller;
use crate::limits::{Limits, TooFewFiles};
use crate::routes::{Peer, Routes};
use crate::sites::Sites;
use crate::state::State;
use crate::tokens::{TokenFileError, Tokens};

const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits a request's header and a connection's buffers, in bytes.
const HEADER_MAX: usize = 16 << 10;
/// Limits the unsent bytes in the kernel, which would otherwise buffer megabytes per slow reader,
/// outside our budgets.
const UNSENT_MAX: u32 = 64 << 10;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The kernel closes a connection whose data stays unread this long, which ends the streams of
/// stalled or vanished readers.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, Default)]
pub(crate) struct Access {
    /// The file that maps bearer tokens to client keys. Without it, the server uses its own key.
    pub(crate) tokens: Option<PathBuf>,
    /// Serve only this user and root. Requires a loopback address.
    pub(crate) is_private: bool,
    pub(crate) tls: Option<TlsFiles>,
    pub(crate) sites: Sites,
}

#[derive(Clone, Debug)]
pub(crate) struct TlsFiles {
    pub(crate) chain: PathBuf,
    pub(crate) key: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(
        "tokens stand for client keys, but this cluster has `insecure = true` and checks no key"
    )]
    TokensWithoutKeys,
    #[error(transparent)]
    Limits(#[from] TooFewFiles),
    #[error(transparent)]
    Tokens(#[from] TokenFileError),
    #[error("{0}")]
    Tls(hovercraft_tls::LoadError),
    #[error(transparent)]
    Runtime(io::Error),
    #[error(transparent)]
    Connect(#[from] ConnectError),
}

pub(crate) struct Server {
    state: Arc<State>,
    tls: Option<Tls>,
    is_private: bool,
    stop: Arc<Notify>,
    runtime: Runtime,
}

trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

impl Server {
    /// Creates a server, raising the process's open file limit as far as allowed.
    pub(crate) fn new(
        app: &'static AnyApp,
        options: ClientOptions,
        access: Access,
    ) -> Result<Self, StartError> {
        if access.tokens.is_some() && options.keys == KeySource::Insecure {
            return Err(StartError::TokensWithoutKeys);
        }

        let limits = Limits::from_file_limit(raise_open_files(), access.tokens.is_some())?;
        let tokens = access
            .tokens
            .map(|path| Tokens::load(&path, limits.keys))
            .transpose()?;
        let tls = access
            .tls
            .map(|files| Tls::load(&files.chain, &files.key, &["http/1.1"]))
            .transpose()
            .map_err(StartError::Tls)?;

        let runtime = Runtime::new().map_err(StartError::Runtime)?;
        let _runtime_guard = runtime.enter();
        let state = Arc::new(State::new(app, options, access.sites, tokens, limits));
        if !state.has_tokens() {
            // Create the only client now, so that a bad configuration fails at startup.
            state.shared_client(&Caller::default())?;
        }

        Ok(Self {
            state,
            tls,
            is_private: access.is_private,
            stop: Arc::default(),
            runtime,
        })
    }

    pub(crate) fn stopper(&self) -> impl Fn() + Send + use<> {
        let stop = Arc::clone(&self.stop);
        move || stop.notify_one()
    }

    /// Serves connections until stopped, then waits up to [`STOP_TIMEOUT`] for requests in flight.
    pub(crate) fn run(self, listener: std::net::TcpListener) -> io::Result<()> {
        let Self {
            state,
            mut tls,
            is_private,
            stop,
            runtime,
        } = self;

        let routes = Arc::new(Routes::new(Arc::clone(&state)));
        listener.set_nonblocking(true)?;

        runtime.block_on(async {
            let listener = TcpListener::from_std(listener)?;
            loop {
                let next_connection = async {
                    let stream = accept(&listener).await;
                    (stream, state.quotas().connections.admit().await)
                };
                let (stream, connection) = tokio::select! {
                    accepted = next_connection => accepted,
                    () = stop.notified() => break,
                };
                let (Ok(local), Ok(remote)) = (stream.local_addr(), stream.peer_addr()) else {
                    continue;
                };

                let peer = Peer {
                    connection,
                    local_ip: local.ip(),
                    is_other_user: is_private && !is_own_connection(local, remote),
                    tls: tls.as_mut().map(Tls::current),
                };
                tokio::spawn(serve_until_displaced(
                    Arc::clone(&routes),
                    peer,
                    stream,
                    state.subscribe_to_shutdown(),
                ));
            }

            drop(listener);
            let shutdown = tokio::time::timeout(STOP_TIMEOUT, state.stop());
            if shutdown.await.is_err() {
                tracing::warn!(after = ?STOP_TIMEOUT, "stopped before all requests were answered");
            }
            Ok(())
        })
    }
}

async fn serve_until_displaced(
    routes: Arc<Routes>,
    peer: Peer,
    stream: TcpStream,
    stopping: watch::Receiver<bool>,
) {
    tokio::select! {
        served = serve(&routes, &peer, stream, stopping) => {
            if let Err(error) = served {
                tracing::debug!(%error, "connection closed");
            }
        }
        () = peer.connection.displaced() => {}
    }
}

/// Serves HTTP on one connection. On shutdown, finishes the request in flight first.
async fn serve(
    routes: &Routes,
    peer: &Peer,
    stream: TcpStream,
    mut stopping: watch::Receiver<bool>,
) -> io::Result<()> {
    // Replies are small, and clients are waiting for them.
    stream.set_nodelay(true)?;
    limit_write_stalls(stream.as_fd(), WRITE_TIMEOUT)?;
    limit_unsent_bytes(stream.as_fd(), UNSENT_MAX)?;

    let transport: Box<dyn Transport> = match &peer.tls {
        Some(tls) => {
            let handshake = TlsAcceptor::from(tls.config()).accept(stream);
            Box::new(tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??)
        }
        None => Box::new(stream),
    };

    let service =
        service_fn(|request| async { Ok::<_, Infallible>(routes.handle(peer, request).await) });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_header_size(HEADER_MAX);
    // Without vectored writes, hyper would copy each body outside the budget.
    http.max_buf_size(HEADER_MAX).writev(true);

    let mut connection = pin!(http.serve_connection(TokioIo::new(transport), service));
    tokio::select! {
        served = connection.as_mut() => return served.map_err(io::Error::other),
        _ = stopping.changed() => {}
    }
    connection.as_mut().graceful_shutdown();
    connection.await.map_err(io::Error::other)
}

/// Accepts a connection. Errors are retried, because they're transient or specific to one
/// connection.
async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}
