use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};

use bytes::Bytes;

use super::import::Import;
use super::pieces::PieceWriter;
use super::record::{Record, StoredTable};
use super::saved::{Checkpoint, PieceReader};
use super::stream::Image;
use super::view::{Export, ExportStep, View};
use crate::panics::{catch, lock};
use crate::service::table::bytewise::WeakTable;
use crate::service::table::file::{Base, Directory, TableFile};
use crate::service::table::{Batch, ByteTable, EngineFiles, TableId};
use crate::snapshot::{SnapshotInfo, SnapshotRequest, SnapshotStoreEvent};
use crate::storage::StorageError;

const COPIED_ROWS_MAX: usize = 256;

const RESTORE_BUFFER_LEN: usize = 64 << 10;

/// A durable node's on-disk tables. See the [module documentation](super) for the contract.
///
/// The store is shared by all of a node's threads. It creates no file until the first checkpoint,
/// so a service without tables has none.
pub struct Store {
    directory: Arc<Directory>,
    /// Boot id of the WAL that the checkpoints belong to.
    owner: u64,
    /// Never held while waiting for the disk.
    state: Mutex<State>,
    /// Held during a commit, so that the replica's state can't be replaced meanwhile.
    commit_lock: Mutex<()>,
    /// The applier only needs this lock to install a snapshot.
    views: Mutex<Views>,
}

#[derive(Default)]
struct Views {
    /// Checkpoints that were received or have been exported.
    ready: Vec<View>,
    export: Option<Box<Export>>,
}

struct Placement<'a> {
    image: &'a Image,
    id: TableId,
    /// The file doesn't have the table yet, so it must be written in full.
    is_new: bool,
}

#[derive(Default)]
struct State {
    newest_checkpoint: Option<Arc<Checkpoint>>,
    /// The file for the next checkpoint, or `None` if it must create one.
    live_file: Option<Arc<TableFile>>,
    /// The service's tables that are stored in the live file.
    tables: BTreeMap<TableId, WeakTable>,
    /// Incremented whenever the whole state is replaced, such as by a snapshot.
    generation: u64,
    last_file_number: u64,
    leftover_files: Vec<u64>,
}

impl Store {
    /// Finds the newest intact checkpoint in `files` for the boot id `owner`.
    ///
    /// Reads no rows and removes only unfinished imports. Damaged files are logged and skipped, but
    /// it is an error if the files can't be opened, are in use, or have an unsupported format.
    pub fn open(files: Box<dyn EngineFiles>, owner: u64) -> Result<Arc<Self>, StorageError> {
        let mut numbers = files.list()?;
        numbers.sort_unstable();

        let directory = Arc::new(Directory {
            files,
            failure: OnceLock::new(),
            set_aside_lock: Mutex::default(),
            read_views: Mutex::default(),
            engines: Mutex::default(),
            is_released: AtomicBool::new(false),
        });
        let mut state = State {
            last_file_number: numbers.last().copied().unwrap_or(0),
            ..State::default()
        };

        let index_of = |saved: &Option<Arc<Checkpoint>>| {
            saved.as_ref().map(|saved| saved.record().info().index)
        };
        for &number in &numbers {
            match Self::load(&directory, number, owner) {
                Ok(found) if index_of(&found) >= index_of(&state.newest_checkpoint) => {
                    state.newest_checkpoint = found
                }
                Ok(_) => {}
                Err(error @ StorageError::Damaged(_)) => {
                    tracing::warn!(
                        number,
                        reason = error.detail(),
                        "a file of the tables cannot be read"
                    );
                }
                Err(error) => return Err(error),
            }
        }

        if let Some(saved) = &state.newest_checkpoint {
            numbers.retain(|number| *number != saved.file().number());
        }
        state.leftover_files = numbers;
        Ok(Arc::new(Self {
            directory,
            owner,
            state: state.into(),
            commit_lock: Mutex::default(),
            views: Mutex::default(),
        }))
    }

    /// Opens table file `number` and returns its checkpoint, if it has one.
    fn load(
        directory: &Arc<Directory>,
        number: u64,
        owner: u64,
    ) -> Result<Option<Arc<Checkpoint>>, StorageError> {
        let file = TableFile::open(directory, number)?;
        // An import can't be resumed after a restart, and the next one needs the space.
        file.set_obsolete(file.engine().is_unfinished_import());

        let version = file.engine().version();
        let Some(record) = Record::read(&*version, owner)? else {
            return Ok(None);
        };

        file.reserve_ids_through(record.last_id());
        record.check_pieces(&*version)?;
        Ok(Some(Checkpoint::new(file, record)))
    }

    /// The newest checkpoint and its metadata.
    pub fn checkpoint(&self) -> Option<(SnapshotInfo, Bytes)> {
        self.state()
            .newest_checkpoint
            .as_ref()
            .map(|saved| (saved.record().info(), saved.record().wanted().meta))
    }

    /// Checks that no table read has failed.
    ///
    /// Call this before sending replies or reporting a service panic, because a failed read unwinds
    /// through the service and looks like one.
    ///
    /// # Errors
    /// The read's error, which is fatal. If the file was damaged, the node fetches the state from a
    /// peer when it restarts.
    #[inline]
    pub fn check(&self) -> Result<(), StorageError> {
        match self.directory.failure.get() {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Frees disk space at startup by removing superseded files and
    /// [reclaiming](crate::service::table::Engine::reclaim) garbage.
    pub fn reclaim(&self) -> Result<(), StorageError> {
        let Some(saved) = self.state().newest_checkpoint.clone() else {
            return Ok(());
        };
        self.remove_leftovers()?;
        saved.file().engine().reclaim();
        Ok(())
    }

    /// Lets another store open the files, although a hung call still uses this one. No checkpoint
    /// or import may be running.
    pub fn release(&self) {
        let directory = &self.directory;
        // With a failure on record, a read that misses a file doesn't set the tables aside.
        let guard = lock(&directory.set_aside_lock);
        let stopped = StorageError::Io("the node has closed its tables".to_owned().into());
        _ = directory.failure.set(stopped);
        drop(guard);

        directory.is_released.store(true, Ordering::SeqCst);
        let engines = std::mem::take(&mut *lock(&directory.engines));
        for engine in engines.iter().filter_map(Weak::upgrade) {
            engine.release();
        }
    }

    /// Whether recent reads have waited for the disk.
    pub fn is_cold(&self) -> bool {
        self.state()
            .live_file
            .as_ref()
            .is_some_and(|file| file.engine().is_cold())
    }
}

impl Store {
    /// Writes a checkpoint and blocks until it's synced, or returns `None` if `generation` is
    /// stale. Also returns the size of the state outside the tables.
    ///
    /// `write_rest` serializes the state outside the tables, and returns frozen copies of the
    /// tables.
    pub(crate) fn commit(
        &self,
        wanted: &SnapshotRequest,
        generation: u64,
        write_rest: impl FnOnce(&mut dyn Write) -> io::Result<Vec<Image>>,
    ) -> Result<Option<(SnapshotInfo, u64)>, StorageError> {
        self.check()?;
        let _committing = lock(&self.commit_lock);
        if self.generation() != generation {
            guard!("checkpoint-of-replaced-state");
            return Ok(None);
        }

        // Only pieces that are already in the live file can be reused.
        let live = self.state().live_file.clone();
        let is_in_live = |saved: &Arc<Checkpoint>| {
            live.as_ref()
                .is_some_and(|live| Arc::ptr_eq(saved.file(), live))
        };
        let previous = self.state().newest_checkpoint.clone().filter(is_in_live);
        let stored_pieces = previous
            .as_ref()
            .map_or(&[][..], |saved| saved.record().pieces());

        let mut piece_writer = PieceWriter::new(stored_pieces);
        let images = write_rest(&mut piece_writer)
            .map_err(|error| StorageError::State(error.to_string()))?;
        let pieces = piece_writer.finish();

        let file = match live {
            Some(file) => file,
            None => self.create_file()?,
        };
        let mut placements = self.place_tables(&file, &images);

        // The commit may wait for a merge, which can't free disk space while these copies pin its
        // input.
        for placement in placements.iter().filter(|placement| !placement.is_new) {
            placement.image.copy.write().drop_base();
        }

        let tables = placements
            .iter()
            .map(|placement| StoredTable {
                id: placement.id,
                totals: placement.image.copy.read().totals(),
            })
            .collect();
        let record = Record::new(self.owner, wanted, tables, file.last_id(), &pieces);
        placements.sort_by_key(|placement| placement.id);

        let committed = file.engine().commit(&mut |batch| {
            record.write(batch, &pieces)?;
            for placement in &placements {
                self.write_table(batch, placement)?;
            }
            Ok(())
        });
        match committed {
            Ok(()) => {}
            Err(error @ StorageError::Full(_)) => return Err(error),
            // Another thread may have found damage and renamed the file. Report that instead of a
            // missing path, so that the node repairs itself.
            Err(error) => return Err(file.record_failure(&error)),
        }

        // The changes are now on disk, so the live tables can drop them from memory.
        for Placement { image, id, .. } in &placements {
            image
                .live
                .write()
                .rebase(&image.copy.read(), Base::new(&file, *id));
        }

        let saved = Checkpoint::new(file, record);
        let tables = placements
            .iter()
            .map(|placement| (placement.id, placement.image.live.downgrade()));
        self.set_current_checkpoint(&saved, tables.collect());

        self.remove_leftovers()?;
        Ok(Some((saved.record().info(), saved.record().state_len())))
    }

    /// Also makes `file` the live file.
    fn place_tables<'a>(&self, file: &Arc<TableFile>, images: &'a [Image]) -> Vec<Placement<'a>> {
        let mut state = self.state();
        state.live_file = Some(Arc::clone(file));

        let mut unused = BTreeSet::from_iter(state.tables.keys().copied());
        let mut placements = Vec::with_capacity(images.len());
        for image in images {
            let stored_id = image.live.read().base().and_then(|base| base.id_in(file));
            let (id, is_new) = match stored_id {
                Some(id) if unused.remove(&id) => (id, false),
                _ => (file.new_id(), true),
            };
            placements.push(Placement { image, id, is_new });
        }

        // The service may still hold a table that's no longer part of its state, so keep it
        // readable.
        for table in unused.iter().filter_map(|id| state.tables[id].upgrade()) {
            table.write().pin();
        }

        placements
    }

    /// Writes a table's changes to `batch`, or all of its rows if it is new to the file.
    fn write_table(
        &self,
        batch: &mut dyn Batch,
        placement: &Placement<'_>,
    ) -> Result<(), StorageError> {
        let table = &placement.image.copy;
        if !placement.is_new {
            return batch.write(placement.id, &mut table.read().changes());
        }

        let mut all_rows = table.iter().map(|(key, value)| (key.into(), Some(value)));
        loop {
            // A failed read must not unwind through the engine.
            let Ok(rows) = catch(|| Vec::from_iter(all_rows.by_ref().take(COPIED_ROWS_MAX))) else {
                return Err(self.check().expect_err("only a failed read unwinds"));
            };
            if rows.is_empty() {
                return Ok(());
            }
            batch.write(placement.id, &mut rows.into_iter())?;
        }
    }

    fn set_current_checkpoint(
        &self,
        saved: &Arc<Checkpoint>,
        tables: BTreeMap<TableId, WeakTable>,
    ) {
        let mut state = self.state();
        // Hold on to the old handles, so that no file is closed under the lock.
        let _old_live = state.live_file.replace(Arc::clone(saved.file()));
        let old_saved = state.newest_checkpoint.replace(Arc::clone(saved));
        state.tables = tables;
        drop(state);

        if let Some(old) = &old_saved
            && !Arc::ptr_eq(old.file(), saved.file())
        {
            old.file().set_obsolete(true);
        }
    }

    /// Checks the next part of the tables for damage, and returns whether that completed a pass.
    pub fn scrub(&self) -> Result<bool, StorageError> {
        let file = match &self.state().newest_checkpoint {
            Some(saved) => Arc::clone(saved.file()),
            None => return Ok(true),
        };
        file.engine()
            .scrub()
            .map_err(|error| file.record_failure(&error))
    }

    pub(crate) fn generation(&self) -> u64 {
        self.state().generation
    }

    /// Whether the store already holds `info`'s tables, so that the node can
    /// [resume](crate::applier::Applier::resume) without importing them.
    pub fn has(&self, info: &SnapshotInfo) -> bool {
        info.is_checkpoint() || self.views().contains(info)
    }

    /// Switches to the view `id`, or failing that the newest checkpoint. Returns its tables and a
    /// reader for the rest of the state.
    pub(crate) fn resume(&self, id: u64) -> Result<(Vec<ByteTable>, PieceReader), StorageError> {
        let _committing = lock(&self.commit_lock);
        let newest = self.state().newest_checkpoint.clone();
        let saved = self
            .with_view(id, |view| Arc::clone(view.saved()))
            .or(newest.clone());
        self.check()?;
        let saved = saved.expect("the core only resumes from an existing checkpoint");

        let is_overwritten = |newest: &Arc<Checkpoint>| {
            Arc::ptr_eq(newest.file(), saved.file())
                && newest.record().info().index > saved.record().info().index
        };
        assert!(
            !newest.as_ref().is_some_and(is_overwritten),
            "cannot resume from a checkpoint that its file has overwritten"
        );

        let tables = saved.tables();
        let ids = saved.record().tables().iter().map(|table| table.id);
        self.state().generation += 1;
        let handles = ids.zip(tables.iter().map(ByteTable::downgrade)).collect();
        self.set_current_checkpoint(&saved, handles);
        Ok((tables, PieceReader::new(saved)))
    }

    /// Abandons the live file because a snapshot file is replacing the state. The next checkpoint
    /// starts a new one.
    pub(crate) fn detach(&self) {
        let _committing = lock(&self.commit_lock);
        let mut state = self.state();
        state.generation += 1;
        state.tables = BTreeMap::new();
        // Close the file only after releasing the lock.
        let _old_live = state.live_file.take();
        drop(state);
    }

    /// Creates a table file, which is deleted on close unless a checkpoint is committed to it.
    fn create_file(&self) -> Result<Arc<TableFile>, StorageError> {
        let mut state = self.state();
        state.last_file_number += 1;
        let number = state.last_file_number;
        drop(state);

        let file = TableFile::open(&self.directory, number)
            .inspect_err(|_| _ = self.directory.files.remove(number))?;
        file.set_obsolete(true);
        Ok(file)
    }

    fn remove_leftovers(&self) -> Result<(), StorageError> {
        let files = &self.directory.files;
        let leftovers = std::mem::take(&mut self.state().leftover_files);
        for number in leftovers {
            files.remove(number)?;
        }

        // If this process set a file aside as damaged, it is about to stop and must keep that file.
        let _setting_aside = lock(&self.directory.set_aside_lock);
        self.check()?;
        files.remove_set_aside()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl Store {
    /// Does one step of the export. Errors are fatal.
    pub(crate) fn export(&self) -> Result<SnapshotStoreEvent, StorageError> {
        let in_progress = lock(&self.views).export.take();
        let export = match in_progress {
            Some(export) => export,
            None => self.begin_export()?,
        };
        let step = export.step()?;

        let mut views = lock(&self.views);
        match step {
            ExportStep::Partial { export, bytes_read } => {
                views.export = Some(export);
                Ok(SnapshotStoreEvent::Exporting(bytes_read))
            }
            ExportStep::Complete(view) => {
                let info = view.info();
                if views.ready.iter().all(|other| other.info() != info) {
                    views.ready.push(view);
                }
                Ok(SnapshotStoreEvent::Exported(info))
            }
        }
    }

    fn begin_export(&self) -> Result<Box<Export>, StorageError> {
        let _committing = lock(&self.commit_lock);
        let saved = self.state().newest_checkpoint.clone();
        let saved = saved.expect("the core only exports an existing checkpoint");
        self.check()?;
        Ok(Export::new(saved))
    }

    pub(crate) fn cancel_export(&self) {
        lock(&self.views).export = None;
    }

    pub(super) fn views(&self) -> Vec<SnapshotInfo> {
        lock(&self.views).ready.iter().map(View::info).collect()
    }

    pub(super) fn with_view<T>(&self, id: u64, f: impl FnOnce(&mut View) -> T) -> Option<T> {
        let mut views = lock(&self.views);
        let view = views.ready.iter_mut().find(|view| view.info().id == id)?;
        Some(f(view))
    }

    /// Removes the matching views, and their files unless the current checkpoint uses them.
    pub(super) fn remove_views(&self, is_removed: impl Fn(&SnapshotInfo) -> bool) {
        let removed: Vec<_> = lock(&self.views)
            .ready
            .extract_if(.., |view| is_removed(&view.info()))
            .collect();

        let current = self.state().newest_checkpoint.clone();
        for view in &removed {
            let file = view.saved().file();
            let is_current = current
                .as_ref()
                .is_some_and(|saved| Arc::ptr_eq(saved.file(), file));
            if !is_current {
                file.set_obsolete(true);
            }
        }
    }

    /// Starts an import into a new file. Checkpoints of the current state continue meanwhile.
    pub(super) fn begin_import(&self) -> Result<Import, StorageError> {
        // Files without a checkpoint would otherwise pile up while the node fails to catch up.
        if self.state().newest_checkpoint.is_some() {
            self.remove_leftovers()?;
        }
        self.create_file().map(Import::new)
    }

    /// Commits an import and lists it as snapshot `id`. A restart uses it if it's the newest.
    pub(super) fn finish_import(
        &self,
        import: Import,
        wanted: &SnapshotRequest,
        id: u64,
    ) -> Result<(), StorageError> {
        if self.with_view(id, |_| ()).is_some() {
            return Ok(());
        }

        let saved = import.finish(self.owner, wanted)?;
        lock(&self.views)
            .ready
            .push(View::new(Arc::clone(&saved), id));
        self.remove_leftovers()
    }

    /// Imports a backup's `state` as the checkpoint `wanted`, from which the node next starts.
    ///
    /// The state must [have tables](super::peek_tables), and its reader must report any damage
    /// before reaching the end.
    ///
    /// # Errors
    /// Fails if the backup is damaged or the disk fails, leaving no partial data behind.
    pub fn restore(
        &self,
        wanted: &SnapshotRequest,
        state: &mut dyn Read,
    ) -> Result<SnapshotInfo, StorageError> {
        let mut import = self.begin_import()?;
        let mut buffer = vec![0; RESTORE_BUFFER_LEN];
        let unreadable =
            |error| StorageError::Damaged(format!("the backup cannot be read: {error}"));
        while let len @ 1.. = state.read(&mut buffer).map_err(unreadable)? {
            import.push(&buffer[..len])?;
        }

        let saved = import.finish(self.owner, wanted)?;
        Ok(saved.record().info())
    }
}

/// A slow read may outlive its node. Its views would then keep the files locked, so that the node
/// couldn't start again in this process.
impl Drop for Store {
    fn drop(&mut self) {
        let views = std::mem::take(&mut *lock(&self.directory.read_views));
        for view in views.iter().filter_map(Weak::upgrade) {
            view.close();
        }
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}
