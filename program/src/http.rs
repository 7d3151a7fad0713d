//! `hovercraft http`: the service for programs in other languages, as JSON over HTTP.

use std::net::{SocketAddr, TcpListener};
use std::process::ExitCode;

use hovercraft_http::{Api, Server};

use crate::command::ClientArgs;
use crate::logging;
use crate::node::ServiceArgs;
use crate::output::{Failure, say};
use crate::signals::StopSignals;

/// Serve programs in other languages: JSON over HTTP, until Ctrl-C.
///
/// POST /call takes a request as JSON and returns the reply. With the header Idempotency-Key, a
/// write is executed once, however often and at whichever server it is repeated. GET /events
/// streams the messages of the service. GET /openapi.json describes requests and replies.
///
/// The server has no encryption, and authenticates only users of this machine. Otherwise listen on
/// a trusted network, or behind a proxy that adds both.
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
    let api = Api { name: &app.name, about: &app.about, codec: &app.codec };
    let server =
        Server::new(api, options).map_err(|error| Failure::new(format!("cannot start the server: {error}")))?;
    let cannot_listen = |error: std::io::Error| {
        Failure::new(format!("cannot listen on {}: {error}", args.listen))
            .todo("Choose another address with --listen ADDRESS; port 0 takes any free port.")
    };
    let listener = TcpListener::bind(args.listen).map_err(cannot_listen)?;
    say(format_args!("listening on http://{}", listener.local_addr().map_err(cannot_listen)?));
    signals.forward(server.stopper())?;
    let is_private = args.listen.ip().is_loopback() && !args.any_user;
    server.run(listener, is_private).map_err(cannot_listen)?;
    Ok(ExitCode::SUCCESS)
}
