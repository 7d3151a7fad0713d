//! Small values that are overwritten in place. They are in a [`Database`].
//!
//! | key | value |
//! |---|---|
//! | `identity` | identity of the store; a store without it does not exist yet |
//! | `first`, `last` | numbers of the first and last segment |
//! | `safe` | number of the first batch that was not safe when the store was last opened or closed |

use std::path::Path;
use std::sync::Arc;

use bytes::BufMut;
use hovercraft_core::storage::StorageError;

use super::file_system::{Database, Files};
use super::identity::Identity;
use super::{Safety, codec, record};

const IDENTITY: &str = "identity";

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
    db: Arc<dyn Database>,
    safety: Safety,
}

impl Registers {
    /// Opens the registers, or creates empty ones.
    pub(super) fn open(files: &Files, path: &Path, safety: Safety) -> Result<Self, StorageError> {
        Ok(Self { db: files.open_database(path)?, safety })
    }

    /// Opens a temporary copy of the registers.
    pub(super) fn copy(files: &Files, path: &Path) -> Result<Self, StorageError> {
        Ok(Self { db: files.copy_database(path)?, safety: Safety::Written })
    }

    /// Returns the identity of the store, if it has one.
    pub(super) fn identity(&self) -> Result<Option<Identity>, StorageError> {
        self.db.get(IDENTITY)?.map(|bytes| Identity::parse(&bytes)).transpose()
    }

    /// Writes the identity and the numbers of a new store. From here on, the store exists.
    pub(super) fn initialize(&self, identity: &Identity, numbers: &[(Register, u64)]) -> Result<(), StorageError> {
        let mut together = vec![(IDENTITY, identity.emit())];
        together.extend(numbers.iter().map(|(register, number)| (register.key(), emit(*number))));
        self.db.put(&together)?;
        self.make_safe()
    }

    /// Reads a number.
    pub(super) fn number(&self, register: Register) -> Result<u64, StorageError> {
        let key = register.key();
        let Some(bytes) = self.db.get(key)? else {
            return Err(StorageError::Damaged(format!("the register `{key}` is missing")));
        };
        parse(&bytes)
            .ok_or_else(|| StorageError::Damaged(format!("the register `{key}` does not match its checksum")))?
    }

    /// Overwrites a number. The new value is as safe as the policy requires.
    pub(super) fn put(&self, register: Register, number: u64) -> Result<(), StorageError> {
        self.db.put(&[(register.key(), emit(number))])?;
        if mutated!(RegistersUnsynced) { Ok(()) } else { self.make_safe() }
    }

    /// Makes all values as safe as the policy requires.
    pub(super) fn make_safe(&self) -> Result<(), StorageError> {
        match self.safety {
            Safety::Written => Ok(()),
            Safety::Synced => self.db.sync(),
        }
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
