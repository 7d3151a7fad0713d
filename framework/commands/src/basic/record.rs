use std::path::PathBuf;
use std::process::ExitCode;

use crate::args::ServiceArgs;
use crate::output::{Failure, say};
use crate::versions::{DEFAULT_DIRECTORY, record};

/// Record the current version of the service, so that tests can check later code against it.
///
/// Writes DIRECTORY/VERSION.txt with the service's types, a history of random requests and their
/// replies, and snapshots. Commit this file, and call `hovercraft::check_versions` in a test to
/// replay every recorded version. No cluster is needed.
///
/// An existing file for this version is kept. If the code no longer behaves as recorded there, the
/// command fails, because that change needs a higher VERSION.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
    hovercraft record\n  \
    hovercraft record --force    only if no cluster or backup uses this version yet")]
pub(crate) struct Args {
    /// Directory that holds the recorded versions.
    #[arg(default_value = DEFAULT_DIRECTORY)]
    directory: PathBuf,
    /// Overwrite this version's file.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    service: ServiceArgs,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    hovercraft_control::log_output::escape_panics();
    let app = args.service.app()?;
    let candidate = app
        .candidate
        .as_ref()
        .ok_or_else(|| Failure::usage("this service can only run inside a node"))?;

    let summary = record(
        candidate,
        &app.name,
        app.requests.as_ref(),
        &args.directory,
        args.force,
    )?;
    say(summary);
    Ok(ExitCode::SUCCESS)
}
