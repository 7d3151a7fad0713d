//! The connections of the server.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hovercraft_runtime::client::{AsyncClient, ClientOptions};
use hovercraft_runtime::local_user::is_own_connection;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{Notify, Semaphore, watch};

use crate::answer::{Body, Problem, call};
use crate::api::Api;
use crate::state::State;
use crate::{events, openapi};

/// Maximum number of connections. Further ones wait in the queue of the listening socket.
const CONNECTIONS_MAX: usize = 1024;
/// Time in which a client must send the header of its next request. Then the connection is closed.
const HEADER_PATIENCE: Duration = Duration::from_secs(30);
/// Maximum size of a request's header in bytes.
const HEADER_MAX: usize = 16 << 10;
/// Time for requests in flight after the server was asked to stop.
const STOP_PATIENCE: Duration = Duration::from_secs(5);
/// Pause after a failure to accept a connection, for example because there are too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// An HTTP server with its threads and its client of the cluster.
#[derive(Debug)]
pub struct Server {
    state: Arc<State>,
    stop: Arc<Notify>,
    runtime: Runtime,
}

impl Server {
    /// Creates a server for the cluster that `options` describe.
    ///
    /// # Errors
    /// The threads or the client cannot be created.
    pub fn new(api: Api, options: ClientOptions) -> io::Result<Self> {
        let runtime = Runtime::new()?;
        let _context = runtime.enter();
        let client = AsyncClient::connect(&options).map_err(io::Error::other)?;
        let state = Arc::new(State { api, client, options, stopping: watch::Sender::new(false) });
        Ok(Self { state, stop: Arc::default(), runtime })
    }

    /// Returns a function with which any thread ends [`run`](Self::run).
    pub fn stopper(&self) -> impl Fn() + Send + use<> {
        let stop = Arc::clone(&self.stop);
        move || stop.notify_one()
    }

    /// Serves connections until it is stopped, and then completes the requests in flight. With
    /// `is_private`, it serves only this user and root.
    ///
    /// # Errors
    /// The system cannot watch the listener.
    pub fn run(self, listener: std::net::TcpListener, is_private: bool) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        self.runtime.block_on(async {
            serve(self.state, TcpListener::from_std(listener)?, is_private, &self.stop).await;
            Ok(())
        })
    }
}

async fn serve(state: Arc<State>, listener: TcpListener, is_private: bool, stop: &Notify) {
    let open = GracefulShutdown::new();
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_PATIENCE).max_header_size(HEADER_MAX);
    loop {
        let accepted = async {
            let permit = Arc::clone(&room).acquire_owned().await.expect("the semaphore is never closed");
            (accept(&listener).await, permit)
        };
        let (stream, permit) = tokio::select! {
            accepted = accepted => accepted,
            () = stop.notified() => break,
        };
        let ends = stream.local_addr().ok().zip(stream.peer_addr().ok());
        let is_welcome = !is_private || ends.is_some_and(|(local, peer)| is_own_connection(local, peer));
        let state = Arc::clone(&state);
        let service = service_fn(move |request| {
            let state = Arc::clone(&state);
            async move { Ok::<_, Infallible>(answer(&state, request, is_welcome).await) }
        });
        let connection = open.watch(http.serve_connection(TokioIo::new(stream), service));
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "connection closed");
            }
            drop(permit);
        });
    }
    drop(listener);
    state.stopping.send_replace(true);
    if tokio::time::timeout(STOP_PATIENCE, open.shutdown()).await.is_err() {
        tracing::warn!(after = ?STOP_PATIENCE, "stopped before all requests were answered");
    }
}

async fn answer(state: &State, request: Request<Incoming>, is_welcome: bool) -> Response<Body> {
    let answered = match (request.method(), request.uri().path()) {
        _ if !is_welcome => Err(Problem::other_user()),
        (&Method::POST, "/call") => call(state, request).await,
        (&Method::GET, "/events") => events::stream(state, request.uri().query().unwrap_or_default()).await,
        (&Method::GET, "/openapi.json") => Ok(openapi::answer(state.api)),
        (_, "/call") => Err(Problem::wrong_method("POST")),
        (_, "/events" | "/openapi.json") => Err(Problem::wrong_method("GET")),
        _ => Err(Problem::no_such_path()),
    };
    answered.unwrap_or_else(|problem| problem.response())
}

/// Accepts the next connection. Tries again after an error, because errors are temporary or concern
/// only one connection.
async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                // Replies are short, and their clients wait for them.
                _ = stream.set_nodelay(true);
                return stream;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
