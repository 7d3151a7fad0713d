//! The [`Database`] of a store's manifest, in sled.
//!
//! A flush of sled 0.34 ends with `sync_file_range`, which neither empties the disk's cache nor
//! makes the length of the file safe. So [`Database::sync`] syncs sled's log itself. That would not
//! suffice for large values, which sled stores in separate files, but these values are small.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::thread;
use std::time::Duration;

use hovercraft_config::trusted;
use hovercraft_core::file_system::Database;
use hovercraft_core::storage::{StorageError, io_error, io_error_in};
use hovercraft_platform::file::TemporaryDirectory;
use sled::{Config, Db};

/// Name of sled's log file.
pub(super) const LOG_FILE: &str = "db";

/// Maximum number of attempts to open the database while it is locked. `OPEN_PAUSE` is the pause
/// between them.
const OPEN_ATTEMPTS_MAX: u32 = 500;
const OPEN_PAUSE: Duration = Duration::from_millis(10);

/// An open sled database. See the [module](self).
#[derive(Debug)]
pub(super) struct Sled {
    db: Db,
    log: File,
    /// The temporary files, if this is a copy of a database. It is the last field, so they are
    /// removed after sled has closed them.
    _scratch: Option<TemporaryDirectory>,
}

impl Sled {
    /// Opens the database in `path`, or creates an empty one.
    pub(super) fn open(path: &Path) -> Result<Self, StorageError> {
        fs::create_dir_all(path).map_err(io_error)?;
        remove_unfinished(path).map_err(io_error)?;
        let db = open_database(path)?;
        let log = File::open(path.join(LOG_FILE)).map_err(io_error)?;
        Ok(Self {
            db,
            log,
            _scratch: None,
        })
    }

    /// Opens a temporary copy of the database in `path`.
    pub(super) fn copy(path: &Path) -> Result<Self, StorageError> {
        let scratch = copy_to_scratch(path)?;
        let copy = Self::open(scratch.path())?;
        Ok(Self {
            _scratch: Some(scratch),
            ..copy
        })
    }
}

impl Database for Sled {
    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self
            .db
            .get(key)
            .map_err(sled_error)?
            .map(|value| value.to_vec()))
    }

    fn put(&self, values: &[(&str, Vec<u8>)]) -> Result<(), StorageError> {
        if let [(key, value)] = values {
            self.db.insert(key, &value[..]).map_err(sled_error)?;
        } else {
            let mut together = sled::Batch::default();
            values
                .iter()
                .for_each(|(key, value)| together.insert(*key, &value[..]));
            self.db.apply_batch(together).map_err(sled_error)?;
        }
        self.db.flush().map(drop).map_err(sled_error)
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.log.sync_data().map_err(io_error)
    }
}

/// Copies the database at `path`, because sled writes to every database that it opens.
fn copy_to_scratch(path: &Path) -> Result<TemporaryDirectory, StorageError> {
    let copy = || {
        let scratch = TemporaryDirectory::create("hovercraft-registers-")?;
        copy_directory(path, scratch.path())?;
        Ok(scratch)
    };
    let temporary = std::env::temp_dir();
    copy().map_err(|error| {
        io_error_in(
            format_args!("cannot copy {} to {}", path.display(), temporary.display()),
            error,
        )
    })
}

fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    trusted::check(to)?;
    DirBuilder::new().recursive(true).mode(0o700).create(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &copy)?;
        } else {
            fs::copy(entry.path(), copy)?;
        }
    }
    Ok(())
}

/// Removes the `.generating` files that sled 0.34 leaves if it is killed, or the disk is full,
/// while it opens a database. Sled would mistake such a file for its newest snapshot, and report
/// damage.
fn remove_unfinished(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let file = entry?.path();
        if file.extension().is_some_and(|end| end == "generating") {
            fs::remove_file(file)?;
        }
    }
    Ok(())
}

/// Opens a sled database. The threads of an instance that was just dropped may still hold its lock
/// for a moment.
fn open_database(path: &Path) -> Result<Db, StorageError> {
    let config = Config::new()
        .path(path)
        .flush_every_ms(None)
        .cache_capacity(1 << 20);
    let mut attempts = OPEN_ATTEMPTS_MAX;
    loop {
        // sled panics on some files that it cannot parse.
        let Ok(opened) = catch_unwind(AssertUnwindSafe(|| config.open())) else {
            return Err(damaged("the database has panicked"));
        };
        match opened {
            Err(sled::Error::Io(error)) if error.to_string().contains("could not acquire lock") => {
                attempts -= 1;
                if attempts == 0 {
                    return Err(StorageError::InUse(path.to_owned()));
                }
                thread::park_timeout(OPEN_PAUSE);
            }
            opened => return opened.map_err(sled_error),
        }
    }
}

fn sled_error(error: sled::Error) -> StorageError {
    match error {
        sled::Error::Io(error)
            if !matches!(
                error.kind(),
                io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData
            ) =>
        {
            io_error(error)
        }
        sled::Error::Corruption { .. } => damaged("a checksum does not match"),
        // The options never change, so sled calls them unsupported only if its file of them is
        // damaged.
        error => damaged(&error.to_string()),
    }
}

fn damaged(why: &str) -> StorageError {
    StorageError::Damaged(format!("the directory `registers` cannot be read ({why})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_opening_that_has_failed_on_a_full_disk_is_no_damage() {
        let first = std::env::temp_dir().join(format!("sled-{}", std::process::id()));
        Sled::open(&first)
            .unwrap()
            .put(&[("key", vec![7])])
            .unwrap();
        let scratch = copy_to_scratch(&first).unwrap();
        let path = scratch.path();
        fs::remove_dir_all(&first).unwrap();
        fs::write(path.join("snap.7FFFFFFFFFFFFFFF.generating"), []).unwrap();
        assert_eq!(Sled::open(path).unwrap().get("key").unwrap(), Some(vec![7]));
    }
}
