use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use hovercraft_archive::Archive;
use hovercraft_control::admin::{BackupError, Copied};
use hovercraft_core::snapshot::SnapshotStore as _;
use hovercraft_core::storage::StorageError;
use hovercraft_core::{ClusterId, NodeId};
use hovercraft_runtime::storage::backups::{Backup, latest};
use hovercraft_runtime::storage::files;
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;
use r2p2::Address;
use r2p2_udp::wall_time;
use serde_json::json;

use super::contact::{ClusterConnection, Options, parse_node};
use super::retention::{describe_deleted, describe_period, parse_period};
use super::{archive, follow};
use crate::backups::CurrentKeys;
use crate::output::{Failure, say, tell};
use crate::progress::ProgressBar;

const CLUSTER_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Back up a running cluster to a directory.
///
/// The backup is a snapshot of one node's state. By default that node is the leader, so the backup
/// includes every write acknowledged before the command started. If the leader fails, the next one
/// takes over. Each chunk is verified on arrival, and the whole backup again at the end. Use
/// `hovercraft cluster restore` to create a new cluster from it.
///
/// With --follow, the command keeps running and archives every later log entry. You can then
/// recover to any point with `hovercraft cluster replay`, and see who wrote what with
/// `hovercraft cluster log`.
#[derive(clap::Args, Debug)]
#[command(mut_arg("timeout", |timeout| timeout.default_value("3600")))]
#[command(
    after_help = "Exit code 1 on timeout, or after 10 seconds without a node to copy from. \
    With --follow, the timeout applies to each base backup, and the exit code is 1 after a minute \
    without a leader, or 75 after a minute with a full disk.\n\n\
    Examples:\n  \
    hovercraft cluster backup ./backup-monday\n  \
    hovercraft cluster backup ./backup --from 2      read from n2 to spare the leader\n  \
    hovercraft cluster backup ./archive --follow --keep 14d"
)]
pub(super) struct Args {
    /// Destination directory. It is created if needed, and earlier backups in it are kept. Only one
    /// backup can write to it at a time.
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
    /// Node to read from [default: the leader].
    #[arg(long, value_name = "NODE", value_parser = parse_node)]
    from: Option<NodeId>,
    /// Resume an interrupted backup, if the node still has that snapshot. The result holds the
    /// state from when the backup first started. Otherwise, print a note and take a new backup.
    #[arg(long)]
    resume: bool,
    /// Keep archiving log entries until Ctrl-C, with a new base backup about once a day.
    #[arg(long, conflicts_with_all = ["from", "resume", "json"])]
    follow: bool,
    /// Delete files that are not needed to recover to a point within this period, such as 14d, 12h
    /// or 3months, and list them. The newest usable backup is always kept.
    #[arg(long, value_name = "DURATION", value_parser = parse_period)]
    keep: Option<Duration>,
    /// Serve metrics, /livez and /readyz over HTTP at this address, such as 0.0.0.0:7408.
    #[arg(long, value_name = "ADDRESS", requires = "follow")]
    metrics: Option<Address>,
    #[command(flatten)]
    options: Options,
}

/// Copies one node's snapshot into the directory, labels and signs it, and deletes expired backups.
pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    if args.follow {
        return follow::run(&args.options, &args.directory, args.keep, args.metrics);
    }
    let mut contact = ClusterConnection::new(&args.options)?;
    let _lock = archive::lock(&args.directory)?;

    let mut deleted = Vec::new();
    if let Some(keep) = args.keep {
        report(args, format!("keeping the last {}", describe_period(keep)));
        // The new backup may need the space of the expired ones. If this fails, we still want the
        // backup, and the second attempt reports the error.
        let report = contact
            .operator
            .members(contact.timeout.min(CLUSTER_SEARCH_TIMEOUT));
        let serving = report.ok().filter(|report| report.leader.is_some());
        contact.operator.forget_cluster();
        let cluster = serving.map(|report| report.cluster);
        _ = prune(&contact, args, keep, cluster, &mut deleted);
    }

    let mut snapshot_store =
        FileSnapshotStore::open_backups(&files(), &args.directory, args.resume)
            .map_err(Failure::new)?;
    let earlier_snapshots = snapshot_store.list();
    let interrupted = snapshot_store.receiving();
    if args.resume && interrupted.is_none() {
        tell("note: the directory contains no interrupted backup, so this is a new one");
    }

    // The keys may be rotated during the copy, so we load them again afterwards.
    let keys = contact.config.key_source().load().map_err(Failure::new)?;
    let mut signature = keys.and_then(|keys| keys.begin_signing(&args.directory));
    let mut bar = None;
    let on_progress = |copied, total| {
        if let Some(signature) = &mut signature {
            signature.advance(copied);
        }
        bar.get_or_insert_with(|| ProgressBar::new("copying", total))
            .set_position(copied)
    };
    let result =
        contact
            .operator
            .backup(args.from, &mut snapshot_store, contact.timeout, on_progress);
    drop(bar);

    let Copied {
        info,
        from: id,
        status,
    } = result.map_err(|error| match error {
        BackupError::Operator(error) => error.into(),
        error => Failure::new(error),
    })?;

    if interrupted.is_some_and(|interrupted| interrupted != info) {
        tell(format_args!(
            "note: {id} does not have the snapshot of the interrupted backup, so this is a new one"
        ));
    }
    if let Some(reason) = status.unready()
        && args.from.is_some()
    {
        tell(format_args!(
            "warning: {id} is not ready, so the backup may be missing acknowledged writes: {reason}"
        ));
    }

    let is_new = earlier_snapshots.iter().all(|other| other.id != info.id);
    let path = snapshot_store.path_of(&info);
    let mut backup = Backup::open(&files(), &path).map_err(Failure::new)?;
    if is_new {
        backup
            .write_label(&files(), &status.service, wall_time())
            .map_err(Failure::new)?;
    }

    if let Some(keys) = contact.config.key_source().load().map_err(Failure::new)? {
        if !keys.can_sign_backups() {
            tell(
                "warning: only the cluster's key file can sign a backup, so `cluster restore` will \
                 need --trust",
            );
        } else if is_new {
            keys.sign_download(&args.directory, &info, signature)
                .map_err(Failure::new)?;
        } else {
            // The store kept an existing file, and anyone could have written that.
            keys.verify_backup(&path)
                .map_err(|error| Failure::new(error).todo("Back up into a new directory."))?;
        }
    }

    if let Some(keep) = args.keep {
        let prune_failure = |error: StorageError| {
            Failure::new(format!("cannot delete old backups: {}", error.detail()))
        };
        prune(&contact, args, keep, Some(backup.cluster), &mut deleted).map_err(prune_failure)?;
    }
    warn_about_other_backups(&args.directory);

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
            "keep_s": args.keep.map(|keep| keep.as_secs_f64()),
            "deleted": deleted,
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

/// Deletes the expired files, and adds them to `all_deleted`.
fn prune(
    contact: &ClusterConnection,
    args: &Args,
    keep: Duration,
    cluster: Option<ClusterId>,
    all_deleted: &mut Vec<PathBuf>,
) -> Result<(), StorageError> {
    let verifier = CurrentKeys(contact.config.key_source()).upkeep_verifier();
    let archive = Archive::list(&files(), &args.directory)?;
    let (deleted, result) = archive.prune(archive::now(), keep, cluster, &verifier);
    for line in describe_deleted(&deleted) {
        report(args, line);
    }
    all_deleted.extend(deleted.bases.into_iter().chain(deleted.segments));
    result
}

/// Prints `line` immediately, because the backup may still fail. With --json, it goes to stderr.
fn report(args: &Args, line: String) {
    if args.options.json {
        tell(line)
    } else {
        say(line)
    }
}

fn warn_about_other_backups(directory: &Path) {
    match Backup::list(&files(), directory) {
        Ok(backups) if latest(&backups).len() > 1 => tell(
            "note: the directory also contains backups from another cluster or timeline, so \
             `cluster restore` will ask you to choose",
        ),
        Ok(_) => {}
        Err(error) => tell(format_args!(
            "warning: cannot read an earlier backup in the directory: {error}"
        )),
    }
}
