//! One checkpoint in its file: [`Saved`].

use std::sync::Arc;

use super::ByteTable;
use super::record::Record;
use crate::service::table::file::{Base, TableFile};
use crate::service::table::layers::Layers;
use crate::storage::StorageError;

/// A checkpoint and its file. It has no version of that file, which would keep the room of all that a
/// compaction replaces.
pub(super) struct Saved {
    record: Record,
    file: Arc<TableFile>,
}

impl Saved {
    /// Returns the checkpoint that the last commit of `file` has written. The file now outlasts the process.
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

    /// Returns the tables, which read the newest contents of the file, and the snapshot without them.
    /// The file must have no later checkpoint.
    pub(super) fn read(&self) -> Result<(Vec<ByteTable>, Vec<u8>), StorageError> {
        let rest = self.record.state(&*self.file.engine().version()).map_err(|error| self.file.fail(&error))?;
        let table = |&(id, totals): &(_, _)| ByteTable::of(Layers::stored(Base::new(&self.file, id), totals));
        Ok((self.record.tables().iter().map(table).collect(), rest))
    }
}
