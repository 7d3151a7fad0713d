//! The part of a checkpoint other than the pairs of its tables: [`Record`], in table 0 of the file.
//!
//! That table also has the [pieces](super::pieces) of the remaining state, which the record lists.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::pieces::{PieceHash, Pieces};
use super::{Batch, TableId, TableSize, Version};
use crate::id::{LogIndex, Term};
use crate::service::table::layers::Totals;
use crate::service::{decode, encode};
use crate::snapshot::{SnapshotInfo, SnapshotWanted};
use crate::storage::StorageError;

/// Id of the internal table in which a checkpoint stores its own description, and the replicated
/// state outside the service's tables, such as sessions and timers.
const TABLE: TableId = 0;
/// Key in the internal table 0 under which the metadata of the last saved state (checkpoint) is
/// stored. The other keys of that table are longer. They hold the state outside the service's
/// tables, such as sessions and timers.
const KEY: &[u8] = b"checkpoint";
/// Format version of the metadata record that is saved with the tables in each checkpoint. It is
/// the record's first field.
const FORMAT: u16 = 2;

/// The description of a checkpoint, which is the replicated state as saved on disk. It has the log
/// index, the metadata and the list of key-value tables. The state outside the tables is stored in
/// pieces, whose hashes it also lists. See the [module](self).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    format: u16,
    /// Boot id (the random id of its storage) of the node whose write-ahead log continues from this
    /// saved state. It detects files of another node.
    owner: u64,
    index: LogIndex,
    term: Term,
    meta: Vec<u8>,
    /// The id and the size of each of the service's tables, in the order in which the service
    /// serializes them.
    tables: Vec<(TableId, Totals)>,
    /// The highest id that a table of the file has ever had.
    last_id: TableId,
    pieces: Vec<PieceHash>,
    /// Length in bytes of the serialized state outside the tables, such as sessions and timers. A
    /// checkpoint stores that state cut into pieces.
    state_len: u64,
}

impl Record {
    /// Creates the record of a checkpoint with these `tables`, whose remaining state is in
    /// `pieces`.
    pub(super) fn new(
        (owner, wanted): (u64, &SnapshotWanted),
        (tables, last_id): (Vec<(TableId, Totals)>, TableId),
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

    /// Writes this record and the changes of its `pieces` as the first changes of `batch`.
    pub(super) fn write(&self, batch: &mut dyn Batch, pieces: &Pieces) -> Result<(), StorageError> {
        let encoded = encode(self);
        let bytes = pieces.distinct_bytes
            + pieces.distinct * size_of::<PieceHash>() as u64
            + encoded.len() as u64;
        let own = TableSize {
            id: TABLE,
            len: pieces.distinct + 1,
            bytes,
        };
        let size = |&(id, Totals { len, bytes, .. }): &(_, _)| TableSize { id, len, bytes };
        batch.retain(&Vec::from_iter(self.tables.iter().map(size).chain([own])));

        let mut changes = pieces.changes.clone();
        changes.insert(KEY.to_vec(), Some(encoded));
        write_pieces(batch, changes)
    }

    /// Reads the metadata that the last checkpoint (a save of the tables) has stored in the table
    /// file. `None` if the file has no checkpoint.
    pub(super) fn read(version: &dyn Version, owner: u64) -> Result<Option<Self>, StorageError> {
        let Some(bytes) = version.get(TABLE, KEY)? else {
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
                "it belongs to the journal of another node".to_owned(),
            ));
        }
        Ok(Some(record))
    }

    /// Checks that all pieces can be read from `version`, from which this record was read.
    pub(super) fn check_pieces(&self, version: &dyn Version) -> Result<(), StorageError> {
        (0..self.pieces.len()).try_for_each(|at| self.piece(version, at).map(drop))
    }

    /// Reads piece number `at` of the saved state other than the service's tables, such as sessions
    /// and timers. That state is stored in pieces.
    pub(super) fn piece(&self, version: &dyn Version, at: usize) -> Result<Bytes, StorageError> {
        let missing = || StorageError::Damaged("a part of its checkpoint is missing".into());
        version.get(TABLE, &self.pieces[at])?.ok_or_else(missing)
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

    /// Describes this checkpoint (the state saved in the tables' file) as a `SnapshotInfo`, with
    /// its log index and term. Its `len` is the size of the tables' keys and values in bytes.
    pub(super) fn info(&self) -> SnapshotInfo {
        let len = self.tables.iter().map(|(_, totals)| totals.bytes).sum();
        SnapshotInfo {
            id: 0,
            index: self.index,
            term: self.term,
            len,
        }
    }

    pub(super) fn wanted(&self) -> SnapshotWanted {
        SnapshotWanted {
            index: self.index,
            term: self.term,
            meta: self.meta.clone().into(),
        }
    }

    pub(super) fn tables(&self) -> &[(TableId, Totals)] {
        &self.tables
    }
}

pub(super) fn write_pieces(
    batch: &mut dyn Batch,
    changes: BTreeMap<Vec<u8>, Option<Bytes>>,
) -> Result<(), StorageError> {
    batch.write(TABLE, &mut changes.into_iter())
}
