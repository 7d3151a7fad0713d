use std::process::ExitCode;

use serde_json::json;

use super::contact::{ClusterConnection, Options};
use crate::output::Failure;

/// Skip a log entry at which the nodes have halted.
///
/// In format 2, a call that panics on every node just fails, so this is only a last resort.
///
/// The nodes log the index of such an entry. Once it is skipped, no node executes it and its client
/// receives an error. Every member must answer, and you cannot skip an entry that one of them has
/// executed, or one that changes the service's version. If a build that no longer runs has answered
/// the call, skipping it loses that write.
///
/// A node that no longer has the log since its last snapshot in memory exits, and skips the entry
/// when it restarts. The command times out if nothing restarts such nodes.
///
/// If several operations share the entry, only the one that panicked is skipped. Run the command
/// again if another of them panics.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if the cluster refuses, or is not ready within the timeout.\n\n\
    Examples:\n  \
    hovercraft cluster skip 4711"
)]
pub(super) struct Args {
    /// Index of the entry.
    #[arg(value_name = "INDEX")]
    index: u64,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = ClusterConnection::new(&args.options)?;
    let index = args.index;
    contact.operator.skip(index, contact.timeout)?;
    args.options.print(
        json!({ "skipped": index }),
        format_args!("entry {index} is skipped on all nodes"),
    );
    Ok(ExitCode::SUCCESS)
}
