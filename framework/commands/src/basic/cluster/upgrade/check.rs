//! `hovercraft cluster upgrade check`: checks whether this program is compatible with a running
//! cluster or a backup.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use hovercraft_config::ClusterConfig;
use hovercraft_control::node::StoredState;
use hovercraft_core::NodeId;
use hovercraft_core::service::{Descriptor, Fit};
use hovercraft_runtime::storage::backups::Backup;
use hovercraft_runtime::storage::files;
use hovercraft_runtime::storage::snapshot_store::FileSnapshotStore;
use serde_json::json;

use crate::any_app::AnyApp;
use crate::basic::cluster::contact::{Contact, Options};
use crate::basic::cluster::restore;
use crate::catalog::{Catalog, catalog};
use crate::output::{Failure, say};

/// Check whether this program fits the running cluster, or a backup. Nothing is changed.
///
/// Run it with the new program, before the first node is restarted. It compares name, version and
/// schemas, and says whether the version would change and whether old clients keep working. With
/// --backup it also loads the state and runs the migration, which needs as much memory as a node.
/// It does not notice changed behaviour.
#[derive(clap::Args, Debug)]
#[command(after_help = "Exit code 1 if the program does not fit, or no leader \
                        answers.\n\nExamples:\n  hovercraft cluster upgrade check\n  hovercraft \
                        cluster upgrade check --backup ./backup-monday    needs no cluster")]
pub(super) struct Args {
    /// Directory written by `hovercraft cluster backup`, or one `.snapshot` file in it.
    #[arg(long, value_name = "PATH")]
    backup: Option<PathBuf>,
    /// Service to check [default: the one with the name of the cluster's service].
    #[arg(long, value_parser = Catalog::names(catalog().apps.iter()), hide = catalog().apps.len() < 2)]
    app: Option<String>,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let (subject, (config, mut state)) = match &args.backup {
        Some(path) => (
            "the backup",
            of_backup(path, args.options.config.as_deref())?,
        ),
        None => {
            let mut contact = Contact::new(&args.options)?;
            let state = StoredState::of_cluster(contact.operator.service(contact.timeout)?);
            ("the cluster", (contact.config.clone(), state))
        }
    };
    let in_force = state
        .in_force()
        .ok_or_else(|| Failure::new(format!("{subject} names no service")))?;
    let apps = catalog().apps_named(args.app.as_deref());
    let (_, own) = AnyApp::first_to_load(apps, &config, NodeId(1), &mut state).map_err(|error| {
        if args.options.json {
            say(json!({ "compatible": false, "version_in_force": in_force.version(), "error": error }));
        }
        Failure::new(format!("this program does not fit {subject}: {error}"))
    })?;
    let name = own.name();
    let from = in_force.version();
    let to = own.version();
    let (keep_working, clients) = old_clients(&in_force, &own);
    let mut lines = vec![format!(
        "this program fits {subject}: it has version {to} of {name}"
    )];
    if from == to {
        lines.push(format!("the version stays {from}"));
    } else {
        lines.extend([
            format!("the version changes from {from} to {to} when all members run this program"),
            clients,
        ]);
    }
    let format_changes = own.format() != in_force.format();
    if format_changes {
        lines.push(format!(
            "{} replaces {} when all members run this program",
            own.format(),
            in_force.format()
        ));
    }
    lines.extend(match (args.backup.is_some(), from == to) {
        (true, true) => Some("the state loads".to_owned()),
        (true, false) => Some(format!(
            "the state loads, and its change to version {to} succeeds"
        )),
        (false, true) => None,
        (false, false) => Some(
            "the change of the state was not tried; check a backup with --backup PATH".to_owned(),
        ),
    });
    let doubt = own.doubt(&in_force);
    lines.extend(doubt.iter().map(|doubt| format!("warning: {doubt}")));
    let json = json!({
        "compatible": true,
        "service": name,
        "version_in_force": from,
        "program_version": to,
        "version_changes": from != to,
        "format_changes": format_changes,
        "old_clients_work": keep_working,
        "warning": doubt,
        "state_checked": args.backup.is_some(),
    });
    args.options.print(json, lines.join("\n"));
    Ok(ExitCode::SUCCESS)
}

/// Returns the configuration for the service, and the state in the latest backup at `path`.
fn of_backup(path: &Path, config: Option<&Path>) -> Result<(ClusterConfig, StoredState), Failure> {
    if !path.exists() {
        return Err(Failure::usage(format!(
            "there is no directory {}",
            path.display()
        )));
    }
    let config = config
        .map(ClusterConfig::load)
        .transpose()
        .map_err(Failure::usage)?
        .unwrap_or_default();
    let all = Backup::list(&files(), path).map_err(Failure::new)?;
    let snapshot_store = FileSnapshotStore::inspect(&files(), &restore::choose(&all, true)?.path)
        .map_err(Failure::new)?;
    Ok((
        config,
        StoredState::of_backup(snapshot_store).map_err(Failure::new)?,
    ))
}

/// Whether clients that were built with the service `old` keep working with `new`, and a sentence
/// that says so.
fn old_clients(old: &Descriptor, new: &Descriptor) -> (bool, String) {
    let clients = format!("clients of version {}", old.version());
    match (old.client_hello().fit(new), new.client_hello().fit(old)) {
        (Fit::Foreign(difference), _) => (
            false,
            format!("{clients} are refused after the change: {difference}"),
        ),
        (Fit::Ahead, _) => (
            false,
            format!("{clients} know variants that this program lacks, and refuses"),
        ),
        (Fit::Covered, Fit::Covered) => (true, format!("{clients} keep working")),
        (Fit::Covered, _) => (
            true,
            format!(
                "{clients} keep working, but report a reply or an event of a new variant as an \
                 error"
            ),
        ),
    }
}
