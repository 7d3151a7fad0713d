use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use hovercraft_config::keys::{KeySource, client_number};
use hovercraft_core::Revocation;
use hovercraft_core::admin::AdminCommand;
use r2p2::wire::KeyEpochs;
use serde_json::json;

use super::contact::{ClusterConnection, Options};
use crate::output::{Failure, say};

/// Timeout for each query that checks the key, so that a dead node can't delay the command long.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Revoke a client's key and end its sessions.
///
/// This applies to every key file with that name that the nodes accept, even ones issued later.
/// Give the client's next key a different name, or first replace the cluster key, which also ends
/// the revocation.
#[derive(clap::Args, Debug)]
#[command(
    group = clap::ArgGroup::new("key").required(true).args(["name", "number", "file"]),
    after_help = "Exit code 1 if no node has seen the key in use, because the name may be \
    mistyped. The key is revoked all the same.\n\n\
    Examples:\n  \
    hovercraft cluster revoke alice\n  \
    hovercraft cluster revoke --file alice.key       also succeeds for an unused key\n  \
    hovercraft cluster revoke --number 3159282601090220207 --undo"
)]
pub(super) struct Args {
    /// Name of the client.
    #[arg(value_name = "NAME")]
    name: Option<String>,
    /// Identify the key by its number instead of a name.
    #[arg(long, value_name = "NUMBER")]
    number: Option<u64>,
    /// Identify the key by a copy of the client's key file.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Reinstate a revoked key.
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let key = match (&args.name, &args.file) {
        (Some(name), _) => client_number(name),
        (_, Some(file)) => number_in(file)?,
        _ => args.number.expect("clap requires a key"),
    };
    let mut contact = ClusterConnection::new(&args.options)?;
    let check_timeout = contact.timeout.min(CHECK_TIMEOUT);

    // An earlier revocation doesn't vouch for a name, or repeating a typo would succeed.
    let is_evident = args.file.is_some()
        || ((args.undo || args.number.is_some()) && is_listed(&mut contact, key, check_timeout));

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

    let is_known = if is_evident {
        Some(true)
    } else {
        // The change is made, so an error here only leaves the key unconfirmed.
        let is_used = contact.operator.is_key_used(key, check_timeout);
        is_used.ok().flatten()
    };

    let mut json = json!({ "key": key, "known": is_known == Some(true), "revoked": revoked });
    if is_known == Some(true) {
        args.options
            .print(json, format_args!("key number {key} is {state}"));
        return Ok(ExitCode::SUCCESS);
    }

    let failure = unknown_key_failure(args, key, is_known.is_some());
    if args.options.json {
        json["error"] = failure.what().into();
        say(json);
    }
    Err(failure)
}

fn number_in(file: &Path) -> Result<u64, Failure> {
    let keys = KeySource::File(file.to_owned()).peek();
    let number = keys
        .map_err(Failure::usage)?
        .and_then(|keys| keys.client_key_id());
    number.ok_or_else(|| Failure::usage(format!("{} is not a client's key file", file.display())))
}

/// Whether the leader lists `key` as revoked. Errors are left to the command that follows.
fn is_listed(contact: &mut ClusterConnection, key: u64, timeout: Duration) -> bool {
    let members = contact.operator.members(timeout).ok();
    let leader = members.and_then(|members| Some(members.leader()?.1.addresses.requests));
    let status = leader.and_then(|leader| contact.operator.status(leader, timeout).ok());
    status.is_some_and(|status| status.revoked.iter().any(|listed| listed.key() == key))
}

fn unknown_key_failure(args: &Args, key: u64, has_answer: bool) -> Failure {
    let subject = match &args.name {
        Some(name) => format!("the key named {name:?} (number {key})"),
        None => format!("key number {key}"),
    };
    let doubt = if has_answer {
        "no node that answers has seen it in use"
    } else {
        "no node could tell whether it has been used, as nodes of release 0.1 cannot"
    };
    const CHECK: &str = "Compare the number with the one that `hovercraft key client` printed, or \
        pass the client's key file with --file.";

    if args.undo {
        return Failure::new(format!("{subject} was not revoked, and {doubt}")).todo(CHECK);
    }
    Failure::new(format!("{subject} is revoked, but {doubt}"))
        .means("If you meant another key, that one still works.")
        .todo(format!("{CHECK} To take this revocation back, add --undo."))
}
