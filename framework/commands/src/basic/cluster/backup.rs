//! `hovercraft cluster backup`: copies the state of a running cluster.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

use hovercraft_control::admin::{BackupError, Copied};
use hovercraft_core::NodeId;
use hovercraft_core::snapshot::SnapshotStore as _;
use hovercraft_core::storage::StorageError;
use hovercraft_runtime::storage::backups::{Backup, latest};
use hovercraft_runtime::storage::files;
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;
use r2p2_udp::wall_time;
use serde_json::json;

use super::contact::{Contact, Options, parse_node};
use crate::output::{Failure, say, tell, tell_progress};

/// Back up the whole state of the cluster into a directory, while the cluster keeps running.
///
/// One node takes a snapshot of the state that it has executed so far. With the leader, which is
/// the default, that includes every write that was acknowledged before this command. If the leader
/// fails, the next one takes over. Every part is verified on arrival, and the whole backup at the
/// end. `hovercraft cluster restore` creates a new cluster from it.
#[derive(clap::Args, Debug)]
#[command(mut_arg("timeout", |timeout| timeout.default_value("3600")))]
#[command(after_help = "Exit code 1 after the timeout, or after 10 seconds without a node to copy from.\n\n\
    Examples:\n  \
        hovercraft cluster backup ./backup-monday\n  \
        hovercraft cluster backup ./backup --from 2      read from n2, to spare the leader")]
pub(super) struct Args {
    /// Directory for the backup. It may be new, or contain earlier backups, which are all kept. Only
    /// one backup at a time can write to it.
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
    /// Node to read from [default: the leader].
    #[arg(long, value_name = "NODE", value_parser = parse_node)]
    from: Option<NodeId>,
    /// Continue an interrupted backup in this directory, if the node still has its snapshot. The
    /// backup then has the state from when it was begun.
    #[arg(long)]
    resume: bool,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = Contact::new(&args.options)?;
    let _lock = FileSnapshotStore::lock_backups(&files(), &args.directory).map_err(|error| match error {
        StorageError::InUse(path) => Failure::new(format!("another process is using {}", path.display()))
            .todo("Wait until the other backup has finished, or choose another directory."),
        error => Failure::new(error),
    })?;
    let mut snapshot_store =
        FileSnapshotStore::open_backups(&files(), &args.directory, args.resume).map_err(Failure::new)?;
    let earlier = snapshot_store.list();
    let shows = std::io::stderr().is_terminal();
    let mut shown = 0;
    let progress = |there: u64, all: u64| {
        let percent = there * 100 / all.max(1);
        if shows && percent != shown {
            shown = percent;
            tell_progress(format_args!("\r{percent:3} % of {} KiB", all * 8));
        }
    };
    let made = contact.operator.backup(args.from, &mut snapshot_store, contact.timeout, progress);
    if shows {
        tell("");
    }
    let Copied { info, from: id, status } = made.map_err(|error| match error {
        BackupError::Operator(error) => error.into(),
        error => Failure::new(error),
    })?;
    if let Some(reason) = status.unready().filter(|_| args.from.is_some()) {
        tell(format_args!("warning: {id} is not ready, so the backup may lack acknowledged writes: {reason}"));
    }
    let is_new = earlier.iter().all(|other| other.id != info.id);
    let path = snapshot_store.path_of(&info);
    let backup = Backup::list(&files(), &path).map_err(Failure::new)?.pop();
    let mut backup = backup.ok_or_else(|| Failure::new(format!("{} has disappeared", path.display())))?;
    if is_new {
        backup.write_label(&files(), &status.service, wall_time()).map_err(Failure::new)?;
    }
    if let Some(keys) = contact.config.key_source().load().map_err(Failure::new)? {
        if !keys.can_sign_backups() {
            tell("warning: only the key file of the cluster can sign a backup, so `cluster restore` will need --trust");
        } else if !is_new {
            // The snapshot store has kept the file that was there, and anyone may have written
            // that.
            keys.verify_backup(&path).map_err(|error| Failure::new(error).todo("Back up into a new directory."))?;
        } else {
            keys.sign_backup(&args.directory, &info).map_err(Failure::new)?;
        }
    }
    match Backup::list(&files(), &args.directory) {
        Ok(all) if latest(&all).len() > 1 => tell(
            "note: the directory also has backups of another cluster or timeline, so `cluster restore` will ask which \
             one you mean",
        ),
        Ok(_) => {}
        Err(error) => tell(format_args!("warning: an earlier backup in the directory cannot be read: {error}")),
    }
    if args.options.json {
        say(json!({
            "directory": args.directory,
            "file": path,
            "cluster": backup.cluster.to_string(),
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
