//! `hovercraft redis`: the front end that proxies Redis clients to the cluster.

#[cfg(feature = "bench")]
mod bench;
mod migrate;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use hovercraft::client::ClientOptions;
use hovercraft::command::{ClusterArgs, Failure, StopSignals, say};
use hovercraft_commands::command::{drop_granted_capabilities, start_logging};
use hovercraft_commands::plaintext::{PlaintextArgs, USE_TLS};
use hovercraft_redis::{
    AnnouncedAddress, FrontEnd, Options, TlsFiles, UserFile, configure, password,
};

/// Serve Redis clients from a cluster that runs the `redis` service, until Ctrl-C.
///
/// Existing clients and libraries work unchanged, over RESP2 or RESP3. Commands are linearizable,
/// and a node failure only delays them. You can run any number of front ends;
/// `hovercraft up --app redis` starts one. Front ends with the same key and master name send all
/// Redis Sentinel clients to one of them, and to the next when that one stops. For its own
/// requests, a front end uses the key in its configuration, which can be any client key with write
/// permission. On an address other than loopback, passwords require TLS or --trusted-network.
#[derive(clap::Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:\n  hovercraft redis --listen 127.0.0.1:6379\n  hovercraft redis \
                  --listen 10.0.0.9:6379 --config cluster.toml --user shop=shop.key --tls-cert \
                  chain.pem --tls-key key.pem\n  hovercraft redis --listen 0.0.0.0:6379 --config \
                  cluster.toml --password default=requirepass.txt --trusted-network\n  hovercraft \
                  redis password shop.key"
)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Address to listen on. With port 0, a free port is chosen and printed on the first line.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:6379")]
    listen: SocketAddr,
    /// Require AUTH, and give this user the permissions of a key from `hovercraft key client`. Can
    /// be repeated.
    #[arg(long, value_name = "NAME=FILE", value_parser = parse_user)]
    user: Vec<UserFile>,
    /// Set the password of user NAME to the first line of FILE, instead of deriving it from the key
    /// file given with --user. Without --user, the `default` user accesses the cluster with this
    /// process's key. Can be repeated.
    #[arg(long, value_name = "NAME=FILE", value_parser = parse_user)]
    password: Vec<UserFile>,
    /// Serve all users and machines without a password [default: only this user and root on this
    /// machine].
    #[arg(long, conflicts_with_all = ["user", "password"])]
    any_user: bool,
    /// Reject commands that add data while a Redis server uses more memory than this. Nothing is
    /// evicted.
    #[arg(long, value_name = "BYTES")]
    max_memory: Option<u64>,
    /// Master name that Redis Sentinel clients look up.
    #[arg(long, value_name = "NAME", default_value = "mymaster")]
    master_name: String,
    /// Require the password in this file for SENTINEL commands [default: no AUTH needed].
    #[arg(long, value_name = "FILE")]
    sentinel_password: Option<PathBuf>,
    /// This front end's address for Redis Sentinel clients. Set it behind NAT, if they use another
    /// network than the nodes, or to match the name in a TLS certificate [default: the --listen
    /// address, with a wildcard replaced by the address that reaches the nodes].
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_host)]
    announce: Option<AnnouncedAddress>,
    /// Require TLS, using this certificate chain (PEM). If the file is replaced, new connections
    /// use the new certificates.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key of the certificate (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    #[command(flatten)]
    plaintext: PlaintextArgs,
    /// Allow the DEBUG command for users with an operator key.
    #[arg(long)]
    enable_debug_command: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    Import(migrate::ImportArgs),
    Export(migrate::ExportArgs),
    /// Print the AUTH password derived from a key file.
    Password {
        /// The user's key file.
        file: PathBuf,
    },
    #[cfg(feature = "bench")]
    Bench(bench::Args),
}

pub(super) fn run(args: Args) -> Result<ExitCode, Failure> {
    match &args.command {
        Some(Command::Import(import)) => migrate::import(import, &args.cluster)?,
        Some(Command::Export(export)) => migrate::export(export, &args.cluster)?,
        Some(Command::Password { file }) => say(password(file).map_err(Failure::usage)?),
        #[cfg(feature = "bench")]
        Some(Command::Bench(args)) => bench::run(args).map_err(Failure::new)?,
        None => serve(args)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn serve(args: Args) -> Result<(), Failure> {
    let has_users = !args.user.is_empty() || !args.password.is_empty();
    // Without users or --any-user, only this machine's clients get to send the sentinel password.
    let accepts_passwords = has_users || (args.any_user && args.sentinel_password.is_some());
    if accepts_passwords && args.tls_cert.is_none() {
        args.plaintext
            .check(args.listen.ip(), "passwords", USE_TLS)?;
    }

    drop_granted_capabilities()?;
    start_logging();
    let mut signals = StopSignals::listen()?;
    let mut config = args.cluster.load_when_resolved(&mut signals)?;
    configure(&mut config);

    let scheme = if args.tls_cert.is_some() {
        "rediss"
    } else {
        "redis"
    };
    let options = Options {
        listen: args.listen,
        client: ClientOptions {
            service: Some(hovercraft_bundled::REDIS.to_owned()),
            ..config.client_options().without_bypass()
        },
        is_private: !has_users && !args.any_user,
        users: args.user,
        passwords: args.password,
        sentinel_password: args.sentinel_password,
        master_name: args.master_name,
        announce: args.announce,
        tls: args
            .tls_cert
            .zip(args.tls_key)
            .map(|(chain, key)| TlsFiles { chain, key }),
        allows_debugging: args.enable_debug_command,
        memory_max: args.max_memory,
    };

    let front_end = FrontEnd::bind(options).map_err(Failure::new)?;
    signals.forward(front_end.stopper().map_err(Failure::new)?)?;
    say(format_args!(
        "listening on {scheme}://{}",
        front_end.address()
    ));

    front_end
        .run()
        .map_err(|error| Failure::new(format!("the socket to the cluster failed: {error}")))
}

fn parse_user(text: &str) -> Result<UserFile, &'static str> {
    let (name, file) = text
        .split_once('=')
        .ok_or("expected a name and a file, such as shop=shop.key")?;
    Ok(UserFile {
        name: name.to_owned(),
        path: file.into(),
    })
}

fn parse_host(text: &str) -> Result<AnnouncedAddress, &'static str> {
    const EXPECTED: &str = "expected a host and a port, such as redis-1:6379";

    let (host, port) = text.rsplit_once(':').ok_or(EXPECTED)?;
    let host = host.trim_matches(['[', ']']);
    match port.parse() {
        Ok(port) if !host.is_empty() => Ok(AnnouncedAddress {
            host: host.to_owned(),
            port,
        }),
        _ => Err(EXPECTED),
    }
}
