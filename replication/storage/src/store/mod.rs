//! The store of a durable node (docs/internals/protocol/restart.md).
//!
//! The store is a journal: it contains all batches in the order in which they were written,
//! including hard states and compactions. So none of them can be ahead of another. Loading the
//! store replays the journal, including records that later batches replace. It keeps only their
//! terms and a sparse index (`index.rs`), with which a [`DiskJournal`] finds them later. With a
//! bookmark, the replay begins behind the last checkpoint.
//!
//! | file | contents |
//! |---|---|
//! | `segment-0000000001` and following | the journal (`segment.rs`) |
//! | `registers` | identity of the store and numbers of its segments (`manifest.rs`) |
//! | `spare` | file of a removed segment, reused for the next one of the same process |
//! | `bookmark` | the result of a replay up to one batch (`bookmark.rs`) |
//! | `ballast` | space for a start on a full disk (`space.rs`) |
//!
//! # Segments
//! The journal consists of segments, and compacted entries are deleted one segment at a time. Each
//! segment begins with a *summary*, which repeats everything except the records (`contents.rs`). So
//! a segment can be removed once a safe batch has compacted all entries in it and all earlier
//! segments are gone. A batch that starts afresh begins a new segment, so that a damaged one can be
//! removed.
//!
//! A new segment is synced before the manifest includes it. A segment is removed from the manifest
//! before its file is deleted. So it is damage if a segment in the manifest has no file, or if a
//! batch is missing between two others.
//!
//! # Damage
//! Loading skips lost batches. The next record tells which entries they have appended. If they have
//! changed more, such as the vote, a later summary must tell that, or loading fails. So each such
//! change is followed by summaries: two pages later, and in the manifest when the store rests or is
//! closed. A page that cannot be read counts as damage, except at the end of the journal.
//!
//! # The end of the journal
//! A batch that is missing at the end of the last segment may never have been written completely.
//! The store tells both cases apart in three ways. Every batch states which batches before it were
//! safe. Each sync is followed by a safety marker, which states only this. A store that is closed
//! records its end in a register, and with syncs so does one that rests. That also shows a
//! truncated file.
//!
//! A power failure may take the marker, because it is not synced. Until the next start or rest,
//! damage to the last group then looks like an incomplete write. A start that skips damage syncs
//! the manifest with every policy, so what it has recovered from a marker does not depend on that
//! marker.
//!
//! Stores of other versions are refused.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt::Debug;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hovercraft_core::file_system::{Access, File, Files, PAGE};
use hovercraft_core::id::{GroupId, LogIndex, NodeId, Term};
use hovercraft_core::storage::{
    Data, DiskSpace, Identity, Persist, Storage, StorageError, Stored, Terms, io_error,
};

use crate::bookmark::{Bookmark, bookmark_path};
use crate::codec::Payload;
use crate::config::derive;
use crate::contents::Contents;
use crate::cursor::Cursor;
use crate::directory::{
    SNAPSHOTS, create_directory, lock, manifest_path, names_in, remove_file, remove_segment,
    segment_path, segments_in, spare_path,
};
use crate::index::{Extent, IndexWriter};
use crate::manifest::{Manifest, ManifestKey};
use crate::record::{self, RECORD_HEADER_LEN, SAFETY_MARKER, SEGMENT_HEADER_LEN, SegmentHeader};
use crate::replay::Replay;
use crate::segment::{self, Segment};
use crate::task::Task;
use crate::{DiskJournal, Safety, StoreConfig, high_water, space};

/// Number of a store's first segment.
const FIRST_SEGMENT: u64 = 1;

/// Distance in bytes between two copies of a metadata change, such as a new vote, in the
/// write-ahead log. The first copy is the batch that makes the change, and the other is the last
/// summary record that repeats it. At this distance, one bad disk page cannot destroy both.
const SUMMARY_DISTANCE: u64 = 2 * PAGE;

/// A store in a directory. See the [module](self).
#[derive(Debug)]
pub struct DiskStorage {
    path: PathBuf,
    config: StoreConfig,
    identity: Identity,
    manifest: Manifest,
    /// The secret from which the salts of segments are derived: the value of
    /// [`ManifestKey::Secret`], once the store is loaded.
    secret: u64,
    /// The journal position that the manifest last recorded. The first value is the revision number
    /// of the store's state, which rises with changes such as a new vote. The second is the number
    /// of the first batch that was not persisted then.
    registered: (u32, u64),
    /// The journal segment (file) that is being written; `None` until the store has been loaded.
    /// The next field is its number.
    current: Option<Segment>,
    number: u64,
    /// Highest log index in the current segment.
    highest: LogIndex,
    /// The segments before the current one.
    sealed: VecDeque<SealedSegment>,
    /// Job that prepares the file of the next segment.
    prepared: Option<Task<Box<dyn File>>>,
    /// Background task that deletes obsolete segment files of the journal.
    removing: Option<Task<()>>,
    /// Background job that writes the bookmark, the file that lets a start skip the older part of
    /// the journal.
    bookmarking: Option<Task<()>>,
    /// Offset of the last batch in the current segment, if the next sync must write a bookmark. A
    /// bookmark lets a start skip the journal up to that batch.
    bookmark_due: Option<u64>,
    /// Sequence number of the next batch of writes in the write-ahead log. This numbering differs
    /// from that of the batches which the node submits, because the store also writes batches of
    /// its own.
    next: u64,
    /// Sequence number of the first batch of writes in the write-ahead log that is not yet known to
    /// be durable.
    safe: u64,
    /// The on-disk counterpart of `safe`: the log or the manifest records that all write batches
    /// with lower sequence numbers are durable. It lags behind `safe`, which is only kept in
    /// memory.
    known_safe: u64,
    has_failed: bool,
    contents: Contents,
    /// Offset in the current log segment at which the store next writes a summary of its whole
    /// state, as a safeguard against damage. `None` if no recent change, such as a new vote, needs
    /// to be repeated in a summary.
    summary_due: Option<u64>,
    /// Offset in the current journal segment at which the last revising batch ends, or 0 if there
    /// is none. A batch is revising if later records do not show its change, such as a new vote or
    /// a truncation.
    revised_at: u64,
    index: IndexWriter,
    /// Lock on the directory. It is the last field, so it is released after the database has closed
    /// its files.
    _lock: Box<dyn Debug + Send>,
}

/// A segment that is complete and will not change.
#[derive(Debug)]
struct SealedSegment {
    number: u64,
    /// Highest index among this segment's log entries, not counting entries that a later write has
    /// replaced.
    highest: LogIndex,
}

/// The state in which the last process has left the journal.
struct JournalEnd {
    /// The random value with which every record in the last segment of the write-ahead log begins.
    /// The neighbouring field `at` is the offset after the last complete batch of writes in that
    /// segment.
    salt: u64,
    at: u64,
    /// Whether a torn write follows `at`: the start of a record whose rest is missing or damaged,
    /// or complete batches after a missing one.
    is_torn: bool,
    /// Number of bytes from `at` on that must be zeroed before the next write. They may be the
    /// remains of batches that were dropped.
    leftover: u64,
    /// Number of the first journal batch that the store's manifest does not record as persisted.
    safe: u64,
    /// Numbers of leftover segment files that the manifest does not include.
    unregistered: Vec<u64>,
    has_bookmark: bool,
    /// Whether the last segment lacks a batch that was safe.
    has_gap: bool,
}

/// Creating, opening and loading a store.
impl DiskStorage {
    /// Opens the store of `node` in `path`. Returns `None` if the directory is empty or missing.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn open(
        path: &Path,
        group: GroupId,
        node: NodeId,
        config: &StoreConfig,
    ) -> Result<Option<Self>, StorageError> {
        Self::open_with(path, group, node, config, |manifest| {
            space::release_spare(config.files(), path, config.segment_bytes())?;
            space::release_ballast(config.files(), path)?;
            Manifest::open(config.files(), manifest, config.safety())
        })
    }

    /// Opens and loads the store of `node` in `path`. The first result tells the node's startup
    /// procedure whether the data is intact, absent, damaged or unreadable. The second is the store
    /// with its contents, or `None` if there is no store.
    pub fn find(
        path: &Path,
        group: GroupId,
        node: NodeId,
        config: &StoreConfig,
    ) -> (Data, Result<Option<(Self, Stored)>, StorageError>) {
        let opened = Self::open(path, group, node, config);
        let owner = opened
            .iter()
            .flatten()
            .next()
            .map(|store| store.identity.member.incarnation());
        let load = |mut store: Self| store.load().map(|stored| (store, stored));
        let loaded = opened.and_then(|store| store.map(load).transpose());
        let data = match &loaded {
            Ok(Some((Self { identity, .. }, _))) => Data::Store(identity.clone()),
            Ok(None) => Data::None,
            Err(StorageError::Damaged(what)) => Data::Damaged {
                owner,
                what: what.clone(),
            },
            Err(_) => Data::Unreadable,
        };
        (data, loaded)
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
        let of_copy = |manifest: &Path| Manifest::copy(files, manifest);
        let Some(mut store) = Self::open_with(path, group, node, &config, of_copy)? else {
            return Ok(None);
        };
        store.read_journal()?;
        Ok(Some((
            store.identity.clone(),
            store.contents.stored().clone(),
            store.journal(),
        )))
    }

    fn open_with(
        path: &Path,
        group: GroupId,
        node: NodeId,
        config: &StoreConfig,
        open_manifest: impl FnOnce(&Path) -> Result<Manifest, StorageError>,
    ) -> Result<Option<Self>, StorageError> {
        let files = config.files();
        // A listing reports its errors, so a transient one is not taken for a missing file.
        let names = names_in(files, path)?;
        if names.is_empty() {
            return Ok(None);
        }
        let has = |name: &str| names.iter().any(|found| found == name);
        let has_manifest = has(crate::directory::MANIFEST);
        let segments = segments_in(files, path)?;
        if !has_manifest && segments.is_empty() {
            let old = old_version(files, path)?;
            return Err(
                old.map_or(StorageError::NotAStore(path.to_owned()), |found| {
                    StorageError::Version {
                        found,
                        known: record::VERSION,
                    }
                }),
            );
        }
        let lock = lock(files, path)?;
        if has_manifest {
            let manifest = open_manifest(&manifest_path(path))?;
            if let Some(identity) = manifest.identity()? {
                check_owner(path, &identity, group, node)?;
                return Ok(Some(Self::new(path, config, identity, manifest, lock)));
            }
        }
        // The store has no identity, so a process died while it created it. Then the journal can
        // contain nothing but the header and first batch of the first segment.
        let is_incomplete = segments.is_empty()
            || segments == [FIRST_SEGMENT] && !is_used(files, path, FIRST_SEGMENT, None)?;
        let lost = || {
            StorageError::Damaged(
                "the store's manifest, which contains its identity, is missing".to_owned(),
            )
        };
        if guard!("store-used-without-identity", !is_incomplete)
            || guard!("store-without-manifest", !has_manifest)
        {
            return Err(lost());
        }
        let snapshots = path.join(SNAPSHOTS);
        if guard!(
            "store-interrupted-restore",
            !names_in(files, &snapshots)?.is_empty()
        ) {
            // Only a restore writes a snapshot before the store. A new store would lack its term.
            Err(StorageError::NotAStore(path.to_owned()))
        } else if guard!("store-loaded-without-identity", has(SNAPSHOTS)) {
            // A node creates this directory after it has loaded its store, so the store was
            // complete.
            Err(lost())
        } else {
            Ok(None)
        }
    }

    /// Creates a store in the empty directory `path`.
    ///
    /// # Errors
    /// See [`StorageError`].
    pub fn create(
        path: &Path,
        identity: Identity,
        config: &StoreConfig,
    ) -> Result<Self, StorageError> {
        Self::create_with(path, identity, None, config)
    }

    /// Creates a node's store in the empty directory `path`. `first` is an optional initial batch
    /// of changes without log entries. It is written atomically with the creation of the store.
    pub(crate) fn create_with(
        path: &Path,
        identity: Identity,
        first: Option<&Persist>,
        config: &StoreConfig,
    ) -> Result<Self, StorageError> {
        let files = config.files();
        let safety = config.safety();
        // A node that has lost its whole directory could not continue from the data in it.
        create_directory(files, path, Safety::Synced)?;
        let lock = lock(files, path)?;
        // The store exists once the manifest contains its identity.
        let manifest = Manifest::open(files, &manifest_path(path), safety)?;
        // A segment without the directory of the manifest is damage.
        files.sync_directory(path)?;
        segments_in(files, path)?
            .into_iter()
            .try_for_each(|number| remove_segment(files, path, number))?;
        let mut store = Self::new(path, config, identity, manifest, lock);
        first
            .into_iter()
            .for_each(|first| store.contents.apply(first));
        store.new_segment(FIRST_SEGMENT)?;
        files.sync_directory(path)?;
        store.manifest.initialize(
            &store.identity,
            (FIRST_SEGMENT, store.secret),
            (store.next, &store.contents.summary(false)),
        )?;
        files.sync_directory(&manifest_path(path))?;
        Ok(store)
    }

    /// Reads and checks the journal, and changes no file.
    fn read_journal(&mut self) -> Result<JournalEnd, StorageError> {
        assert!(self.current.is_none(), "a store is loaded only once");
        let first = self.manifest.number(ManifestKey::First)?;
        let last = self.manifest.number(ManifestKey::Last)?;
        let registered = self.manifest.safe()?;
        self.secret = self.manifest.number(ManifestKey::Secret)?;
        let safe = registered.0;
        let mut replay = Replay::new(registered);
        let marked = self.follow_bookmark(first..=last, &mut replay);
        for number in marked.map_or(first, |marked| marked.header.number)..last {
            let end = match self.open_segment(number, marked, false)? {
                Some((header, mut cursor)) => {
                    self.read_records(&header, &mut cursor, u64::MAX, &mut replay)?
                }
                None => {
                    tracing::warn!(segment = number, "a segment of the journal is missing");
                    let header = SegmentHeader {
                        number,
                        first: 0,
                        boot_id: self.identity.boot_id,
                        salt: 0,
                    };
                    self.index.add_segment(header, 0);
                    SEGMENT_HEADER_LEN as u64
                }
            };
            self.sealed.push_back(SealedSegment {
                number,
                highest: std::mem::take(&mut self.highest),
            });
            self.index.publish(end, &Terms::default());
        }
        let missing = || {
            StorageError::Damaged(format!(
                "segment {last}, the last one, is missing or cannot be read"
            ))
        };
        let (header, mut cursor) = self.open_segment(last, marked, true)?.ok_or_else(missing)?;
        let at = self.read_records(&header, &mut cursor, 0, &mut replay)?;
        // A segment becomes part of the journal only with its first batch.
        let mut known_safe = safe.max(header.first + 1);
        let mut written = 0;
        // A mark before the end is one whose later values the disk has lost.
        high_water::read(cursor.file(), header.salt)
            .filter(|mark| !guard!("wal-high-water-before-end", *mark < at))
            .inspect(|mark| cursor.limit(*mark));
        while let Some(record) = cursor.find(header.salt)? {
            known_safe = known_safe.max(record.safe);
            written = written.max(record.number.wrapping_add(1));
        }
        if at <= SEGMENT_HEADER_LEN as u64 && written == 0 && header.first == 0 {
            guard!("wal-last-segment-blank");
            cursor.check_readable_from(0)?;
            return Err(missing());
        }
        let has_gap = guard!("wal-safe-batch-missing-at-end", known_safe > replay.next());
        let at = if has_gap {
            let mut cursor = Cursor::open(self.files(), &self.path, last, at..u64::MAX)?;
            self.read_records(&header, &mut cursor, known_safe, &mut replay)?
        } else {
            at
        };
        // A page that cannot be read is no incomplete write.
        cursor.check_readable_from(at)?;
        let mut rest = Cursor::open(self.files(), &self.path, last, at..u64::MAX)?;
        let has_head = rest.record_end(header.salt)? > at;
        let is_blank = rest.is_header_blank()?;
        let is_broken = !is_blank && rest.take(header.salt, |_| true)?.is_none();
        let unregistered = self.unregistered(first, last)?;
        (self.contents, self.next) = replay.finish(known_safe)?;
        self.number = last;
        self.replace_from(self.log().last() + 1);
        self.index.publish(at, &self.contents.stored().log);
        let is_torn = has_head && is_broken || written > self.next;
        let has_bookmark = marked.is_some();
        // Complete batches must not appear after new ones. Each incomplete one must lose its
        // checksum, because a torn write of this process may have just the bytes that it lacks.
        let last_header = cursor
            .last_header()
            .filter(|header| guard!("wal-header-behind-end", *header > at))
            .or_else(|| guard!("wal-torn-batch", is_broken).then_some(at));
        let headers = last_header.map_or(0, |header| header + RECORD_HEADER_LEN as u64 - at);
        let leftover = if guard!("wal-whole-batch-behind-end", written > self.next) {
            u64::MAX
        } else {
            headers
        };
        Ok(JournalEnd {
            salt: header.salt,
            at,
            is_torn,
            leftover,
            safe,
            unregistered,
            has_bookmark,
            has_gap,
        })
    }

    /// Loads the bookmark, a saved result of replaying the older part of the journal, if it matches
    /// these `segments`. Returns the segment and the offset at which the replay continues.
    fn follow_bookmark(
        &mut self,
        segments: RangeInclusive<u64>,
        replay: &mut Replay,
    ) -> Option<Extent> {
        let mut bookmark = Bookmark::read(self.files(), &self.path, self.identity.boot_id)?;
        bookmark
            .segments
            .retain(|(extent, _)| extent.header.number >= *segments.start());
        let begins_in_time = bookmark.segments.first()?.0.header.number == *segments.start();
        let (marked, highest) = bookmark
            .segments
            .pop()
            .filter(|(it, _)| segments.contains(&it.header.number))?;
        // A power loss without syncs may keep the bookmark, and take the batches before it.
        let mut cursor = Cursor::open(
            self.files(),
            &self.path,
            marked.header.number,
            bookmark.last_at..marked.end,
        )
        .ok()?;
        let is_last = |number: u64| number.wrapping_add(1) == bookmark.next && begins_in_time;
        if cursor.take(marked.header.salt, is_last).ok()?.is_none() {
            guard!("bookmark-ahead-of-journal");
            return None;
        }
        for (Extent { header, end }, highest) in bookmark.segments {
            self.index.add_segment(header, end);
            self.sealed.push_back(SealedSegment {
                number: header.number,
                highest,
            });
        }
        self.index.set_points(bookmark.points);
        self.highest = highest;
        replay.skip_to(bookmark.next, &bookmark.summary);
        Some(marked)
    }

    /// Opens segment `number` of the write-ahead log for loading, and adds it to the log's index.
    /// Returns its header and a read cursor, or `None` if the file is missing.
    ///
    /// `marked` is a range that need not be read again, because the result of replaying it was
    /// saved. If it lies in this segment, the cursor starts after it, and otherwise after the
    /// header.
    ///
    /// `is_last` says whether this is the newest segment. If fsync is enabled, that segment is read
    /// from the disk instead of the page cache.
    fn open_segment(
        &mut self,
        number: u64,
        marked: Option<Extent>,
        is_last: bool,
    ) -> Result<Option<(SegmentHeader, Cursor)>, StorageError> {
        let marked = marked.filter(|marked| marked.header.number == number);
        let from = marked.map_or(0, |marked| marked.end);
        let mut cursor = match Cursor::open(self.files(), &self.path, number, from..u64::MAX) {
            Err(StorageError::Damaged(_)) => return Ok(None),
            opened => opened?,
        };
        if self.safety() == Safety::Synced && !mutated!(LoadedJournalUnsynced) {
            // The batches of a killed process may be only in the memory of the operating system,
            // but from now on the node relies on them.
            cursor.file().sync_all().map_err(io_error)?;
            if is_last {
                // After a failed sync the system may still show batches that it will never write.
                // Only the disk shows what is safe. It keeps a page that a range covers in part.
                cursor
                    .file()
                    .bypass_cache(0..cursor.file().size().map_err(io_error)?);
            }
        }
        let header = marked.map_or_else(
            || self.read_header(number, &mut cursor),
            |marked| Ok(marked.header),
        )?;
        self.index.add_segment(header, cursor.at());
        Ok(Some((header, cursor)))
    }

    /// Reads the header of the journal segment `number` through `cursor`. If the header is damaged,
    /// returns a substitute that is computed from `number` and from values that all segments of
    /// this store share.
    fn read_header(&self, number: u64, cursor: &mut Cursor) -> Result<SegmentHeader, StorageError> {
        let bytes = cursor.header()?;
        let boot_id = self.identity.boot_id;
        if SegmentHeader::is_intact(&bytes) {
            SegmentHeader::parse(&bytes, number, boot_id)
        } else {
            guard!("wal-header-damaged");
            Ok(SegmentHeader {
                number,
                first: 0,
                boot_id,
                salt: derive(self.secret, number),
            })
        }
    }

    /// Replays the records from the cursor on. A missing batch with a number below `safe` counts as
    /// damage, and is skipped. Any other missing batch ends the replay. Returns the offset at which
    /// the next batch belongs.
    fn read_records(
        &mut self,
        header: &SegmentHeader,
        cursor: &mut Cursor,
        safe: u64,
        replay: &mut Replay,
    ) -> Result<u64, StorageError> {
        let mut end = cursor.at();
        loop {
            let next = replay.next().max(header.first);
            let record = match cursor.take(header.salt, |number| number == next)? {
                None if next < safe => cursor.find(header.salt)?,
                record => record,
            };
            let Some(record) = record else { return Ok(end) };
            let number = record.number;
            let place = record.place();
            let len = record.len() as u64;
            if guard!("wal-record-out-of-order", place < next)
                || number == SAFETY_MARKER && place == next
            {
                continue;
            }
            let payload = record.payload()?;
            let offsets = cursor.at() - len..cursor.at();
            if place > next {
                let segment = header.number;
                let first = next;
                let last = place - 1;
                tracing::warn!(
                    segment,
                    first,
                    last,
                    "batches of the journal are missing or do not match their checksums"
                );
                self.index.interrupt();
            }
            if number == SAFETY_MARKER {
                replay.apply_before(place, &payload)?;
                end = offsets.start;
            } else {
                replay.apply(number, &payload)?;
                end = offsets.end;
                self.note_records(&payload.batch, offsets);
            }
        }
    }

    /// Loads the store. After that, it can be written.
    fn read_all(&mut self) -> Result<Stored, StorageError> {
        let JournalEnd {
            salt,
            at,
            is_torn,
            leftover,
            safe,
            unregistered,
            has_bookmark,
            has_gap,
        } = self.read_journal()?;
        // It may name batches that are lost, and later ones will have their numbers and their
        // places.
        if !has_bookmark && self.files().kind(&bookmark_path(&self.path)).is_some() {
            guard!("bookmark-stale");
            remove_file(self.files(), &bookmark_path(&self.path))?;
        }
        (self.safe, self.known_safe) = (self.next, self.next);
        if self.safe > safe {
            self.register_summary()?;
        }
        // This comes first. A safety marker at the end is about to be overwritten, and it may be
        // all that the disk has of a damaged vote. Also, a killed process may have changed the
        // manifest without syncing it. After a power loss it must not include a segment that is
        // removed below. Without syncs, only damage is worth it, because the manifest names batches
        // that the disk may lack.
        if has_gap {
            self.manifest.sync()
        } else {
            self.manifest.make_safe()
        }?;
        guard!(
            "wal-recovery-unsynced",
            has_gap && self.safety() == Safety::Written
        );
        self.registered = (self.contents.position().revision, self.safe);
        // Batches at the end may be lost.
        self.index.interrupt();
        if is_torn {
            tracing::warn!(
                number = self.next,
                last = self.log().last(),
                "dropped an incomplete or damaged end of the journal, which nothing states to be \
                 safe. A crash during a write leaves such an end. Other members refuse this node \
                 if they know that it had stored more"
            );
        }
        let current = Segment::resume(
            &segment_path(&self.path, self.number),
            salt,
            at,
            leftover,
            &self.config,
        )?;
        verify!(
            self.has_batch_from(at, salt) != Ok(true),
            "no batch of an earlier process lies behind the end"
        );
        unregistered
            .into_iter()
            .try_for_each(|number| remove_segment(self.files(), &self.path, number))?;
        // A power loss without syncs may undo the renaming of the spare file, and keep the batches
        // that were written to it. They would have the salt of a segment that is yet to begin.
        remove_file(self.files(), &spare_path(&self.path))?;
        if self.safety() == Safety::Synced {
            self.files().sync_directory(&manifest_path(&self.path))?;
        }
        // For the same reason, no power loss may bring a removed file back.
        self.files().sync_directory(&self.path)?;
        self.current = Some(current);
        space::restore_ballast(self.files(), &self.path);
        Ok(self.contents.stored().clone())
    }

    /// Returns whether the last segment of the write-ahead log contains, from the offset `at` on, a
    /// write batch that this store has not loaded. `salt` is the segment's salt, by which its
    /// records are recognised.
    fn has_batch_from(&self, at: u64, salt: u64) -> Result<bool, StorageError> {
        let mut cursor = Cursor::open(self.files(), &self.path, self.number, at..u64::MAX)?;
        while let Some(record) = cursor.find(salt)? {
            if record.number.wrapping_add(1) > self.next {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the numbers of the segment files outside `first..=last`, the range that the manifest
    /// lists. Segments before `first` were being removed, and segments after `last` were only
    /// prepared. Fails if a segment after `last` contains data.
    fn unregistered(&self, first: u64, last: u64) -> Result<Vec<u64>, StorageError> {
        let mut numbers = segments_in(self.files(), &self.path)?;
        numbers.retain(|number| !(first..=last).contains(number));
        for &number in &numbers {
            if number > last
                && is_used(
                    self.files(),
                    &self.path,
                    number,
                    Some(self.identity.boot_id),
                )?
            {
                guard!("wal-unregistered-segment");
                return Err(StorageError::Damaged(format!(
                    "segment {number} contains batches, but the manifest does not include it"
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
        manifest: Manifest,
        lock: Box<dyn Debug + Send>,
    ) -> Self {
        Self {
            path: path.to_owned(),
            config: config.for_disk(path),
            identity,
            manifest,
            secret: config.secret(),
            registered: (0, 0),
            current: None,
            number: 0,
            highest: 0,
            sealed: VecDeque::new(),
            prepared: None,
            removing: None,
            bookmarking: None,
            bookmark_due: None,
            next: 0,
            safe: 0,
            known_safe: 0,
            has_failed: false,
            contents: Contents::default(),
            summary_due: None,
            revised_at: 0,
            index: IndexWriter::default(),
            _lock: lock,
        }
    }

    /// The sync policy: whether a persisted batch must be on the disk, or only handed to the
    /// operating system.
    pub fn safety(&self) -> Safety {
        self.config.safety()
    }

    /// The file system of the store.
    pub fn files(&self) -> &Files {
        self.config.files()
    }

    /// Measures the disk of the store; `None` if it reports no size.
    pub fn space(&self) -> Option<DiskSpace> {
        self.files().space(&self.path)
    }

    /// Identity of the node that owns the store.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns a reader of the records. It finds none before the store is loaded.
    pub fn journal(&self) -> DiskJournal {
        DiskJournal::new(
            Arc::clone(self.files()),
            self.path.clone(),
            self.index.index(),
        )
    }

    /// Makes all written batches visible to the readers of the journal. Call it only when they are
    /// persisted.
    fn publish(&mut self) {
        verify!(
            self.current_mut().is_safe(),
            "readers see only safe batches"
        );
        let end = self.current_mut().len();
        self.index.publish(end, &self.contents.stored().log);
    }

    fn log(&self) -> &Terms {
        &self.contents.stored().log
    }

    /// Returns the payload of a record that changes nothing. If a recent change, such as a new
    /// vote, is stored only once in the WAL, the payload is a summary, which gives it a second
    /// copy.
    fn mark(&self) -> Payload<'static> {
        if self.summary_due.is_some() {
            self.contents.summary(false)
        } else {
            self.contents.mark()
        }
    }

    /// Records in the manifest where the journal (the write-ahead log) ends, and a summary of its
    /// contents. All written batches must already be persisted.
    fn register_summary(&mut self) -> Result<(), StorageError> {
        verify!(
            self.safe == self.next,
            "the manifest summarises only safe batches"
        );
        self.registered = (self.contents.position().revision, self.safe);
        self.manifest
            .put_safe(self.safe, &self.contents.summary(false))
    }

    fn is_summary_due(&mut self) -> bool {
        let len = self.current_mut().len();
        self.summary_due.is_some_and(|due| len >= due)
    }

    /// Adds a record that changes nothing to the write buffer of the current journal segment. The
    /// record restates the log position or the store's whole state, in case an earlier record gets
    /// damaged; see [`Self::mark`].
    fn put_mark(&mut self) -> Result<(), StorageError> {
        let mark = self.mark();
        let number = self.next;
        let safe = self.safe;
        let at = self.current_mut().len();
        let enough = self.revised_at + SUMMARY_DISTANCE;
        self.current_mut().put(number, safe, &mark)?;
        (self.next, self.known_safe) = (number + 1, safe);
        self.summary_due = self.summary_due.and((at < enough).then_some(enough));
        Ok(())
    }

    /// Appends a marker record to the write-ahead log, stating that all earlier write batches are
    /// durable. Does nothing if some batch is not durable yet, or if the log already records that
    /// they all are.
    fn write_marker(&mut self) -> Result<(), StorageError> {
        if self.known_safe == self.safe || self.safe != self.next {
            return Ok(());
        }
        let safe = self.safe;
        let marker = self.mark();
        self.known_safe = safe;
        self.current_mut().mark(safe, &marker)
    }

    /// Records the end position of the write-ahead log in the store's manifest. An end marker in
    /// the log itself would be lost together with the log's last page.
    ///
    /// If fsync is disabled, the position is recorded only after a batch that did more than append
    /// entries. Without fsync, the manifest reaches the disk before the log. Recording every batch
    /// would therefore make every power failure look like a damaged log.
    fn register_end(&mut self) -> Result<(), StorageError> {
        let (revision, safe) = self.registered;
        let is_behind = revision != self.contents.position().revision
            || self.safety() == Safety::Synced && safe < self.safe;
        if is_behind && !guard!("wal-register-before-sync", self.safe != self.next) {
            self.register_summary()
        } else {
            Ok(())
        }
    }

    /// Creates segment `number`. Its first batch is a summary, which repeats the store's whole
    /// state without the log entries.
    fn new_segment(&mut self, number: u64) -> Result<(SegmentHeader, Segment), StorageError> {
        let file = match self.prepared.take().map(Task::join) {
            // The disk may have space again. The preparation only makes syncs cheaper.
            None | Some(Err(StorageError::Full(_))) => segment::prepare(
                &segment_path(&self.path, number),
                &spare_path(&self.path),
                0,
                &self.config,
            )?,
            Some(prepared) => prepared?,
        };
        let header = SegmentHeader {
            number,
            first: self.next,
            boot_id: self.identity.boot_id,
            salt: derive(self.secret, number),
        };
        let mut segment = Segment::begin(file, &header, &self.config)?;
        segment.put(self.next, self.next, &self.contents.summary(true))?;
        segment.make_safe()?;
        if self.safety() == Safety::Synced && !mutated!(SegmentNameUnsynced) {
            self.files().sync_directory(&self.path)?;
        }
        self.next += 1;
        (self.safe, self.known_safe) = (self.next, self.next);
        Ok((header, segment))
    }

    /// Persists the current segment, and switches to a new one.
    fn begin_next(&mut self) -> Result<(), StorageError> {
        self.current_mut().make_safe()?;
        self.publish();
        self.adapt_to_free_space()?;
        let (header, segment) = self.new_segment(self.number + 1)?;
        verify!(
            segment.is_safe() && self.current_mut().is_safe(),
            "the manifest includes only safe segments"
        );
        // From here on, the segment is part of the journal.
        self.manifest.put(ManifestKey::Last, self.number + 1)?;
        self.index.add_segment(header, segment.len());
        self.current = Some(segment);
        self.sealed.push_back(SealedSegment {
            number: self.number,
            highest: self.highest,
        });
        // The earlier segments may be removed at once, and the first summary would be the only one.
        (self.summary_due, self.revised_at) = (Some(SUMMARY_DISTANCE), 0);
        self.number += 1;
        self.highest = 0;
        Ok(())
    }

    /// Adapts the preallocated files to the free disk space. Removes the spare segment file if
    /// space is scarce, and restores the ballast file if there is enough.
    fn adapt_to_free_space(&self) -> Result<(), StorageError> {
        space::restore_ballast(self.files(), &self.path);
        space::release_spare(self.files(), &self.path, self.config.segment_bytes())
    }

    /// Writes the bookmark file in the background, if it is due. The bookmark summarizes the
    /// journal so far, so that a restart need not read that part. Call this only when all written
    /// batches are visible to the journal's readers.
    fn write_bookmark(&mut self) -> Result<(), StorageError> {
        let Some(last_at) = self.bookmark_due.take() else {
            return Ok(());
        };
        let (extents, points) = self.index.to_parts();
        let summary = self.contents.summary(true);
        let segments = extents.into_iter().zip(
            self.sealed
                .iter()
                .map(|sealed| sealed.highest)
                .chain([self.highest]),
        );
        let bookmark = Bookmark {
            next: self.next,
            last_at,
            segments: segments.collect(),
            points,
            summary,
        };
        let files = Arc::clone(self.files());
        let path = self.path.clone();
        let boot_id = self.identity.boot_id;
        let earlier = self.bookmarking.take();
        let write = move || {
            _ = earlier.map(Task::join);
            // A failure only makes the next start slower.
            bookmark.write(&files, &path, boot_id).map_err(io_error)
        };
        self.bookmarking = Some(Task::spawn(self.files(), write)?);
        Ok(())
    }

    /// Removes segments whose entries are all compacted. Call it only when all written batches are
    /// persisted.
    ///
    /// A background job does this, because it takes a while and no other work depends on it.
    fn remove_compacted(&mut self) -> Result<(), StorageError> {
        if self.removing.as_ref().is_some_and(Task::is_finished) {
            await_removal(self.removing.take())?;
        }
        verify!(
            self.safe == self.next,
            "only a safe compaction removes a segment"
        );
        let base = self.log().base().0;
        let count = self
            .sealed
            .iter()
            .take_while(|sealed| !guard!("wal-segment-still-needed", sealed.highest > base))
            .count();
        if count == 0 {
            return Ok(());
        }
        let numbers: Vec<u64> = self
            .sealed
            .drain(..count)
            .map(|sealed| sealed.number)
            .collect();
        self.index.remove_segments(count);
        let first = self
            .sealed
            .front()
            .map_or(self.number, |sealed| sealed.number);
        verify!(
            self.index
                .index()
                .ends()
                .is_some_and(|(of, _)| of.header.number == first),
            "readers find exactly the segments that stay"
        );
        // An idle node has no later sync, so this removal cannot be left to one.
        let earlier = self.removing.take();
        let path = self.path.clone();
        let manifest = self.manifest.clone();
        let config = self.config.clone();
        let removal = move || {
            await_removal(earlier).and_then(|()| remove(&path, &manifest, &numbers, &config))
        };
        self.removing = Some(Task::spawn(self.files(), removal)?);
        Ok(())
    }

    /// Compacts the log up to `entry` before the node core runs, and waits until the space is free.
    /// Returns the equivalent batch.
    pub(crate) fn compact_now(&mut self, entry: (LogIndex, Term)) -> Result<Persist, StorageError> {
        // The batch repeats the last number. With a higher one, a stale store could pass as
        // current.
        let number = self.contents.stored().number;
        let batch = Persist {
            number,
            compacted: Some(entry),
            first: self.log().last() + 1,
            ..Persist::default()
        };
        // After an error, dropping the store must not sync again.
        self.has_failed = true;
        if entry.0 > self.log().base().0 {
            self.write_batch(&batch)?;
        }
        self.sync_all()?;
        await_removal(self.removing.take())?;

        if self.highest > 0 && self.log().last() == entry.0 {
            self.begin_next()?;
            self.sync_all()?;
            await_removal(self.removing.take())?;
        }
        self.write_marker()?;
        self.register_end()?;
        self.has_failed = false;
        Ok(batch)
    }

    /// Once the current segment is half full, prepares the file of the next one in the background,
    /// so that no write has to wait for it.
    fn prepare_next(&mut self) -> Result<(), StorageError> {
        if self.prepared.is_none() && self.current_mut().len() >= self.config.segment_bytes() / 2 {
            let path = segment_path(&self.path, self.number + 1);
            let spare = spare_path(&self.path);
            let len = segment::file_len(&self.config);
            let config = self.config.clone();
            let directory = self.path.clone();
            let prepare = move || {
                let len = if space::can_spare(config.files(), &directory, len) {
                    len
                } else {
                    0
                };
                segment::prepare(&path, &spare, len, &config)
            };
            self.prepared = Some(Task::spawn(self.files(), prepare)?);
        }
        Ok(())
    }

    fn current_mut(&mut self) -> &mut Segment {
        self.current
            .as_mut()
            .expect("the store is loaded before it is written")
    }

    fn write_batch(&mut self, batch: &Persist) -> Result<(), StorageError> {
        if batch.starts_afresh || self.current_mut().len() >= self.config.segment_bytes() {
            self.begin_next()?;
        }
        if guard!("wal-revision-stored-once", self.is_summary_due()) {
            self.put_mark()?;
        }
        let payload = self.contents.payload(batch);
        let number = self.next;
        let safe = self.safe;
        let at = self.current_mut().len();
        self.current_mut().put(number, safe, &payload)?;
        self.known_safe = safe;
        self.next += 1;
        self.apply(batch, at);
        self.bookmark_due = (batch.follows_checkpoint || self.bookmark_due.is_some()).then_some(at);
        self.prepare_next()
    }

    /// Updates the store's in-memory state to include `batch`, which was just written to the
    /// journal at the offset `at`.
    fn apply(&mut self, batch: &Persist, at: u64) {
        let end = self.current_mut().len();
        let revision = self.contents.position().revision;
        self.contents.apply(batch);
        if self.contents.position().revision != revision {
            self.revised_at = end;
            self.summary_due.get_or_insert(end + SUMMARY_DISTANCE);
        }
        if batch.compacted.is_some() || batch.is_truncation() {
            // The log may have become shorter.
            self.replace_from(self.log().last() + 1);
        }
        self.note_records(batch, at..end);
    }

    /// Notes that the current segment has the records of `batch` at these offsets.
    fn note_records(&mut self, batch: &Persist, offsets: Range<u64>) {
        self.index.add_batch(batch, offsets);
        let Some(more) = batch.records.len().checked_sub(1) else {
            return;
        };
        if !guard!("wal-repair-replaces-nothing", batch.is_repair) {
            self.replace_from(batch.first);
        }
        self.highest = self.highest.max(batch.first + more as u64);
    }

    /// Records that the log entries from the index `first` on have been overwritten. The old
    /// entries then no longer keep their segment files from being deleted. Otherwise the files
    /// could stay for ever, because the log may never reach those indexes again.
    fn replace_from(&mut self, first: LogIndex) {
        for highest in self
            .sealed
            .iter_mut()
            .map(|sealed| &mut sealed.highest)
            .chain([&mut self.highest])
        {
            *highest = (*highest).min(first - 1);
        }
    }

    fn sync_all(&mut self) -> Result<(), StorageError> {
        self.current_mut().make_safe()?;
        self.safe = self.next;
        self.publish();
        self.remove_compacted().and_then(|()| self.write_bookmark())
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

    fn mark_safe(&mut self) -> Result<(), StorageError> {
        let marked = self.write_marker();
        self.has_failed |= marked.is_err();
        marked
    }

    fn rest(&mut self) -> Result<(), StorageError> {
        let registered = self
            .adapt_to_free_space()
            .and_then(|()| self.register_end());
        self.has_failed |= registered.is_err();
        registered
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
        if self.current.is_some()
            && !std::thread::panicking()
            && !guard!("wal-close-after-failure", self.has_failed)
        {
            // A failure is harmless, because the store is then in the same state as after a crash.
            let closed = self.sync().and_then(|()| self.register_summary());
            if let Err(error) = closed {
                tracing::warn!(%error, "the store was not closed cleanly; the next start treats it like a crash");
            }
            _ = self.removing.take().map(Task::join);
        }
        _ = self.bookmarking.take().map(Task::join);
    }
}

/// Removes the segments `numbers`, which must be the oldest of the journal. The file of the last of
/// them is kept for reuse, if the disk has space.
fn remove(
    path: &Path,
    manifest: &Manifest,
    numbers: &[u64],
    config: &StoreConfig,
) -> Result<(), StorageError> {
    let Some((last, others)) = numbers.split_last() else {
        return Ok(());
    };
    let files = config.files();
    // From here on, they are not part of the journal.
    manifest.put(ManifestKey::First, last + 1)?;
    others
        .iter()
        .try_for_each(|number| remove_segment(files, path, *number))?;
    let file = segment_path(path, *last);
    let size = files.open(&file, Access::Read).and_then(|file| file.size());
    if size.is_ok_and(|size| size / 2 <= segment::file_len(config))
        && space::can_spare(files, path, config.segment_bytes())
    {
        files.rename(&file, &spare_path(path)).map_err(io_error)
    } else {
        remove_segment(files, path, *last)
    }
}

/// Waits for a job that removes segments.
fn await_removal(removing: Option<Task<()>>) -> Result<(), StorageError> {
    removing.map_or(Ok(()), Task::join)
}

/// Returns whether the journal segment file `number` contains any write batch after its first one.
/// It is called for files that the manifest does not list. If `boot_id`, the random id of this
/// node's store, is given, returns false for a file from another store.
fn is_used(
    files: &Files,
    path: &Path,
    number: u64,
    boot_id: Option<u64>,
) -> Result<bool, StorageError> {
    let mut cursor = Cursor::open(files, path, number, 0..u64::MAX)?;
    let bytes = cursor.header()?;
    let boot_id = boot_id
        .or_else(|| SegmentHeader::boot_id_in(&bytes))
        .unwrap_or(0);
    let Ok(header) = SegmentHeader::parse(&bytes, number, boot_id) else {
        return Ok(false);
    };
    while let Some(record) = cursor.find(header.salt)? {
        if record.number > header.first {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Detects a store of format 1 or 2 by the names of its files, which changed in format 3. Returns
/// that version, or `None` if no such file exists.
fn old_version(files: &Files, path: &Path) -> Result<Option<u16>, StorageError> {
    let names = names_in(files, path)?;
    let has = |prefix: &str| names.iter().any(|name| name.starts_with(prefix));
    Ok(if has("journal-") {
        Some(2)
    } else {
        names.iter().any(|name| name == "db").then_some(1)
    })
}

/// Rejects the store of another node or group.
fn check_owner(
    path: &Path,
    identity: &Identity,
    group: GroupId,
    node: NodeId,
) -> Result<(), StorageError> {
    if identity.group == group && identity.member.node() == node {
        return Ok(());
    }
    guard!("store-of-another-node");
    Err(StorageError::Foreign {
        path: path.to_owned(),
        found: identity.member,
        found_group: identity.group.0,
        expected: node,
        expected_group: group.0,
    })
}
