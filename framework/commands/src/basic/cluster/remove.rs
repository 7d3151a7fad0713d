use std::process::ExitCode;

use hovercraft_core::NodeId;

use super::contact::{ClusterConnection, Options, parse_node};
use crate::output::Failure;
use crate::reports::members;

/// Remove a node from the cluster, whether or not it is running.
///
/// If the node is the leader, it transfers leadership first. Its process exits as soon as it learns
/// of the removal. The node id can be used again later, but only by a new, empty member.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if the node is the last voter, or a majority of the remaining \
    voters is not running.\n\n\
    Examples:\n  \
    hovercraft cluster remove 3\n  \
    hovercraft cluster remove n3 --json"
)]
pub(super) struct Args {
    /// Node to remove.
    #[arg(value_name = "NODE", value_parser = parse_node)]
    node: NodeId,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = ClusterConnection::new(&args.options)?;
    let report = contact.operator.remove(args.node, contact.timeout)?;
    args.options.print(
        members::to_json(&report),
        format_args!("{} is removed: {}", args.node, members::heading(&report)),
    );
    Ok(ExitCode::SUCCESS)
}
