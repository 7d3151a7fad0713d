//! [`Store`]: the checkpoints of a durable node, and the views that present them as snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use bytes::Bytes;

use super::import::Import;
use super::pieces::PieceWriter;
use super::record::Record;
use super::saved::{PieceReader, Saved};
use super::stream::Image;
use super::view::{Export, Step, View};
use super::{Batch, ByteTable, EngineFiles, TableId};
use crate::panics::{catch, lock};
use crate::service::table::bytewise::WeakTable;
use crate::service::table::file::{Base, Directory, TableFile};
use crate::snapshot::{SnapshotInfo, SnapshotStoreEvent, SnapshotWanted};
use crate::storage::StorageError;

/// Number of pairs that a checkpoint buffers in memory at a time when it writes a whole table to
/// the engine.
const COPIED_PAIRS_MAX: usize = 256;

/// The tables of a durable node on its disk. See the [module](super) for the contract.
///
/// All threads of a node share it. It creates its first file with the first checkpoint, so a
/// service without tables has none.
pub struct Store {
    directory: Arc<Directory>,
    /// Boot id of the node's journal: the random number that the node drew when it started without
    /// data. It ties the stored checkpoints to that journal.
    owner: u64,
    /// The current checkpoint, files and tables. No thread holds this lock while it waits for the
    /// disk.
    state: Mutex<State>,
    /// Lock that is held while the tables are committed to disk, so that the replica's state is not
    /// replaced meanwhile.
    committing: Mutex<()>,
    /// The saved states of the on-disk tables that can be read as snapshots. A state is listed if
    /// it was received as a snapshot, or once it has been converted to one. The second element is
    /// the conversion in progress, if any. The threads that execute log entries need this lock only
    /// to install a snapshot.
    views: Mutex<(Vec<View>, Option<Box<Export>>)>,
}

#[derive(Default)]
struct State {
    /// The newest checkpoint: the replicated state as it was last saved to disk.
    saved: Option<Arc<Saved>>,
    /// The file to which the node next saves its replicated state; `None` if that save must create
    /// a new file.
    live: Option<Arc<TableFile>>,
    /// Weak handles to the service's in-memory key-value tables, by table id. It lists the tables
    /// that are saved in the current on-disk file, `live`.
    tables: BTreeMap<TableId, WeakTable>,
    /// Number of times that the node's whole replicated state has been replaced, for example by a
    /// snapshot.
    generation: u64,
    /// Highest number assigned to a file of key-value tables so far.
    last_number: u64,
    /// Numbers of the table files that earlier runs of this node have left behind, and that can be
    /// removed.
    leftovers: Vec<u64>,
}

/// Opening the store when a node starts.
impl Store {
    /// Finds the newest intact checkpoint (a save of the service's tables) in `files` that belongs
    /// to the journal with the id `owner`. It reads no table contents, and removes only unfinished
    /// imports. The other files stay until there are newer tables.
    ///
    /// # Errors
    ///
    /// The files cannot be opened, are in use, or have the format of another version. A damaged
    /// file is logged and left out.
    pub fn open(files: Box<dyn EngineFiles>, owner: u64) -> Result<Arc<Self>, StorageError> {
        let mut numbers = files.list()?;
        numbers.sort_unstable();
        let directory = Arc::new(Directory {
            files,
            failure: OnceLock::new(),
            setting_aside: Mutex::default(),
        });
        let mut state = State {
            last_number: numbers.last().copied().unwrap_or(0),
            ..State::default()
        };
        for &number in &numbers {
            let load = || {
                let file = TableFile::open(&directory, number)?;
                // No import outlasts its process, and the next one needs the space.
                file.set_obsolete(file.engine().is_unfinished_import());
                let version = file.engine().version();
                let Some(record) = Record::read(&*version, owner)? else {
                    return Ok(None);
                };
                file.reserve(record.last_id());
                record
                    .check_pieces(&*version)
                    .map(|()| Some(Saved::new(file, record)))
            };
            let index = |saved: &Option<Arc<Saved>>| {
                saved.as_ref().map(|saved| saved.record().info().index)
            };
            match load() {
                Ok(found) if index(&found) >= index(&state.saved) => state.saved = found,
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
        numbers.retain(|number| {
            state
                .saved
                .as_ref()
                .is_none_or(|saved| saved.file().number() != *number)
        });
        state.leftovers = numbers;
        Ok(Arc::new(Self {
            directory,
            owner,
            state: state.into(),
            committing: Mutex::default(),
            views: Mutex::default(),
        }))
    }

    /// The newest checkpoint (the replicated state as last saved with the tables on disk), with the
    /// metadata that the node stored in it.
    pub fn checkpoint(&self) -> Option<(SnapshotInfo, Bytes)> {
        self.state()
            .saved
            .as_ref()
            .map(|saved| (saved.record().info(), saved.record().wanted().meta))
    }

    /// Checks that no read of the service's on-disk tables has failed. Call it before sending the
    /// service's replies or reporting a panic of the service. A failed read unwinds through the
    /// service, and so looks like a panic.
    ///
    /// # Errors
    /// The error of the failed read. The node must stop. If the file was damaged, its next start
    /// fetches the state from another member.
    #[inline]
    pub fn check(&self) -> Result<(), StorageError> {
        self.directory
            .failure
            .get()
            .map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Frees disk space at a start: removes the files that the newest checkpoint has superseded,
    /// and [reclaims](super::Engine::reclaim) its garbage.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn reclaim(&self) -> Result<(), StorageError> {
        let Some(saved) = self.state().saved.clone() else {
            return Ok(());
        };
        self.remove_leftovers()?;
        saved.file().engine().reclaim();
        Ok(())
    }

    /// Whether recent reads have waited for the disk.
    pub fn is_cold(&self) -> bool {
        self.state()
            .live
            .as_ref()
            .is_some_and(|file| file.engine().is_cold())
    }
}

/// Writing and loading checkpoints, which save the replicated state to disk.
impl Store {
    /// Saves the replicated state to disk as a checkpoint, and blocks until it is synced.
    /// `write_rest` writes the state outside the tables, and returns frozen copies of the tables.
    /// Returns `None` if the node's state has been replaced since the caller read the counter
    /// `generation`.
    pub(crate) fn commit(
        &self,
        wanted: &SnapshotWanted,
        generation: u64,
        write_rest: impl FnOnce(&mut dyn Write) -> io::Result<Vec<Image>>,
    ) -> Result<Option<SnapshotInfo>, StorageError> {
        self.check()?;
        let _committing = lock(&self.committing);
        if self.generation() != generation {
            guard!("checkpoint-of-replaced-state");
            return Ok(None);
        }
        let live = self.state().live.clone();
        let is_in_live = |saved: &Arc<Saved>| {
            live.as_ref()
                .is_some_and(|live| Arc::ptr_eq(saved.file(), live))
        };
        let previous = self.state().saved.clone().filter(is_in_live);
        let mut rest = PieceWriter::new(
            previous
                .as_ref()
                .map_or(&[], |saved| saved.record().pieces()),
        );
        let images =
            write_rest(&mut rest).map_err(|error| StorageError::State(error.to_string()))?;
        let pieces = rest.finish();

        let file = live.map_or_else(|| self.create_file(), Ok)?;
        let mut state = self.state();
        state.live = Some(Arc::clone(&file));

        // A table that the file does not have yet is written completely.
        let mut unused = BTreeSet::from_iter(state.tables.keys().copied());
        let mut stored_id = |image: &Image| {
            image
                .origin
                .read()
                .base()?
                .id_in(&file)
                .filter(|id| unused.remove(id))
        };
        let places: Vec<_> = images
            .iter()
            .map(|image| (image, stored_id(image)))
            .collect();
        let mut places: Vec<_> = places
            .into_iter()
            .map(|(image, id)| (image, id.unwrap_or_else(|| file.new_id()), id.is_none()))
            .collect();
        // The service may keep a table outside of its state.
        let kept = unused.iter().filter_map(|id| state.tables[id].upgrade());
        kept.for_each(|table| table.write().pin());
        drop(state);

        // The commit may wait for a merge, which frees nothing while these copies pin its input.
        for (image, ..) in places.iter().filter(|(_, _, is_new)| !is_new) {
            image.copy.write().drop_base();
        }

        let totals = places
            .iter()
            .map(|(image, id, _)| (*id, image.copy.read().totals()))
            .collect();
        let record = Record::new((self.owner, wanted), (totals, file.last_id()), &pieces);
        places.sort_by_key(|(_, id, _)| *id);
        let committed = file.engine().commit(&mut |batch| {
            record.write(batch, &pieces)?;
            places.iter().try_for_each(|(image, id, is_new)| {
                self.write_table(batch, &image.copy, *id, *is_new)
            })
        });
        // Another thread may have found damage and renamed the file. The node must then stop with
        // that error, after which it repairs itself, and not with the error of a missing path.
        committed.map_err(|error| {
            if matches!(error, StorageError::Full(_)) {
                error
            } else {
                file.fail(&error)
            }
        })?;

        for (image, id, _) in &places {
            image
                .origin
                .write()
                .settle(&image.copy.read(), Base::new(&file, *id));
        }
        let saved = Saved::new(file, record);
        self.adopt(
            &saved,
            places
                .iter()
                .map(|(image, id, _)| (*id, image.origin.downgrade()))
                .collect(),
        );
        self.remove_leftovers()
            .map(|()| Some(saved.record().info()))
    }

    fn write_table(
        &self,
        batch: &mut dyn Batch,
        table: &ByteTable,
        id: TableId,
        is_new: bool,
    ) -> Result<(), StorageError> {
        if !is_new {
            return batch.write(id, &mut table.read().changes());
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

    /// Makes `saved` the current checkpoint, the on-disk copy of the replicated state. `tables` are
    /// the service's tables that are stored in its file.
    fn adopt(&self, saved: &Arc<Saved>, tables: BTreeMap<TableId, WeakTable>) {
        let mut state = self.state();
        let before = (
            state.saved.replace(Arc::clone(saved)),
            state.live.replace(Arc::clone(saved.file())),
        );
        state.tables = tables;
        drop(state);
        before
            .0
            .iter()
            .filter(|old| !Arc::ptr_eq(old.file(), saved.file()))
            .for_each(|old| old.file().set_obsolete(true));
    }

    /// Checks the next part of the on-disk tables for damage. Returns whether that has completed a
    /// pass over all of them.
    ///
    /// # Errors
    ///
    /// As for [`check`](Self::check).
    pub fn scrub(&self) -> Result<bool, StorageError> {
        let Some(file) = self
            .state()
            .saved
            .as_ref()
            .map(|saved| Arc::clone(saved.file()))
        else {
            return Ok(true);
        };
        file.engine().scrub().map_err(|error| file.fail(&error))
    }

    /// Number of times that the replica's state was replaced as a whole. A copy of the state that
    /// is being saved to disk passes this number to `Self::commit`, which skips the save if the
    /// copy is outdated.
    pub(crate) fn generation(&self) -> u64 {
        self.state().generation
    }

    /// Whether the tables of the saved state `info` are already in this store. The node can then
    /// [resume](crate::applier::Applier::resume) from that state without reading its key-value
    /// pairs from a snapshot.
    pub fn has(&self, info: &SnapshotInfo) -> bool {
        info.is_checkpoint() || self.views().contains(info)
    }

    /// Loads the state from which execution continues: the exported or received snapshot `id`, or
    /// if there is none, the state last saved to disk. Returns the service's key-value tables, and
    /// a reader of the rest of the state.
    pub(crate) fn resume(&self, id: u64) -> Result<(Vec<ByteTable>, PieceReader), StorageError> {
        let _committing = lock(&self.committing);
        let newest = self.state().saved.clone();
        let saved = self
            .with_view(id, |view| Arc::clone(view.saved()))
            .or(newest.clone());
        let saved = self
            .check()
            .map(|()| saved.expect("the node core knows of a checkpoint"))?;
        let is_overwritten = |newest: &Arc<Saved>| {
            Arc::ptr_eq(newest.file(), saved.file())
                && newest.record().info().index > saved.record().info().index
        };
        assert!(
            !newest.as_ref().is_some_and(is_overwritten),
            "no applier returns to an earlier checkpoint of its file"
        );
        let tables = saved.tables();
        let ids = saved.record().tables().iter().map(|(id, _)| *id);
        self.state().generation += 1;
        self.adopt(
            &saved,
            ids.zip(tables.iter().map(ByteTable::downgrade)).collect(),
        );
        Ok((tables, PieceReader::new(saved)))
    }

    /// Stops saving to the current table file, because a snapshot file replaces the replicated
    /// state. The next checkpoint (save of the tables) begins a new file.
    pub(crate) fn detach(&self) {
        let _committing = lock(&self.committing);
        let mut state = self.state();
        (state.generation, state.tables) = (state.generation + 1, BTreeMap::new());
        let _closed_without_the_lock = state.live.take();
        drop(state);
    }

    /// Creates a new file for the service's tables. It is removed again unless a checkpoint of the
    /// state is committed to it.
    fn create_file(&self) -> Result<Arc<TableFile>, StorageError> {
        let mut state = self.state();
        state.last_number += 1;
        let number = state.last_number;
        drop(state);
        let file = TableFile::open(&self.directory, number)
            .inspect_err(|_| _ = self.directory.files.remove(number))?;
        file.set_obsolete(true);
        Ok(file)
    }

    /// Removes the table files that earlier runs of this node have left behind, or have renamed to
    /// take them out of use.
    fn remove_leftovers(&self) -> Result<(), StorageError> {
        let files = &self.directory.files;
        let leftovers = std::mem::take(&mut self.state().leftovers);
        leftovers
            .into_iter()
            .try_for_each(|number| files.remove(number))?;
        // Tables that this process has set aside are the reason why it stops.
        let _setting_aside = lock(&self.directory.setting_aside);
        self.check().and_then(|()| files.remove_set_aside())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// Methods that let other nodes and backups read the state saved on disk as if it were a snapshot.
impl Store {
    /// Performs the next step of turning the newest checkpoint (the state last saved to disk) into
    /// a snapshot for other nodes and backups. Returns [`SnapshotStoreEvent::Exporting`], or after
    /// the last step [`SnapshotStoreEvent::Exported`].
    ///
    /// # Errors
    /// As for [`check`](Self::check).
    pub(crate) fn export(&self) -> Result<SnapshotStoreEvent, StorageError> {
        let newest = || {
            let _committing = lock(&self.committing);
            let saved = self
                .state()
                .saved
                .clone()
                .expect("the node core knows of a checkpoint");
            self.check().map(|()| Export::new(saved))
        };
        let begun = lock(&self.views).1.take();
        let step = begun.map_or_else(newest, Ok)?.step()?;
        let mut views = lock(&self.views);
        Ok(match step {
            Step::Partial(export, read) => {
                views.1 = Some(export);
                SnapshotStoreEvent::Exporting(read)
            }
            Step::Complete(view) => {
                let info = view.info();
                let is_new = views.0.iter().all(|other| other.info() != info);
                views.0.extend(is_new.then_some(view));
                SnapshotStoreEvent::Exported(info)
            }
        })
    }

    /// Cancels the running [export](Self::export), which turns the state last saved to disk into a
    /// snapshot. Its progress is discarded.
    pub(crate) fn cancel_export(&self) {
        lock(&self.views).1 = None;
    }

    /// Lists the snapshots that have no file of their own, because this store serves them directly
    /// from saved versions of its on-disk tables. They include both snapshots taken by this node
    /// and snapshots received from others.
    pub(super) fn views(&self) -> Vec<SnapshotInfo> {
        lock(&self.views).0.iter().map(View::info).collect()
    }

    pub(super) fn with_view<T>(&self, id: u64, using: impl FnOnce(&mut View) -> T) -> Option<T> {
        lock(&self.views)
            .0
            .iter_mut()
            .find(|view| view.info().id == id)
            .map(using)
    }

    /// Removes the views (checkpoints presented as snapshots to other nodes and backups) that
    /// `is_removed` selects. Their table files are removed too, except the file of this node's
    /// current checkpoint.
    pub(super) fn remove_views(&self, is_removed: impl Fn(&SnapshotInfo) -> bool) {
        let removed: Vec<_> = lock(&self.views)
            .0
            .extract_if(.., |view| is_removed(&view.info()))
            .collect();
        let saved = self.state().saved.clone();
        let files = removed.iter().map(|view| view.saved().file());
        files
            .filter(|file| {
                saved
                    .as_ref()
                    .is_none_or(|saved| !Arc::ptr_eq(saved.file(), file))
            })
            .for_each(|file| file.set_obsolete(true));
    }

    /// Creates a new file into which the tables of a snapshot are imported. During the import, the
    /// node keeps its current state and continues to save it to disk.
    pub(super) fn begin_import(&self) -> Result<Import, StorageError> {
        // Files without a checkpoint would otherwise pile up while the node fails to catch up.
        if self.state().saved.is_some() {
            self.remove_leftovers()?;
        }
        self.create_file().map(Import::new)
    }

    /// Completes the import of a snapshot's tables into a new file, and offers these tables to
    /// readers as the snapshot `id`. A restart continues from them if they are the newest.
    pub(super) fn finish_import(
        &self,
        import: Import,
        wanted: &SnapshotWanted,
        id: u64,
    ) -> Result<(), StorageError> {
        if self.with_view(id, |_| ()).is_some() {
            return Ok(());
        }
        let saved = import.finish(self.owner, wanted)?;
        lock(&self.views).0.push(View::new(Arc::clone(&saved), id));
        self.remove_leftovers()
    }

    /// Writes the `state` of a backup to disk, so that the node's next start continues from it.
    /// `wanted` describes the snapshot that the state represents. The state must [have
    /// tables](super::peek_tables). If the backup is damaged, reading `state` must fail before it
    /// reaches the end.
    ///
    /// # Errors
    /// The backup is damaged, or the disk fails. No partly restored data is left.
    pub fn restore(
        &self,
        wanted: &SnapshotWanted,
        state: &mut dyn Read,
    ) -> Result<SnapshotInfo, StorageError> {
        let mut import = self.begin_import()?;
        let mut buffer = vec![0; 64 << 10];
        let unreadable =
            |error| StorageError::Damaged(format!("the backup cannot be read: {error}"));
        while let len @ 1.. = state.read(&mut buffer).map_err(unreadable)? {
            import.push(&buffer[..len])?;
        }
        let saved = import.finish(self.owner, wanted)?;
        Ok(saved.record().info())
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}
