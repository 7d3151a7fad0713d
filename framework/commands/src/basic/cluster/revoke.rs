//! `hovercraft cluster revoke`: ends the access of one client.

use std::process::ExitCode;

use hovercraft_core::admin::AdminCommand;
use serde_json::json;

use super::contact::{Contact, Options};
use crate::output::{Failure, say};

/// Revoke the key of a client, and end its sessions.
///
/// This holds for all key files of that name, so give the client's next key another name. The
/// cluster has no list of names: compare the printed number with that of `hovercraft key client`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft cluster revoke alice\n  hovercraft cluster revoke \
                  --number 301989890 --undo"
)]
pub(super) struct Args {
    /// Name of the client. This needs the key file of the cluster.
    #[arg(value_name = "NAME", required_unless_present = "number")]
    name: Option<String>,
    /// Number of the key, in place of the name.
    #[arg(long, value_name = "NUMBER", conflicts_with = "name")]
    number: Option<u32>,
    /// Accept the key again.
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = Contact::new(&args.options)?;
    let named = contact
        .config
        .key_source()
        .load()
        .map_err(Failure::new)?
        .zip(args.name.as_ref());
    let keys: Vec<u32> = named
        .iter()
        .flat_map(|(keys, name)| keys.numbers_of(name))
        .chain(args.number)
        .collect();
    if keys.is_empty() {
        return Err(Failure::usage(
            "only the key file of the cluster can tell the number of a client's key",
        )
        .todo("Set `key_file` to that file, or use --number."));
    }
    let undo = args.undo;
    let mut revoked = Vec::new();
    for key in keys {
        let command = if undo {
            AdminCommand::Reinstate(key)
        } else {
            AdminCommand::Revoke(key)
        };
        contact
            .operator
            .settle(&command, contact.timeout, |status| {
                revoked.clone_from(&status.revoked);
                revoked.contains(&key) != undo
            })?;
        if !args.options.json {
            say(format_args!(
                "key number {key} is {}",
                if undo { "accepted again" } else { "revoked" }
            ));
        }
    }
    if args.options.json {
        say(json!({ "revoked": revoked }));
    }
    Ok(ExitCode::SUCCESS)
}
