use std::process::ExitCode;

use hovercraft_core::NodeId;

use super::contact::{ClusterConnection, Options, parse_node};
use crate::output::Failure;
use crate::reports::members;

/// Wait until a node, or the whole cluster, is ready.
///
/// A node is ready once its current process can vote, is following the leader, and has executed all
/// committed entries. A permanent learner does not need a vote. The cluster is not ready while a
/// node that lost its state is rejoining. To find out whether a node may be stopped, use
/// `hovercraft cluster can-stop`.
#[derive(clap::Args, Debug)]
#[command(after_help = "Exit code 1 on timeout.\n\n\
    Examples:\n  \
    hovercraft cluster wait --timeout 60\n  \
    hovercraft cluster wait 2            after restarting n2, before stopping n3")]
pub(super) struct Args {
    /// Node to wait for [default: all members].
    #[arg(value_name = "NODE", value_parser = parse_node)]
    node: Option<NodeId>,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = ClusterConnection::new(&args.options)?;
    let report = contact.operator.wait_ready(args.node, contact.timeout)?;

    let who = match args.node {
        Some(node) => format!("{node} is"),
        None => "all members are".to_owned(),
    };
    args.options.print(
        members::to_json(&report),
        format_args!("{who} ready: {}", members::heading(&report)),
    );
    Ok(ExitCode::SUCCESS)
}
