use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use hovercraft_config::keys::{self, KeySource, Rotation};
use hovercraft_config::text;
use r2p2::wire::ClientKey;

use crate::output::{Failure, say};

/// Create and replace a cluster's keys.
///
/// All nodes share one key file, which a single-machine cluster creates automatically. Clients on
/// other machines get their own key files, which can have restricted permissions.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
    hovercraft key new cluster.key                                create a cluster's key\n  \
    hovercraft key client alice --cluster cluster.key --read      a read-only client\n  \
    hovercraft key gateway --cluster cluster.key                  a gateway on another machine\n\n\
    Copy each file to its machine over a secure connection, and set `key_file = \"FILE\"` in the \
    configuration there.")]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Create the key file for a new cluster.
    New {
        /// File to create.
        #[arg(value_name = "FILE", default_value = DEFAULT_CLUSTER_KEY_FILE)]
        file: PathBuf,
    },
    /// Create a key file for a client. All keys with the same name have the same number, and share
    /// sessions and idempotency keys, even after `key replace`.
    Client {
        /// Name of the client, without control characters or surrounding spaces.
        #[arg(value_name = "NAME", value_parser = parse_client_name)]
        name: String,
        /// The cluster's key file.
        #[arg(long, value_name = "FILE", default_value = DEFAULT_CLUSTER_KEY_FILE)]
        cluster: PathBuf,
        /// Allow only reads.
        #[arg(long, conflicts_with = "operate")]
        read: bool,
        /// Also allow operator commands.
        #[arg(long)]
        operate: bool,
        /// Days until the key expires [default: never].
        #[arg(long, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(1..=36_500))]
        expires: Option<u32>,
        /// File to create [default: NAME.key].
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Create a key file for a gateway or router. It cannot decrypt requests or replies.
    Gateway(RoleArgs),
    /// Create a key file for an aggregator. It cannot decrypt requests or commit entries.
    Aggregator(RoleArgs),
    /// Print the bearer token that Prometheus needs to read metrics.
    Metrics {
        /// The cluster's key file.
        #[arg(long, value_name = "FILE", default_value = DEFAULT_CLUSTER_KEY_FILE)]
        cluster: PathBuf,
    },
    /// Replace the keys of a running cluster, in three steps.
    ///
    /// Run `add`, `use` and `drop`, in that order. After each step, copy the key file to all
    /// machines, restart the nodes one at a time, restart the archiver, and issue new files to
    /// gateways, routers and aggregators. Between `use` and `drop`, issue new files to all clients
    /// and a new token to Prometheus, because their old ones stop working.
    Replace {
        /// Step to perform.
        #[arg(value_enum, value_name = "STEP")]
        step: RotationStep,
        /// The cluster's key file.
        #[arg(long, value_name = "FILE", default_value = DEFAULT_CLUSTER_KEY_FILE)]
        cluster: PathBuf,
    },
}

#[derive(clap::Args, Debug)]
struct RoleArgs {
    /// The cluster's key file.
    #[arg(long, value_name = "FILE", default_value = DEFAULT_CLUSTER_KEY_FILE)]
    cluster: PathBuf,
    /// File to create [default: gateway.key or aggregator.key].
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

const DEFAULT_CLUSTER_KEY_FILE: &str = "cluster.key";

/// A step of key replacement.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum RotationStep {
    /// Add new keys, which are accepted but not used yet.
    Add,
    /// Switch to the new keys, while still accepting the old ones.
    Use,
    /// Remove the old keys.
    Drop,
}

/// A key's number is a hash of its name. If a part of the name were invisible, revoking the name
/// that the operator sees would leave the key working.
fn parse_client_name(name: &str) -> Result<String, &'static str> {
    if name.contains(text::is_control) {
        Err("the name contains a control character; remove it")
    } else if name.trim() != name {
        Err("the name starts or ends with a space; remove it")
    } else if name.is_empty() {
        Err("the name is empty")
    } else {
        Ok(name.to_owned())
    }
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    match &args.command {
        Command::New { file } => {
            keys::create_cluster(file).map_err(Failure::new)?;
            print_created(file, "the nodes and their operators");
        }
        Command::Client {
            name,
            cluster,
            read,
            operate,
            expires,
            out,
        } => {
            let out = out
                .clone()
                .unwrap_or_else(|| PathBuf::from(format!("{name}.key")));
            let permissions = if *read {
                // Reading needs no permission bit.
                0
            } else if *operate {
                ClientKey::WRITE | ClientKey::OPERATE
            } else {
                ClientKey::WRITE
            };
            let lifetime = expires.map(|days| Duration::from_secs(u64::from(days) * 86_400));
            let number = keys::create_client(cluster, &out, name, permissions, lifetime)
                .map_err(Failure::new)?;
            print_created(
                &out,
                &format!("this client's processes (key number {number})"),
            );
        }
        Command::Gateway(RoleArgs { cluster, out }) => {
            let out = out.as_deref().unwrap_or(Path::new("gateway.key"));
            keys::create_gateway(cluster, out).map_err(Failure::new)?;
            print_created(out, "gateways and routers");
        }
        Command::Aggregator(RoleArgs { cluster, out }) => {
            let out = out.as_deref().unwrap_or(Path::new("aggregator.key"));
            keys::create_aggregator(cluster, out).map_err(Failure::new)?;
            print_created(out, "aggregators");
        }
        Command::Metrics { cluster } => {
            let keys = KeySource::File(cluster.clone())
                .load()
                .map_err(Failure::new)?;
            let Some(token) = keys.and_then(|keys| keys.metrics_token()) else {
                return Err(Failure::new(
                    "this key file is for a client, which cannot read metrics",
                ));
            };
            say(token);
        }
        Command::Replace { step, cluster } => {
            let (rotation, next_step) = match step {
                RotationStep::Add => (Rotation::Add, "run `hovercraft key replace use`"),
                RotationStep::Use => (
                    Rotation::Use,
                    "issue new files to clients, give Prometheus the new token from `hovercraft \
                     key metrics`, keep a copy of this file for the earlier backups, and run \
                     `hovercraft key replace drop`",
                ),
                RotationStep::Drop => (
                    Rotation::Drop,
                    "take a new backup, because those from before `use` need the old file or \
                     --trust",
                ),
            };
            keys::rotate(cluster, rotation).map_err(Failure::new)?;
            say(format_args!(
                "updated {}; copy it to all machines, restart the nodes one at a time, issue new \
                 files to network roles, then {next_step}",
                cluster.display()
            ));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn print_created(file: &Path, owner: &str) {
    let path = file.display();
    say(format_args!(
        "{path} is for {owner}; keep it secret, and set key_file = \"{path}\" in their \
         configuration"
    ));
}
