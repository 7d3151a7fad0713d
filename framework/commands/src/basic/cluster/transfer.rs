use std::process::ExitCode;

use hovercraft_control::admin::{OperatorError, TransferError};
use hovercraft_core::NodeId;
use serde_json::json;

use super::contact::{ClusterConnection, Options, no_leader_failure, parse_node};
use crate::output::Failure;

/// Transfer leadership to another node. Clients are delayed by a few round trips.
///
/// A leader does this automatically when it is stopped with Ctrl-C or SIGTERM.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if the transfer does not complete within the timeout.\n\n\
    Examples:\n  \
    hovercraft cluster transfer 2        make n2 the leader\n  \
    hovercraft cluster transfer          make any other node the leader"
)]
pub(super) struct Args {
    /// The new leader [default: the other node with the most complete log].
    #[arg(value_name = "NODE", value_parser = parse_node)]
    to: Option<NodeId>,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = ClusterConnection::new(&args.options)?;
    let (old_leader, report) = contact
        .operator
        .transfer(args.to, contact.timeout)
        .map_err(|error| match error {
            TransferError::Operator(OperatorError::NotYet { .. }) => {
                let what = match args.to {
                    Some(to) => format!("{to} did not become the leader"),
                    None => "no other node became the leader".to_owned(),
                };
                Failure::new(format!("{what} within {:?}", contact.timeout))
                    .todo("Check `hovercraft status`, or try again. It is safe to retry.")
            }
            TransferError::Operator(error) => error.into(),
            TransferError::NoLeader => no_leader_failure(),
            TransferError::Diverged(_) => {
                Failure::new(error).todo("Run `hovercraft status` for details.")
            }
            TransferError::OnlyVoter => {
                Failure::new(error).todo("`hovercraft status` lists the nodes and their roles.")
            }
        })?;

    let leader = report.leader.map(|leader| leader.0);
    args.options.print(
        json!({ "before": old_leader.0, "leader": leader }),
        format_args!("n{} is the leader", leader.unwrap_or(0)),
    );
    Ok(ExitCode::SUCCESS)
}
