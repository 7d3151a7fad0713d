//! The store of a durable node (protocol.md §7.5).
//!
//! The store is a journal: it contains all batches in the order in which they were written,
//! including hard states and compactions. So none of them can be ahead of another. Loading the
//! store replays the journal, including records that later batches replace. It keeps only their
//! terms and a sparse index (`index.rs`), with which a [`DiskJournal`] finds them later.
//!
//! | file | contents |
//! |---|---|
//! | `segment-0000000001` and following | the journal (`segment.rs`) |
//! | `registers` | identity of the store and numbers of its segments (`registers.rs`) |
//! | `spare` | file of a removed segment, reused for the next one |
//!
//! # Segments
//! The journal consists of segments, and compacted entries are deleted one segment at a time. Each
//! segment begins with a batch that repeats everything except the records: term and vote, boot ids,
//! starts, hashes, and the last compacted entry. So a segment can be removed once a safe batch has
//! compacted all entries in it and all earlier segments are gone. A batch that starts afresh begins
//! a new segment, so that a damaged one can be removed.
//!
//! A new segment is synced before the registers include it. A segment is removed from the registers
//! before its file is deleted. So it is damage if a segment in the registers has no file, or if a
//! batch is missing between two others.
//!
//! # The end of the journal
//! A batch that is missing at the end of the last segment may never have been written completely.
//! The store tells both cases apart in three ways. Every batch states which batches before it were
//! safe. An idle store writes a batch that states only this. A store that is closed records its end
//! in a register.
//!
//! If a process dies directly after it has written a group of batches, nothing states that this
//! last group was safe. If the disk later damages it, it looks like an incomplete write.
//!
//! Stores of other versions are refused.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hovercraft_core::id::{GroupId, LogIndex, MemberId, NodeId};
use hovercraft_core::membership::Membership;
use hovercraft_core::storage::hashes::ConfirmedHashes;
use hovercraft_core::storage::starts::Starts;
use hovercraft_core::storage::{HardState, PeerStorage, Persist, Storage, StorageError, Stored, Terms, io_error};

use crate::cursor::Cursor;
use crate::directory::{
    SNAPSHOTS, create_directory, lock, names_in, registers_path, remove_segment, segment_path, segments_in, spare_path,
};
use crate::file_system::{Access, File, Files};
use crate::index::IndexWriter;
use crate::record::{self, SegmentHeader};
use crate::registers::{Register, Registers};
use crate::replay::Replay;
use crate::segment::{self, Segment};
use crate::task::Task;
use crate::{DiskJournal, Identity, Safety, StoreConfig};

/// Number of a store's first segment.
const FIRST_SEGMENT: u64 = 1;

/// A store in a directory. See the [module](self).
#[derive(Debug)]
pub struct DiskStorage {
    path: PathBuf,
    config: StoreConfig,
    identity: Identity,
    registers: Registers,
    /// The segment that is being written, once the store has been loaded, and its number.
    current: Option<Segment>,
    number: u64,
    /// Highest log index in the current segment.
    highest: LogIndex,
    /// The segments before the current one.
    sealed: VecDeque<SealedSegment>,
    /// Job that prepares the file of the next segment.
    prepared: Option<Task<Box<dyn File>>>,
    /// Job that removes segments.
    removing: Option<Task<()>>,
    /// Number of the next batch in the journal. It differs from the numbers of the node core,
    /// because the store writes batches of its own.
    next: u64,
    /// Number of the last batch of the node core.
    batch: u64,
    /// Number of the first batch that is not known to be safe.
    safe: u64,
    /// Number of the first batch that neither the journal nor a register states to be safe. It lags
    /// behind `safe`.
    known_safe: u64,
    has_failed: bool,
    hard_state: HardState,
    boot_ids: Vec<(MemberId, u64)>,
    peers: Vec<PeerStorage>,
    starts: Starts,
    hashes: ConfirmedHashes,
    log: Terms,
    index: IndexWriter,
    /// Lock on the directory. It is the last field, so it is released after the database has closed its
    /// files.
    _lock: Box<dyn Debug + Send>,
}

/// A segment that is complete and will not change.
#[derive(Debug)]
struct SealedSegment {
    number: u64,
    /// Highest index of an entry in the segment that no later batch has replaced.
    highest: LogIndex,
}

/// The state in which the last process has left the journal.
struct JournalEnd {
    /// Salt of the last segment, and the offset after its last complete batch.
    salt: u64,
    at: u64,
    /// Whether an incomplete batch follows.
    is_torn: bool,
    /// Value of [`Register::Safe`].
    safe: u64,
    /// Segments whose files are left over.
    unregistered: Vec<u64>,
}

/// Creating, opening and loading a store.
impl DiskStorage {
    /// Opens the store of `node` in `path`. Returns `None` if the directory is empty or missing.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn open(path: &Path, group: GroupId, node: NodeId, config: &StoreConfig) -> Result<Option<Self>, StorageError> {
        Self::open_with(path, group, node, config, |registers| {
            Registers::open(config.files(), registers, config.safety())
        })
    }

    /// Reads the store of `node` in `path` with the checks of [`open`](Self::open) and of loading
    /// it, but changes none of its files.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn inspect(
        files: &Files,
        path: &Path,
        group: GroupId,
        node: NodeId,
    ) -> Result<Option<(Identity, Stored, DiskJournal)>, StorageError> {
        // The seed has no effect, because nothing is written.
        let config = StoreConfig::new(Arc::clone(files), Safety::Written, 0);
        let of_copy = |registers: &Path| Registers::copy(files, registers);
        let Some(mut store) = Self::open_with(path, group, node, &config, of_copy)? else { return Ok(None) };
        let (stored, _) = store.read_journal()?;
        Ok(Some((store.identity.clone(), stored, store.journal())))
    }

    fn open_with(
        path: &Path,
        group: GroupId,
        node: NodeId,
        config: &StoreConfig,
        open_registers: impl FnOnce(&Path) -> Result<Registers, StorageError>,
    ) -> Result<Option<Self>, StorageError> {
        let files = config.files();
        if names_in(files, path)?.is_empty() {
            return Ok(None);
        }
        let (has_registers, segments) = (files.kind(&registers_path(path)).is_some(), segments_in(files, path)?);
        if !has_registers && segments.is_empty() {
            let old = old_version(files, path)?;
            return Err(old.map_or(StorageError::NotAStore(path.to_owned()), |found| StorageError::Version {
                found,
                known: record::VERSION,
            }));
        }
        let lock = lock(files, path)?;
        if has_registers {
            let registers = open_registers(&registers_path(path))?;
            if let Some(identity) = registers.identity()? {
                check_owner(path, &identity, group, node)?;
                return Ok(Some(Self::new(path, config, identity, registers, lock)));
            }
        }
        // The store has no identity, so a process died while it created it. Then the journal can
        // contain nothing but the header and first batch of the first segment.
        let is_incomplete =
            segments.is_empty() || segments == [FIRST_SEGMENT] && !is_used(files, path, FIRST_SEGMENT, None)?;
        if !has_registers || !is_incomplete {
            return Err(StorageError::Damaged(
                "the store's registers, which contain its identity, are missing".to_owned(),
            ));
        }
        // Only a restore writes a snapshot before the store. A new store would lack its term.
        if names_in(files, &path.join(SNAPSHOTS))?.is_empty() {
            Ok(None)
        } else {
            Err(StorageError::NotAStore(path.to_owned()))
        }
    }

    /// Creates a store in the empty directory `path`, for a member whose log begins with this
    /// membership.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn create(
        path: &Path,
        group: GroupId,
        member: MemberId,
        membership: &Membership,
        config: &StoreConfig,
    ) -> Result<Self, StorageError> {
        Self::create_with(path, (group, member, membership), None, config)
    }

    /// Creates a store that has the contents of `first`, a batch without records, from the moment
    /// at which it exists.
    pub(crate) fn create_with(
        path: &Path,
        (group, member, membership): (GroupId, MemberId, &Membership),
        first: Option<&Persist>,
        config: &StoreConfig,
    ) -> Result<Self, StorageError> {
        let (files, safety) = (config.files(), config.safety());
        create_directory(files, path, safety)?;
        let lock = lock(files, path)?;
        let identity = Identity { group, member, boot_id: config.boot_id(), membership: Some(membership.clone()) };
        // The store exists once the registers contain its identity.
        let registers = Registers::open(files, &registers_path(path), safety)?;
        // A segment without the directory of the registers is damage.
        files.sync_directory(path)?;
        segments_in(files, path)?.into_iter().try_for_each(|number| remove_segment(files, path, number))?;
        let mut store = Self::new(path, config, identity, registers, lock);
        store.batch = first.map_or(0, |first| first.number);
        store.new_segment(FIRST_SEGMENT, first)?;
        files.sync_directory(path)?;
        let numbers = [(Register::First, FIRST_SEGMENT), (Register::Last, FIRST_SEGMENT), (Register::Safe, store.next)];
        store.registers.initialize(&store.identity, &numbers)?;
        files.sync_directory(&registers_path(path))?;
        Ok(store)
    }

    /// Reads and checks the journal, and changes no file.
    fn read_journal(&mut self) -> Result<(Stored, JournalEnd), StorageError> {
        assert!(self.current.is_none(), "a store is loaded only once");
        let (first, last) = (self.registers.number(Register::First)?, self.registers.number(Register::Last)?);
        let safe = self.registers.number(Register::Safe)?;
        let mut replay = Replay::default();
        let mut current = None;
        for number in first..=last {
            let mut cursor = Cursor::open(self.files(), &self.path, number, 0..u64::MAX)?;
            if self.safety() == Safety::Synced && !mutated!(LoadedJournalUnsynced) {
                // The batches of a killed process may be only in the memory of the operating
                // system, but from now on the node relies on them.
                cursor.file().sync_all().map_err(|error| io_error(&error))?;
                if number == last && !mutated!(FailedSyncLoaded) {
                    // After a failed sync the system may still show batches that it will never
                    // write. Only the disk shows what is safe.
                    cursor.file().bypass_cache(0..cursor.file().size().map_err(|error| io_error(&error))?);
                }
            }
            let header = SegmentHeader::parse(&cursor.header()?, number, self.identity.boot_id)?;
            if number > first && header.first != self.next {
                return Err(StorageError::Damaged(format!("batch {} is missing", self.next)));
            }
            replay.start_segment(header.resets_log);
            if header.resets_log {
                self.sealed.iter_mut().for_each(|sealed| sealed.highest = 0);
            }
            self.index.add_segment(header, cursor.at());
            let mut highest = 0;
            self.next = segment::read(&mut cursor, &header, &mut |batch, offsets| {
                if let last @ 1.. = replay.apply(batch)? {
                    if highest == 0 || batch.first <= highest {
                        replace_from(&mut self.sealed, batch.first);
                    }
                    highest = last;
                }
                self.index.add_batch(batch, offsets);
                Ok(())
            })?;
            let at = cursor.at();
            if number < last {
                self.sealed.push_back(SealedSegment { number, highest });
                self.index.publish(at, &Terms::default());
                continue;
            }
            let is_torn = segment::is_torn(&mut cursor, &header, self.next)?;
            if self.next < safe {
                return Err(StorageError::Damaged(format!("batch {} is missing", self.next)));
            }
            current = Some((header.salt, at, is_torn));
            self.highest = highest;
        }
        self.number = last;
        let (salt, at, is_torn) =
            current.ok_or_else(|| StorageError::Damaged("the journal has no segments".to_owned()))?;
        let unregistered = self.unregistered(first, last)?;
        let stored = replay.finish()?;
        self.index.publish(at, &stored.log);
        Ok((stored, JournalEnd { salt, at, is_torn, safe, unregistered }))
    }

    /// Loads the store. After that, it can be written.
    fn read_all(&mut self) -> Result<Stored, StorageError> {
        let (stored, JournalEnd { salt, at, is_torn, safe, unregistered }) = self.read_journal()?;
        if is_torn {
            tracing::warn!(
                number = self.next,
                "dropped incompletely written batches at the end of the journal; no node relied on them"
            );
        }
        let current = Segment::resume(&segment_path(&self.path, self.number), salt, at, is_torn, &self.config)?;
        // A killed process may have changed the registers without syncing them. After a power loss
        // they must not include a segment that is removed here.
        self.registers.make_safe()?;
        unregistered.into_iter().try_for_each(|number| remove_segment(self.files(), &self.path, number))?;
        if self.safety() == Safety::Synced {
            self.files().sync_directory(&registers_path(&self.path))?;
            self.files().sync_directory(&self.path)?;
        }
        self.hard_state = stored.hard_state;
        self.boot_ids.clone_from(&stored.boot_ids);
        self.starts.clone_from(&stored.starts);
        self.hashes.clone_from(&stored.hashes);
        (self.batch, self.peers) = (stored.number, stored.peers.clone());
        self.log.clone_from(&stored.log);
        self.safe = self.next;
        if self.safe > safe {
            self.registers.put(Register::Safe, self.safe)?;
        }
        self.known_safe = self.safe;
        self.current = Some(current);
        Ok(stored)
    }

    /// Numbers of the segments that are not in the registers. Those before the first segment were
    /// being removed, and those after the last one were only prepared.
    fn unregistered(&self, first: u64, last: u64) -> Result<Vec<u64>, StorageError> {
        let mut numbers = segments_in(self.files(), &self.path)?;
        numbers.retain(|number| !(first..=last).contains(number));
        for &number in &numbers {
            if number > last && is_used(self.files(), &self.path, number, Some(self.identity.boot_id))? {
                return Err(StorageError::Damaged(format!(
                    "segment {number} contains batches, but the registers do not include it"
                )));
            }
        }
        Ok(numbers)
    }
}

/// Writing batches, and managing segments.
impl DiskStorage {
    fn new(
        path: &Path,
        config: &StoreConfig,
        identity: Identity,
        registers: Registers,
        lock: Box<dyn Debug + Send>,
    ) -> Self {
        Self {
            path: path.to_owned(),
            config: config.clone(),
            identity,
            registers,
            current: None,
            number: 0,
            highest: 0,
            sealed: VecDeque::new(),
            prepared: None,
            removing: None,
            next: 0,
            batch: 0,
            safe: 0,
            known_safe: 0,
            has_failed: false,
            hard_state: HardState::default(),
            boot_ids: Vec::new(),
            peers: Vec::new(),
            starts: Starts::default(),
            hashes: ConfirmedHashes::default(),
            log: Terms::default(),
            index: IndexWriter::default(),
            _lock: lock,
        }
    }

    /// How safe a synced batch is.
    pub fn safety(&self) -> Safety {
        self.config.safety()
    }

    /// The file system of the store.
    pub fn files(&self) -> &Files {
        self.config.files()
    }

    /// Identity of the node that owns the store.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns a reader of the records. It finds none before the store is loaded.
    pub fn journal(&self) -> DiskJournal {
        DiskJournal::new(Arc::clone(self.files()), self.path.clone(), self.index.index())
    }

    /// Lets readers see all batches. Call it only when they are safe.
    fn publish(&mut self) {
        let end = self.current_mut().len();
        self.index.publish(end, &self.log);
    }

    /// Writes an empty batch, which states that all batches before it are safe, unless the journal
    /// already states that.
    fn write_empty_batch(&mut self) -> Result<(), StorageError> {
        if self.known_safe == self.safe || mutated!(LastGroupUnmarked) {
            return Ok(());
        }
        let (empty_batch, number, safe) = (empty_batch(self.log.last()), self.next, self.safe);
        self.current_mut().put(number, safe, &empty_batch)?;
        self.current_mut().write()?;
        self.next += 1;
        self.known_safe = safe;
        Ok(())
    }

    /// Creates segment `number`.
    ///
    /// With `batch`, the segment starts a new log, because `batch` compacts an entry that the log
    /// does not contain. The segment's first batch then includes everything in `batch` except its
    /// records.
    fn new_segment(&mut self, number: u64, batch: Option<&Persist>) -> Result<(SegmentHeader, Segment), StorageError> {
        let file = match self.prepared.take().map(Task::join) {
            // The disk may have room again. The preparation only makes syncs cheaper.
            None | Some(Err(StorageError::Full(_))) => {
                segment::prepare(&segment_path(&self.path, number), &spare_path(&self.path), 0, &self.config)?
            }
            Some(prepared) => prepared?,
        };
        let compacted = batch.map_or(self.log.base(), |batch| batch.compacted.unwrap_or_default());
        let resets_log = batch.is_some() || number == FIRST_SEGMENT;
        let last = if resets_log { compacted.0 } else { self.log.last() };
        let own = HardState { vote: self.hard_state.vote.filter(|_| !mutated!(SegmentWithoutVote)), ..self.hard_state };
        let first = Persist {
            number: self.batch,
            hard_state: Some(batch.and_then(|batch| batch.hard_state).unwrap_or(own)),
            boot_ids: self.boot_ids.iter().chain(batch.iter().flat_map(|batch| &batch.boot_ids)).copied().collect(),
            peers: self.peers.clone(),
            starts: if mutated!(SegmentWithoutStarts) { Starts::default() } else { self.starts.clone() },
            hashes: self.hashes.clone(),
            compacted: Some(compacted).filter(|(index, _)| *index > 0),
            starts_afresh: false,
            first: last + 1,
            records: Vec::new(),
        };
        let header = SegmentHeader {
            number,
            first: self.next,
            resets_log,
            boot_id: self.identity.boot_id,
            salt: self.config.salt(number),
        };
        let mut segment = Segment::begin(file, &header, &self.config)?;
        segment.put(self.next, self.next, &first)?;
        segment.make_safe()?;
        if self.safety() == Safety::Synced && !mutated!(SegmentNameUnsynced) {
            self.files().sync_directory(&self.path)?;
        }
        self.next += 1;
        (self.safe, self.known_safe) = (self.next, self.next);
        Ok((header, segment))
    }

    /// Makes the current segment safe and continues with the next one. See [`Self::new_segment`]
    /// for `batch`.
    fn begin_next(&mut self, batch: Option<&Persist>) -> Result<(), StorageError> {
        if mutated!(SealedSegmentUnsynced) {
            self.current_mut().write()?
        } else {
            self.current_mut().make_safe()?
        }
        self.publish();
        if mutated!(SegmentRegisteredEarly) {
            self.registers.put(Register::Last, self.number + 1)?;
        }
        let (header, segment) = self.new_segment(self.number + 1, batch)?;
        // From here on, the segment is part of the journal.
        self.registers.put(Register::Last, self.number + 1)?;
        self.index.add_segment(header, segment.len());
        self.current = Some(segment);
        let highest = if batch.is_some() { 0 } else { self.highest };
        if batch.is_some() {
            // The records in all earlier segments are obsolete.
            self.sealed.iter_mut().for_each(|sealed| sealed.highest = 0);
        }
        self.sealed.push_back(SealedSegment { number: self.number, highest });
        self.number += 1;
        self.highest = 0;
        Ok(())
    }

    /// Removes segments whose entries are all compacted. Call it only when everything written is
    /// safe.
    ///
    /// A background job does this, because it takes a while and no other work depends on it.
    fn remove_compacted(&mut self) -> Result<(), StorageError> {
        if self.removing.as_ref().is_some_and(Task::is_finished) {
            await_removal(self.removing.take())?;
        }
        let base = self.log.base().0 + u64::from(mutated!(LiveSegmentDeleted));
        let count = self.sealed.iter().take_while(|sealed| sealed.highest <= base).count();
        if count == 0 {
            return Ok(());
        }
        let numbers: Vec<u64> = self.sealed.drain(..count).map(|sealed| sealed.number).collect();
        self.index.remove_segments(count);
        // An idle node has no later sync, so this removal cannot be left to one.
        let earlier = self.removing.take();
        let (path, registers, config) = (self.path.clone(), self.registers.clone(), self.config.clone());
        let removal = move || await_removal(earlier).and_then(|()| remove(&path, &registers, &numbers, &config));
        self.removing = Some(Task::spawn(self.files(), removal)?);
        Ok(())
    }

    /// Prepares the file of the next segment in the background, so that no write has to wait for
    /// it.
    fn prepare_next(&mut self) -> Result<(), StorageError> {
        if self.prepared.is_none() && self.current_mut().len() >= self.config.segment_bytes() / 2 {
            let (path, spare) = (segment_path(&self.path, self.number + 1), spare_path(&self.path));
            let (len, config) = (segment::file_len(&self.config), self.config.clone());
            self.prepared = Some(Task::spawn(self.files(), move || segment::prepare(&path, &spare, len, &config))?);
        }
        Ok(())
    }

    fn current_mut(&mut self) -> &mut Segment {
        self.current.as_mut().expect("the store is loaded before it is written")
    }

    fn write_batch(&mut self, batch: &Persist) -> Result<(), StorageError> {
        if batch.starts_afresh || self.current_mut().len() >= self.config.segment_bytes() {
            self.begin_next(None)?;
        }
        if batch.compacted.is_some_and(|compacted| self.log.is_replaced_by(compacted)) {
            self.begin_next(Some(batch))?;
        }
        let (number, safe, at) = (self.next, self.safe, self.current_mut().len());
        self.current_mut().put(number, if mutated!(GroupStatedSafe) { number } else { safe }, batch)?;
        self.known_safe = safe;
        self.next += 1;
        self.apply(batch, at);
        self.prepare_next()
    }

    /// Updates the state in memory to that of the journal with this batch, which was just written
    /// at the offset `at`.
    fn apply(&mut self, batch: &Persist, at: u64) {
        let end = self.current_mut().len();
        self.index.add_batch(batch, at..end);
        self.batch = self.batch.max(batch.number);
        self.hard_state = batch.hard_state.unwrap_or(self.hard_state);
        PeerStorage::update(&mut self.peers, &batch.peers);
        self.starts.update(&batch.starts);
        self.hashes.update(&batch.hashes);
        for boot_id in &batch.boot_ids {
            if !self.boot_ids.contains(boot_id) {
                self.boot_ids.push(*boot_id);
            }
        }
        if let Some(compacted) = batch.compacted {
            self.log.compact(compacted);
        }
        self.hashes.remove_up_to(self.log.base().0);
        if !batch.records.is_empty() {
            if batch.first <= self.log.last() {
                replace_from(&mut self.sealed, batch.first);
            }
            self.log.put(batch.first, batch.records.iter().map(|record| record.term));
            self.highest = self.log.last();
        }
    }

    fn write_batch_at_once(&mut self, batch: &Persist) -> Result<bool, StorageError> {
        // These batches may start a new segment, which blocks.
        if batch.compacted.is_some() || batch.starts_afresh {
            return Ok(false);
        }
        let last = batch.records.len().checked_sub(1).map_or(self.log.last(), |more| batch.first + more as u64);
        let (number, at) = (self.next, self.current_mut().len());
        if !self.current_mut().write_nonblocking(number, batch, &empty_batch(last))? {
            return Ok(false);
        }
        self.next += 1;
        (self.safe, self.known_safe) = (self.next, self.next);
        self.apply(batch, at);
        self.publish();
        Ok(true)
    }

    fn sync_all(&mut self) -> Result<(), StorageError> {
        if mutated!(JournalUnsynced) {
            self.current_mut().write()?
        } else {
            self.current_mut().make_safe()?
        }
        self.safe = self.next;
        self.publish();
        self.remove_compacted()
    }
}

impl Storage for DiskStorage {
    fn write(&mut self, batch: &Persist) -> Result<(), StorageError> {
        let written = self.write_batch(batch);
        self.has_failed |= written.is_err();
        written
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        let synced = self.sync_all();
        self.has_failed |= synced.is_err();
        synced
    }

    fn write_nonblocking(&mut self, batch: &Persist) -> Result<bool, StorageError> {
        let written = self.write_batch_at_once(batch);
        self.has_failed |= written.is_err();
        written
    }

    fn prepare_nonblocking(&mut self) -> Result<bool, StorageError> {
        let (safe, empty_batch) = (self.safe, empty_batch(self.log.last()));
        let is_ready = self.safe == self.next && self.current_mut().prepare_nonblocking(safe, &empty_batch)?;
        if is_ready {
            self.known_safe = safe;
        }
        Ok(is_ready)
    }

    fn rest(&mut self) -> Result<(), StorageError> {
        let marked = self.write_empty_batch();
        self.has_failed |= marked.is_err();
        marked
    }

    fn load(&mut self) -> Result<Stored, StorageError> {
        self.read_all()
    }
}

impl Drop for DiskStorage {
    fn drop(&mut self) {
        // Wait for the jobs, so that the next process does not find a half-written file.
        _ = self.prepared.take().map(Task::join);
        _ = self.removing.take().map(Task::join);
        if self.current.is_some() && !self.has_failed && !std::thread::panicking() {
            // A failure is harmless, because the store is then in the same state as after a crash.
            let closed = self.sync().and_then(|()| self.registers.put(Register::Safe, self.safe));
            if let Err(error) = closed {
                tracing::warn!(%error, "the store was not closed cleanly; the next start treats it like a crash");
            }
            _ = self.removing.take().map(Task::join);
        }
    }
}

/// Returns a batch without contents, for a log that ends with entry `last`. Its record only states
/// which batches are safe.
fn empty_batch(last: LogIndex) -> Persist {
    Persist { first: last + 1, ..Persist::default() }
}

/// Removes the first segments of the journal. The last file is kept for a future segment.
fn remove(path: &Path, registers: &Registers, numbers: &[u64], config: &StoreConfig) -> Result<(), StorageError> {
    let Some((last, others)) = numbers.split_last() else { return Ok(()) };
    let files = config.files();
    // From here on, they are not part of the journal.
    let unregister = || registers.put(Register::First, last + 1);
    let is_late = mutated!(SegmentDeletedEarly);
    if !is_late {
        unregister()?;
    }
    others.iter().try_for_each(|number| remove_segment(files, path, *number))?;
    let last = segment_path(path, *last);
    let is_kept = files.open(&last, Access::Read).and_then(|file| Ok(file.size()? / 2 <= segment::file_len(config)));
    let removed =
        is_kept.and_then(|is_kept| if is_kept { files.rename(&last, &spare_path(path)) } else { files.remove(&last) });
    removed.map_err(|error| io_error(&error))?;
    if is_late { unregister() } else { Ok(()) }
}

/// Waits for a job that removes segments.
fn await_removal(removing: Option<Task<()>>) -> Result<(), StorageError> {
    removing.map_or(Ok(()), Task::join)
}

/// Notes that a later segment has replaced the entries from `first` on. They do not delay the
/// removal of these segments, because the log may never reach their indexes again.
fn replace_from(sealed: &mut VecDeque<SealedSegment>, first: LogIndex) {
    for sealed in sealed {
        sealed.highest = sealed.highest.min(first - 1);
    }
}

/// Whether a segment that is not in the registers contains more than its first batch. Checks that
/// it belongs to the store with `boot_id`, if that is known.
fn is_used(files: &Files, path: &Path, number: u64, boot_id: Option<u64>) -> Result<bool, StorageError> {
    let mut cursor = Cursor::open(files, path, number, 0..u64::MAX)?;
    let bytes = cursor.header()?;
    let boot_id = boot_id.or_else(|| SegmentHeader::boot_id_in(&bytes)).unwrap_or(0);
    let Ok(header) = SegmentHeader::parse(&bytes, number, boot_id) else { return Ok(false) };
    let mut used = false;
    cursor.find(header.salt, |record| used |= record.number > header.first)?;
    Ok(used)
}

/// Format of a store that was written before version 3. Its files had other names.
fn old_version(files: &Files, path: &Path) -> Result<Option<u16>, StorageError> {
    let names = names_in(files, path)?;
    let has = |prefix: &str| names.iter().any(|name| name.starts_with(prefix));
    Ok(if has("journal-") { Some(2) } else { names.iter().any(|name| name == "db").then_some(1) })
}

/// Rejects the store of another node or group.
fn check_owner(path: &Path, identity: &Identity, group: GroupId, node: NodeId) -> Result<(), StorageError> {
    if identity.group == group && identity.member.node() == node {
        return Ok(());
    }
    Err(StorageError::Foreign {
        path: path.to_owned(),
        found: identity.member,
        found_group: identity.group.0,
        expected: node,
        expected_group: group.0,
    })
}
