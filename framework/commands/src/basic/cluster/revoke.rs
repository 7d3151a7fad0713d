use std::process::ExitCode;

use hovercraft_core::admin::AdminCommand;
use serde_json::json;

use super::contact::{ClusterConnection, Options};
use crate::output::{Failure, say};

/// Revoke a client's key and end its sessions.
///
/// This applies to every key file issued under that name from the same cluster key, so give the
/// client's next key a different name. The cluster does not keep a list of names, so check that the
/// printed number matches the one from `hovercraft key client`.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
    hovercraft cluster revoke alice\n  \
    hovercraft cluster revoke --number 301989890 --undo")]
pub(super) struct Args {
    /// Name of the client. Requires the cluster's key file.
    #[arg(value_name = "NAME", required_unless_present = "number")]
    name: Option<String>,
    /// Identify the key by its number instead of a name.
    #[arg(long, value_name = "NUMBER", conflicts_with = "name")]
    number: Option<u32>,
    /// Reinstate a revoked key.
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = ClusterConnection::new(&args.options)?;
    let cluster_keys = contact.config.key_source().load().map_err(Failure::new)?;
    let mut key_ids = Vec::new();
    if let Some(cluster_keys) = &cluster_keys
        && let Some(name) = &args.name
    {
        key_ids.extend(cluster_keys.key_ids_of(name));
    }
    key_ids.extend(args.number);
    if key_ids.is_empty() {
        return Err(Failure::usage(
            "looking up a client's key by name requires the cluster's key file",
        )
        .todo("Set `key_file` to that file, or use --number."));
    }

    let undo = args.undo;
    let mut revoked = Vec::new();
    for key in key_ids {
        let command = if undo {
            AdminCommand::Reinstate(key)
        } else {
            AdminCommand::Revoke(key)
        };
        contact
            .operator
            .command_until_status(&command, contact.timeout, |status| {
                revoked.clone_from(&status.revoked);
                // Done once the key is in the list, or with `--undo`, no longer in it.
                revoked.contains(&key) != undo
            })?;
        if !args.options.json {
            let state = if undo { "accepted again" } else { "revoked" };
            say(format_args!("key number {key} is {state}"));
        }
    }

    if args.options.json {
        say(json!({ "revoked": revoked }));
    }
    Ok(ExitCode::SUCCESS)
}
