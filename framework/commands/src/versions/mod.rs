//! Recorded versions: a file for each version of a service, against which a test checks today's
//! code.
//!
//! Most projects keep no old code. So `hovercraft record` executes a random history on the present
//! version, and writes its types, replies and snapshots into a file. [`check`] executes each such
//! history on today's code, with the recorded version in force. That is what an upgraded node does
//! until its cluster changes the version.
//!
//! | module | does |
//! |---|---|
//! | `recording` | the contents of a file, and its text |
//! | `trial` | calls the service, and describes what it did |
//! | `draw` | makes a recording |
//! | `replay` | compares today's code with a recording |
//!
//! Only this module uses files. The others are deterministic if the service is.

mod draw;
mod recording;
mod replay;
#[cfg(test)]
mod tests;
mod trial;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use self::recording::Recording;
pub use self::trial::Candidate;
use crate::naming::program_name;
use crate::output::Failure;
use crate::requests::Draw;

/// The directory that `record` uses unless it is given another one.
pub(crate) const DIRECTORY: &str = "versions";

/// Checks today's code against every recorded version in `directory`.
///
/// # Errors
/// The first version that today's code does not reproduce, or whose file cannot be read. It is also
/// an error if the present version has no file.
pub fn check(candidate: &Candidate, directory: &Path) -> Result<(), Failure> {
    let files = list(directory)?;
    let mut name = None;
    // The newest file has the present name of the service, which all older versions must share.
    for (version, path) in files.iter().rev() {
        let recording = read(path, *version)?;
        let name = name.get_or_insert_with(|| recording.descriptor.name().to_owned());
        compare(candidate, name, &recording, directory)?;
    }
    let version = candidate.version();
    if files.contains_key(&version) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "version {version} is not recorded: there is no {}",
        path(directory, version).display()
    ))
    .means(
        "Without this file, no test notices a later change that breaks a cluster of this version.",
    )
    .todo(format!(
        "Run `{}`, and commit the file. If your binary nests the commands, put their prefix \
         before `record`.",
        record_command(directory)
    )))
}

/// Writes a file that records how the service's present version behaves. If that file exists and
/// `force` is false, checks the current code against it instead. Returns the report for the user.
pub(crate) fn record(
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

/// Replays `recording`, which was read from `directory`, on the current code. The error explains
/// the first difference.
fn compare(
    candidate: &Candidate,
    name: &str,
    recording: &Recording,
    directory: &Path,
) -> Result<(), Failure> {
    let Err(finding) = replay::replay(candidate, name, recording) else {
        return Ok(());
    };
    let version = recording.descriptor.version();
    let file = path(directory, version);
    let record = record_command(directory);
    let is_present = version == candidate.version();
    let remedy = match finding.remedy {
        Some(remedy) => remedy.to_owned(),
        None if is_present => format!(
            "If the change is intended, raise `VERSION` to {}, keep the old behaviour while \
             `context.version()` is {version}, and run `{record}`.",
            version.saturating_add(1)
        ),
        None => format!("Keep the old behaviour while `context.version()` is {version}."),
    };
    let way_out = if is_present {
        format!(
            "If no cluster or backup has version {version}, replace the file with `{record} \
             --force`."
        )
    } else {
        format!(
            "If no cluster or backup has version {version} any longer, delete {}.",
            file.display()
        )
    };
    Err(Failure::new(format!(
        "today's code does not match version {version} as recorded in {}",
        file.display()
    ))
    .means(finding.what)
    .todo(format!("{remedy}\n{way_out}").trim_start()))
}

/// Returns the shell command that saves a recording of the service's current version in
/// `directory`. Tests later check newer code against that recording.
fn record_command(directory: &Path) -> String {
    // Cargo supplies the first word. Further ones lead to the commands in a host's parser.
    let mut command = "cargo run --".to_owned();
    for word in program_name().split(' ').skip(1).chain(["record"]) {
        command = format!("{command} {word}");
    }
    if directory == Path::new(DIRECTORY) {
        command
    } else {
        format!("{command} {}", directory.display())
    }
}

fn path(directory: &Path, version: u32) -> PathBuf {
    directory.join(format!("{version}.txt"))
}

/// Returns the files of `directory` that are named after a version. A missing directory has none.
fn list(directory: &Path) -> Result<BTreeMap<u32, PathBuf>, Failure> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
    };
    let entries = entries
        .map_err(|error| Failure::new(format!("cannot read {}: {error}", directory.display())))?;
    let version = |entry: &fs::DirEntry| {
        entry
            .file_name()
            .to_str()?
            .strip_suffix(".txt")?
            .parse()
            .ok()
    };
    Ok(entries
        .iter()
        .filter_map(|entry| Some((version(entry)?, entry.path())))
        .collect())
}

/// Reads the file of `version`.
fn read(path: &Path, version: u32) -> Result<Recording, Failure> {
    let unreadable = |why: String| {
        Failure::new(format!("cannot read {}: {why}", path.display())).todo(
            "Restore the file from version control. Only the program of that version can record \
             it again.",
        )
    };
    let text = fs::read_to_string(path).map_err(|error| unreadable(error.to_string()))?;
    let recording: Recording = text.parse().map_err(unreadable)?;
    match recording.descriptor.version() {
        found if found == version => Ok(recording),
        found => Err(unreadable(format!("it contains version {found}"))),
    }
}
