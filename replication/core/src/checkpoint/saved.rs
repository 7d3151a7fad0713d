use std::io::{self, Read};
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::record::{Record, StoredTable};
use crate::service::table::file::{Base, TableFile};
use crate::service::table::layers::Layers;
use crate::service::table::{ByteTable, Version};

/// A checkpoint and its file. Deliberately holds no `Version`, which would stop compactions from
/// freeing replaced data.
pub(super) struct Checkpoint {
    record: Record,
    file: Arc<TableFile>,
}

impl Checkpoint {
    /// `record` must be the file's last commit. From now on, closing the file doesn't delete it.
    pub(super) fn new(file: Arc<TableFile>, record: Record) -> Arc<Self> {
        file.set_obsolete(false);
        Arc::new(Self { record, file })
    }

    pub(super) fn record(&self) -> &Record {
        &self.record
    }

    pub(super) fn file(&self) -> &Arc<TableFile> {
        &self.file
    }

    /// The tables read the file's newest contents, so this must be its latest checkpoint.
    pub(super) fn tables(&self) -> Vec<ByteTable> {
        let open = |table: &StoredTable| {
            let base = Base::new(&self.file, table.id);
            ByteTable::from_layers(Layers::on_disk(base, table.totals))
        };
        self.record.tables().iter().map(open).collect()
    }
}

/// Reads a checkpoint's pieces as one stream. Errors are also reported by
/// [`Store::check`](super::Store::check).
pub(crate) struct PieceReader {
    /// Declared first so that it's dropped before the file.
    version: Arc<dyn Version>,
    checkpoint: Arc<Checkpoint>,
    next_piece: usize,
    piece: Bytes,
}

impl PieceReader {
    /// `saved` must be the latest checkpoint in its file.
    pub(super) fn new(saved: Arc<Checkpoint>) -> Self {
        Self {
            version: saved.file().engine().version(),
            checkpoint: saved,
            next_piece: 0,
            piece: Bytes::new(),
        }
    }
}

impl Read for PieceReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let record = self.checkpoint.record();
        if self.piece.is_empty() && self.next_piece < record.pieces().len() {
            let piece = record.piece(&*self.version, self.next_piece);
            self.piece = piece
                .map_err(|error| io::Error::other(self.checkpoint.file().record_failure(&error)))?;
            self.next_piece += 1;
        }

        let len = buf.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut buf[..len]);
        Ok(len)
    }
}
