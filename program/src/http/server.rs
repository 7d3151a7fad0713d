//! The connections of the server.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_runtime::client::{AsyncClient, ClientOptions};
use hovercraft_runtime::local_user::is_own_connection;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};

use super::answer::{Body, Problem, call};
use super::{events, openapi};
use crate::any_app::AnyApp;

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

/// State that all connections share.
pub(super) struct Server {
    pub(super) app: &'static AnyApp,
    /// Client of all calls.
    pub(super) client: AsyncClient<Bytes>,
    /// Options for the clients of event streams.
    pub(super) options: ClientOptions,
    /// Changes when the server stops. Streams of events then end.
    pub(super) stopping: watch::Sender<bool>,
}

impl Server {
    pub(super) fn new(app: &'static AnyApp, client: AsyncClient<Bytes>, options: ClientOptions) -> Self {
        Self { app, client, options, stopping: watch::Sender::new(false) }
    }

    /// Serves connections until `stop`, and then completes the requests in flight. With `is_private`, it
    /// serves only this user and root.
    pub(super) async fn run(self, listener: TcpListener, is_private: bool, stop: impl Future<Output = ()>) {
        let (server, open) = (Arc::new(self), GracefulShutdown::new());
        let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(HEADER_PATIENCE).max_header_size(HEADER_MAX);
        tokio::pin!(stop);
        loop {
            let accepted = async {
                let permit = Arc::clone(&room).acquire_owned().await.expect("the semaphore is never closed");
                (accept(&listener).await, permit)
            };
            let (stream, permit) = tokio::select! {
                accepted = accepted => accepted,
                () = &mut stop => break,
            };
            let ends = stream.local_addr().ok().zip(stream.peer_addr().ok());
            let is_welcome = !is_private || ends.is_some_and(|(local, peer)| is_own_connection(local, peer));
            let server = Arc::clone(&server);
            let answer = service_fn(move |request| {
                let server = Arc::clone(&server);
                async move { Ok::<_, Infallible>(server.answer(request, is_welcome).await) }
            });
            let connection = open.watch(http.serve_connection(TokioIo::new(stream), answer));
            tokio::spawn(async move {
                if let Err(error) = connection.await {
                    tracing::debug!(%error, "connection closed");
                }
                drop(permit);
            });
        }
        drop(listener);
        server.stopping.send_replace(true);
        if tokio::time::timeout(STOP_PATIENCE, open.shutdown()).await.is_err() {
            tracing::warn!(after = ?STOP_PATIENCE, "stopped before all requests were answered");
        }
    }

    async fn answer(&self, request: Request<Incoming>, is_welcome: bool) -> Response<Body> {
        let answered = match (request.method(), request.uri().path()) {
            _ if !is_welcome => Err(Problem::other_user()),
            (&Method::POST, "/call") => call(self, request).await,
            (&Method::GET, "/events") => events::stream(self, request.uri().query().unwrap_or_default()).await,
            (&Method::GET, "/openapi.json") => Ok(openapi::answer(self.app)),
            (_, "/call") => Err(Problem::wrong_method("POST")),
            (_, "/events" | "/openapi.json") => Err(Problem::wrong_method("GET")),
            _ => Err(Problem::no_such_path()),
        };
        answered.unwrap_or_else(|problem| problem.response())
    }
}

/// Accepts the next connection. Errors concern single connections, or pass.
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
