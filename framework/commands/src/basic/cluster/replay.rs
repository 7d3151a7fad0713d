use std::fs;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use hovercraft_archive::{ArchiveError, History, Observer, Replay, Staging, Target, Unsigned};
use hovercraft_core::log::settings::REVOKED_MAX;
use hovercraft_core::{LogIndex, Revocation, UnixTime};
use hovercraft_runtime::storage::backups::Backup;
use hovercraft_runtime::storage::{data_in, files};
use serde_json::json;

use super::archive::{self, ArchiveArgs, ArchiveReader, format_entry, range_table, replay_failure};
use super::point::Point;
use crate::backups::revocations_since;
use crate::output::{Failure, say, say_verbatim};
use crate::progress::ProgressBar;

/// Turn any point in an archive into a backup.
///
/// Loads a base backup into the service, executes the archived entries that follow it, and checks
/// the state against each hash that the nodes agreed on. The result is an ordinary backup, for use
/// with `hovercraft call --backup` or `hovercraft cluster restore`.
///
/// Keys that were revoked after that point stay revoked in a cluster restored from the backup. The
/// command lists them.
///
/// The cluster does not have to be running, but use the same binary as the nodes. Replaying needs
/// as much memory as a node, plus disk space in TMPDIR for any tables.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if the point cannot be reached, in which case no backup is \
    written.\n\n\
    Examples:\n  \
    hovercraft cluster replay ./archive --until 8811 --out ./before\n  \
    hovercraft cluster replay ./archive --until 2027-01-04T09:00:00Z --out ./monday\n  \
    hovercraft cluster replay ./archive --until end --out ./latest"
)]
pub(super) struct Args {
    #[command(flatten)]
    archive: ArchiveArgs,
    /// Last entry to include, as an entry number, a time with its offset, a date or `end`. A date
    /// includes that whole day in UTC.
    #[arg(long, value_name = "ENTRY|TIME|end", value_parser = Point::until)]
    until: Point,
    /// A new or empty directory for the backup.
    #[arg(long, value_name = "BACKUP")]
    out: PathBuf,
    /// Leave out the later revocation of this key, so that it works again after a restore. Can be
    /// repeated.
    #[arg(long, value_name = "NUMBER")]
    reinstate: Vec<u64>,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

struct WrittenBackup {
    backup: Backup,
    time: Option<UnixTime>,
    verified: Option<LogIndex>,
    revoked_later: Vec<u64>,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let archive = args.archive.list()?;
    let history = match args.archive.select(&archive)? {
        [history] => history,
        // Don't default to the newest, which may be the worthless result of an accidental
        // `cluster init`.
        several => {
            return Err(
                Failure::new("the archive has several clusters, so nothing was written")
                    .means(format!(
                        "Every restore or recovery starts a new one:\n{}",
                        range_table(several)
                    ))
                    .todo("Choose one with --cluster ID, or pick the most recent with --latest."),
            );
        }
    };

    args.until.check("--until", std::slice::from_ref(history))?;
    let target = args.until.target_in(history);
    let base = history
        .base_for(target)
        .map_err(|error| unreachable_target_failure(&error, history))?;
    let reader = args.archive.reader()?;

    let revoked = revocations_since(&archive, history.cluster(), base.info.index, &reader.trust);
    check_reinstated(&args.reinstate, &revoked)?;

    // With several backups in the directory, a restore might pick a different one.
    let existing = data_in(&args.out).map_err(|error| Failure::usage(error.detail()))?;
    if !existing.is_empty() {
        return Err(
            Failure::usage(format!("{} is not empty", args.out.display()))
                .todo("Choose a new directory."),
        );
    }
    let is_new_directory = !args.out.exists();
    let lock = archive::lock(&args.out)?;

    let base = history.base_or_fallback(base, &reader.trust);
    let result = reader.with_base(base, |_, replay| {
        replay_and_save(replay, history, target, revoked, &reader, args)
    });
    if result.is_err() {
        _ = Staging::discard(&files(), &args.out);
        if is_new_directory {
            // The lock has a file in the directory.
            drop(lock);
            _ = fs::remove_dir(&args.out);
        }
    }
    print_result(args, &result?);
    Ok(ExitCode::SUCCESS)
}

fn check_reinstated(reinstated: &[u64], later: &[Revocation]) -> Result<(), Failure> {
    let is_listed = |key: &&u64| later.iter().any(|revocation| revocation.key() == **key);
    match reinstated.iter().find(|key| !is_listed(key)) {
        None => Ok(()),
        Some(key) => Err(Failure::usage(format!(
            "the archive has no revocation of key {key} after that point, so nothing was written"
        ))
        .todo(
            "Without --reinstate, the command lists the later revocations. To undo an earlier one, \
             run `hovercraft cluster revoke --undo` after the restore.",
        )),
    }
}

/// Replays `history` up to `target`, and saves the resulting state as a backup that also has the
/// revocations in `revoked`.
fn replay_and_save(
    mut replay: Replay,
    history: &History,
    target: Target,
    mut revoked: Vec<Revocation>,
    reader: &ArchiveReader,
    args: &Args,
) -> Result<WrittenBackup, Failure> {
    // These bounds only scale the progress bar, so the segments needn't be verified.
    let first = replay.index();
    let last = match target {
        Target::Entry(index) => index,
        Target::Time(time) => history
            .entries_during(&(time..=time), &Unsigned)
            .map_or(history.last(), |entries| *entries.end()),
    };

    let mut progress = ReplayProgress {
        bar: ProgressBar::new("replaying", last.saturating_sub(first)),
        first,
        stop: &reader.stop,
    };
    let replayed = replay.run(history, target, &reader.trust, &mut progress);
    drop(progress);
    replayed.map_err(|error| replay_failure(&error, &replay))?;

    revoked.retain(|revocation| !revocation.is_covered_by(&replay.applier().settings().revoked));
    check_reinstated(&args.reinstate, &revoked)?;
    revoked.retain(|revocation| !args.reinstate.contains(&revocation.key()));
    let revoked_later: Vec<_> = revoked.iter().map(Revocation::key).collect();
    let settings = replay.settings_with(&revoked).map_err(|_| {
        Failure::new(format!(
            "more than {REVOKED_MAX} keys would be revoked, so nothing was written"
        ))
        .means(format!("These were revoked later: {revoked_later:?}"))
        .todo("Leave out some that have expired with --reinstate.")
    })?;

    let save = || {
        let mut staging = Staging::open(&files(), &args.out)?;
        let info = replay.save(staging.store(), settings)?;
        staging.publish(&info, archive::now(), &reader.signer)
    };
    let backup =
        save().map_err(|error| Failure::new(format!("cannot write the backup: {error}")))?;

    Ok(WrittenBackup {
        backup,
        time: replay.time(),
        verified: replay.verified(),
        revoked_later,
    })
}

/// Explains that the archive can't reach the requested point, and lists the ranges that it can.
fn unreachable_target_failure(error: &ArchiveError, history: &History) -> Failure {
    let ranges = range_table(std::slice::from_ref(history));
    let failure = Failure::new(error).todo(format!(
        "No backup was written. These ranges can be recovered:\n{ranges}"
    ));
    match error {
        ArchiveError::Gap { first, .. } => {
            failure.means(format!("The last reachable entry is {}.", first - 1))
        }
        ArchiveError::AfterEnd { .. } => {
            failure.means("To get everything that was archived, use `--until end`.")
        }
        _ => failure,
    }
}

fn print_result(args: &Args, written: &WrittenBackup) {
    let WrittenBackup {
        backup,
        time,
        verified,
        revoked_later,
    } = written;
    let index = backup.info.index;
    if args.json {
        say_verbatim(json!({
            "directory": args.out,
            "file": backup.path,
            "cluster": backup.cluster.to_string(),
            "index": index,
            "time": time,
            "verified": verified,
            "revoked_later": revoked_later,
            "reinstated": args.reinstate,
        }));
        return;
    }

    say(format_args!(
        "backup written to {}: state after entry {}",
        args.out.display(),
        format_entry(index, *time)
    ));
    match verified {
        Some(verified) => say(format_args!(
            "the state matched the cluster's hash at entry {verified}"
        )),
        None => say("the archive has no hash between the base backup and that entry"),
    }
    for key in revoked_later {
        say(format_args!(
            "key {key} was revoked later, and stays revoked after a restore"
        ));
    }
    for key in &args.reinstate {
        say(format_args!(
            "key {key} was revoked later, but works again after a restore"
        ));
    }
}

struct ReplayProgress<'a> {
    bar: ProgressBar,
    first: LogIndex,
    stop: &'a AtomicBool,
}

impl Observer for ReplayProgress<'_> {
    fn progress(&mut self, index: LogIndex) -> ControlFlow<()> {
        self.bar.set_position(index - self.first);
        if self.stop.load(Ordering::Relaxed) {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}
