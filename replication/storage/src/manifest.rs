//! A store's manifest: small values that are overwritten in place, kept in a [`Database`].
//!
//! | Key | Value |
//! |---|---|
//! | `identity` | The store's identity, without which it doesn't exist yet |
//! | `first`, `last` | The first and last segment numbers |
//! | `secret` | Source of the segment salts, so that losing a header loses no records |
//! | `safe` | A [`SafePoint`] |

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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ManifestKey {
    First,
    Last,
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

/// The WAL's first unpersisted batch and the state before it, as of the last open, idle period or
/// close.
#[derive(Debug)]
pub(super) struct SafePoint {
    pub(super) next: u64,
    pub(super) summary: Payload<'static>,
}

#[derive(Clone, Debug)]
pub(super) struct Manifest {
    db: Arc<dyn Database>,
    safety: Safety,
}

/// A manifest value: a number and any bytes stored after it.
struct Value {
    number: u64,
    payload: Bytes,
}

impl Manifest {
    pub(super) fn open(files: &Files, path: &Path, safety: Safety) -> Result<Self, StorageError> {
        Ok(Self {
            db: files.open_database(path)?,
            safety,
        })
    }

    pub(super) fn open_copy(files: &Files, path: &Path) -> Result<Self, StorageError> {
        Ok(Self {
            db: files.copy_database(path)?,
            safety: Safety::Written,
        })
    }

    pub(super) fn identity(&self) -> Result<Option<Identity>, StorageError> {
        self.db
            .get(IDENTITY)?
            .map(|bytes| identity::parse(&bytes))
            .transpose()
    }

    /// The store exists once this atomic write completes.
    pub(super) fn initialize(
        &self,
        identity: &Identity,
        segment: u64,
        secret: u64,
        safe: &SafePoint,
    ) -> Result<(), StorageError> {
        self.db.put(&[
            (IDENTITY, identity::emit(identity)),
            (ManifestKey::First.key(), encode_value(segment, None)),
            (ManifestKey::Last.key(), encode_value(segment, None)),
            (ManifestKey::Secret.key(), encode_value(secret, None)),
            (SAFE, encode_value(safe.next, Some(&safe.summary))),
        ])?;
        self.sync_if_required()
    }

    pub(super) fn number(&self, key: ManifestKey) -> Result<u64, StorageError> {
        let Value { number, .. } = self.get(key.key())?;
        Ok(number)
    }

    pub(super) fn safe_point(&self) -> Result<SafePoint, StorageError> {
        let Value {
            number: next,
            payload,
        } = self.get(SAFE)?;
        let (summary, _) = codec::parse(next, payload)?;
        Ok(SafePoint { next, summary })
    }

    /// Reads and verifies a value.
    fn get(&self, key: &str) -> Result<Value, StorageError> {
        let Some(bytes) = self.db.get(key)? else {
            return Err(StorageError::Damaged(format!(
                "the register `{key}` is missing"
            )));
        };

        let intact = bytes.split_last_chunk().filter(|(value, checksum)| {
            value.len() >= VALUE_HEADER_LEN
                && codec::checksum(value) == u64::from_be_bytes(**checksum)
        });
        let Some((mut value, _)) = intact else {
            guard!("store-register-damaged");
            return Err(StorageError::Damaged(format!(
                "the register `{key}` does not match its checksum"
            )));
        };

        match value.get_u16() {
            record::VERSION => Ok(Value {
                number: value.get_u64(),
                payload: Bytes::copy_from_slice(value),
            }),
            found => Err(StorageError::Version {
                found,
                known: record::VERSION,
            }),
        }
    }

    pub(super) fn put(&self, key: ManifestKey, number: u64) -> Result<(), StorageError> {
        self.db.put(&[(key.key(), encode_value(number, None))])?;
        self.sync_if_required()
    }

    pub(super) fn put_safe_point(
        &self,
        number: u64,
        summary: &Payload<'_>,
    ) -> Result<(), StorageError> {
        self.db
            .put(&[(SAFE, encode_value(number, Some(summary)))])?;
        self.sync_if_required()
    }

    pub(super) fn sync_if_required(&self) -> Result<(), StorageError> {
        match self.safety {
            Safety::Written => Ok(()),
            Safety::Synced => self.sync(),
        }
    }

    pub(super) fn sync(&self) -> Result<(), StorageError> {
        self.db.sync()
    }
}

const VALUE_HEADER_LEN: usize = 10;

fn encode_value(number: u64, summary: Option<&Payload<'_>>) -> Vec<u8> {
    let mut to = Vec::new();
    to.put_u16(record::VERSION);
    to.put_u64(number);
    if let Some(summary) = summary {
        codec::encode(summary, &mut to);
    }
    let checksum = codec::checksum(&to);
    to.put_u64(checksum);
    to
}
