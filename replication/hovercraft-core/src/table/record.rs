//! The part of a checkpoint other than the pairs of its tables: [`Record`], in table 0 of the file.
//!
//! The rest of the state (sessions, replies, timers, messages, idempotency keys and the other
//! fields of the service) is cut into *pieces*, which the record lists. Each piece is stored under
//! its hash, so a checkpoint writes only the pieces that have changed. The contents decide where a
//! piece ends, as in FastCDC (USENIX ATC 2016). An insertion therefore changes only the pieces
//! around it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use siphasher::sip128::SipHasher13;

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

/// Minimum and maximum size in bytes of a piece of serialized state. When the service's tables are
/// saved to disk, the remaining state, such as sessions and timers, is split into such pieces. The
/// average size is about 12 KiB.
const PIECE_LEN: std::ops::Range<usize> = 4 << 10..48 << 10;
/// Number of leading zero bits in the rolling hash that mark a boundary in content-defined
/// chunking. A checkpoint cuts the state outside its tables into pieces at these boundaries.
const BOUNDARY_BITS: u32 = 13;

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

type PieceHash = [u8; 16];
/// The serialized replicated state other than the tables (sessions, timers and so on), cut into
/// pieces for a checkpoint on disk. Each distinct piece is stored once, under its hash.
pub(super) type Pieces = BTreeMap<PieceHash, Bytes>;

impl Record {
    /// Creates the record that describes a checkpoint (the replicated state saved to disk). `state`
    /// is the encoded state outside the key-value tables. It is cut into pieces, which are returned
    /// too.
    pub(super) fn new(
        (owner, wanted): (u64, &SnapshotWanted),
        (tables, last_id): (Vec<(TableId, Totals)>, TableId),
        state: &Bytes,
    ) -> (Self, Pieces) {
        let hashed: Vec<_> =
            cut(state.clone()).map(|piece| (SipHasher13::new().hash(&piece).as_bytes(), piece)).collect();
        let (index, term, meta) = (wanted.index, wanted.term, wanted.meta.to_vec());
        let (pieces, state_len) = (hashed.iter().map(|(hash, _)| *hash).collect(), state.len() as u64);
        let record = Self { format: FORMAT, owner, index, term, meta, tables, last_id, pieces, state_len };
        (record, hashed.into_iter().collect())
    }

    /// Writes this record, which describes a checkpoint (a save of the replicated state to disk),
    /// as the first changes of `batch`. It replaces the `previous` checkpoint's record.
    ///
    /// `pieces` hold the state that is not in tables. This method writes the pieces that are not
    /// stored yet, and deletes those that only the previous checkpoint used.
    pub(super) fn write(
        &self,
        batch: &mut dyn Batch,
        previous: Option<&Self>,
        pieces: &Pieces,
    ) -> Result<(), StorageError> {
        let (stored, encoded) = (BTreeSet::from_iter(previous.iter().flat_map(|it| &it.pieces)), encode(self));
        let bytes = pieces.values().map(|piece| piece.len() + size_of::<PieceHash>()).sum::<usize>() + encoded.len();
        let own = TableSize { id: TABLE, len: pieces.len() as u64 + 1, bytes: bytes as u64 };
        let size = |&(id, Totals { len, bytes, .. }): &(_, _)| TableSize { id, len, bytes };
        batch.retain(&Vec::from_iter(self.tables.iter().map(size).chain([own])));

        let gone = stored.iter().filter(|hash| !pieces.contains_key(**hash)).map(|hash| (hash.to_vec(), None));
        let new = pieces.iter().filter(|(hash, _)| !stored.contains(hash));
        let new = new.map(|(hash, piece)| (hash.to_vec(), Some(piece.clone())));
        batch.write(TABLE, &mut BTreeMap::from_iter(gone.chain(new).chain([(KEY.to_vec(), Some(encoded))])).into_iter())
    }

    /// Reads the metadata that the last checkpoint (a save of the tables) has stored in the table
    /// file. `None` if the file has no checkpoint.
    pub(super) fn read(version: &dyn Version, owner: u64) -> Result<Option<Self>, StorageError> {
        let Some(bytes) = version.get(TABLE, KEY)? else { return Ok(None) };
        if let Ok((found, _)) = postcard::take_from_bytes::<u16>(&bytes)
            && found != FORMAT
        {
            return Err(StorageError::Version { found, known: FORMAT });
        }
        let record: Self = decode(&bytes).map_err(|error| StorageError::Damaged(error.into()))?;
        if record.owner != owner {
            return Err(StorageError::Damaged("it belongs to the journal of another node".to_owned()));
        }
        Ok(Some(record))
    }

    /// Reassembles the checkpoint's state outside the service's tables, such as sessions and
    /// timers, from its stored pieces. `version` must be the version of the table file from which
    /// this record was read.
    pub(super) fn state(&self, version: &dyn Version) -> Result<Vec<u8>, StorageError> {
        let mut state = Vec::new();
        for at in 0..self.pieces.len() {
            state.extend_from_slice(&self.piece(version, at)?);
        }
        Ok(state)
    }

    /// Reads piece number `at` of the saved state other than the service's tables, such as sessions
    /// and timers. That state is stored in pieces.
    pub(super) fn piece(&self, version: &dyn Version, at: usize) -> Result<Bytes, StorageError> {
        let missing = || StorageError::Damaged("a part of its checkpoint is missing".into());
        version.get(TABLE, &self.pieces[at])?.ok_or_else(missing)
    }

    pub(super) fn piece_count(&self) -> usize {
        self.pieces.len()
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
        SnapshotInfo { id: 0, index: self.index, term: self.term, len }
    }

    pub(super) fn wanted(&self) -> SnapshotWanted {
        SnapshotWanted { index: self.index, term: self.term, meta: self.meta.clone().into() }
    }

    pub(super) fn tables(&self) -> &[(TableId, Totals)] {
        &self.tables
    }
}

/// Cuts `rest` into content-defined pieces. Within the bounds of `PIECE_LEN`, each boundary depends
/// only on the 64 bytes before it.
pub(super) fn cut(mut rest: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let (mut hash, len_max) = (0_u64, rest.len().min(PIECE_LEN.end));
        let end = (PIECE_LEN.start - 64..len_max).find(|at| {
            let spread = (u64::from(rest[*at]) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            hash = (hash << 1).wrapping_add((spread ^ spread >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9));
            *at >= PIECE_LEN.start && hash.leading_zeros() >= BOUNDARY_BITS
        });
        (len_max > 0).then(|| rest.split_to(end.unwrap_or(len_max)))
    })
}
