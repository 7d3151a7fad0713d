//! A checkpoint's metadata, stored in table 0 along with the [pieces](super::pieces) it lists.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::pieces::{PieceHash, Pieces};
use crate::id::{LogIndex, Term};
use crate::service::table::layers::Totals;
use crate::service::table::{Batch, TableId, TableSize, Version};
use crate::service::{decode, encode};
use crate::snapshot::{SnapshotInfo, SnapshotRequest};
use crate::storage::StorageError;

const METADATA_TABLE: TableId = 0;
/// The record's key. It can't collide with a piece, whose keys are longer.
const RECORD_KEY: &[u8] = b"checkpoint";
const FORMAT: u16 = 2;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    format: u16,
    /// Boot id of the WAL that continues this checkpoint, to detect another node's files.
    owner: u64,
    index: LogIndex,
    term: Term,
    meta: Vec<u8>,
    /// In the order in which the service serializes them.
    tables: Vec<StoredTable>,
    last_id: TableId,
    pieces: Vec<PieceHash>,
    state_len: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct StoredTable {
    pub(super) id: TableId,
    pub(super) totals: Totals,
}

impl Record {
    pub(super) fn new(
        owner: u64,
        wanted: &SnapshotRequest,
        tables: Vec<StoredTable>,
        last_id: TableId,
        pieces: &Pieces,
    ) -> Self {
        Self {
            format: FORMAT,
            owner,
            index: wanted.index,
            term: wanted.term,
            meta: wanted.meta.to_vec(),
            tables,
            last_id,
            pieces: pieces.hashes.clone(),
            state_len: pieces.len,
        }
    }

    /// Writes the record and the changed pieces.
    ///
    /// Must come first in `batch`.
    pub(super) fn write(&self, batch: &mut dyn Batch, pieces: &Pieces) -> Result<(), StorageError> {
        let encoded = encode(self);
        let bytes = pieces.distinct_bytes
            + pieces.distinct * size_of::<PieceHash>() as u64
            + encoded.len() as u64;
        let metadata_size = TableSize {
            id: METADATA_TABLE,
            len: pieces.distinct + 1,
            bytes,
        };
        let sizes = self.tables.iter().map(|table| TableSize {
            id: table.id,
            len: table.totals.len,
            bytes: table.totals.bytes,
        });
        batch.retain(&Vec::from_iter(sizes.chain([metadata_size])));

        let mut changes = pieces.changes.clone();
        changes.insert(RECORD_KEY.to_vec(), Some(encoded));
        write_pieces(batch, changes)
    }

    /// Loads the file's checkpoint record, if it has one, and checks its format and owner.
    pub(super) fn read(version: &dyn Version, owner: u64) -> Result<Option<Self>, StorageError> {
        let Some(bytes) = version.get(METADATA_TABLE, RECORD_KEY)? else {
            return Ok(None);
        };
        if let Ok((found, _)) = postcard::take_from_bytes::<u16>(&bytes)
            && found != FORMAT
        {
            return Err(StorageError::Version {
                found,
                known: FORMAT,
            });
        }

        let record: Self = decode(&bytes).map_err(|error| StorageError::Damaged(error.into()))?;
        if record.owner != owner {
            return Err(StorageError::Damaged(
                "it belongs to another node's WAL".to_owned(),
            ));
        }
        Ok(Some(record))
    }

    pub(super) fn check_pieces(&self, version: &dyn Version) -> Result<(), StorageError> {
        for position in 0..self.pieces.len() {
            self.piece(version, position)?;
        }
        Ok(())
    }

    pub(super) fn piece(
        &self,
        version: &dyn Version,
        position: usize,
    ) -> Result<Bytes, StorageError> {
        let missing = || StorageError::Damaged("a part of its checkpoint is missing".into());
        version
            .get(METADATA_TABLE, &self.pieces[position])?
            .ok_or_else(missing)
    }

    pub(super) fn pieces(&self) -> &[PieceHash] {
        &self.pieces
    }

    pub(super) fn state_len(&self) -> u64 {
        self.state_len
    }

    pub(super) fn last_id(&self) -> TableId {
        self.last_id
    }

    /// Describes the checkpoint.
    ///
    /// The `len` only counts the tables' keys and values.
    pub(super) fn info(&self) -> SnapshotInfo {
        let len = self.tables.iter().map(|table| table.totals.bytes).sum();
        SnapshotInfo {
            id: 0,
            index: self.index,
            term: self.term,
            len,
        }
    }

    pub(super) fn wanted(&self) -> SnapshotRequest {
        SnapshotRequest {
            index: self.index,
            term: self.term,
            meta: self.meta.clone().into(),
        }
    }

    pub(super) fn tables(&self) -> &[StoredTable] {
        &self.tables
    }
}

pub(super) fn write_pieces(
    batch: &mut dyn Batch,
    changes: BTreeMap<Vec<u8>, Option<Bytes>>,
) -> Result<(), StorageError> {
    batch.write(METADATA_TABLE, &mut changes.into_iter())
}
