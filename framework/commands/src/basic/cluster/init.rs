//! `hovercraft cluster init`: begins a cluster.

use std::process::ExitCode;

use hovercraft_core::NodeId;

use super::contact::{Contact, Options, parse_node};
use crate::output::Failure;
use crate::reports::members;

/// Begin a new, empty cluster with the nodes that wait for one.
///
/// Start the nodes first. The command asks all nodes of the configuration, and changes nothing
/// unless all answer that they have no data. Only nodes with `join = true` may be silent.
///
/// Run it once, by hand, and never from a script that also runs after a failure. If the nodes that
/// answer have lost their data, and others with data are silent, it begins a second cluster.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if a node has data, or does not answer within the \
                  timeout.\n\nExamples:\n  hovercraft cluster init --config cluster.toml\n  \
                  hovercraft cluster init --config cluster.toml --without 3     n3 takes its \
                  place when it starts"
)]
pub(super) struct Args {
    /// Initialise the cluster without waiting for these nodes, which have never run or are
    /// permanently lost. They must be a minority of the initial members (the nodes that do not have
    /// `join = true`).
    #[arg(long, value_name = "NODES", value_delimiter = ',', value_parser = parse_node)]
    without: Vec<NodeId>,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = Contact::new(&args.options)?;
    let report = contact
        .operator
        .init(&contact.config, &args.without, contact.timeout)
        .map_err(Failure::new)?;
    args.options.print(
        members::to_json(&report),
        format_args!("the cluster has begun: {}", members::heading(&report)),
    );
    Ok(ExitCode::SUCCESS)
}
