//! `hovercraft cluster upgrade`: shows, holds and releases the change of the service's version.

mod check;

use std::process::ExitCode;

use clap::Subcommand;
use hovercraft_admin::operator::Overview;
use hovercraft_core::NodeId;
use hovercraft_core::node::StatusReport;
use serde_json::{Value, json};

use super::contact::{Contact, Options, no_leader, parse_node};
use crate::output::{Failure, Table};
use crate::reports::{UPGRADE_FAILED, version};

/// Show, hold or release the change of the service's version; check a new program.
///
/// The version changes by itself, at one log entry, when all members run the same newer program. So
/// does the format of HovercRaft's messages and files. Until then each node can go back to the old
/// program. Without a subcommand, this shows the version in force, the program of each member, and
/// what the change waits for.
#[derive(clap::Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
#[command(
    after_help = "Exit code 1 if no node answers, or there is no leader.\n\nExamples:\n  \
                  hovercraft cluster upgrade\n  hovercraft cluster upgrade check                  \
                  with the new program, before the first restart\n  hovercraft cluster upgrade \
                  hold                   keep the way back open for a trial\n  hovercraft cluster \
                  upgrade release\n  hovercraft cluster upgrade release --without 3    n3 is down"
)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    options: Options,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Show the version in force, the program of each member, and what the change waits for.
    #[command(after_help = "Examples:\n  hovercraft cluster upgrade show --json")]
    Show(Options),
    /// Keep the version in force, even when all members run a newer program.
    ///
    /// Run this before the last node is restarted. The hold outlasts restarts and changes of the
    /// leader, and ends with `release`. The next upgrade needs a new hold.
    #[command(after_help = "Examples:\n  hovercraft cluster upgrade hold")]
    Hold(Options),
    Release(Release),
    Check(check::Args),
}

/// End the hold, so that the version changes when all members run the same newer program.
///
/// After the change no node can go back to the old program.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft cluster upgrade release\n  hovercraft cluster upgrade \
                  release --without 3"
)]
struct Release {
    /// Change the version now, although this node is down. All other members must run the same
    /// newer program, and be a majority. The node stays a member, and needs the new program when it
    /// returns. Can be repeated. It works with or without a hold.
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
    let mut contact = Contact::new(options)?;
    match &args.command {
        Some(Command::Hold(_)) => contact.operator.hold_upgrade(contact.timeout)?,
        Some(Command::Release(release)) => contact
            .operator
            .release_upgrade(&release.without, contact.timeout)?,
        _ => {}
    }

    let overview = contact.operator.overview(contact.timeout)?;
    options.print(to_json(&overview), to_text(&overview));
    if matches!(args.command, None | Some(Command::Show(_))) && overview.members().leader.is_none()
    {
        return Err(no_leader());
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns all members, and the nodes that have to join again. Each comes with its status report,
/// or `None` if it did not reply.
fn nodes(overview: &Overview) -> impl Iterator<Item = (NodeId, Option<&StatusReport>)> {
    let membership = &overview.members().membership;
    let nodes = membership
        .members
        .keys()
        .map(|id| id.node())
        .chain(membership.awaited.iter().copied());
    nodes.map(|node| (node, overview.status(node)))
}

/// The report of the leader, or else of the member that has committed most.
fn newest(overview: &Overview) -> Option<&StatusReport> {
    overview.leader().ok().or_else(|| {
        nodes(overview)
            .filter_map(|(_, status)| status)
            .max_by_key(|status| status.commit)
    })
}

/// Whether the member with this `status` no longer needs the previous version of the service, not
/// even after a restart. `false` if the member did not reply.
fn has_left_previous(overview: &Overview, status: Option<&StatusReport>) -> bool {
    status
        .zip(newest(overview))
        .is_some_and(|(status, newest)| {
            (status.version_in_force, status.format_in_force)
                == (newest.version_in_force, newest.format_in_force)
                && !status.needs_previous_version
        })
}

fn to_text(overview: &Overview) -> String {
    let mut table = Table::new(&["node", "program", "fingerprint", "in force", "knows format"]);
    for (node, status) in nodes(overview) {
        let cells = status.map_or(vec!["unreachable".to_owned()], |status| {
            let program = status.program_version;
            let in_force = status.version_in_force;
            vec![
                format!("v{program}"),
                format!("#{:016x}", status.program_fingerprint),
                format!("v{in_force}"),
                status.program_format.to_string(),
            ]
        });
        table.row([node.to_string()].into_iter().chain(cells));
    }
    let mut lines = Vec::from_iter(version(newest(overview)));
    lines.push(table.to_string());
    let failed =
        nodes(overview).filter(|(_, status)| status.is_some_and(StatusReport::has_upgrade_failed));
    lines.extend(failed.map(|(node, _)| format!("{node} {UPGRADE_FAILED}")));
    if newest(overview).is_some_and(|newest| newest.version_since > 0) {
        let behind = nodes(overview).filter(|(_, status)| !has_left_previous(overview, *status));
        let behind: Vec<String> = behind.map(|(node, _)| node.to_string()).collect();
        lines.push(if behind.is_empty() {
            "all members restart from a snapshot of this version, so the next program can drop the \
             previous one"
                .into()
        } else {
            format!(
                "the next program must keep the previous version, which {} may still need",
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
            "program_version": status.map(|status| status.program_version),
            "program_format": status.map(|status| status.program_format),
            "fingerprint": status.map(|status| format!("{:016x}", status.program_fingerprint)),
            "version_in_force": status.map(|status| status.version_in_force),
            "needs_previous_version": !has_left_previous(overview, status),
        })
    };
    let newest = newest(overview);
    json!({
        "service": newest.map(|status| &status.service),
        "version_in_force": newest.map(|status| status.version_in_force),
        "format_in_force": newest.map(|status| status.format_in_force),
        "since": newest.map(|status| status.version_since),
        "held": newest.map(|status| status.is_upgrade_held),
        "waits": newest.and_then(|status| status.upgrade_waits.as_ref()),
        "needs_previous_version": !nodes(overview).all(|(_, status)| has_left_previous(overview, status)),
        "members": nodes(overview).map(member).collect::<Vec<_>>(),
    })
}
