use std::process::ExitCode;

use hovercraft_core::NodeId;

use super::contact::{ClusterConnection, Options, parse_node};
use crate::output::{Failure, tell};
use crate::reports::members;

/// Initialize a new, empty cluster.
///
/// Start the nodes first. The command contacts every configured node, and only proceeds if all of
/// them confirm that they have no data. Nodes with `join = true` do not have to answer. The nodes
/// need a `data_dir`, unless the configuration sets durability = "memory".
///
/// Run it once, by hand, and never from a script that also runs after a failure. If the nodes that
/// answer have lost their data while others that still have it are unreachable, it creates a second
/// cluster.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if a node has data or does not answer within the timeout.\n\n\
    Examples:\n  \
    hovercraft cluster init --config cluster.toml\n  \
    hovercraft cluster init --config cluster.toml --without 3     n3 joins when it starts"
)]
pub(super) struct Args {
    /// Do not wait for these nodes, which have never run or are permanently lost. They must be a
    /// minority of the initial members (the nodes without `join = true`).
    #[arg(long, value_name = "NODES", value_delimiter = ',', value_parser = parse_node)]
    without: Vec<NodeId>,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = ClusterConnection::new(&args.options)?;
    for warning in contact.config.name_warnings() {
        tell(format_args!("warning: {warning}"));
    }
    let report = contact
        .operator
        .init(&contact.config, &args.without, contact.timeout)
        .map_err(Failure::new)?;
    args.options.print(
        members::to_json(&report),
        format_args!("initialized the cluster: {}", members::heading(&report)),
    );
    Ok(ExitCode::SUCCESS)
}
