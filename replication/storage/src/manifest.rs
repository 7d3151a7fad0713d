//! The manifest of a store: small values that are overwritten in place. They are in a [`Database`].
//!
//! | key | value |
//! |---|---|
//! | `identity` | identity of the store; a store without it does not exist yet |
//! | `first`, `last` | numbers of the first and last segment |
//! | `secret` | random number from which the salts of the segments follow, so that a lost header loses no record |
//! | `safe` | number of the first batch that was not safe when the store was last opened, idle or closed, and a summary of the batches before it |

use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use hovercraft_core::file_system::{Database, Files};
use hovercraft_core::storage::{Identity, StorageError};

use super::codec::Payload;
use super::identity;
use super::{Safety, codec, record};

const IDENTITY: &str = "identity";
const SAFE: &str = "safe";

/// A key of the manifest whose value is a number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ManifestKey {
    /// Number of the first segment.
    First,
    /// Key under which the manifest stores the number of the journal's last segment file.
    Last,
    /// Key of the random secret from which each journal segment's salt is derived. The salt is a
    /// number that marks the records of that segment file.
    Secret,
}

impl ManifestKey {
    pub(super) fn key(self) -> &'static str {
        match self {
            Self::First => "first",
            Self::Last => "last",
            Self::Secret => "secret",
        }
    }
}

/// The manifest of a store. See the [module](self).
#[derive(Clone, Debug)]
pub(super) struct Manifest {
    db: Arc<dyn Database>,
    safety: Safety,
}

impl Manifest {
    /// Opens the manifest, or creates an empty one.
    pub(super) fn open(files: &Files, path: &Path, safety: Safety) -> Result<Self, StorageError> {
        Ok(Self {
            db: files.open_database(path)?,
            safety,
        })
    }

    /// Opens a temporary copy of the manifest.
    pub(super) fn copy(files: &Files, path: &Path) -> Result<Self, StorageError> {
        Ok(Self {
            db: files.copy_database(path)?,
            safety: Safety::Written,
        })
    }

    /// Returns the identity of the store, if it has one.
    pub(super) fn identity(&self) -> Result<Option<Identity>, StorageError> {
        self.db
            .get(IDENTITY)?
            .map(|bytes| identity::parse(&bytes))
            .transpose()
    }

    /// Writes the whole manifest of a new store. From then on, the store counts as existing.
    ///
    /// `segment` is the number of the write-ahead log's only file so far. `secret` is the value
    /// from which the salts of all log files are derived. `safe` is the number of the first write
    /// batch that is not persisted yet, and `summary` summarizes the batches before it.
    pub(super) fn initialize(
        &self,
        identity: &Identity,
        (segment, secret): (u64, u64),
        (safe, summary): (u64, &Payload<'_>),
    ) -> Result<(), StorageError> {
        let [first, last] = [ManifestKey::First, ManifestKey::Last]
            .map(|register| (register.key(), emit(segment, None)));
        let secret = (ManifestKey::Secret.key(), emit(secret, None));
        self.db.put(&[
            (IDENTITY, identity::emit(identity)),
            first,
            last,
            secret,
            (SAFE, emit(safe, Some(summary))),
        ])?;
        self.make_safe()
    }

    /// Reads the number that the manifest has under the key `register`.
    pub(super) fn number(&self, register: ManifestKey) -> Result<u64, StorageError> {
        Ok(self.get(register.key())?.0)
    }

    /// Reads the manifest's record of how far the journal was persisted. Returns the number of the
    /// first write batch that was not yet persisted then, and a summary of the store's state before
    /// that batch.
    pub(super) fn safe(&self) -> Result<(u64, Payload<'static>), StorageError> {
        let (number, summary) = self.get(SAFE)?;
        Ok((number, codec::parse(number, summary)?.0))
    }

    fn get(&self, key: &str) -> Result<(u64, Bytes), StorageError> {
        let Some(bytes) = self.db.get(key)? else {
            return Err(StorageError::Damaged(format!(
                "the register `{key}` is missing"
            )));
        };
        let intact = bytes.split_last_chunk().filter(|(value, sum)| {
            value.len() >= NUMBER_END && codec::checksum(value) == u64::from_be_bytes(**sum)
        });
        let Some((mut value, _)) = intact else {
            guard!("store-register-damaged");
            return Err(StorageError::Damaged(format!(
                "the register `{key}` does not match its checksum"
            )));
        };
        match value.get_u16() {
            record::VERSION => Ok((value.get_u64(), Bytes::copy_from_slice(value))),
            found => Err(StorageError::Version {
                found,
                known: record::VERSION,
            }),
        }
    }

    /// Sets the key `register` to `number`, and syncs the manifest if the sync policy requires it.
    pub(super) fn put(&self, register: ManifestKey, number: u64) -> Result<(), StorageError> {
        self.db.put(&[(register.key(), emit(number, None))])?;
        self.make_safe()
    }

    /// Stores how far the journal is persisted, for [`Self::safe`] to return. `number` is the first
    /// write batch that is not persisted, and `summary` describes the state before that batch.
    /// Syncs the manifest if the sync policy requires it.
    pub(super) fn put_safe(&self, number: u64, summary: &Payload<'_>) -> Result<(), StorageError> {
        self.db.put(&[(SAFE, emit(number, Some(summary)))])?;
        self.make_safe()
    }

    /// Syncs the manifest to the disk, if the sync policy requires it.
    pub(super) fn make_safe(&self) -> Result<(), StorageError> {
        match self.safety {
            Safety::Written => Ok(()),
            Safety::Synced => self.sync(),
        }
    }

    /// Syncs the manifest to the disk, whatever the sync policy.
    pub(super) fn sync(&self) -> Result<(), StorageError> {
        self.db.sync()
    }
}

/// Length in bytes of the two fields that begin each value in the manifest: the format version
/// (u16) and the stored number (u64).
const NUMBER_END: usize = 10;

/// Encodes one record of the store's manifest: the format version, `number`, the optional
/// `summary`, and a checksum. `number` is the record's value, such as the number of a journal
/// segment. If it is the number of a batch of journal writes, `summary` summarises the earlier
/// batches.
fn emit(number: u64, summary: Option<&Payload<'_>>) -> Vec<u8> {
    let mut to = Vec::new();
    to.put_u16(record::VERSION);
    to.put_u64(number);
    summary
        .into_iter()
        .for_each(|summary| codec::put(summary, &mut to));
    let sum = codec::checksum(&to);
    to.put_u64(sum);
    to
}
