//! One checkpoint in its file: [`Saved`].

use std::sync::Arc;

use super::ByteTable;
use super::record::Record;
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
        let table = |&(id, totals): &(_, _)| ByteTable::of(Layers::stored(Base::new(&self.file, id), totals));
        self.record.tables().iter().map(table).collect()
    }
}
