//! One checkpoint in its file: [`Saved`], and the [`PieceReader`] of its state outside the tables.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::record::Record;
use super::{ByteTable, Version};
use crate::service::table::file::{Base, TableFile};
use crate::service::table::layers::Layers;

/// A checkpoint (the replicated state, saved together with the service's tables) and the file that
/// stores it. It holds no `Version`, the storage engine's read snapshot of the file. That would
/// keep compactions from freeing the disk space of replaced data.
pub(super) struct Saved {
    record: Record,
    file: Arc<TableFile>,
}

impl Saved {
    /// Creates a handle for the checkpoint (a saved replicated state) that the last transaction on
    /// `file` has written, and that `record` describes. From now on, closing the file does not
    /// delete it.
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

    /// Returns the tables of this checkpoint. They always read the file's newest contents, so this
    /// checkpoint must be the latest in the file.
    pub(super) fn tables(&self) -> Vec<ByteTable> {
        let table = |&(id, totals): &(_, _)| {
            ByteTable::of(Layers::stored(Base::new(&self.file, id), totals))
        };
        self.record.tables().iter().map(table).collect()
    }
}

/// Reads the pieces of a checkpoint as one stream. After an error,
/// [`Store::check`](super::Store::check) returns its cause.
pub(crate) struct PieceReader {
    /// Declared before `saved`, which holds the file, so that it is dropped first.
    version: Arc<dyn Version>,
    saved: Arc<Saved>,
    next: usize,
    piece: Bytes,
}

impl PieceReader {
    /// Starts to read `saved`, which must be the latest checkpoint in its file.
    pub(super) fn new(saved: Arc<Saved>) -> Self {
        Self {
            version: saved.file().engine().version(),
            saved,
            next: 0,
            piece: Bytes::new(),
        }
    }
}

impl Read for PieceReader {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let record = self.saved.record();
        if self.piece.is_empty() && self.next < record.pieces().len() {
            let piece = record.piece(&*self.version, self.next);
            self.piece = piece.map_err(|error| io::Error::other(self.saved.file().fail(&error)))?;
            self.next += 1;
        }

        let len = to.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut to[..len]);
        Ok(len)
    }
}
