//! Records each version of a service in a file, so that tests can check later code against it.
//!
//! After an upgrade, a node has to behave like the old version until its cluster switches to the
//! new one. Most projects don't keep old code around to test this against. Instead, `hovercraft
//! record` runs a random history of calls on the current version, and saves its types, replies and
//! snapshots. [`check`] later replays each history on the new code, with the recorded version
//! active. A file also says what the switch from each earlier recording did, because a later build
//! may have to execute that entry too.

mod generate;
mod recording;
mod replay;
mod requests;
#[cfg(test)]
mod tests;
mod trial;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use history::subject::Keys;

use self::recording::{Recording, Switch};
pub use self::trial::Candidate;
use crate::naming::binary_name;
use crate::output::Failure;
use crate::requests::RequestGenerator;

pub(crate) const DEFAULT_DIRECTORY: &str = "versions";

/// Checks the current code against every recorded version in `directory`.
///
/// # Errors
/// Fails on the first version that can't be read or reproduced, or if the current version hasn't
/// been recorded.
pub fn check(candidate: &Candidate, directory: &Path) -> Result<(), Failure> {
    let files = list_recordings(directory)?;
    let mut name = None;
    let mut recordings = Vec::new();
    // Start with the newest file, whose service name all older versions must share.
    for (version, path) in files.iter().rev() {
        let recording = read_recording(path, *version)?;
        let name = name.get_or_insert_with(|| recording.descriptor.name().to_owned());
        compare(candidate, name, &recording, directory)?;
        recordings.push(recording);
    }
    for (position, later) in recordings.iter().enumerate() {
        for earlier in &recordings[position + 1..] {
            compare_switch(candidate, earlier, later, directory)?;
        }
    }

    let version = candidate.version();
    if files.contains_key(&version) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "version {version} is not recorded: there is no {}",
        recording_path(directory, version).display()
    ))
    .means(
        "Without this file, no test will notice a change that breaks a cluster running this \
         version.",
    )
    .todo(format!(
        "Run `{}` and commit the file. If your binary nests the commands, put their prefix \
         before `record`.",
        record_command(directory)
    )))
}

/// Records the current version, or checks against its existing file unless `force` is set. Returns
/// a message for the user.
pub(crate) fn record(
    candidate: &Candidate,
    name: &str,
    requests: Option<&RequestGenerator>,
    keys: &Keys,
    directory: &Path,
    force: bool,
) -> Result<String, Failure> {
    let version = candidate.version();
    let file = recording_path(directory, version);
    // Replay instead of comparing bytes, because a changed request generator isn't a changed
    // service.
    if file.exists() && !force {
        compare(candidate, name, &read_recording(&file, version)?, directory)?;
        return Ok(format!(
            "kept {}: the current code matches it",
            file.display()
        ));
    }

    let (mut recording, exercised) = generate::generate_recording(candidate, name, requests, keys)?;
    // It's for `check` to report an earlier file that is damaged, or a switch that fails.
    for (&from, path) in list_recordings(directory)?.range(..version) {
        if let Ok(earlier) = read_recording(path, from)
            && let Some(Ok(facts)) =
                replay::switch_facts(candidate, &earlier, &recording.descriptor)
        {
            recording.switches.push(Switch { from, facts });
        }
    }

    let text = recording.to_string();
    fs::create_dir_all(directory)
        .and_then(|()| fs::write(&file, &text))
        .map_err(|error| Failure::new(format!("cannot write {}: {error}", file.display())))?;
    let mut message = format!(
        "recorded version {version} of {name} in {} ({} kB); commit this file\n{}",
        file.display(),
        text.len().div_ceil(1000),
        recording.summary()
    );
    if let Some(gaps) = exercised.describe_gaps().filter(|_| exercised.has_gaps()) {
        message += &format!(
            "\nwarning: {gaps}. No test will notice a change there. Generate such requests with \
             `App::requests`, or name the keys that they need with --key-names, and record again \
             with --force"
        );
    }
    Ok(message)
}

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
    let file = recording_path(directory, version);
    let record = record_command(directory);
    let is_current = version == candidate.version();
    let remedy = match finding.remedy {
        Some(remedy) => remedy.to_owned(),
        None if is_current => format!(
            "If the change is intended, raise `VERSION` to {}, keep the old behaviour while \
             `context.version()` is {version}, and run `{record}`.",
            version.saturating_add(1)
        ),
        None => format!("Keep the old behaviour while `context.version()` is {version}."),
    };
    let alternative = if is_current {
        format!(
            "If no cluster or backup uses version {version}, replace the file with `{record} \
             --force`."
        )
    } else {
        format!(
            "If no cluster or backup uses version {version} any more, delete {}.",
            file.display()
        )
    };

    Err(Failure::new(format!(
        "the current code does not match version {version} as recorded in {}",
        file.display()
    ))
    .means(finding.what)
    .todo(format!("{remedy}\n{alternative}").trim_start()))
}

fn compare_switch(
    candidate: &Candidate,
    earlier: &Recording,
    later: &Recording,
    directory: &Path,
) -> Result<(), Failure> {
    let Err(difference) = replay::replay_switch(candidate, earlier, later) else {
        return Ok(());
    };

    let from = earlier.descriptor.version();
    let to = later.descriptor.version();
    let alternative = if to == candidate.version() {
        format!(
            "If no cluster or backup uses version {to}, replace the file with `{} --force`.",
            record_command(directory)
        )
    } else {
        format!(
            "If no cluster or backup uses version {from} any more, delete {}.",
            recording_path(directory, from).display()
        )
    };

    Err(Failure::new(format!(
        "the current code does not switch from version {from} to version {to} as recorded in {}",
        recording_path(directory, to).display()
    ))
    .means(format!(
        "At the end of the history of version {from}:\n{difference}"
    ))
    .todo(format!(
        "Every build must execute this switch in the same way. Keep the migration, the defaults \
         of the new fields, and what `upgraded` does when `from` is {from} and \
         `context.version()` is {to}.\n{alternative}"
    )))
}

fn record_command(directory: &Path) -> String {
    // `cargo run` replaces the first word. Any others are the path within a host's parser.
    let mut command = "cargo run --".to_owned();
    for word in binary_name().split(' ').skip(1).chain(["record"]) {
        command = format!("{command} {word}");
    }
    if directory == Path::new(DEFAULT_DIRECTORY) {
        command
    } else {
        format!("{command} {}", directory.display())
    }
}

fn recording_path(directory: &Path, version: u32) -> PathBuf {
    directory.join(format!("{version}.txt"))
}

/// Lists the recordings by version. A missing directory counts as empty.
fn list_recordings(directory: &Path) -> Result<BTreeMap<u32, PathBuf>, Failure> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
    };
    let entries = entries
        .map_err(|error| Failure::new(format!("cannot read {}: {error}", directory.display())))?;

    let version_of = |entry: &fs::DirEntry| {
        entry
            .file_name()
            .to_str()?
            .strip_suffix(".txt")?
            .parse()
            .ok()
    };
    Ok(entries
        .iter()
        .filter_map(|entry| Some((version_of(entry)?, entry.path())))
        .collect())
}

fn read_recording(path: &Path, version: u32) -> Result<Recording, Failure> {
    let unreadable = |reason: String| {
        Failure::new(format!("cannot read {}: {reason}", path.display())).todo(
            "Restore the file from version control. Only a binary of that version can record \
             it again.",
        )
    };
    let text = fs::File::open(path)
        .and_then(hovercraft_config::text::read)
        .map_err(|error| unreadable(error.to_string()))?;
    let recording: Recording = text.parse().map_err(unreadable)?;
    match recording.descriptor.version() {
        found if found == version => Ok(recording),
        found => Err(unreadable(format!("it contains version {found}"))),
    }
}
