//! Small values that are overwritten in place. They are in a sled database.
//!
//! | key | value |
//! |---|---|
//! | `identity` | identity of the store; a store without it does not exist yet |
//! | `first`, `last` | numbers of the first and last segment |
//! | `safe` | number of the first batch that was not safe when the store was last opened or closed |
//!
//! A flush of sled 0.34 ends with `sync_file_range`, which neither empties the disk's cache nor
//! makes the length of the file safe. So [`Registers::put`] syncs sled's log itself. That would not
//! suffice for large values, which sled stores in separate files, but these values are small.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::BufMut;
use hovercraft_core::storage::{StorageError, io_error};
use sled::{Config, Db};

use super::codec;
use super::directory::sync_directory;
use super::identity::Identity;
use super::{Safety, record};

/// Name of sled's log file.
pub(super) const LOG_FILE: &str = "db";
const IDENTITY: &[u8] = b"identity";

/// Number of attempts to open the database while its lock is taken, and the pause between them.
const OPEN_ATTEMPTS_MAX: u32 = 500;
const OPEN_PAUSE: Duration = Duration::from_millis(10);

/// A register that contains a number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Register {
    /// Number of the first segment.
    First,
    /// Number of the last segment.
    Last,
    /// Number of the first batch that was not safe.
    Safe,
}

impl Register {
    pub(super) fn key(self) -> &'static str {
        match self {
            Self::First => "first",
            Self::Last => "last",
            Self::Safe => "safe",
        }
    }
}

/// The registers of a store. See the [module](self).
#[derive(Clone, Debug)]
pub(super) struct Registers {
    pub(super) db: Db,
    log: Arc<File>,
    path: PathBuf,
    safety: Safety,
}

impl Registers {
    /// Opens the registers, or creates empty ones.
    pub(super) fn open(path: &Path, safety: Safety) -> Result<Self, StorageError> {
        fs::create_dir_all(path).map_err(|error| io_error(&error))?;
        let db = open_database(path)?;
        let log = File::open(path.join(LOG_FILE)).map_err(|error| io_error(&error))?;
        Ok(Self { db, log: Arc::new(log), path: path.to_owned(), safety })
    }

    /// Returns the identity of the store, if it has one.
    pub(super) fn identity(&self) -> Result<Option<Identity>, StorageError> {
        self.db.get(IDENTITY).map_err(sled_error)?.map(|bytes| Identity::parse(&bytes)).transpose()
    }

    /// Writes the identity and the numbers of a new store. From here on, the store exists.
    pub(super) fn initialize(&self, identity: &Identity, numbers: &[(Register, u64)]) -> Result<(), StorageError> {
        let mut together = sled::Batch::default();
        together.insert(IDENTITY, identity.emit());
        numbers.iter().for_each(|(register, number)| together.insert(register.key(), emit(*number)));
        self.db.apply_batch(together).map_err(sled_error)?;
        self.make_safe()?;
        sync_directory(&self.path)
    }

    /// Reads a number.
    pub(super) fn number(&self, register: Register) -> Result<u64, StorageError> {
        let key = register.key();
        let Some(bytes) = self.db.get(key).map_err(sled_error)? else {
            return Err(StorageError::Damaged(format!("the register `{key}` is missing")));
        };
        parse(&bytes)
            .ok_or_else(|| StorageError::Damaged(format!("the register `{key}` does not match its checksum")))?
    }

    /// Overwrites a number. The new value is as safe as the policy requires.
    pub(super) fn put(&self, register: Register, number: u64) -> Result<(), StorageError> {
        self.db.insert(register.key(), emit(number)).map_err(sled_error)?;
        self.make_safe()
    }

    fn make_safe(&self) -> Result<(), StorageError> {
        self.db.flush().map_err(sled_error)?;
        match self.safety {
            Safety::Written => Ok(()),
            Safety::Synced => self.log.sync_data().map_err(|error| io_error(&error)),
        }
    }
}

/// A temporary copy of the registers, because sled writes to every database that it opens. Dropping
/// it removes the copy.
pub(super) struct ScratchCopy(PathBuf);

impl Default for ScratchCopy {
    fn default() -> Self {
        Self(std::env::temp_dir().join(format!("hovercraft-registers-{:016x}", crate::system::entropy::draw())))
    }
}

impl ScratchCopy {
    /// Copies the registers in `path`, and returns the path of the copy.
    pub(super) fn fill(&self, path: &Path) -> Result<&Path, StorageError> {
        let failed =
            |error| StorageError::Io(format!("cannot copy {} to {}: {error}", path.display(), self.0.display()));
        copy_directory(path, &self.0).map(|()| &*self.0).map_err(failed)
    }
}

impl Drop for ScratchCopy {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.0);
    }
}

fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    crate::trusted::check(to)?;
    DirBuilder::new().mode(0o700).create(to)?;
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

/// Opens a sled database. The threads of an instance that was just dropped may still hold its lock
/// for a moment.
pub(super) fn open_database(path: &Path) -> Result<Db, StorageError> {
    let config = Config::new().path(path).flush_every_ms(None).cache_capacity(1 << 20);
    let mut attempts = OPEN_ATTEMPTS_MAX;
    loop {
        match config.open() {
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

pub(super) fn sled_error(error: sled::Error) -> StorageError {
    match error {
        sled::Error::Io(error) => io_error(&error),
        error @ sled::Error::Corruption { .. } => StorageError::Damaged(error.to_string()),
        error => StorageError::Io(error.to_string()),
    }
}

/// Returns the stored form: version, number, checksum.
fn emit(number: u64) -> Vec<u8> {
    let mut to = Vec::with_capacity(18);
    to.put_u16(record::VERSION);
    to.put_u64(number);
    let sum = codec::checksum(&to);
    to.put_u64(sum);
    to
}

fn parse(bytes: &[u8]) -> Option<Result<u64, StorageError>> {
    let bytes: &[u8; 18] = bytes.try_into().ok()?;
    let number_at = |at: usize| bytes[at..at + 8].iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
    let version = u16::from_be_bytes([bytes[0], bytes[1]]);
    (codec::checksum(&bytes[..10]) == number_at(10)).then(|| match version {
        record::VERSION => Ok(number_at(2)),
        found => Err(StorageError::Version { found, known: record::VERSION }),
    })
}
