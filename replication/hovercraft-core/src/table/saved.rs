//! One checkpoint in its file: [`Saved`].

use std::sync::Arc;

use super::ByteTable;
use super::record::Record;
use crate::service::table::file::{Base, TableFile};
use crate::service::table::layers::Layers;
use crate::storage::StorageError;

/// A checkpoint (the replicated state, saved together with the service's tables) and its file. It
/// holds no `Version` of the file, because that would keep compactions from freeing the disk space
/// of replaced data.
pub(super) struct Saved {
    record: Record,
    file: Arc<TableFile>,
}

impl Saved {
    /// Creates the handle of the checkpoint that the last commit of `file` has written. The file is
    /// no longer removed when it is closed.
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

    /// Returns the key-value tables that this checkpoint has saved, and the encoded rest of the
    /// replicated state. The tables read the newest contents of the file, so the file must have no
    /// later checkpoint.
    pub(super) fn read(&self) -> Result<(Vec<ByteTable>, Vec<u8>), StorageError> {
        let rest = self.record.state(&*self.file.engine().version()).map_err(|error| self.file.fail(&error))?;
        let table = |&(id, totals): &(_, _)| ByteTable::of(Layers::stored(Base::new(&self.file, id), totals));
        Ok((self.record.tables().iter().map(table).collect(), rest))
    }
}
