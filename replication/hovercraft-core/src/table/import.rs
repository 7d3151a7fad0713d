//! Writes the state in a snapshot straight into a new file of tables: [`Import`] (protocol.md §7.18).

use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};

use super::record::Record;
use super::saved::Saved;
use super::{TableId, stream};
use crate::service::table::file::TableFile;
use crate::service::table::layers::Totals;
use crate::snapshot::SnapshotWanted;
use crate::storage::StorageError;

/// Length in bytes of the pairs that one commit adds, and that wait in memory for it.
const BATCH_BYTES: usize = 8 << 20;

/// A file that has no checkpoint yet. A start ignores it, and dropping this value removes it.
pub(super) struct Import {
    file: Arc<TableFile>,
    /// The bytes that are not parsed yet. Behind the tables, these are the rest of the snapshot.
    buffer: BytesMut,
    /// Number of tables that have not begun; `None` before the head.
    tables_left: Option<u32>,
    /// The tables so far, with the sums over the pairs that have arrived.
    tables: Vec<(TableId, Totals)>,
    /// Number of pairs that the last table still lacks, and its last key.
    pairs_left: (u64, Option<Bytes>),
    batch: Vec<(TableId, Bytes, Bytes)>,
    batch_bytes: usize,
}

impl Import {
    pub(super) fn new(file: Arc<TableFile>) -> Self {
        let (buffer, tables, batch) = Default::default();
        Self { file, buffer, tables_left: None, tables, pairs_left: (0, None), batch, batch_bytes: 0 }
    }

    /// Takes the next bytes of a state that [has tables](stream::has_tables). Any bytes are safe.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if they are malformed, or the error of the disk.
    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.buffer.extend_from_slice(bytes);
        while self.parse_item()? {
            if self.batch_bytes >= BATCH_BYTES {
                self.flush()?;
            }
        }
        Ok(())
    }

    /// Takes the next item from the buffer. Returns false if it is incomplete, or if the tables have ended.
    fn parse_item(&mut self) -> Result<bool, StorageError> {
        let mut rest = &self.buffer[..];
        match (&mut self.tables_left, self.tables.last_mut()) {
            (None, _) => {
                let (Ok(_), Ok(count)) = (rest.try_get_u16(), rest.try_get_u32()) else { return Ok(false) };
                self.tables_left = Some(count);
            }
            (_, Some((id, totals))) if self.pairs_left.0 > 0 => {
                let Some((key, value)) = stream::take_pair(&mut rest) else { return Ok(false) };
                let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                if self.pairs_left.1.replace(key.clone()).is_some_and(|last| last >= key) {
                    return Err(StorageError::Damaged("the keys of a table are not in order".to_owned()));
                }
                totals.add(&key, &value);
                self.pairs_left.0 -= 1;
                self.batch_bytes += key.len() + value.len() + 2 * size_of::<(TableId, Bytes, Bytes)>();
                self.batch.push((*id, key, value));
            }
            (Some(0), _) => return Ok(false),
            (Some(left), _) => {
                let Ok(len) = rest.try_get_u64() else { return Ok(false) };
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
            pairs.chunk_by(|one, two| one.0 == two.0).try_for_each(|pairs| {
                batch.write(pairs[0].0, &mut pairs.iter().map(|(_, key, value)| (key.to_vec(), Some(value.clone()))))
            })
        })
    }

    /// Writes the checkpoint, for the journal with the boot id `owner`. The caller has checked that the
    /// bytes were those of the snapshot `wanted`.
    ///
    /// # Errors
    /// As for [`push`](Self::push).
    pub(super) fn finish(mut self, owner: u64, wanted: &SnapshotWanted) -> Result<Arc<Saved>, StorageError> {
        if self.tables_left != Some(0) || self.pairs_left.0 > 0 {
            return Err(StorageError::Damaged("the snapshot ends within its tables".to_owned()));
        }
        if !self.batch.is_empty() {
            self.flush()?;
        }
        let (record, pieces) = Record::new((owner, wanted), (self.tables, self.file.last_id()), &self.buffer.freeze());
        self.file.engine().commit(&mut |batch| record.write(batch, None, &pieces))?;
        Ok(Saved::new(self.file, record))
    }
}
