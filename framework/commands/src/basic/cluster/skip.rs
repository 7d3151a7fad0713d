//! `hovercraft cluster skip`: lets the cluster continue past a log entry on which the service
//! panics.

use std::process::ExitCode;

use serde_json::json;

use super::contact::{Contact, Options};
use crate::output::Failure;

/// Skip a log entry on which the service panics.
///
/// No node executes the entry, and its client receives an error. The cluster refuses this if a node
/// has executed the entry, or may have done so. The logs of the nodes name the entry. An entry that
/// changes the version of the service cannot be skipped.
///
/// If several operations share the entry, only the one that has panicked is skipped. Repeat the
/// command if the service then panics on another one.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit code 1 if the cluster refuses, or is not ready within the \
                  timeout.\n\nExamples:\n  hovercraft cluster skip 4711"
)]
pub(super) struct Args {
    /// Index of the entry.
    #[arg(value_name = "INDEX")]
    index: u64,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let mut contact = Contact::new(&args.options)?;
    let index = args.index;
    contact.operator.skip(index, contact.timeout)?;
    args.options.print(
        json!({ "skipped": index }),
        format_args!("entry {index} is skipped on all nodes"),
    );
    Ok(ExitCode::SUCCESS)
}
