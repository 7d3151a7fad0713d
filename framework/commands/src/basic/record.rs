use std::path::PathBuf;
use std::process::ExitCode;

use history::subject::Keys;

use crate::args::ServiceArgs;
use crate::output::{Failure, say};
use crate::versions::{DEFAULT_DIRECTORY, record};

/// Record the current version of the service, so that tests can check later code against it.
///
/// Writes DIRECTORY/VERSION.txt with the service's types, a history of random requests and their
/// replies, and snapshots. Commit this file, and call `hovercraft::check_versions` in a test to
/// replay every recorded version. No cluster is needed. A warning lists the methods and variants
/// that never succeeded, because no test will notice a change there.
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
    /// Names of the clients' keys, for a service that expects certain ones. There is also `admin`,
    /// which alone has operator rights.
    #[arg(
        long,
        value_name = "NAME,...",
        value_delimiter = ',',
        value_parser = parse_key_name,
        default_value = Keys::DEFAULT_NAMES.join(",")
    )]
    key_names: Vec<String>,
    #[command(flatten)]
    service: ServiceArgs,
}

/// A name must be one word of the file, and not start a comment.
fn parse_key_name(name: &str) -> Result<String, &'static str> {
    let is_allowed =
        |letter: char| !letter.is_whitespace() && !letter.is_control() && letter != '#';
    if name.is_empty() || !name.chars().all(is_allowed) {
        return Err("a recording needs a name that is one word without `#`");
    }
    Ok(name.to_owned())
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    hovercraft_control::log_output::escape_panics();
    let app = args.service.app()?;
    let candidate = app
        .candidate
        .as_ref()
        .ok_or_else(|| Failure::usage("this service can only run inside a node"))?;
    app.check_standalone()?;

    let key_names = Vec::from_iter(args.key_names.iter().map(String::as_str));
    let summary = record(
        candidate,
        &app.name,
        app.requests.as_ref().filter(|_| !app.has_default_requests),
        &Keys::new(&key_names),
        &args.directory,
        args.force,
    )?;
    say(summary);
    Ok(ExitCode::SUCCESS)
}
