//! `hovercraft http`: the service for programs in other languages, as JSON over HTTP.
//!
//! | request | does |
//! |---|---|
//! | `POST /call` | sends the request in its body to the service, and returns the reply |
//! | `GET /events?request=…` | sends a request in a session of its own, and streams what the service sends to it |
//! | `GET /openapi.json` | describes all of this for tools |
//!
//! The server keeps no state that a client depends on. Any number of them can run, and a client may
//! repeat a request at another one: the group itself remembers idempotency keys.

mod answer;
mod events;
mod openapi;
mod server;

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;

use hovercraft_runtime::client::AsyncClient;
use tokio::net::TcpListener;
use tokio::sync::Notify;

use crate::command::ClientArgs;
use crate::logging;
use crate::node::ServiceArgs;
use crate::output::{Failure, say};
use crate::signals::StopSignals;

use self::server::Server;

/// Serve programs in other languages: JSON over HTTP, until Ctrl-C.
///
/// POST /call takes a request as JSON and returns the reply. With the header Idempotency-Key, a write is
/// executed once, however often and at whichever server it is repeated. GET /events streams the messages
/// of the service. GET /openapi.json describes requests and replies.
///
/// The server has no encryption, and authenticates only users of this machine. Otherwise listen on a
/// trusted network, or behind a proxy that adds both.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
        hovercraft http --listen 127.0.0.1:8080\n  \
        curl localhost:8080/call -d '{\"Add\": {\"item\": \"bolt\", \"count\": 3}}' -H 'Idempotency-Key: order 17'\n  \
        curl localhost:8080/openapi.json")]
pub(crate) struct Args {
    /// Address on which to listen. With port 0 the system chooses a port, and the first line of the
    /// output names it.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
    /// On a loopback address, serve all users of this machine, and not only this one and root.
    #[arg(long)]
    any_user: bool,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    service: ServiceArgs,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    logging::start();
    let (app, options) = (args.service.app()?, args.client.options()?);
    let signals = StopSignals::listen()?;
    let runtime = tokio::runtime::Runtime::new()
        .map_err(|error| Failure::new(format!("cannot start the threads of the server: {error}")))?;
    runtime.block_on(async {
        let client =
            AsyncClient::connect(&options).map_err(|error| Failure::new(format!("cannot create a client: {error}")))?;
        let cannot_listen = |error: std::io::Error| {
            Failure::new(format!("cannot listen on {}: {error}", args.listen))
                .todo("Choose another address with --listen ADDRESS; port 0 takes any free port.")
        };
        let listener = TcpListener::bind(args.listen).await.map_err(cannot_listen)?;
        say(format_args!("listening on http://{}", listener.local_addr().map_err(cannot_listen)?));
        let stop = Arc::new(Notify::new());
        signals.forward({
            let stop = Arc::clone(&stop);
            move || stop.notify_one()
        })?;
        let is_private = args.listen.ip().is_loopback() && !args.any_user;
        Server::new(app, client, options).run(listener, is_private, stop.notified()).await;
        Ok(ExitCode::SUCCESS)
    })
}
