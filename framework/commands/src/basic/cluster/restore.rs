use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use hovercraft_archive::Archive;
use hovercraft_config::keys::KeySource;
use hovercraft_config::{ClusterConfig, Durability};
use hovercraft_control::node::{self, RestoreNodeError, StoredState};
use hovercraft_core::applier::read_clock;
use hovercraft_core::log::clock::LogClock;
use hovercraft_core::node::SnapshotMeta;
use hovercraft_core::storage::StorageError;
use hovercraft_core::{NodeId, Revocation, UnixTime};
use hovercraft_runtime::storage::backups::{self, Backup};
use hovercraft_runtime::storage::files;
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;
use r2p2_udp::wall_time;
use serde_json::json;

use super::contact::parse_node;
use crate::any_app::AnyApp;
use crate::backups::{
    Trust, describe, format_utc, mention_later_entries, read_failure, revocations_since, verify,
};
use crate::catalog::{Catalog, catalog};
use crate::output::{Failure, say, tell};
use crate::partitioned_kv;

/// Create a new cluster's data directories from a backup.
///
/// Pass the new cluster's configuration, which needs durability = "os" or "sync". It may list
/// different nodes and addresses from the old one, and needs a different `group` if it is to run
/// beside another cluster from the same backup. If the nodes are on several machines, run this
/// command on each of them with --id and the same backup. Then start the nodes. Existing data is
/// never overwritten: the command fails if a node has any.
///
/// Given a directory, the command uses its latest backup. It will not choose between backups of
/// different clusters, and a cluster counts as different after a restore, a recovery or an empty
/// start. Before writing anything, it test-loads the backup into the service, which needs as much
/// memory as a node.
///
/// If newer files in the backup's directory revoke further keys, the command fails rather than let
/// them back in. `hovercraft cluster replay` writes a backup that has the same state and keeps them
/// out.
///
/// The new cluster advances log time by the time that has passed since the backup, so values and
/// timers expire as if it had kept running. Check the nodes' clocks before you start them.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
    hovercraft cluster restore ./backup --config new.toml             all nodes on this machine\n  \
    hovercraft cluster restore ./backup --config new.toml --id 2      only n2\n  \
    hovercraft cluster restore ./backup --config new.toml --latest    newest of any cluster")]
pub(super) struct Args {
    /// Directory written by `hovercraft cluster backup`, or one `.snapshot` file in it.
    #[arg(value_name = "BACKUP")]
    backup: PathBuf,
    /// Restore the most recent backup, even if the directory contains backups of several clusters.
    #[arg(long)]
    latest: bool,
    /// Service that must be able to load the backup [default: the one that was backed up].
    #[arg(
        long,
        value_parser = Catalog::app_parser(catalog().apps.iter()),
        hide = catalog().apps.len() < 2
    )]
    app: Option<String>,
    /// Do not check that the service can load the backup. Use this if the nodes run a service that
    /// this binary does not include.
    #[arg(long, conflicts_with = "app")]
    unchecked: bool,
    /// Configuration file of the new cluster.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Key file of the cluster that was backed up [default: the new cluster's key].
    #[arg(long, value_name = "FILE", conflicts_with = "trust")]
    key: Option<PathBuf>,
    /// Accept a backup without verifying which cluster wrote it.
    #[arg(long)]
    trust: bool,
    /// Restore only this node [default: all nodes without `join = true`].
    #[arg(long, value_name = "NODE", value_parser = parse_node)]
    id: Option<NodeId>,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let config = ClusterConfig::load(&args.config).map_err(Failure::usage)?;
    if config.durability() == Durability::Memory {
        return Err(Failure::usage(
            "a cluster with durability = \"memory\" cannot be restored from a backup",
        )
        .todo("Set `data_dir` in the new configuration, and remove `durability`."));
    }
    if !args.backup.exists() {
        return Err(Failure::usage(format!(
            "there is no directory {}",
            args.backup.display()
        )));
    }

    let key_source = match &args.key {
        Some(path) => KeySource::File(path.clone()),
        None => config.key_source(),
    };
    let trust = if args.trust {
        Trust::Everything
    } else {
        verify(key_source, &args.backup)?
    };

    let all_backups = Backup::list(&files(), &args.backup).map_err(read_failure(&args.backup))?;
    let backup = choose_backup(&all_backups, args.latest)?;
    mention_later_entries(&args.backup, backup);
    let revoked = revocations_in(backup)?;
    if let Err(failure) = check_later_revocations(backup, &revoked, &trust) {
        // A binary without the service can't replay, so the operator has no other way.
        if !args.unchecked {
            return Err(failure);
        }
        tell(format_args!(
            "warning: {}. Repeat these revocations with `hovercraft cluster revoke --number`",
            failure.what()
        ));
    }

    let nodes: Vec<NodeId> = match args.id {
        Some(id) => vec![id],
        None => config
            .nodes
            .iter()
            .filter(|entry| !entry.join)
            .map(|entry| entry.node())
            .collect(),
    };
    let Some(first_node) = nodes.first() else {
        return Err(Failure::usage("all nodes have `join = true`"));
    };
    // Check every node before writing to any of them.
    let error_for = |node: NodeId| move |error| node_failure(node, &error);
    for node in &nodes {
        node::check_restore(&config, *node).map_err(error_for(*node))?;
    }

    let converted = backup
        .read(&files())
        .and_then(partitioned_kv::convert)
        .map_err(conversion_failure)?;
    let path = &converted.as_ref().map_or(backup, |it| &it.backup).path;
    let open_backup = || FileSnapshotStore::inspect(&files(), path).map_err(read_failure(path));
    let mut service = backup.label.as_ref().map(|label| label.service.as_str());
    if !args.unchecked {
        let name = args.app.as_deref().or(service);
        service = Some(test_load(name, &config, *first_node, open_backup()?)?);
    }

    for node in &nodes {
        node::restore(&config, *node, &mut open_backup()?).map_err(error_for(*node))?;
    }

    let index = backup.info.index;
    let step_s = expected_step(backup).map(|step| step.as_secs());
    if args.json {
        say(json!({
            "nodes": nodes.iter().map(|node| node.0).collect::<Vec<_>>(),
            "index": index,
            "file": backup.path,
            "cluster": backup.cluster.to_string(),
            "written": backup.written_us().map(format_utc),
            "service": service,
            "expected_time_step_s": step_s,
            "revoked": Vec::from_iter(revoked.iter().map(Revocation::key)),
        }));
    } else {
        let nodes: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
        say(format_args!(
            "restored {}; start the nodes, which continue after log entry {index}",
            nodes.join(", ")
        ));
        say(format_args!("used {}", describe(backup)));
        if !revoked.is_empty() {
            say(format_args!(
                "these keys stay revoked: {}",
                numbers(&revoked)
            ));
        }
        if let Some(seconds) = step_s {
            say(format_args!(
                "log time will advance by about {} if the nodes start now and their clocks match \
                 this machine's",
                humantime::format_duration(Duration::from_secs(seconds))
            ));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the revocations that the restored cluster starts with. Metadata that can't be parsed is
/// left for the restore to report.
fn revocations_in(backup: &Backup) -> Result<Vec<Revocation>, Failure> {
    let opened = backup.read(&files()).map_err(read_failure(&backup.path))?;
    let meta = SnapshotMeta::parse(&opened.meta);
    Ok(meta.map(|meta| meta.settings.revoked).unwrap_or_default())
}

/// Fails if the files next to `backup` revoke keys beyond those in `revoked`.
///
/// We can't add those here, because each machine restores on its own, and their copies of the
/// directory may differ.
fn check_later_revocations(
    backup: &Backup,
    revoked: &[Revocation],
    trust: &Trust,
) -> Result<(), Failure> {
    let parent = backup.path.parent().filter(|it| *it != Path::new(""));
    let directory = parent.unwrap_or(Path::new("."));
    let Ok(archive) = Archive::list(&files(), directory) else {
        // The operator may have access to just this file.
        return Ok(());
    };
    let index = backup.info.index;
    let mut later = revocations_since(&archive, backup.cluster, index.saturating_add(1), trust);
    later.retain(|revocation| !revocation.is_covered_by(revoked));
    if later.is_empty() {
        return Ok(());
    }

    Err(Failure::new(format!(
        "this backup lets keys back in that were revoked after it: {}",
        numbers(&later)
    ))
    .means("Nothing was restored.")
    .todo(format!(
        "Restore the result of `hovercraft cluster replay {} --cluster {} --until {index} --out \
         NEW_DIRECTORY` instead, run with this command's --config, --key or --trust. It has the \
         same state, and keeps these keys out.",
        directory.display(),
        backup.cluster
    )))
}

fn numbers(revoked: &[Revocation]) -> String {
    let numbers: Vec<_> = revoked.iter().map(|it| it.key().to_string()).collect();
    numbers.join(", ")
}

/// Estimates the step in log time that the first leader will make, if the backup has a clock.
///
/// The nodes have already been restored, so an error only omits the estimate.
fn expected_step(backup: &Backup) -> Option<Duration> {
    let mut opened = backup.read(&files()).ok()?;
    let log_time = SnapshotMeta::parse(&opened.meta)?.log_time;
    let clock = LogClock::new(read_clock(&mut opened.state).ok()?, log_time);
    let now = UnixTime::EPOCH + Duration::from_micros(wall_time());
    Some(now.since(clock.time_of_day()?))
}

fn conversion_failure(error: StorageError) -> Failure {
    let is_full = matches!(error, StorageError::Full(_));
    let failure = Failure::new(RestoreNodeError::from(error)).means("Nothing was restored.");
    if is_full {
        failure.todo("Set TMPDIR to a directory with disk space for two copies of the backup.")
    } else {
        failure
    }
}

fn node_failure(node: NodeId, error: &RestoreNodeError) -> Failure {
    match error {
        // These already name the node.
        RestoreNodeError::Joins(_) | RestoreNodeError::HasData(_) => Failure::new(error),
        _ => Failure::new(format!("node {node}: {error}")),
    }
}

/// Chooses the latest backup.
pub(super) fn choose_backup(
    all_backups: &[Backup],
    any_timeline: bool,
) -> Result<&Backup, Failure> {
    match backups::choose(all_backups, any_timeline) {
        Ok(backup) => Ok(backup),
        Err(candidates) if candidates.is_empty() => Err(Failure::new(RestoreNodeError::Empty)),
        Err(candidates) => {
            let has_times = candidates.iter().all(|backup| backup.label.is_some());
            let lines: Vec<String> = candidates.iter().map(|backup| describe(backup)).collect();
            let alternative = if has_times {
                ", or pick the most recent with --latest"
            } else {
                ""
            };
            Err(Failure::new(
                "the directory contains backups from different clusters or timelines, so nothing \
                 was restored",
            )
            .means(format!(
                "A restore, a recovery and an empty start each start a new timeline. The latest \
                 backup of each is:\n{}",
                lines.join("\n")
            ))
            .todo(format!(
                "Pass one of these files instead of the directory{alternative}."
            )))
        }
    }
}

/// Test-loads a backup into the service `name`, or the first service that accepts it, and returns
/// that service's name.
fn test_load(
    name: Option<&str>,
    config: &ClusterConfig,
    node: NodeId,
    backup: FileSnapshotStore,
) -> Result<&'static str, Failure> {
    if let Some(name) = name
        && catalog().apps_named(Some(name)).next().is_none()
    {
        return Err(Failure::new(format!(
            "the backup is for the service {name:?}, which this binary does not include"
        ))
        .todo("Restore it with the same binary as the nodes, or pass --unchecked."));
    }

    let mut state = StoredState::of_backup(backup).map_err(Failure::new)?;
    match AnyApp::find_app_that_loads(catalog().apps_named(name), config, node, &mut state) {
        Ok((app, _)) => Ok(&app.name),
        Err(error) if state.has_found_damage() => Err(Failure::new(format!(
            "the backup is damaged, so nothing was restored: {error}"
        ))
        .todo("Restore another one.")),
        Err(error) => Err(Failure::new(format!(
            "this binary cannot load the backup, so nothing was restored: {error}"
        ))
        .todo("Use the binary that wrote the backup.")),
    }
}
