mod check;

use std::process::ExitCode;

use clap::Subcommand;
use hovercraft_admin::operator::Overview;
use hovercraft_config::text::escape;
use hovercraft_core::NodeId;
use hovercraft_core::node::StatusReport;
use serde_json::{Value, json};

use super::contact::{ClusterConnection, Options, no_leader_failure, parse_node};
use crate::output::{Failure, Table};
use crate::reports::{UPGRADE_FAILED, describe_version};

/// Show, hold or release a service upgrade, or check a new binary.
///
/// Once all members run the same newer binary, the cluster automatically switches to its service
/// version at one log entry. HovercRaft's own message and file formats switch in the same way.
/// Until then, any node can roll back to the old binary. Without a subcommand, this shows the
/// active version, each member's binary, and what the upgrade is waiting for.
#[derive(clap::Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
#[command(
    after_help = "Exit code 1 if no node answers or there is no leader.\n\n\
    Examples:\n  \
    hovercraft cluster upgrade\n  \
    hovercraft cluster upgrade check                  run the new binary before restarting\n  \
    hovercraft cluster upgrade hold                   keep rollback possible during a trial\n  \
    hovercraft cluster upgrade release\n  \
    hovercraft cluster upgrade release --without 3    n3 is down"
)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    options: Options,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Show the active version, each member's binary, and what the upgrade is waiting for.
    #[command(after_help = "Examples:\n  hovercraft cluster upgrade show --json")]
    Show(Options),
    /// Stay on the active version, even when all members run a newer binary.
    ///
    /// Run this before restarting the last node. The hold survives restarts and leader changes, and
    /// lasts until `release`. It does not carry over to the next upgrade.
    #[command(after_help = "Examples:\n  hovercraft cluster upgrade hold")]
    Hold(Options),
    Release(Release),
    Check(check::Args),
}

/// Release the hold, so that the upgrade proceeds once all members run the same newer binary.
///
/// After that, no node can roll back to the old binary. If all members run it already, this waits
/// for the switch. Otherwise it prints which ones don't, and succeeds at once.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
    hovercraft cluster upgrade release\n  \
    hovercraft cluster upgrade release --without 3")]
struct Release {
    /// Upgrade now, even though this node is down. The other members must form a majority and all
    /// run the same newer binary. The node remains a member, and needs the new binary when it
    /// returns. May be repeated, and works with or without a hold.
    #[arg(long, value_name = "NODE", value_parser = parse_node, value_delimiter = ',')]
    without: Vec<NodeId>,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let options = match &args.command {
        None => &args.options,
        Some(
            Command::Show(options)
            | Command::Hold(options)
            | Command::Release(Release { options, .. }),
        ) => options,
        Some(Command::Check(args)) => return check::run(args),
    };

    let mut contact = ClusterConnection::new(options)?;
    match &args.command {
        Some(Command::Hold(_)) => contact.operator.hold_upgrade(contact.timeout)?,
        Some(Command::Release(release)) => contact
            .operator
            .release_upgrade(&release.without, contact.timeout)?,
        _ => {}
    }

    let overview = contact.operator.overview(contact.timeout)?;
    options.print(to_json(&overview), to_text(&overview));

    let is_show = matches!(args.command, None | Some(Command::Show(_)));
    if is_show && overview.members().leader.is_none() {
        return Err(no_leader_failure());
    }
    Ok(ExitCode::SUCCESS)
}

/// Yields the members and the nodes waiting to rejoin, each with its status if it replied.
fn node_statuses(overview: &Overview) -> impl Iterator<Item = (NodeId, Option<&StatusReport>)> {
    let membership = &overview.members().membership;
    let nodes = membership
        .members
        .keys()
        .map(|id| id.node())
        .chain(membership.awaited.iter().copied());
    nodes.map(|node| (node, overview.status(node)))
}

fn newest_status(overview: &Overview) -> Option<&StatusReport> {
    overview.leader().ok().or_else(|| {
        node_statuses(overview)
            .filter_map(|(_, status)| status)
            .max_by_key(|status| status.commit)
    })
}

/// Whether a member is known not to need the previous version, even after a restart.
fn can_drop_previous_version(overview: &Overview, status: Option<&StatusReport>) -> bool {
    let Some((status, newest)) = status.zip(newest_status(overview)) else {
        return false;
    };
    status.active_version == newest.active_version
        && status.active_format == newest.active_format
        && !status.needs_previous_version
}

fn to_text(overview: &Overview) -> String {
    let mut table = Table::new(&["node", "binary", "fingerprint", "active", "max format"]);
    for (node, status) in node_statuses(overview) {
        let cells = match status {
            Some(status) => vec![
                format!("v{}", status.build_version),
                format!("#{:016x}", status.build_fingerprint),
                format!("v{}", status.active_version),
                status.build_format.to_string(),
            ],
            None => vec!["unreachable".to_owned()],
        };
        table.row([node.to_string()].into_iter().chain(cells));
    }

    let mut lines = Vec::from_iter(describe_version(newest_status(overview)));
    lines.push(table.to_string());
    for (node, status) in node_statuses(overview) {
        if status.is_some_and(StatusReport::has_upgrade_failed) {
            lines.push(format!("{node} {UPGRADE_FAILED}"));
        }
        if let Some(flaw) = status.and_then(|status| status.build_flaw.as_ref()) {
            lines.push(format!("{node} declines format 2: {}", escape(flaw)));
        }
    }

    let has_upgraded = newest_status(overview).is_some_and(|newest| newest.version_since > 0);
    if has_upgraded {
        let behind: Vec<String> = node_statuses(overview)
            .filter(|(_, status)| !can_drop_previous_version(overview, *status))
            .map(|(node, _)| node.to_string())
            .collect();
        lines.push(if behind.is_empty() {
            "all members restart from a snapshot of this version, so the next binary can drop the \
             previous one\n\
             backups and archived entries from before the switch still need the previous version, \
             so keep a binary that supports it until they have expired from the archive"
                .into()
        } else {
            format!(
                "the next binary must keep the previous version, which {} may still need",
                behind.join(", ")
            )
        });
    }
    lines.join("\n")
}

fn to_json(overview: &Overview) -> Value {
    let member = |(node, status): (NodeId, Option<&StatusReport>)| {
        json!({
            "node": node.0,
            "reachable": status.is_some(),
            "build_version": status.map(|status| status.build_version),
            "build_format": status.map(|status| status.build_format),
            "build_flaw": status.and_then(|status| status.build_flaw.as_ref()),
            "fingerprint": status.map(|status| format!("{:016x}", status.build_fingerprint)),
            "active_version": status.map(|status| status.active_version),
            "needs_previous_version": !can_drop_previous_version(overview, status),
        })
    };

    let newest = newest_status(overview);
    let needs_previous =
        !node_statuses(overview).all(|(_, status)| can_drop_previous_version(overview, status));
    json!({
        "service": newest.map(|status| &status.service),
        "active_version": newest.map(|status| status.active_version),
        "active_format": newest.map(|status| status.active_format),
        "since": newest.map(|status| status.version_since),
        "held": newest.map(|status| status.is_upgrade_held),
        "waits": newest.and_then(|status| status.upgrade_waits.as_ref()),
        "needs_previous_version": needs_previous,
        "members": node_statuses(overview).map(member).collect::<Vec<_>>(),
    })
}
