//! The checkpoints of a durable node: [`Store`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, Write};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;

use super::bytewise::WeakTable;
use super::file::{Base, Directory, TableFile};
use super::layers::Layers;
use super::record::{self, Record};
use super::stream::Image;
use super::{Batch, ByteTable, EngineFiles, Scan, TableId, Version};
use crate::applier::failure::catch;
use crate::applier::{Frozen, frozen};
use crate::service::SnapshotView;
use crate::snapshot::{ArchiveEvent, SnapshotInfo, SnapshotWanted};
use crate::storage::StorageError;
use crate::storage::journal::SCRUB_STEP_BYTES;

/// Number of pairs of a copied table that wait in memory for the engine.
const COPIED_PAIRS_MAX: usize = 256;

/// The tables of a durable node on its disk. See the [module](super) for the contract.
///
/// All threads of a node share it. It creates its first file with the first checkpoint, so a
/// service without tables has none.
pub struct Store {
    directory: Arc<Directory>,
    /// Boot id of the node's journal.
    owner: u64,
    /// No thread holds this lock while it waits for the disk.
    state: Mutex<State>,
    /// Held during a commit, so that the applier's state is not replaced meanwhile.
    committing: Mutex<()>,
}

/// A checkpoint, and the contents of its file at that commit.
struct Saved {
    file: Arc<TableFile>,
    record: Record,
    version: Arc<dyn Version>,
}

impl Saved {
    /// Returns the tables, each with the `base` for its id, and the snapshot without them.
    fn read(&self, base: impl Fn(TableId) -> Base) -> Result<(Vec<ByteTable>, Vec<u8>), StorageError> {
        let rest = self.record.state(&*self.version).map_err(|error| self.file.fail(&error))?;
        let table = |&(id, totals): &(TableId, _)| ByteTable::of(Layers::stored(base(id), totals));
        Ok((self.record.tables().iter().map(table).collect(), rest))
    }
}

#[derive(Default)]
struct State {
    /// The newest checkpoint.
    saved: Option<Arc<Saved>>,
    /// The file for the next checkpoint, unless that must create one.
    live: Option<Arc<TableFile>>,
    /// The tables in `live`, each with its object in the service.
    tables: BTreeMap<TableId, WeakTable>,
    /// Counts how often the applier's state was replaced.
    generation: u64,
    /// Highest number of a file so far.
    last_number: u64,
    /// The table and the key behind which the next scrub continues.
    scrubbed: (TableId, Option<Vec<u8>>),
}

impl Store {
    /// Finds the newest intact checkpoint in `files` for the journal with the boot id `owner`. It
    /// reads no pair of a table, and removes no file. The next checkpoint removes all other files.
    ///
    /// # Errors
    /// The files cannot be opened, are in use, or have the format of another version. A damaged
    /// file is logged and left out.
    pub fn open(files: Box<dyn EngineFiles>, owner: u64) -> Result<Arc<Self>, StorageError> {
        let mut numbers = files.list()?;
        numbers.sort_unstable();
        let directory = Arc::new(Directory { files, failure: OnceLock::new() });
        let mut state = State { last_number: numbers.last().copied().unwrap_or(0), ..State::default() };
        for number in numbers {
            let load = || {
                let file = TableFile::open(&directory, number)?;
                let version = file.engine().version();
                let Some(record) = Record::read(&*version, owner)? else { return Ok(None) };
                record.tables().iter().for_each(|(id, _)| file.reserve(*id));
                record.state(&*version).map(|_| Some(Arc::new(Saved { file, record, version })))
            };
            let index = |saved: &Option<Arc<Saved>>| saved.as_ref().map(|saved| saved.record.info().index);
            match load() {
                Ok(found) if index(&found) >= index(&state.saved) => state.saved = found,
                Ok(_) => {}
                Err(error @ StorageError::Damaged(_)) => {
                    tracing::warn!(number, reason = error.detail(), "a file of the tables cannot be read");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Arc::new(Self { directory, owner, state: Mutex::new(state), committing: Mutex::default() }))
    }

    /// The newest checkpoint, with the metadata of the node core.
    pub fn checkpoint(&self) -> Option<(SnapshotInfo, Bytes)> {
        self.state().saved.as_ref().map(|saved| (saved.record.info(), saved.record.wanted().meta))
    }

    /// Checks that no read has failed. A driver calls it before it sends the applier's answers or
    /// reports a panic, because a failed read ends a call of the service as a panic does.
    ///
    /// # Errors
    /// The node must stop. Its next start fetches the state from another member.
    #[inline]
    pub fn check(&self) -> Result<(), StorageError> {
        self.directory.failure.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Whether recent reads have waited for the disk.
    pub fn is_cold(&self) -> bool {
        self.state().live.as_ref().is_some_and(|file| file.engine().is_cold())
    }

    /// Writes a checkpoint of a frozen state, and then frees the memory of its changes. It blocks
    /// until the checkpoint is synced. Returns the event for the node core.
    ///
    /// # Errors
    /// The node must stop after any error. A full disk and a service that cannot write its fields
    /// are no errors, but events.
    pub fn save(&self, wanted: &SnapshotWanted, frozen: Frozen) -> Result<ArchiveEvent, StorageError> {
        let (growth, generation) = frozen.origin();
        let saved = frozen.into_parts().map_err(|error| StorageError::State(error.to_string()));
        match saved.and_then(|(images, state)| self.commit(wanted, generation, &images, &state.into())) {
            Ok(Some(info)) => Ok(ArchiveEvent::Saved { info, growth }),
            Ok(None) => Ok(ArchiveEvent::NotSaved(None)),
            Err(error @ (StorageError::Full(_) | StorageError::State(_))) => Ok(ArchiveEvent::NotSaved(Some(error))),
            Err(error) => Err(error),
        }
    }

    /// Returns `None` if the applier has another state by now.
    fn commit(
        &self,
        wanted: &SnapshotWanted,
        generation: u64,
        images: &[Image],
        rest: &Bytes,
    ) -> Result<Option<SnapshotInfo>, StorageError> {
        self.check()?;
        let _committing = self.committing.lock().unwrap_or_else(PoisonError::into_inner);
        if self.generation() != generation {
            return Ok(None);
        }
        let live = self.state().live.clone();
        let file = live.map_or_else(|| self.create_file(), Ok)?;
        let state = self.state();
        let previous = state.saved.clone().filter(|saved| Arc::ptr_eq(&saved.file, &file));

        // A table that the file does not have yet is written completely.
        let mut unused = BTreeSet::from_iter(state.tables.keys().copied());
        let mut stored_id = |image: &Image| image.origin.read().base()?.id_in(&file).filter(|id| unused.remove(id));
        let places: Vec<_> = images.iter().map(|image| (image, stored_id(image))).collect();
        let places: Vec<_> =
            places.into_iter().map(|(image, id)| (image, id.unwrap_or_else(|| file.new_id()), id.is_none())).collect();
        // The service may keep a table outside of its state.
        let kept = unused.iter().filter_map(|id| state.tables[id].upgrade());
        kept.for_each(|table| table.write().pin());
        drop(state);

        let totals: Vec<_> = places.iter().map(|(image, id, _)| (*id, image.copy.read().totals())).collect();
        let mut record = None;
        let committed = file.engine().commit(&mut |batch| {
            unused.iter().try_for_each(|id| batch.clear(*id))?;
            places.iter().try_for_each(|(image, id, is_new)| self.write_table(batch, &image.copy, *id, *is_new))?;
            let previous = previous.as_ref().map(|saved| &saved.record);
            record = Some(Record::write(batch, previous, (self.owner, wanted), totals.clone(), rest)?);
            Ok(())
        });
        committed.map_err(|error| if matches!(error, StorageError::Damaged(_)) { file.fail(&error) } else { error })?;
        let record = record.expect("a commit has run its function");
        let (info, number) = (record.info(), file.number());

        for (image, id, _) in &places {
            image.origin.write().settle(&image.copy.read(), Base::new(&file, *id));
        }
        let mut state = self.state();
        state.tables = places.iter().map(|(image, id, _)| (*id, image.origin.downgrade())).collect();
        state.saved = Some(Arc::new(Saved { version: file.engine().version(), file, record }));
        drop(state);
        self.remove_all_but(Some(number))?;
        Ok(Some(info))
    }

    fn write_table(
        &self,
        batch: &mut dyn Batch,
        table: &ByteTable,
        id: TableId,
        is_new: bool,
    ) -> Result<(), StorageError> {
        if !is_new {
            return table.read().changes().try_for_each(|mut changes| batch.write(id, &mut changes));
        }
        let mut pairs = table.iter().map(|(key, value)| (key.into(), Some(value)));
        loop {
            // A failed read must not unwind through the engine.
            let Ok(some) = catch(|| Vec::from_iter(pairs.by_ref().take(COPIED_PAIRS_MAX))) else {
                return Err(self.check().expect_err("only a failed read unwinds"));
            };
            if some.is_empty() {
                return Ok(());
            }
            batch.write(id, &mut some.into_iter())?;
        }
    }

    /// Returns the newest checkpoint as a snapshot for other nodes and for backups. Later
    /// checkpoints do not change it.
    ///
    /// # Errors
    /// As for [`check`](Self::check).
    ///
    /// # Panics
    /// If there is no checkpoint.
    pub fn export(&self) -> Result<(SnapshotWanted, Export), StorageError> {
        let saved = self.saved()?;
        let (tables, rest) = saved.read(|id| Base::pinned(&saved.file, id, &saved.version))?;
        Ok((saved.record.wanted(), Export { tables: tables.into_iter().map(Image::of).collect(), rest }))
    }

    /// Reads the next 256 KiB of the newest checkpoint, and begins again after the last one.
    ///
    /// # Errors
    /// As for [`check`](Self::check).
    pub fn scrub(&self) -> Result<(), StorageError> {
        let state = self.state();
        let (Some(saved), (from, after)) = (state.saved.clone(), state.scrubbed.clone()) else {
            return Ok(());
        };
        drop(state);
        let ids = BTreeSet::from_iter(saved.record.tables().iter().map(|(id, _)| *id).chain([record::TABLE]));
        let (mut bytes, mut next) = (0, (record::TABLE, None));
        for &id in ids.range(from..) {
            let mut each = |key: &[u8], value: &[u8]| {
                bytes += key.len() + value.len() + 1;
                if bytes >= SCRUB_STEP_BYTES {
                    next = (id, Some(key.to_vec()));
                }
                bytes < SCRUB_STEP_BYTES
            };
            let scan = Scan::after(after.as_deref().filter(|_| id == from));
            saved.version.scan(id, scan, &mut each).map_err(|error| saved.file.fail(&error))?;
            if next.1.is_some() {
                break;
            }
        }
        self.state().scrubbed = next;
        Ok(())
    }

    /// The number of the applier's present state, which a frozen state carries to [`Self::save`].
    pub(crate) fn generation(&self) -> u64 {
        self.state().generation
    }

    /// Lets the applier continue from the newest checkpoint. Returns its tables, and the snapshot
    /// without them.
    pub(crate) fn resume(&self) -> Result<(Vec<ByteTable>, Vec<u8>), StorageError> {
        let _committing = self.committing.lock().unwrap_or_else(PoisonError::into_inner);
        let saved = self.saved()?;
        let (tables, rest) = saved.read(|id| Base::new(&saved.file, id))?;
        let mut state = self.state();
        state.generation += 1;
        state.live = Some(Arc::clone(&saved.file));
        drop(state);
        self.adopt(&tables);
        Ok((tables, rest))
    }

    /// Creates the file for the tables of a snapshot that replaces the applier's state.
    pub(super) fn begin_file(&self) -> Result<Arc<TableFile>, StorageError> {
        let _committing = self.committing.lock().unwrap_or_else(PoisonError::into_inner);
        self.state().generation += 1;
        self.create_file()
    }

    /// Notes the tables of the applier's new state.
    pub(super) fn adopt(&self, tables: &[ByteTable]) {
        let mut state = self.state();
        let Some(file) = state.live.clone() else { return };
        let place = |table: &ByteTable| Some((table.read().base()?.id_in(&file)?, table.downgrade()));
        state.tables = tables.iter().filter_map(place).collect();
    }

    fn saved(&self) -> Result<Arc<Saved>, StorageError> {
        self.check().map(|()| self.state().saved.clone().expect("the node core knows of a checkpoint"))
    }

    /// Creates the file for the next checkpoint. The caller holds the lock for commits.
    fn create_file(&self) -> Result<Arc<TableFile>, StorageError> {
        let mut state = self.state();
        state.last_number += 1;
        let (number, saved) = (state.last_number, state.saved.as_ref().map(|saved| saved.file.number()));
        drop(state);
        // Files without a checkpoint would otherwise pile up while the node fails to catch up.
        self.remove_all_but(saved)?;
        let file = TableFile::open(&self.directory, number)?;
        let mut state = self.state();
        (state.live, state.tables) = (Some(Arc::clone(&file)), BTreeMap::new());
        Ok(file)
    }

    /// The caller holds the lock for commits, so no other file is being received.
    fn remove_all_but(&self, number: Option<u64>) -> Result<(), StorageError> {
        let files = &self.directory.files;
        files.list()?.into_iter().filter(|other| Some(*other) != number).try_for_each(|other| files.remove(other))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("directory", &self.directory).finish_non_exhaustive()
    }
}

/// A checkpoint that writes itself as a snapshot; see [`Store::export`].
pub struct Export {
    tables: Vec<Image>,
    /// The snapshot without the tables.
    rest: Vec<u8>,
}

impl SnapshotView for Export {
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        frozen::write_tables(&self.tables, to)?;
        to.write_all(&self.rest)
    }
}

impl fmt::Debug for Export {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Export").field("tables", &self.tables.len()).finish_non_exhaustive()
    }
}
