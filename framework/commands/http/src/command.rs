//! `hovercraft http`: the service for programs in other languages, as JSON over HTTP.

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::ExitCode;

use hovercraft_commands::Command;
use hovercraft_commands::args::ServiceArgs;
use hovercraft_commands::command::ClientArgs;
use hovercraft_commands::logging;
use hovercraft_commands::output::{Failure, say};
use hovercraft_commands::signals::StopSignals;

use crate::server::{Access, Server};
use crate::sites::Sites;

/// Serve programs in other languages: JSON over HTTP, until Ctrl-C.
///
/// POST /call takes a request as JSON and returns the reply. With the header Idempotency-Key, a
/// write is executed once, however often and at whichever server it is repeated. A caller that
/// holds locks or receives messages opens a session with POST /sessions. GET /openapi.json
/// describes all paths, requests and replies. GET /livez and GET /readyz answer health probes.
///
/// On a loopback address the server answers only this user and root. On any other address it needs
/// --tokens or --insecure. The files of tokens, keys and certificates may be replaced while it
/// runs.
///
/// The examples assume `enum Request { Add { item: String, count: u32 } }`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft http --listen 127.0.0.1:8080\n  curl \
                  localhost:8080/call -d '{\"Add\": {\"item\": \"bolt\", \"count\": 3}}' -H \
                  'Idempotency-Key: order 17'\n  curl localhost:8080/openapi.json\n  hovercraft \
                  http --listen 0.0.0.0:8443 --tokens tokens --tls-cert chain.pem --tls-key \
                  key.pem"
)]
struct Args {
    /// Address on which to listen. With port 0 the system chooses a port, and the first line of the
    /// output names it.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
    /// On a loopback address, serve all users of this machine, and not only this one and root.
    #[arg(long, conflicts_with = "tokens")]
    any_user: bool,
    /// Serve only callers with a bearer token. Each line of the file has a token and the path of a
    /// client's key file, whose rights the caller gets.
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
    /// Serve everyone who reaches the address, with the rights of this server's key.
    #[arg(long, conflicts_with = "tokens")]
    insecure: bool,
    /// Use TLS with this chain of certificates (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key of the certificate (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// An additional host name by which callers may address the server. Localhost, the server's
    /// address and the names in its certificate are always allowed. May be repeated.
    #[arg(long, value_name = "NAME")]
    allow_host: Vec<String>,
    /// Serve web pages of this origin, such as `https://app.example.com`. May be repeated.
    #[arg(long, value_name = "ORIGIN")]
    allow_origin: Vec<String>,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    service: ServiceArgs,
}

impl Args {
    fn access(&self) -> Result<Access, Failure> {
        let is_local = self.listen.ip().to_canonical().is_loopback();
        let is_shared = self.tokens.is_some() || self.insecure;
        if !is_local && !is_shared {
            return Err(Failure::usage(format!(
                "{} is no loopback address, and the server has no tokens",
                self.listen
            ))
            .means("Everyone who reaches it could use the service with the key of this server.")
            .todo(
                "Name a file of tokens with --tokens FILE. If something else keeps strangers out, \
                 add --insecure.",
            ));
        }
        let is_private = !is_shared && !self.any_user;
        if is_private && !hovercraft_platform::network::knows_users_of_connections() {
            return Err(Failure::usage(
                "this system does not tell which user opens a connection, and the server has no \
                 tokens",
            )
            .means("Every user of this machine could use the service with the key of this server.")
            .todo(
                "Name a file of tokens with --tokens FILE. If you trust all users of this \
                 machine, add --any-user.",
            ));
        }
        let tls = self.tls_cert.clone().zip(self.tls_key.clone());
        if !is_local && tls.is_none() {
            tracing::warn!(
                "without --tls-cert, others on the network can read tokens, sessions, requests \
                 and replies"
            );
        }
        let sites = Sites::new(&self.allow_host, &self.allow_origin).map_err(Failure::usage)?;
        Ok(Access {
            tokens: self.tokens.clone(),
            is_private,
            tls,
            sites,
        })
    }
}

/// Returns the command `http`.
pub fn command() -> Command {
    Command::new("http", |args| run_on_new_thread(&args))
}

/// The caller may be inside a tokio runtime, as under `#[tokio::main]`. Tokio panics if such a
/// thread blocks on another runtime, or drops one.
fn run_on_new_thread(args: &Args) -> Result<ExitCode, Failure> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .name("http".to_owned())
            .spawn_scoped(scope, || run(args));
        let thread =
            thread.map_err(|error| Failure::new(format!("cannot start a thread: {error}")))?;
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn run(args: &Args) -> Result<ExitCode, Failure> {
    logging::start();
    let access = args.access()?;
    let scheme = if access.tls.is_some() {
        "https"
    } else {
        "http"
    };
    let app = args.service.app()?;
    let mut options = args.client.options()?;
    app.introduce(&mut options)?;
    let signals = StopSignals::listen()?;
    let server = Server::new(app, options, access)
        .map_err(|error| Failure::new(format!("cannot start the server: {error}")))?;
    let cannot_listen = |error: std::io::Error| {
        Failure::new(format!("cannot listen on {}: {error}", args.listen))
            .todo("Choose another address with --listen ADDRESS; port 0 takes any free port.")
    };
    let listener = TcpListener::bind(args.listen).map_err(cannot_listen)?;
    say(format_args!(
        "listening on {scheme}://{}",
        listener.local_addr().map_err(cannot_listen)?
    ));
    signals.forward(server.stopper())?;
    server.run(listener).map_err(cannot_listen)?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_definition_is_valid() {
        <Args as clap::Args>::augment_args(clap::Command::new("http")).debug_assert();
    }
}
