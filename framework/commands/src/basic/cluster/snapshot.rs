use std::process::ExitCode;

use hovercraft_core::NodeId;

use super::contact::{ClusterConnection, Options, parse_node};
use crate::output::{Failure, say, tell};

/// Make nodes take a snapshot now and truncate their logs.
///
/// Nodes do this automatically whenever their log has grown by `limits.snapshot_bytes`, but a
/// manual snapshot speeds up the next restart. The command returns once the snapshots have started,
/// without waiting for them to finish.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
    hovercraft cluster snapshot          all members\n  \
    hovercraft cluster snapshot 2")]
pub(super) struct Args {
    /// Node to snapshot [default: all members].
    #[arg(value_name = "NODE", value_parser = parse_node)]
    node: Option<NodeId>,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = ClusterConnection::new(&args.options)?;
    let results = contact
        .operator
        .begin_snapshots(args.node, contact.timeout)?;
    if results.is_empty() {
        return Err(Failure::new("there is no such node in this cluster")
            .todo("`hovercraft status` lists the nodes."));
    }

    let mut started = Vec::new();
    for (node, result) in &results {
        match result {
            Ok(()) => started.push(node.0),
            Err(error) => tell(format_args!("{node}: {error}")),
        }
    }

    if args.options.json {
        say(serde_json::json!({ "nodes": started }));
    } else if !started.is_empty() {
        let names: Vec<String> = started.iter().map(|node| format!("n{node}")).collect();
        say(format_args!("snapshot started on {}", names.join(", ")));
    }

    Ok(if started.len() == results.len() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
