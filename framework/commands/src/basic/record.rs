//! `hovercraft record`: writes the file of the present version.

use std::path::PathBuf;
use std::process::ExitCode;

use crate::args::ServiceArgs;
use crate::output::{Failure, say};
use crate::versions::{DIRECTORY, record};

/// Record the present version of the service, so that a test can check later code against it.
///
/// The file DIRECTORY/VERSION.txt gets the types of the service, a history of random requests with
/// their replies, and snapshots. Commit it. The function `hovercraft::check_versions` replays all
/// such files in a test. No cluster is needed.
///
/// An existing file of this version is kept. The command fails if today's code behaves differently
/// from that file, because such a change needs a higher VERSION.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft record\n  hovercraft record --force    while no cluster \
                  or backup has this version"
)]
pub(crate) struct Args {
    /// Directory of the recorded versions.
    #[arg(default_value = DIRECTORY)]
    directory: PathBuf,
    /// Replace the file of this version.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    service: ServiceArgs,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let app = args.service.app()?;
    let candidate = app
        .candidate
        .as_ref()
        .ok_or_else(|| Failure::usage("this service runs only in a node"))?;
    say(record(
        candidate,
        &app.name,
        app.requests.as_ref(),
        &args.directory,
        args.force,
    )?);
    Ok(ExitCode::SUCCESS)
}
