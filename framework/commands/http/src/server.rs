//! The connections of the server.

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
use crate::limits::Limits;
use crate::routes::{Peer, Routes};
use crate::sites::Sites;
use crate::state::State;
use crate::tokens::Tokens;

/// Time in which a client must send the header of its next request. Then the connection is closed.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a request's header in bytes, and of the buffers of a connection.
const HEADER_MAX: usize = 16 << 10;
/// Maximum number of unsent bytes that the kernel keeps for a connection. By default it keeps
/// megabytes for each slow reader, outside the server's memory budgets.
const UNSENT_MAX: u32 = 64 << 10;
/// Time in which a client must complete the handshake of TLS.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a client may leave pending bytes unread before the kernel closes the connection.
/// So a stream ends if its reader has stopped, or if its machine has vanished.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time for which the server waits for requests in flight to finish, after it was asked to
/// stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause after a failure to accept a connection, for example because there are too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The callers that a server admits, and how it protects their connections.
#[derive(Clone, Debug, Default)]
pub(crate) struct Access {
    /// Path of the file that maps each HTTP bearer token to the key file used for that caller's
    /// requests to the cluster. If `None`, the server authenticates to the cluster with its own
    /// key.
    pub(crate) tokens: Option<PathBuf>,
    /// Whether only processes of this user and of root are served, which needs a loopback address.
    pub(crate) is_private: bool,
    /// Files of the certificate chain and of its private key, for TLS.
    pub(crate) tls: Option<(PathBuf, PathBuf)>,
    /// Additional host names under which callers may reach the server, and the origins of the web
    /// pages that may use it.
    pub(crate) sites: Sites,
}

/// An HTTP server with its threads and its clients of the cluster.
pub(crate) struct Server {
    state: Arc<State>,
    tls: Option<Tls>,
    is_private: bool,
    stop: Arc<Notify>,
    runtime: Runtime,
}

/// A connection with or without TLS.
trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

impl Server {
    /// Creates a server for the cluster that `options` describe. It raises the limit of open files
    /// of this process as far as permitted.
    ///
    /// # Errors
    /// A sentence about the file that cannot be used, or about the threads or the client that
    /// cannot be created.
    pub(crate) fn new(
        app: &'static AnyApp,
        options: ClientOptions,
        access: Access,
    ) -> Result<Self, String> {
        if access.tokens.is_some() && options.keys == KeySource::Insecure {
            return Err(
                "tokens stand for client keys, but this cluster has `insecure = true` and checks \
                 no key"
                    .to_owned(),
            );
        }
        let limits = Limits::within(raise_open_files(), access.tokens.is_some())?;
        let tokens = access
            .tokens
            .map(|path| Tokens::load(&path, limits.keys))
            .transpose()?;
        let tls = access
            .tls
            .map(|(chain, key)| Tls::load(&chain, &key, &["http/1.1"]))
            .transpose()?;
        let runtime = Runtime::new().map_err(|error| error.to_string())?;
        let _context = runtime.enter();
        let state = Arc::new(State::new(app, options, access.sites, tokens, limits));
        if !state.has_tokens() {
            state
                .shared_client(&Caller::default())
                .map_err(|error| error.to_string())?;
        }
        Ok(Self {
            state,
            tls,
            is_private: access.is_private,
            stop: Arc::default(),
            runtime,
        })
    }

    /// Returns a function with which any thread ends [`run`](Self::run).
    pub(crate) fn stopper(&self) -> impl Fn() + Send + use<> {
        let stop = Arc::clone(&self.stop);
        move || stop.notify_one()
    }

    /// Serves connections until it is stopped, and then waits up to `STOP_TIMEOUT` for the requests
    /// in flight.
    ///
    /// # Errors
    /// The system cannot watch the listener.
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
                let accepted = async { (accept(&listener).await, state.room().connections.admit().await) };
                let (stream, connection) = tokio::select! {
                    accepted = accepted => accepted,
                    () = stop.notified() => break,
                };
                let (Ok(local), Ok(remote)) = (stream.local_addr(), stream.peer_addr()) else { continue };
                let is_other_user = is_private && !is_own_connection(local, remote);
                let peer = Peer { connection, local: local.ip(), tls: tls.as_mut().map(Tls::present), is_other_user };
                let routes = Arc::clone(&routes);
                let stopping = state.stopping();
                tokio::spawn(async move {
                    tokio::select! {
                        served = serve(&routes, &peer, stream, stopping) => if let Err(error) = served {
                            tracing::debug!(%error, "connection closed");
                        },
                        () = peer.connection.displaced() => {}
                    }
                });
            }
            drop(listener);
            if tokio::time::timeout(STOP_TIMEOUT, state.stop()).await.is_err() {
                tracing::warn!(after = ?STOP_TIMEOUT, "stopped before all requests were answered");
            }
            Ok(())
        })
    }
}

/// Answers the requests of one connection.
async fn serve(
    routes: &Routes,
    peer: &Peer,
    stream: TcpStream,
    mut stopping: watch::Receiver<bool>,
) -> io::Result<()> {
    // Replies are short, and their clients wait for them.
    stream.set_nodelay(true)?;
    limit_write_stalls(stream.as_fd(), WRITE_TIMEOUT)?;
    limit_unsent_bytes(stream.as_fd(), UNSENT_MAX)?;
    let transport: Box<dyn Transport> = match &peer.tls {
        Some(tls) => Box::new(
            tokio::time::timeout(
                HANDSHAKE_TIMEOUT,
                TlsAcceptor::from(tls.config()).accept(stream),
            )
            .await??,
        ),
        None => Box::new(stream),
    };
    let service =
        service_fn(|request| async { Ok::<_, Infallible>(routes.answer(peer, request).await) });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_header_size(HEADER_MAX);
    // Without vectored writes hyper copies a body, and the copy would be outside the budget.
    http.max_buf_size(HEADER_MAX).writev(true);
    let mut connection = pin!(http.serve_connection(TokioIo::new(transport), service));
    tokio::select! {
        served = connection.as_mut() => return served.map_err(io::Error::other),
        _ = stopping.changed() => {}
    }
    connection.as_mut().graceful_shutdown();
    connection.await.map_err(io::Error::other)
}

/// Accepts the next connection. Tries again after an error, because errors are temporary or concern
/// only one connection.
async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
