//! `hovercraft key`: creates and replaces the keys of a cluster.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Subcommand;
use hovercraft_config::keys::{self, KeySource, Rotation};
use r2p2::wire::ClientKey;

use crate::output::{Failure, say};

/// Create and replace the keys of a cluster.
///
/// All nodes of a cluster have the same key file. Clusters on one machine create theirs by
/// themselves. Clients on other machines get files of their own, which can be limited.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft key new cluster.key                                \
                        create the key of a cluster\n  hovercraft key client alice --cluster \
                        cluster.key --read      a client that can only read\n  hovercraft key \
                        gateway --cluster cluster.key                  for a gateway on another \
                        machine\n\n\
        Copy the files to their machines over a secure connection, and write `key_file = \"FILE\"` \
                        into the configuration there."
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Create the key file of a new cluster.
    New {
        /// The new file.
        #[arg(value_name = "FILE", default_value = CLUSTER)]
        file: PathBuf,
    },
    /// Create the key file of a client. A new key of the same name continues its sessions, unless
    /// `key replace` has run since.
    Client {
        /// Name of the client.
        #[arg(value_name = "NAME")]
        name: String,
        /// The key file of the cluster.
        #[arg(long, value_name = "FILE", default_value = CLUSTER)]
        cluster: PathBuf,
        /// Permit only requests that change nothing.
        #[arg(long, conflicts_with = "operate")]
        read: bool,
        /// Permit the commands of operators too.
        #[arg(long)]
        operate: bool,
        /// Number of days after which the key expires [default: never].
        #[arg(long, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(1..=36_500))]
        expires: Option<u32>,
        /// The new file [default: NAME.key].
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Create the key file of a gateway or router. It opens no requests and no replies.
    Gateway(RoleArgs),
    /// Create the key file of an aggregator. It opens no requests, and commits nothing.
    Aggregator(RoleArgs),
    /// Print the bearer token with which Prometheus reads metrics.
    Metrics {
        /// The key file of the cluster.
        #[arg(long, value_name = "FILE", default_value = CLUSTER)]
        cluster: PathBuf,
    },
    /// Replace the keys of a running cluster, in three steps.
    ///
    /// Take the steps `add`, `use` and `drop` in this order. After each step, copy the file to all
    /// machines and restart the nodes one by one. Gateways and aggregators need new files after
    /// each step too. Before `drop`, give new files to all clients: the old ones are worthless
    /// after it.
    Replace {
        /// The step.
        #[arg(value_enum, value_name = "STEP")]
        step: Step,
        /// The key file of the cluster.
        #[arg(long, value_name = "FILE", default_value = CLUSTER)]
        cluster: PathBuf,
    },
}

#[derive(clap::Args, Debug)]
struct RoleArgs {
    /// The key file of the cluster.
    #[arg(long, value_name = "FILE", default_value = CLUSTER)]
    cluster: PathBuf,
    /// The new file [default: gateway.key or aggregator.key].
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Name of the cluster's key file, unless the command line has another.
const CLUSTER: &str = "cluster.key";

/// A step of the replacement of keys.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// Add new keys, which are accepted and not used yet.
    Add,
    /// Use the new keys, and accept the old ones.
    Use,
    /// Remove the old keys.
    Drop,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    match &args.command {
        Command::New { file } => {
            keys::create_cluster(file).map_err(Failure::new)?;
            created(file, "the nodes and their operators");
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
            let rights = match (read, operate) {
                (true, _) => 0,
                (_, true) => ClientKey::WRITE | ClientKey::OPERATE,
                _ => ClientKey::WRITE,
            };
            let lifetime = expires.map(|days| Duration::from_secs(u64::from(days) * 86_400));
            let number =
                keys::create_client(cluster, &out, name, rights, lifetime).map_err(Failure::new)?;
            created(
                &out,
                &format!("the processes of this client (key number {number})"),
            );
        }
        Command::Gateway(RoleArgs { cluster, out }) => {
            let out = out.as_deref().unwrap_or(Path::new("gateway.key"));
            keys::create_gateway(cluster, out).map_err(Failure::new)?;
            created(out, "gateways and routers");
        }
        Command::Aggregator(RoleArgs { cluster, out }) => {
            let out = out.as_deref().unwrap_or(Path::new("aggregator.key"));
            keys::create_aggregator(cluster, out).map_err(Failure::new)?;
            created(out, "aggregators");
        }
        Command::Metrics { cluster } => {
            let keys = KeySource::File(cluster.clone())
                .load()
                .map_err(Failure::new)?;
            let token = keys.and_then(|keys| keys.metrics_token());
            say(token.ok_or_else(|| {
                Failure::new("this key file is for a client, which cannot read metrics")
            })?);
        }
        Command::Replace { step, cluster } => {
            let (rotation, next) = match step {
                Step::Add => (Rotation::Add, "`hovercraft key replace use`"),
                Step::Use => (
                    Rotation::Use,
                    "give new files to clients, and run `hovercraft key replace drop`",
                ),
                Step::Drop => (
                    Rotation::Drop,
                    "take a new backup: those from before `use` need the old file, or --trust",
                ),
            };
            keys::rotate(cluster, rotation).map_err(Failure::new)?;
            say(format_args!(
                "{} is changed; copy it to all machines and restart the nodes one by one; give \
                 new files to network roles, then {next}",
                cluster.display()
            ));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn created(file: &Path, owner: &str) {
    let path = file.display();
    say(format_args!(
        "{path} is for {owner}; keep it secret, and write key_file = \"{path}\" into their \
         configuration"
    ));
}
