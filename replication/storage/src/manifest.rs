//! A store's manifest: small values that are overwritten in place, kept in a [`Database`].
//!
//! | Key | Value |
//! |---|---|
//! | `identity` | The store's identity, without which it doesn't exist yet |
//! | `first`, `last` | The first and last segment numbers |
//! | `secret` | Source of the segment salts, so that losing a header loses no records |
//! | `safe` | A [`SafePoint`] |
//! | `writer` | The [`Writer`] of any unsynced batches |
//! | `synced`, `synced-segment` | The [`SafePoint`] and last segment when `writer` was set |
//! | `stale` | 1 if the store may have lost batches |
//!
//! The last four exist only once the store has been used without syncs. Every change is synced.

use std::path::Path;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use hovercraft_core::file_system::{Database, Files};
use hovercraft_core::storage::{Identity, StorageError};

use super::codec::Payload;
use super::identity;
use super::writer::Writer;
use super::{codec, record};

const IDENTITY: &str = "identity";
const SAFE: &str = "safe";
const WRITER: &str = "writer";
const SYNCED: &str = "synced";
const STALE: &str = "stale";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ManifestKey {
    First,
    Last,
    Secret,
    SyncedSegment,
}

impl ManifestKey {
    pub(super) fn key(self) -> &'static str {
        match self {
            Self::First => "first",
            Self::Last => "last",
            Self::Secret => "secret",
            Self::SyncedSegment => "synced-segment",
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
}

/// A manifest value: a number and any bytes stored after it.
struct Value {
    number: u64,
    payload: Bytes,
}

impl Manifest {
    pub(super) fn open(files: &Files, path: &Path) -> Result<Self, StorageError> {
        Ok(Self {
            db: files.open_database(path)?,
        })
    }

    pub(super) fn open_copy(files: &Files, path: &Path) -> Result<Self, StorageError> {
        Ok(Self {
            db: files.copy_database(path)?,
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
        self.sync()
    }

    pub(super) fn number(&self, key: ManifestKey) -> Result<u64, StorageError> {
        let Value { number, .. } = self.get(key.key())?;
        Ok(number)
    }

    pub(super) fn safe_point(&self) -> Result<SafePoint, StorageError> {
        self.point(SAFE)
    }

    /// Like the safe point, but never ahead of what a power loss leaves of the WAL.
    pub(super) fn synced_point(&self) -> Result<SafePoint, StorageError> {
        self.point(SYNCED)
    }

    fn point(&self, key: &str) -> Result<SafePoint, StorageError> {
        let Value {
            number: next,
            payload,
        } = self.get(key)?;
        let (summary, _) = codec::parse(next, payload)?;
        Ok(SafePoint { next, summary })
    }

    /// Reads and verifies a value.
    fn get(&self, key: &str) -> Result<Value, StorageError> {
        let Some(bytes) = self.db.get(key)? else {
            return Err(StorageError::Damaged(format!(
                "the manifest's `{key}` value is missing"
            )));
        };

        let intact = bytes.split_last_chunk().filter(|(value, checksum)| {
            value.len() >= VALUE_HEADER_LEN
                && codec::checksum(value) == u64::from_be_bytes(**checksum)
        });
        let Some((mut value, _)) = intact else {
            guard!("store-register-damaged");
            return Err(StorageError::Damaged(format!(
                "the manifest's `{key}` value does not match its checksum"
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
        self.sync()
    }

    pub(super) fn put_safe_point(
        &self,
        number: u64,
        summary: &Payload<'_>,
    ) -> Result<(), StorageError> {
        self.db
            .put(&[(SAFE, encode_value(number, Some(summary)))])?;
        self.sync()
    }

    pub(super) fn writer(&self) -> Result<Writer, StorageError> {
        self.number_or_zero(WRITER).map(Writer::from_number)
    }

    pub(super) fn is_stale(&self) -> Result<bool, StorageError> {
        Ok(self.number_or_zero(STALE)? != 0)
    }

    fn number_or_zero(&self, key: &str) -> Result<u64, StorageError> {
        match self.db.get(key)? {
            Some(_) => Ok(self.get(key)?.number),
            None => Ok(0),
        }
    }

    /// Records that batches after the [synced point](Self::synced_point) may be lost.
    pub(super) fn put_lost(&self) -> Result<(), StorageError> {
        self.db
            .put(&[(WRITER, encode_value(Writer::LOST.number(), None))])?;
        self.sync()
    }

    /// Atomically records that the WAL ends at `point` in segment `last` and is synced, and who
    /// writes from there on.
    pub(super) fn put_synced(
        &self,
        point: &SafePoint,
        last: u64,
        writer: Writer,
        is_stale: bool,
    ) -> Result<(), StorageError> {
        let point = encode_value(point.next, Some(&point.summary));
        self.db.put(&[
            (SAFE, point.clone()),
            (SYNCED, point),
            (ManifestKey::Last.key(), encode_value(last, None)),
            (ManifestKey::SyncedSegment.key(), encode_value(last, None)),
            (WRITER, encode_value(writer.number(), None)),
            (STALE, encode_value(is_stale.into(), None)),
        ])?;
        self.sync()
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
