use std::process::ExitCode;

use hovercraft_core::NodeId;
use serde_json::json;

use super::contact::{ClusterConnection, Options, parse_node};
use crate::output::{Failure, say};

/// Check whether a node can stop without the cluster losing its majority.
///
/// Only voters that are ready count, as defined by `hovercraft cluster wait`. During a membership
/// change, they must form a majority of both the old and the new membership. The command waits up
/// to --timeout for such a majority. It reserves nothing, so stop one node at a time and check
/// again before the next.
///
/// No node can stop while diverged replicas are waiting for an operator's decision, or after the
/// service has panicked during an upgrade. In those cases, the output says what to do.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 0 if the node can stop, or 1 if it cannot or the answer is \
    unknown.\n\n\
    Examples:\n  \
    hovercraft cluster can-stop 2 && systemctl restart hovercraft-node@2\n  \
    hovercraft cluster can-stop 2 --json | jq .reasons"
)]
pub(super) struct Args {
    /// The node that you want to stop.
    #[arg(value_name = "NODE", value_parser = parse_node)]
    node: NodeId,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = ClusterConnection::new(&args.options)?;
    let node = args.node;
    let verdict = contact.operator.can_stop(node, contact.timeout)?;
    let can_stop = verdict.reasons.is_empty();

    if args.options.json {
        let remaining: Vec<u16> = verdict.remaining.iter().map(|node| node.0).collect();
        say(json!({
            "node": node.0,
            "can_stop": can_stop,
            "remaining": remaining,
            "reasons": verdict.reasons,
        }));
    } else if can_stop {
        let remaining: Vec<String> = verdict.remaining.iter().map(NodeId::to_string).collect();
        say(format_args!(
            "{node} can stop: a majority is ready without it ({})",
            remaining.join(", ")
        ));
    } else {
        say(format_args!(
            "{node} cannot stop: {}",
            verdict.reasons.join("; ")
        ));
    }

    Ok(if can_stop {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
