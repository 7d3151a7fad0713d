//! The progress file, from which an import resumes.

use std::fs::{File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use hovercraft_platform::file::sync_directory;
use serde::{Deserialize, Serialize};

use super::lines::Prefix;
use crate::output::Failure;

/// A record fits in one sector, which a disk writes entirely or not at all. Overwriting it takes
/// one sync instead of a rename's two, and keeps the lock on the file.
const RECORD_LEN: usize = 512;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Record {
    /// Empty for whole requests.
    pub(super) method: String,
    pub(super) cluster: u64,
    /// The `--from-line` that the import began with.
    pub(super) from_line: Option<u64>,
    /// Tells this import's idempotency keys from those of others.
    pub(super) id: u64,
    /// The lines that were acknowledged or skipped.
    pub(super) done: Prefix,
    /// How many errors the service has returned since then. The cluster stores those under their
    /// keys too, so the next try needs a new one.
    pub(super) errors: u32,
    pub(super) in_doubt: Option<InDoubt>,
}

/// The batch after [`Record::done`], if it may have been executed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct InDoubt {
    pub(super) end: Prefix,
    /// It wasn't executed before this time, in microseconds since the Unix epoch.
    pub(super) sent_us: u64,
    /// The number of the client key that owns its idempotency key.
    pub(super) owner: Option<u64>,
}

impl Record {
    /// Whether any line was, or may have been, passed over.
    pub(super) fn has_begun(&self) -> bool {
        self.done.lines > 0 || self.in_doubt.is_some()
    }

    /// Returns the idempotency key of the batch after [`done`](Self::done).
    pub(super) fn next_key(&self) -> String {
        format!("import-{:x}-{}-{}", self.id, self.done.lines, self.errors)
    }
}

/// A progress file that no other process is using.
pub(super) struct RecordFile {
    file: File,
    path: PathBuf,
}

impl RecordFile {
    /// Opens or creates the progress file of `input`, and returns its record if it has one.
    pub(super) fn lock(input: &Path) -> Result<(Self, Option<Record>), Failure> {
        let path = input.with_added_extension("progress");
        let name = path.display();
        let unusable = |error: io::Error| {
            Failure::new(format!("cannot keep the progress in {name}: {error}")).todo(
                "Make it writable. For a new import, you can also pass a link to the lines from a \
                 directory that is.",
            )
        };

        let mut options = File::options();
        let options = options.read(true).write(true).create(true);
        let mut file = options.open(&path).map_err(unusable)?;
        file.try_lock().map_err(|error| match error {
            TryLockError::Error(error) => unusable(error),
            TryLockError::WouldBlock => {
                Failure::new(format!("another process is importing {}", input.display()))
                    .todo("Wait for it to finish, or stop it.")
            }
        })?;
        let absolute = std::path::absolute(&path).map_err(unusable)?;
        sync_directory(absolute.parent().unwrap_or(&absolute)).map_err(unusable)?;

        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(unusable)?;
        let record = (!bytes.is_empty()).then(|| serde_json::from_slice(&bytes));
        let record = record.transpose().map_err(|error| {
            Failure::new(format!("{name} is not a valid progress file: {error}"))
                .todo(how_to_restart(&path))
        })?;
        Ok((Self { file, path }, record))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns once `record` would survive a power loss. An older one would send batches again
    /// whose keys may be forgotten, or name the wrong lines as in doubt.
    pub(super) fn save(&self, record: &Record) -> Result<(), Failure> {
        self.write(record)?;
        self.file
            .sync_data()
            .map_err(|error| self.unwritable(&error))
    }

    /// Like [`save`](Self::save) without the sync. That is enough for an outcome, because losing it
    /// only leaves its batch in doubt.
    pub(super) fn write(&self, record: &Record) -> Result<(), Failure> {
        let mut bytes = serde_json::to_vec(record).expect("a record has no maps");
        bytes.resize(bytes.len().next_multiple_of(RECORD_LEN), b' ');
        let written = self.file.write_all_at(&bytes, 0);
        written.map_err(|error| self.unwritable(&error))
    }

    fn unwritable(&self, error: &io::Error) -> Failure {
        Failure::new(format!("cannot write {}: {error}", self.path.display()))
            .todo("Run the command again once the file can be written.")
    }
}

/// The advice for a record that doesn't apply to the file or the cluster.
pub(super) fn how_to_restart(record: &Path) -> String {
    format!(
        "To import the whole file as a new one, delete {}. To skip lines that the service already \
         has, also pass --from-line with the first one that it doesn't.",
        record.display()
    )
}
