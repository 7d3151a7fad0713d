use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};

use super::pieces::PieceWriter;
use super::record::{Record, StoredTable, write_pieces};
use super::saved::Checkpoint;
use super::stream;
use crate::service::table::TableId;
use crate::service::table::file::TableFile;
use crate::service::table::layers::Totals;
use crate::snapshot::SnapshotRequest;
use crate::storage::StorageError;

const BATCH_BYTES: usize = 8 << 20;

/// About what a row of a batch takes besides its key and value, here and in the engine.
const ROW_OVERHEAD: usize = 144;

/// An import in progress. Until [`finish`](Self::finish) commits a checkpoint, a restart ignores
/// the file and dropping the import removes it.
pub(super) struct Import {
    file: Arc<TableFile>,
    unparsed: BytesMut,
    tables_left: Option<u32>,
    tables: Vec<StoredTable>,
    rows_left: u64,
    last_key: Option<Vec<u8>>,
    batch: Vec<Row>,
    /// The keys and values of `batch`. Allocating each of them took a third of an import's time.
    batch_bytes: Vec<u8>,
    trailing_state: PieceWriter,
}

struct Row {
    table: TableId,
    key: Range<usize>,
    value: Range<usize>,
}

impl Import {
    pub(super) fn new(file: Arc<TableFile>) -> Self {
        Self {
            file,
            unparsed: BytesMut::new(),
            tables_left: None,
            tables: Vec::new(),
            rows_left: 0,
            last_key: None,
            batch: Vec::new(),
            batch_bytes: Vec::new(),
            trailing_state: PieceWriter::default(),
        }
    }

    /// Imports the next bytes of an untrusted state that [has tables](stream::has_tables).
    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.unparsed.extend_from_slice(bytes);
        while self.parse_item()? {
            // Count the per-row overhead too, so that tiny rows also fill a batch.
            if self.batch_bytes.len() + self.batch.len() * ROW_OVERHEAD >= BATCH_BYTES {
                self.flush()?;
            }
        }

        if self.has_all_tables() {
            self.push_trailing_state()?;
        }
        Ok(())
    }

    fn has_all_tables(&self) -> bool {
        self.tables_left == Some(0) && self.rows_left == 0
    }

    /// Buffers the state that follows the tables, and commits its pieces in batches.
    fn push_trailing_state(&mut self) -> Result<(), StorageError> {
        if !self.batch.is_empty() {
            self.flush()?;
        }

        self.trailing_state.push(&self.unparsed.split());
        if self.trailing_state.new_bytes() < BATCH_BYTES {
            return Ok(());
        }

        let pieces = self.trailing_state.take_new();
        self.file
            .engine()
            .commit(&mut |batch| write_pieces(batch, pieces.clone()))
    }

    /// Parses one header, row count or row. Returns `false` if more input is needed or the tables
    /// have ended.
    fn parse_item(&mut self) -> Result<bool, StorageError> {
        let mut rest = &self.unparsed[..];
        if self.tables_left.is_none() {
            let Ok(_version) = rest.try_get_u16() else {
                return Ok(false);
            };
            let Ok(count) = rest.try_get_u32() else {
                return Ok(false);
            };
            self.tables_left = Some(count);
        } else if self.rows_left > 0
            && let Some(table) = self.tables.last_mut()
        {
            let Some((key, value)) = stream::parse_row(&mut rest) else {
                return Ok(false);
            };
            if self.last_key.as_deref().is_some_and(|last| last >= key) {
                return Err(StorageError::Damaged(
                    "the keys of a table are not in order".to_owned(),
                ));
            }
            key.clone_into(self.last_key.get_or_insert_default());

            table.totals.add(key, value);
            self.rows_left -= 1;
            let [key, value] = [key, value].map(|bytes| {
                let start = self.batch_bytes.len();
                self.batch_bytes.extend_from_slice(bytes);
                start..self.batch_bytes.len()
            });
            self.batch.push(Row {
                table: table.id,
                key,
                value,
            });
        } else if let Some(tables_left @ 1..) = self.tables_left {
            let Ok(rows) = rest.try_get_u64() else {
                return Ok(false);
            };
            self.tables_left = Some(tables_left - 1);
            self.rows_left = rows;
            self.last_key = None;
            self.tables.push(StoredTable {
                id: self.file.new_id(),
                totals: Totals::default(),
            });
        } else {
            return Ok(false);
        }

        self.unparsed.advance(self.unparsed.len() - rest.len());
        Ok(true)
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        let rows = std::mem::take(&mut self.batch);
        let bytes = std::mem::take(&mut self.batch_bytes);

        self.file.engine().commit(&mut |batch| {
            for rows in rows.chunk_by(|a, b| a.table == b.table) {
                let mut changes = rows.iter().map(|row| {
                    let value = Bytes::copy_from_slice(&bytes[row.value.clone()]);
                    (bytes[row.key.clone()].to_vec(), Some(value))
                });
                batch.write(rows[0].table, &mut changes)?;
            }
            Ok(())
        })
    }

    /// Commits the import as a checkpoint for the boot id `owner`. The caller must have verified
    /// that the input was the snapshot `wanted`.
    pub(super) fn finish(
        self,
        owner: u64,
        wanted: &SnapshotRequest,
    ) -> Result<Arc<Checkpoint>, StorageError> {
        if !self.has_all_tables() {
            return Err(StorageError::Damaged(
                "the snapshot ends within its tables".to_owned(),
            ));
        }

        let pieces = self.trailing_state.finish();
        let record = Record::new(owner, wanted, self.tables, self.file.last_id(), &pieces);
        self.file
            .engine()
            .commit(&mut |batch| record.write(batch, &pieces))?;
        Ok(Checkpoint::new(self.file, record))
    }
}
