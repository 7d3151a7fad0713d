use std::process::ExitCode;

use hovercraft_config::keys::client_number;
use hovercraft_core::Revocation;
use hovercraft_core::admin::AdminCommand;
use r2p2::wire::KeyEpochs;
use serde_json::json;

use super::contact::{ClusterConnection, Options};
use crate::output::{Failure, say};

/// Revoke a client's key and end its sessions.
///
/// This applies to every key file with that name that the nodes accept, even ones issued later.
/// Give the client's next key a different name, or first replace the cluster key, which also ends
/// the revocation. The cluster does not keep a list of names, so check that the printed number
/// matches the one from `hovercraft key client`.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
    hovercraft cluster revoke alice\n  \
    hovercraft cluster revoke --number 3159282601090220207 --undo")]
pub(super) struct Args {
    /// Name of the client.
    #[arg(value_name = "NAME", required_unless_present = "number")]
    name: Option<String>,
    /// Identify the key by its number instead of a name.
    #[arg(long, value_name = "NUMBER", conflicts_with = "name")]
    number: Option<u64>,
    /// Reinstate a revoked key.
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = ClusterConnection::new(&args.options)?;
    let key = args
        .name
        .as_deref()
        .map(client_number)
        .or(args.number)
        .expect("clap requires a name or a number");
    let (command, state) = if args.undo {
        (AdminCommand::Reinstate(key), "accepted again")
    } else {
        (AdminCommand::Revoke(key), "revoked")
    };

    let mut revoked = Vec::new();
    contact
        .operator
        .command_until_status(&command, contact.timeout, |status| {
            revoked = status.revoked.iter().map(Revocation::key).collect();
            if args.undo {
                return !revoked.contains(&key);
            }
            // The key may already be listed for an earlier epoch only.
            let accepted = KeyEpochs::from_bits(status.key_epochs as u16);
            Revocation::new(key, accepted).is_covered_by(&status.revoked)
        })?;

    if args.options.json {
        say(json!({ "revoked": revoked }));
    } else {
        say(format_args!("key number {key} is {state}"));
    }
    Ok(ExitCode::SUCCESS)
}
