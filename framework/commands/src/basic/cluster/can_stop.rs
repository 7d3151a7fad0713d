//! `hovercraft cluster can-stop`: says whether the other nodes keep a majority without one node.

use std::process::ExitCode;

use hovercraft_core::NodeId;
use serde_json::json;

use super::contact::{Contact, Options, parse_node};
use crate::output::{Failure, say};

/// Say whether the other nodes keep a majority if this node stops now.
///
/// Only voters count that are ready, as `hovercraft cluster wait` defines it. During a change of
/// the members they must be a majority both before and after it. The command waits until --timeout
/// for such a majority. The reply reserves nothing, so stop one node at a time, and ask again
/// before the next.
///
/// No node can stop while the replicas differ and an operator has to decide, or while the service
/// has panicked during an upgrade. The reply then says what to do.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 0 if the node can stop. Exit code 1 if it cannot, or if that is \
                  unknown.\n\nExamples:\n  hovercraft cluster can-stop 2 && systemctl restart \
                  hovercraft-node@2\n  hovercraft cluster can-stop 2 --json | jq .reasons"
)]
pub(super) struct Args {
    /// Node that is to stop.
    #[arg(value_name = "NODE", value_parser = parse_node)]
    node: NodeId,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = Contact::new(&args.options)?;
    let node = args.node;
    let verdict = contact.operator.can_stop(node, contact.timeout)?;
    let can_stop = verdict.reasons.is_empty();
    if args.options.json {
        let remaining: Vec<u16> = verdict.remaining.iter().map(|node| node.0).collect();
        say(
            json!({ "node": node.0, "can_stop": can_stop, "remaining": remaining, "reasons": verdict.reasons }),
        );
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
