//! `hovercraft cluster backup`: copies the state of a running cluster.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

use hovercraft_core::NodeId;
use hovercraft_core::snapshot::Archive as _;
use hovercraft_runtime::archive::FileArchive;
use hovercraft_runtime::keys::check_backup_path;
use hovercraft_runtime::storage::Safety;
use serde_json::json;

use super::contact::{Contact, Options, explain, parse_node};
use crate::output::{Failure, say, tell, tell_progress};

/// Back up the whole state of the cluster into a directory, while the cluster keeps running.
///
/// One node takes a snapshot of the state that it has executed so far. With the leader, which is
/// the default, that includes every write that was acknowledged before this command. Every part is
/// verified on arrival, and the whole backup at the end. `hovercraft cluster restore` creates a new
/// cluster from it.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
        hovercraft cluster backup ./backup-monday\n  \
        hovercraft cluster backup ./backup --from 2      read from n2, to spare the leader")]
pub(super) struct Args {
    /// Directory for the backup: a new one, or one with earlier backups of the same cluster.
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
    /// Node to read from [default: the leader].
    #[arg(long, value_name = "NODE", value_parser = parse_node)]
    from: Option<NodeId>,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = Contact::new(&args.options)?;
    let report = contact.operator.members(contact.timeout).map_err(explain)?;
    let from = args.from.or(report.leader).or_else(|| report.membership.voters().next().map(|id| id.node()));
    let source = from.and_then(|node| report.membership.of_node(node)).ok_or_else(|| {
        Failure::new("there is no such node in this cluster").todo("`hovercraft cluster members` lists the nodes.")
    })?;
    let (id, address) = (source.0.node(), source.1.addresses.requests);
    check_backup_path(&args.directory).map_err(Failure::new)?;
    let mut archive = FileArchive::open(&args.directory, Safety::Synced).map_err(Failure::new)?;
    let earlier = archive.list();
    let shows = std::io::stderr().is_terminal();
    let mut shown = 0;
    let progress = |there: u64, all: u64| {
        let percent = there * 100 / all.max(1);
        if shows && percent != shown {
            shown = percent;
            tell_progress(format_args!("\r{percent:3} % of {} KiB", all * 8));
        }
    };
    let made = contact.operator.backup(address, &mut archive, contact.timeout, progress);
    if shows {
        tell("");
    }
    let info = made.map_err(Failure::new)?;
    if let Some(keys) = contact.config.key_source().load().map_err(Failure::new)? {
        if !keys.can_sign_backups() {
            tell("warning: only the key file of the cluster can sign a backup, so `cluster restore` will need --trust");
        } else if earlier.iter().any(|other| other.id == info.id) {
            // The archive has kept the file that was there, and anyone may have written that.
            keys.verify_backup(&args.directory)
                .map_err(|error| Failure::new(error).todo("Back up into a new directory."))?;
        } else {
            keys.sign_backup(&args.directory, &info).map_err(Failure::new)?;
        }
    }
    if args.options.json {
        say(json!({
            "directory": args.directory,
            "from": id.0,
            "index": info.index,
            "term": info.term,
            "bytes": info.len,
            "id": format!("{:016x}", info.id),
        }));
    } else {
        let directory = args.directory.display();
        say(format_args!(
            "backup written to {directory}: state of {id} up to log entry {}, {} bytes",
            info.index, info.len
        ));
    }
    Ok(ExitCode::SUCCESS)
}
