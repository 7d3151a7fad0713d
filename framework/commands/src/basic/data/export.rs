//! Writes the state in a backup as JSON Lines.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use hovercraft_core::applier::Applier;
use hovercraft_core::service::data::{Data, Detail, NamedTable};
use hovercraft_platform::file::sync_directory;
use serde_json::json;

use super::Args;
use crate::basic::verified_backup::VerifiedBackup;
use crate::output::{Failure, group_digits, pluralize, say, say_verbatim};
use crate::progress::ProgressBar;

const BUFFER_BYTES: usize = 256 << 10;

pub(super) fn run(
    args: &Args,
    backup: Option<&VerifiedBackup>,
    directory: &Path,
) -> Result<ExitCode, Failure> {
    if fs::read_dir(directory).map_or(directory.exists(), |mut it| it.next().is_some()) {
        return Err(
            Failure::usage(format!("{} already exists", directory.display()))
                .todo("Export into a new directory."),
        );
    }
    let staging = || Staging::create(directory).map_err(|error| write_failure(directory, &error));
    // Find out that the place isn't writable before a long download.
    drop(staging()?);

    let export = |applier: &Applier, stop: &AtomicBool| {
        let data = applier.data(Detail::Everything).map_err(Failure::new)?;
        let staging = staging()?;
        let rows = write_files(&data, &staging, stop)?;
        // A failed read of a table unwinds, so the files are complete here.
        staging
            .publish()
            .map_err(|error| write_failure(directory, &error))?;
        report(args, applier, directory, (data.tables.len() as u64, rows));
        Ok(ExitCode::SUCCESS)
    };
    match backup {
        Some(backup) => backup.with_state(export),
        None => VerifiedBackup::with_fresh_state(&args.client, export),
    }
}

/// Returns the number of rows.
fn write_files(data: &Data<'_>, staging: &Staging, stop: &AtomicBool) -> Result<u64, Failure> {
    let failure = |error| write_failure(&staging.target, &error);
    let total = data.tables.iter().map(|table| table.info().rows).sum();
    let mut bar = ProgressBar::new("exporting", total);
    let mut names = BTreeSet::new();
    let mut rows = 0;

    for table in &data.tables {
        let mut file = staging
            .file(&file_name(table, &mut names))
            .map_err(failure)?;
        for row in table.rows_from(&[]) {
            let row = row.map_err(|why| {
                Failure::new(format!("cannot show a row of `{}`: {why}", table.name())).quoting()
            })?;
            file.write_all(row.json().as_bytes())
                .and_then(|()| file.write_all(b"\n"))
                .map_err(failure)?;

            rows += 1;
            if rows % 1024 == 0 {
                bar.set_position(rows);
                if stop.load(Ordering::Relaxed) {
                    return Err(Failure::interrupted());
                }
            }
        }
        finish(file).map_err(failure)?;
    }

    if let Some(fields) = &data.plain_fields {
        let mut file = staging.file("state.json").map_err(failure)?;
        writeln!(file, "{fields}")
            .and_then(|()| finish(file))
            .map_err(failure)?;
    }
    Ok(rows)
}

/// `#[serde(rename)]` allows any name, and some file systems ignore case.
fn file_name(table: &NamedTable<'_>, taken: &mut BTreeSet<String>) -> String {
    let is_unsafe = |c: char| !c.is_alphanumeric() && !matches!(c, '.' | '-');
    let mut name = table.name().replace(is_unsafe, "_");
    while !taken.insert(name.to_lowercase()) {
        name.push('_');
    }
    name + ".jsonl"
}

fn finish(file: BufWriter<File>) -> io::Result<()> {
    file.into_inner()?.sync_all()
}

fn write_failure(directory: &Path, error: &io::Error) -> Failure {
    Failure::new(format!("cannot write {}: {error}", directory.display()))
}

fn report(args: &Args, applier: &Applier, directory: &Path, (tables, rows): (u64, u64)) {
    let index = applier.applied();
    let version = applier.settings().service_version();
    let shown_as = applier.service().version();
    if args.json {
        say_verbatim(json!({
            "directory": directory,
            "index": index,
            "version": version,
            "build_version": shown_as,
            "tables": tables,
            "rows": rows,
        }));
        return;
    }

    say(format_args!(
        "exported {} with {} row{} to {}: version {version} of the service, up to log entry \
         {index}",
        pluralize(tables, "table"),
        group_digits(rows),
        if rows == 1 { "" } else { "s" },
        directory.display()
    ));
    if shown_as != version {
        say(format_args!(
            "this binary has version {shown_as}, so fields that were added since have their \
             defaults"
        ));
    }
}

/// A private directory beside the target, which is removed unless it takes the target's name.
struct Staging {
    path: PathBuf,
    target: PathBuf,
}

impl Staging {
    fn create(target: &Path) -> io::Result<Self> {
        let target = std::path::absolute(target)?
            .components()
            .collect::<PathBuf>();
        let path = target.with_added_extension(format!("partial-{}", std::process::id()));
        fs::create_dir_all(target.parent().unwrap_or(&target))?;
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self { path, target })
    }

    fn file(&self, name: &str) -> io::Result<BufWriter<File>> {
        let mut options = File::options();
        let file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(self.path.join(name))?;
        Ok(BufWriter::with_capacity(BUFFER_BYTES, file))
    }

    fn publish(self) -> io::Result<()> {
        sync_directory(&self.path)?;
        fs::rename(&self.path, &self.target)?;
        sync_directory(self.target.parent().unwrap_or(&self.target))
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.path);
    }
}
