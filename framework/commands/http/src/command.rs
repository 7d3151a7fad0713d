use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::ExitCode;

use hovercraft_commands::Command;
use hovercraft_commands::args::ServiceArgs;
use hovercraft_commands::command::{ClientArgs, drop_granted_capabilities};
use hovercraft_commands::logging;
use hovercraft_commands::output::{Failure, say};
use hovercraft_commands::plaintext::{PlaintextArgs, USE_TLS};
use hovercraft_commands::signals::StopSignals;

use crate::server::{Access, Server, TlsFiles};
use crate::sites::Sites;

/// Serve the service as JSON over HTTP, for clients in other languages, until Ctrl-C.
///
/// POST /call/NAME calls a method with a JSON object of arguments, and returns its result. If the
/// service implements the trait by hand, send a whole request to POST /call instead. With an
/// Idempotency-Key header, a write is executed once, no matter how often or on which server it is
/// retried. To hold locks or receive events, open a session with POST /sessions. GET /openapi.json
/// describes all paths and types. GET /livez and GET /readyz answer health probes.
///
/// On a loopback address, only the current user and root are served. Any other address requires
/// --tokens or --insecure, and tokens require TLS or --trusted-network there. Token, key and
/// certificate files can be replaced without a restart.
///
/// The examples assume the method `add(item: String, count: u32)`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft http --listen 127.0.0.1:8080\n  curl \
                  localhost:8080/call/add -d '{\"item\": \"bolt\", \"count\": 3}' -H \
                  'Idempotency-Key: order 17'\n  curl localhost:8080/openapi.json\n  hovercraft \
                  http --listen 0.0.0.0:8443 --tokens tokens --tls-cert chain.pem --tls-key \
                  key.pem"
)]
struct Args {
    /// Address to listen on. Port 0 picks a free port, which is printed on the first line.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
    /// On a loopback address, serve all local users instead of only the current user and root.
    #[arg(long, conflicts_with = "tokens")]
    any_user: bool,
    /// Require a bearer token. Each line of the file holds a token and the path of a client key
    /// file, whose permissions the caller gets.
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
    /// Serve anyone who can reach the address, with the permissions of this server's key.
    #[arg(long, conflicts_with = "tokens")]
    insecure: bool,
    /// Enable TLS with this certificate chain (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key of the certificate (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    #[command(flatten)]
    plaintext: PlaintextArgs,
    /// Additional host name that callers may use for this server. Localhost, the server's address
    /// and the names in its certificate are always allowed. May be repeated.
    #[arg(long, value_name = "NAME")]
    allow_host: Vec<String>,
    /// Allow web pages from this origin, such as `https://app.example.com`. May be repeated.
    #[arg(long, value_name = "ORIGIN")]
    allow_origin: Vec<String>,
    #[command(flatten)]
    client: ClientArgs,
    #[command(flatten)]
    service: ServiceArgs,
}

impl Args {
    /// Decides who may use the server, and rejects arguments that would expose it by accident.
    fn access(&self) -> Result<Access, Failure> {
        let is_local = self.listen.ip().to_canonical().is_loopback();
        let is_shared = self.tokens.is_some() || self.insecure;
        if !is_local && !is_shared {
            return Err(Failure::usage(format!(
                "{} is not a loopback address, and the server has no tokens",
                self.listen
            ))
            .means("Anyone who can reach it could use the service with this server's key.")
            .todo(
                "Pass a token file with --tokens FILE. If access is restricted some other way, add \
                 --insecure.",
            ));
        }

        let is_private = !is_shared && !self.any_user;
        if is_private && !hovercraft_platform::network::can_identify_peer_users() {
            return Err(Failure::usage(
                "this platform cannot identify the user behind a connection, and the server has \
                 no tokens",
            )
            .means("Any user on this machine could use the service with this server's key.")
            .todo(
                "Pass a token file with --tokens FILE. If you trust all users on this machine, \
                 add --any-user.",
            ));
        }

        let tls = match (&self.tls_cert, &self.tls_key) {
            (Some(chain), Some(key)) => Some(TlsFiles {
                chain: chain.clone(),
                key: key.clone(),
            }),
            _ => None,
        };
        if tls.is_none() {
            if self.tokens.is_some() {
                self.plaintext.check(self.listen.ip(), "tokens", USE_TLS)?;
            } else if !is_local {
                // With --insecure, the operator has said that only trusted callers can reach us.
                tracing::warn!(
                    "without --tls-cert, others on the network can read sessions, requests and \
                     replies"
                );
            }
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

/// Returns the `http` command.
pub fn command() -> Command {
    Command::new("http", |args| run_on_new_thread(&args))
}

/// Runs the server on its own thread. The caller may already be in a Tokio runtime, as under
/// `#[tokio::main]`, where blocking on or dropping another runtime panics.
fn run_on_new_thread(args: &Args) -> Result<ExitCode, Failure> {
    drop_granted_capabilities()?;
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .name("http".to_owned())
            .spawn_scoped(scope, || run(args))
            .map_err(|error| Failure::new(format!("cannot start a thread: {error}")))?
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
    let mut signals = StopSignals::listen()?;
    let mut options = args.client.options_when_resolved(&mut signals)?;
    app.add_service_identity(&mut options)?;
    let server = Server::new(app, options, access)
        .map_err(|error| Failure::new(format!("cannot start the server: {error}")))?;

    let cannot_listen = |error: std::io::Error| {
        Failure::new(format!("cannot listen on {}: {error}", args.listen))
            .todo("Choose another address with --listen ADDRESS; port 0 picks a free port.")
    };
    let listener = TcpListener::bind(args.listen).map_err(cannot_listen)?;
    let address = listener.local_addr().map_err(cannot_listen)?;
    say(format_args!("listening on {scheme}://{address}"));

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
