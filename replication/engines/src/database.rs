//! A sled-backed [`Database`] for the manifest.
//!
//! sled 0.34 flushes with `sync_file_range`, which neither flushes the disk's cache nor persists
//! the file's length. [`Database::sync`] therefore syncs sled's log file directly. This is enough
//! only because our values are small. sled would keep large values in separate files.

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
use hovercraft_platform::file::{TempDir, private_directory};
use sled::{Config, Db};

pub(super) const LOG_FILE: &str = "db";

const OPEN_ATTEMPTS_MAX: u32 = 500;
const OPEN_RETRY_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Sled {
    db: Db,
    log: File,
    /// Backing directory of a copy. Declared last so that it outlives sled's open files.
    _scratch: Option<TempDir>,
}

impl Sled {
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

    /// Opens a temporary copy, because sled writes to any database it opens.
    pub(super) fn open_copy(path: &Path) -> Result<Self, StorageError> {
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
        let value = self.db.get(key).map_err(sled_error)?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn put(&self, values: &[(&str, Vec<u8>)]) -> Result<(), StorageError> {
        if let [(key, value)] = values {
            self.db.insert(key, &value[..]).map_err(sled_error)?;
        } else {
            let mut batch = sled::Batch::default();
            for (key, value) in values {
                batch.insert(*key, &value[..]);
            }
            self.db.apply_batch(batch).map_err(sled_error)?;
        }
        self.db.flush().map(drop).map_err(sled_error)
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.log.sync_data().map_err(io_error)
    }
}

fn copy_to_scratch(path: &Path) -> Result<TempDir, StorageError> {
    let copy = || {
        let scratch = private_directory("hovercraft-registers-")?;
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

/// Removes the `.generating` files left if sled 0.34 is killed or runs out of space while opening.
/// It would mistake one for its newest snapshot and report corruption.
fn remove_unfinished(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let file = entry?.path();
        if file
            .extension()
            .is_some_and(|extension| extension == "generating")
        {
            fs::remove_file(file)?;
        }
    }
    Ok(())
}

/// Opens sled, retrying while it is locked: the threads of a just-dropped instance may still hold
/// the lock.
fn open_database(path: &Path) -> Result<Db, StorageError> {
    let config = Config::new()
        .path(path)
        .flush_every_ms(None)
        .cache_capacity(1 << 20);

    let mut attempts_left = OPEN_ATTEMPTS_MAX;
    loop {
        // sled panics on some files that it cannot parse.
        let Ok(opened) = catch_unwind(AssertUnwindSafe(|| config.open())) else {
            return Err(damaged("the database panicked"));
        };
        match opened {
            Err(sled::Error::Io(error)) if error.to_string().contains("could not acquire lock") => {
                attempts_left -= 1;
                if attempts_left == 0 {
                    return Err(StorageError::InUse(path.to_owned()));
                }
                thread::park_timeout(OPEN_RETRY_INTERVAL);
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
        // Our options never change, so `Unsupported` means that sled's config file is corrupt.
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
