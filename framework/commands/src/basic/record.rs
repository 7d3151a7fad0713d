//! `hovercraft record`: writes the file of the present version.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use super::{Candidate, DIRECTORY, compare, draw, path, read};
use crate::any_app::Draw;
use crate::node::ServiceArgs;
use crate::output::{Failure, say};

/// Record the present version of the service, so that a test can check later code against it.
///
/// The file DIRECTORY/VERSION.txt gets the types of the service, a history of random requests with
/// their replies, and snapshots. Commit it. The function `hovercraft::check_versions` replays all
/// such files in a test. No cluster is needed.
///
/// An existing file of this version is kept. The command fails if today's code behaves differently
/// from that file, because such a change needs a higher VERSION.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
        hovercraft record\n  \
        hovercraft record --force    while no cluster or backup has this version")]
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
    let candidate = app.candidate.as_ref().ok_or_else(|| Failure::usage("this service runs only in a node"))?;
    say(record(candidate, &app.name, app.requests.as_ref(), &args.directory, args.force)?);
    Ok(ExitCode::SUCCESS)
}

/// Writes a file that records how the service's present version behaves. If that file exists and
/// `force` is false, checks the current code against it instead. Returns the report for the user.
pub(super) fn record(
    candidate: &Candidate,
    name: &str,
    requests: Option<&Draw>,
    directory: &Path,
    force: bool,
) -> Result<String, Failure> {
    let version = candidate.version();
    let file = path(directory, version);
    // A replay decides, not the bytes: other random requests are no change of the service.
    if file.exists() && !force {
        compare(candidate, name, &read(&file, version)?, directory)?;
        return Ok(format!("kept {}: today's code matches it", file.display()));
    }
    let recording = draw::draw(candidate, name, requests)?;
    let text = recording.to_string();
    fs::create_dir_all(directory)
        .and_then(|()| fs::write(&file, &text))
        .map_err(|error| Failure::new(format!("cannot write {}: {error}", file.display())))?;
    Ok(format!(
        "recorded version {version} of {name} in {} ({} kB); commit this file\n{}",
        file.display(),
        text.len().div_ceil(1000),
        recording.summary()
    ))
}
