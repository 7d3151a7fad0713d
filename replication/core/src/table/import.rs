//! Writes the state in a snapshot straight into a new file of tables: [`Import`]
//! (docs/internals/protocol/snapshots.md#tables).

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};

use super::pieces::PieceWriter;
use super::record::{Record, write_pieces};
use super::saved::Saved;
use super::{TableId, stream};
use crate::service::table::file::TableFile;
use crate::service::table::layers::Totals;
use crate::snapshot::SnapshotWanted;
use crate::storage::StorageError;

/// Bytes of key-value pairs that an import buffers in memory before it commits them to the file.
const BATCH_BYTES: usize = 8 << 20;

/// Writes a snapshot's key-value tables into a new file. The file is complete once the rest of the
/// replicated state is committed to it (a checkpoint). Until then, a restart ignores the file, and
/// dropping this value removes it.
pub(super) struct Import {
    file: Arc<TableFile>,
    /// The received bytes that are not parsed yet.
    buffer: BytesMut,
    /// Number of tables that have not begun yet; `None` until the header with the number of tables
    /// is parsed.
    tables_left: Option<u32>,
    /// For each table of the snapshot that has begun to arrive: its id, and the count, size and
    /// hash of its key-value pairs so far.
    tables: Vec<(TableId, Totals)>,
    /// Number of key-value pairs that are still to be read for the current table, and the last key
    /// read. That key serves to check that the keys ascend.
    pairs_left: (u64, Option<Bytes>),
    batch: Vec<(TableId, Bytes, Bytes)>,
    batch_bytes: usize,
    /// The state that follows the last table.
    rest: PieceWriter,
}

impl Import {
    pub(super) fn new(file: Arc<TableFile>) -> Self {
        let (buffer, tables, batch) = Default::default();
        Self {
            file,
            buffer,
            tables_left: None,
            tables,
            pairs_left: (0, None),
            batch,
            batch_bytes: 0,
            rest: PieceWriter::default(),
        }
    }

    /// Parses the next bytes of a snapshot, and writes the key-value pairs to disk. The snapshot's
    /// state must be one that [has tables](stream::has_tables). Untrusted bytes are safe to pass.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if the bytes are malformed, or the error of the disk.
    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.buffer.extend_from_slice(bytes);
        while self.parse_item()? {
            if self.batch_bytes >= BATCH_BYTES {
                self.flush()?;
            }
        }
        if self.has_all_tables() {
            self.push_rest()
        } else {
            Ok(())
        }
    }

    fn has_all_tables(&self) -> bool {
        self.tables_left == Some(0) && self.pairs_left.0 == 0
    }

    fn push_rest(&mut self) -> Result<(), StorageError> {
        if !self.batch.is_empty() {
            self.flush()?;
        }

        self.rest.push(&self.buffer.split());
        if self.rest.new_bytes() < BATCH_BYTES {
            return Ok(());
        }
        let pieces = self.rest.take_new();
        self.file
            .engine()
            .commit(&mut |batch| write_pieces(batch, pieces.clone()))
    }

    /// Parses the next item in the buffer: the header, a table's length or a pair. Returns false if
    /// the item is incomplete, or if the tables have ended.
    fn parse_item(&mut self) -> Result<bool, StorageError> {
        let mut rest = &self.buffer[..];
        match (&mut self.tables_left, self.tables.last_mut()) {
            (None, _) => {
                let (Ok(_), Ok(count)) = (rest.try_get_u16(), rest.try_get_u32()) else {
                    return Ok(false);
                };
                self.tables_left = Some(count);
            }
            (_, Some((id, totals))) if self.pairs_left.0 > 0 => {
                let Some((key, value)) = stream::take_pair(&mut rest) else {
                    return Ok(false);
                };
                let key = Bytes::copy_from_slice(key);
                let value = Bytes::copy_from_slice(value);
                if self
                    .pairs_left
                    .1
                    .replace(key.clone())
                    .is_some_and(|last| last >= key)
                {
                    return Err(StorageError::Damaged(
                        "the keys of a table are not in order".to_owned(),
                    ));
                }
                totals.add(&key, &value);
                self.pairs_left.0 -= 1;
                self.batch_bytes +=
                    key.len() + value.len() + 2 * size_of::<(TableId, Bytes, Bytes)>();
                self.batch.push((*id, key, value));
            }
            (Some(0), _) => return Ok(false),
            (Some(left), _) => {
                let Ok(len) = rest.try_get_u64() else {
                    return Ok(false);
                };
                (*left, self.pairs_left) = (*left - 1, (len, None));
                self.tables.push((self.file.new_id(), Totals::default()));
            }
        }
        self.buffer.advance(self.buffer.len() - rest.len());
        Ok(true)
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        let pairs = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        self.file.engine().commit(&mut |batch| {
            pairs
                .chunk_by(|one, two| one.0 == two.0)
                .try_for_each(|pairs| {
                    batch.write(
                        pairs[0].0,
                        &mut pairs
                            .iter()
                            .map(|(_, key, value)| (key.to_vec(), Some(value.clone()))),
                    )
                })
        })
    }

    /// Completes the import of a snapshot by committing it as a checkpoint, the saved state from
    /// which a restart continues. `owner` is the boot id (the random id) of this node's storage.
    /// The caller has checked that the bytes were those of the snapshot `wanted`.
    ///
    /// # Errors
    /// As for [`push`](Self::push).
    pub(super) fn finish(
        self,
        owner: u64,
        wanted: &SnapshotWanted,
    ) -> Result<Arc<Saved>, StorageError> {
        if !self.has_all_tables() {
            return Err(StorageError::Damaged(
                "the snapshot ends within its tables".to_owned(),
            ));
        }

        let pieces = self.rest.finish();
        let record = Record::new((owner, wanted), (self.tables, self.file.last_id()), &pieces);
        self.file
            .engine()
            .commit(&mut |batch| record.write(batch, &pieces))?;
        Ok(Saved::new(self.file, record))
    }
}
