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
use crate::backups::read_failure;
use crate::basic::cluster::contact::{ClusterConnection, Options};
use crate::basic::cluster::restore;
use crate::catalog::{Catalog, catalog};
use crate::output::{Failure, say};

/// Check whether this binary is compatible with the running cluster or a backup.
///
/// Run this with the new binary before restarting the first node. It changes nothing. It compares
/// the service's name, version and schemas, and reports whether the version would change and
/// whether old clients would keep working. With --backup, it also loads the state and runs the
/// migration, which needs as much memory as a node. It cannot detect changes in behaviour.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if the binary is incompatible or no leader answers.\n\n\
    Examples:\n  \
    hovercraft cluster upgrade check\n  \
    hovercraft cluster upgrade check --backup ./backup-monday    no cluster needed"
)]
pub(super) struct Args {
    /// Directory written by `hovercraft cluster backup`, or one `.snapshot` file in it.
    #[arg(long, value_name = "PATH")]
    backup: Option<PathBuf>,
    /// Service to check [default: the one that the cluster runs].
    #[arg(
        long,
        value_parser = Catalog::app_parser(catalog().apps.iter()),
        hide = catalog().apps.len() < 2
    )]
    app: Option<String>,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let (subject, (config, mut state)) = match &args.backup {
        Some(path) => (
            "the backup",
            load_config_and_backup(path, args.options.config.as_deref())?,
        ),
        None => {
            let mut contact = ClusterConnection::new(&args.options)?;
            let state = StoredState::of_cluster(contact.operator.service(contact.timeout)?);
            ("the cluster", (contact.config.clone(), state))
        }
    };
    let active = state
        .active_version()
        .ok_or_else(|| Failure::new(format!("{subject} does not record a service")))?;

    let apps = catalog().apps_named(args.app.as_deref());
    let loaded = AnyApp::find_app_that_loads(apps, &config, NodeId(1), &mut state);
    // A node of such a build would start in format 1, but its cluster could never leave it.
    let flaw = state.flaw().map(ToString::to_string);
    let build = match loaded.and_then(|(_, build)| flaw.map_or(Ok(build), Err)) {
        Ok(build) => build,
        Err(error) => {
            if args.options.json {
                say(json!({
                    "compatible": false,
                    "active_version": active.version(),
                    "error": error,
                }));
            }
            return Err(Failure::new(format!(
                "this binary is incompatible with {subject}: {error}"
            )));
        }
    };

    let name = build.name();
    let from = active.version();
    let to = build.version();
    let ClientCompatibility {
        old_clients_work,
        note: clients_note,
    } = old_client_compatibility(&active, &build);
    let mut lines = vec![format!(
        "this binary is compatible with {subject}: it has version {to} of {name}"
    )];
    if from == to {
        lines.push(format!("the version stays {from}"));
    } else {
        lines.push(format!(
            "the version changes from {from} to {to} when all members run this binary"
        ));
        lines.push(clients_note);
    }

    let format_changes = build.format() != active.format();
    if format_changes {
        lines.push(format!(
            "{} replaces {} when all members run this binary",
            build.format(),
            active.format()
        ));
    }

    if args.backup.is_some() {
        lines.push(if from == to {
            "the state loads".to_owned()
        } else {
            format!("the state loads and migrates to version {to}")
        });
    } else if from != to {
        lines.push("the migration was not tested; use --backup PATH to test it".to_owned());
    }

    let warnings = [
        build.default_warning(&active),
        release_0_1_warning(&active, &build),
    ];
    let warnings = Vec::from_iter(warnings.into_iter().flatten());
    lines.extend(warnings.iter().map(|warning| format!("warning: {warning}")));
    let warning = (!warnings.is_empty()).then(|| warnings.join(". "));

    let json = json!({
        "compatible": true,
        "service": name,
        "active_version": from,
        "build_version": to,
        "version_changes": from != to,
        "format_changes": format_changes,
        "old_clients_work": old_clients_work,
        "warning": warning,
        "state_checked": args.backup.is_some(),
    });
    args.options.print(json, lines.join("\n"));
    Ok(ExitCode::SUCCESS)
}

fn load_config_and_backup(
    path: &Path,
    config: Option<&Path>,
) -> Result<(ClusterConfig, StoredState), Failure> {
    if !path.exists() {
        return Err(Failure::usage(format!(
            "there is no directory {}",
            path.display()
        )));
    }

    let config = match config {
        Some(path) => ClusterConfig::load(path).map_err(Failure::usage)?,
        None => ClusterConfig::default(),
    };

    let backups = Backup::list(&files(), path).map_err(read_failure(path))?;
    let any_timeline = true;
    let backup = restore::choose_backup(&backups, any_timeline)?;
    let store =
        FileSnapshotStore::inspect(&files(), &backup.path).map_err(read_failure(&backup.path))?;
    let state = StoredState::of_backup(store).map_err(Failure::new)?;
    Ok((config, state))
}

fn release_0_1_warning(old: &Descriptor, new: &Descriptor) -> Option<String> {
    let field = new
        .field_in_trailer()
        .filter(|_| old.field_in_trailer().is_none())?;
    Some(format!(
        "clients and front ends that were built with HovercRaft 0.1 will be refused after the \
         upgrade, because they cannot skip the new field `{field}`. Build them with a later \
         release first; they may keep version {} of the service",
        old.version()
    ))
}

struct ClientCompatibility {
    old_clients_work: bool,
    /// An explanation for the operator.
    note: String,
}

/// Checks whether clients built against `old` keep working with `new`.
fn old_client_compatibility(old: &Descriptor, new: &Descriptor) -> ClientCompatibility {
    let clients = format!("clients of version {}", old.version());
    match (old.client_hello().fit(new), new.client_hello().fit(old)) {
        (Fit::Foreign(difference), _) => ClientCompatibility {
            old_clients_work: false,
            note: format!("{clients} will be rejected after the upgrade: {difference}"),
        },
        (Fit::Ahead, _) => ClientCompatibility {
            old_clients_work: false,
            note: format!("{clients} have variants that this binary does not know and will reject"),
        },
        (Fit::Covered, Fit::Covered) => ClientCompatibility {
            old_clients_work: true,
            note: format!("{clients} keep working"),
        },
        (Fit::Covered, _) => ClientCompatibility {
            old_clients_work: true,
            note: format!(
                "{clients} keep working, but report an error for a reply or event with a new \
                 variant"
            ),
        },
    }
}
