//! The part of a checkpoint beside the pairs of its tables: [`Record`], in table 0 of the file.
//!
//! The record names the pieces of a snapshot without tables: sessions, replies, timers, messages,
//! idempotency keys and the other fields of the service. Each piece is stored under its hash, so a
//! checkpoint writes only the pieces that have changed. The contents decide where a piece ends, as
//! in FastCDC (USENIX ATC 2016). An insertion therefore changes only the pieces around it.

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

/// The table of the record and its pieces.
const TABLE: TableId = 0;
/// Key of the record. The keys of pieces are longer.
const KEY: &[u8] = b"checkpoint";
/// Version of the format. It is the first field of a record.
const FORMAT: u16 = 2;

/// Bounds on the length of a piece in bytes. The average is about 12 KiB.
const PIECE_LEN: std::ops::Range<usize> = 4 << 10..48 << 10;
/// Number of bits of the rolling hash that are zero where a piece ends.
const BOUNDARY_BITS: u32 = 13;

/// See the [module](self).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    format: u16,
    /// Boot id of the journal that continues this checkpoint.
    owner: u64,
    index: LogIndex,
    term: Term,
    meta: Vec<u8>,
    /// The tables, in the order in which the service serializes them.
    tables: Vec<(TableId, Totals)>,
    /// The highest id that a table of the file has ever had.
    last_id: TableId,
    pieces: Vec<PieceHash>,
    /// Length of all pieces in bytes.
    state_len: u64,
}

type PieceHash = [u8; 16];
/// The different pieces of a state, by their hashes.
pub(super) type Pieces = BTreeMap<PieceHash, Bytes>;

impl Record {
    /// Returns the record of a checkpoint with this `state`, and its pieces.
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

    /// Begins a batch with this record and its `pieces`. It replaces the `previous` one of that file.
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

    /// Reads the record of a file; `None` if the file has no checkpoint.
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

    /// Reads the snapshot without tables from the `version` that has this record.
    pub(super) fn state(&self, version: &dyn Version) -> Result<Vec<u8>, StorageError> {
        let mut state = Vec::new();
        for at in 0..self.pieces.len() {
            state.extend_from_slice(&self.piece(version, at)?);
        }
        Ok(state)
    }

    /// Reads one piece of that snapshot.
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

    /// Identifies the checkpoint to the node core. The length is that of the pairs.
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

/// The facts of a record that a node needs to vote. They lie outside the tables too, and so outlast them.
#[derive(Serialize, Deserialize)]
pub(super) struct Label {
    format: u16,
    owner: u64,
    index: LogIndex,
    term: Term,
    /// Length of the pairs in bytes.
    len: u64,
    meta: Vec<u8>,
}

impl Label {
    pub(super) fn emit(record: &Record) -> Bytes {
        let &Record { format, owner, index, term, .. } = record;
        encode(&Self { format, owner, index, term, len: record.info().len, meta: record.meta.clone() })
    }

    /// Returns the checkpoint and its metadata, if the label belongs to the journal with the boot id `owner`.
    pub(super) fn parse(bytes: &[u8], owner: u64) -> Option<(SnapshotInfo, Bytes)> {
        let label = decode::<Self>(bytes).ok().filter(|label| (label.format, label.owner) == (FORMAT, owner))?;
        Some((SnapshotInfo { id: 0, index: label.index, term: label.term, len: label.len }, label.meta.into()))
    }
}

/// Cuts bytes into pieces, whose ends depend only on the 64 bytes before them.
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
