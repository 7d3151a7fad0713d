//! `hovercraft cluster remove`: removes a node from the membership.

use std::process::ExitCode;

use hovercraft_core::NodeId;

use super::contact::{Contact, Options, parse_node};
use crate::output::Failure;
use crate::reports::members;

/// Remove a node from the cluster, whether it is running or not.
///
/// A leader transfers its leadership first. The process of the removed node stops as soon as it
/// learns of its removal. The same node id can join again later, but only as a new, empty member.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if the cluster refuses: the node is the last voter, or without it \
                  no majority of the remaining voters would be running.\n\nExamples:\n  \
                  hovercraft cluster remove 3\n  hovercraft cluster remove n3 --json"
)]
pub(super) struct Args {
    /// Node to remove.
    #[arg(value_name = "NODE", value_parser = parse_node)]
    node: NodeId,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = Contact::new(&args.options)?;
    let report = contact.operator.remove(args.node, contact.timeout)?;
    args.options.print(
        members::to_json(&report),
        format_args!("{} is removed: {}", args.node, members::heading(&report)),
    );
    Ok(ExitCode::SUCCESS)
}
