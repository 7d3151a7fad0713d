//! `hovercraft cluster wait`: waits until members take their full part in the cluster.

use std::process::ExitCode;

use hovercraft_core::NodeId;

use super::contact::{Contact, Options, parse_node};
use crate::output::Failure;
use crate::reports::members;

/// Wait until a node, or the whole cluster, is ready.
///
/// A node is ready when its present process has its vote, follows the leader and has executed what
/// is committed. A permanent learner needs no vote. A cluster is not ready while a node that has
/// lost its state is joining again. `hovercraft cluster can-stop` says whether a node may stop.
#[derive(clap::Args, Debug)]
#[command(after_help = "Exit code 1 if that takes longer than the timeout.\n\n\
    Examples:\n  \
        hovercraft cluster wait --timeout 60\n  \
        hovercraft cluster wait 2            after n2 was restarted, before n3 is stopped")]
pub(super) struct Args {
    /// Node to wait for [default: all members].
    #[arg(value_name = "NODE", value_parser = parse_node)]
    node: Option<NodeId>,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = Contact::new(&args.options)?;
    let report = contact.operator.wait_ready(args.node, contact.timeout)?;
    let who = args
        .node
        .map_or_else(|| "all members are".to_owned(), |node| format!("{node} is"));
    args.options.print(
        members::to_json(&report),
        format_args!("{who} ready: {}", members::heading(&report)),
    );
    Ok(ExitCode::SUCCESS)
}
