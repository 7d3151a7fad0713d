//! A durable node's write-ahead log. See docs/internals/protocol/restart.md.
//!
//! The node stores its changes in *batches*, which can hold log entries, a new term and vote, or a
//! compaction. All batches go into the same log, so no kind of change can get ahead of another.
//!
//! # Segments
//! The log is split into files called *segments*. Each segment starts with a *summary* of all state
//! other than the log entries. The oldest segment can therefore be deleted once a persisted batch
//! has compacted all its entries. A batch marked `isolates_damage` opens a new segment, so that a
//! corrupt segment can be deleted.
//!
//! A segment is persisted before it is added to the manifest, and removed from the manifest before
//! it is deleted. If a listed segment has no file, or there is a gap between batches, the store
//! must therefore be corrupt.
//!
//! # Corruption
//! When loading finds a corrupt batch, it skips the batch and learns from the next record which
//! entries the batch appended. If the batch changed anything else, such as the vote, loading fails
//! unless a later summary includes that change. To make such failures rare, the store repeats these
//! changes two pages later, and also in the manifest when it is idle or closed. An unreadable page
//! counts as corruption, except at the end of the WAL.
//!
//! # The end of the WAL
//! If the very last batch is unreadable, it may have been corrupted after it was persisted, or a
//! crash may just have interrupted its write. To tell these cases apart, every batch records which
//! earlier batches were persisted. A *safety marker* written after each sync records the same. The
//! manifest also records where the WAL ends, which exposes a truncated file. It does so when the
//! store is closed and, if syncs are enabled, when the store is idle.
//!
//! The safety marker isn't synced, so a power loss can lose it. In that case, corruption of the
//! last batches looks like an interrupted write until the next startup or idle period.
//!
//! # Without syncs
//! With [`Safety::Written`], the WAL is synced only when it is loaded or closed, before segments
//! are removed, and for a batch that demands it. A power loss can leave gaps anywhere in the rest,
//! whatever the markers say. Loading then ends the WAL at the first such gap, and reports
//! [`Stored::may_have_lost_writes`].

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

use crate::bookmark::{Bookmark, BookmarkedSegment, bookmark_path};
use crate::codec::Payload;
use crate::config::derive;
use crate::contents::Contents;
use crate::cursor::Cursor;
use crate::directory::{
    SNAPSHOTS, create_directory, list_segments, lock, lock_for_reading, manifest_path, names_in,
    remove_file, remove_segment, segment_path, spare_path,
};
use crate::index::{Extent, IndexParts, IndexWriter};
use crate::manifest::{Manifest, ManifestKey, SafePoint};
use crate::record::{self, RECORD_HEADER_LEN, SAFETY_MARKER, SEGMENT_HEADER_LEN, SegmentHeader};
use crate::replay::{Replay, Replayed};
use crate::segment::{self, Segment};
use crate::task::Task;
use crate::unsynced::{evict_segments, last_reached_segment, sync_segments};
use crate::writer::Writer;
use crate::{DiskWal, Safety, StoreConfig, high_water, space};

const FIRST_SEGMENT: u64 = 1;

/// Bytes between a revision and the last summary repeating it, so that one bad page can't destroy
/// both.
const SUMMARY_DISTANCE: u64 = 2 * PAGE;

/// A node's on-disk [`Storage`]. See the [module docs](self).
#[derive(Debug)]
pub struct DiskStorage {
    path: PathBuf,
    config: StoreConfig,
    identity: Identity,
    manifest: Manifest,
    salt_secret: u64,
    /// The revision and `persisted_before` last written to the manifest.
    manifest_revision: u32,
    manifest_persisted_before: u64,
    /// `None` until loaded.
    current: Option<Segment>,
    current_segment_number: u64,
    current_highest_index: LogIndex,
    sealed: VecDeque<SealedSegment>,
    preallocation_task: Option<Task<Box<dyn File>>>,
    removal_task: Option<Task<()>>,
    bookmark_task: Option<Task<()>>,
    /// Offset of the last batch, if the next sync must write a bookmark.
    bookmark_due: Option<u64>,
    /// Next batch number. Differs from the core's numbering, because we write batches of our own.
    next_batch: u64,
    persisted_before: u64,
    /// The value of `persisted_before` that the WAL records, which may lag.
    wal_persisted_before: u64,
    has_failed: bool,
    /// As recorded in the manifest.
    writer: Writer,
    may_have_lost_writes: bool,
    contents: Contents,
    /// Offset at which a recent revision must be repeated in a summary.
    summary_due: Option<u64>,
    /// End offset of the last revision in the current segment, or 0.
    last_revision_end: u64,
    index: IndexWriter,
    /// Declared last, so that it outlives the database's open files.
    _lock: Box<dyn Debug + Send>,
}

#[derive(Debug)]
struct SealedSegment {
    number: u64,
    /// Highest log index, not counting entries that were later replaced.
    highest_index: LogIndex,
}

struct WalEnd {
    salt: u64,
    offset: u64,
    /// A partial record, or complete ones after a gap, follow the last batch.
    is_torn: bool,
    /// Bytes after the last batch to zero, since they may hold dropped batches.
    bytes_to_zero: u64,
    /// How far the search for later batches went.
    high_water: u64,
    /// First batch that the manifest doesn't record as persisted.
    manifest_persisted_before: u64,
    unlisted_segments: Vec<u64>,
    has_bookmark: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SegmentRole {
    Sealed,
    Last,
}

impl DiskStorage {
    /// Opens the store of `node` in `path`. Returns `None` if the directory is empty or missing.
    pub fn open(
        path: &Path,
        group: GroupId,
        node: NodeId,
        config: &StoreConfig,
    ) -> Result<Option<Self>, StorageError> {
        Self::open_with(path, group, node, config, lock, |manifest| {
            space::release_spare(config.files(), path, config.segment_bytes())?;
            space::release_ballast(config.files(), path)?;
            Manifest::open(config.files(), manifest)
        })
    }

    /// Opens and loads the store, and classifies the outcome as [`Data`] for the startup procedure.
    pub fn find(
        path: &Path,
        group: GroupId,
        node: NodeId,
        config: &StoreConfig,
    ) -> (Data, Result<Option<(Self, Stored)>, StorageError>) {
        let opened = Self::open(path, group, node, config);
        let owner = match &opened {
            Ok(Some(store)) => Some(store.identity.member.incarnation()),
            _ => None,
        };

        let loaded = match opened {
            Ok(Some(mut store)) => store.load().map(|stored| Some((store, stored))),
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };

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

    /// Like opening and loading the store, but read-only.
    pub fn inspect(
        files: &Files,
        path: &Path,
        group: GroupId,
        node: NodeId,
    ) -> Result<Option<(Identity, Stored, DiskWal)>, StorageError> {
        // Nothing is written, so the seed is irrelevant.
        let config = StoreConfig::new(Arc::clone(files), Safety::Written, 0);
        let open_copy = |manifest: &Path| Manifest::open_copy(files, manifest);
        let opened = Self::open_with(path, group, node, &config, lock_for_reading, open_copy)?;
        let Some(mut store) = opened else {
            return Ok(None);
        };

        store.replay_wal()?;
        Ok(Some((store.identity.clone(), store.loaded(), store.wal())))
    }

    /// Opens the store, or returns `None` if the directory is unused or its creation was
    /// interrupted.
    fn open_with(
        path: &Path,
        group: GroupId,
        node: NodeId,
        config: &StoreConfig,
        lock: impl FnOnce(&Files, &Path) -> Result<Box<dyn Debug + Send>, StorageError>,
        open_manifest: impl FnOnce(&Path) -> Result<Manifest, StorageError>,
    ) -> Result<Option<Self>, StorageError> {
        let files = config.files();
        // Listing reports errors, so a transient one isn't mistaken for a missing file.
        let names = names_in(files, path)?;
        if names.is_empty() {
            return Ok(None);
        }

        let has_name = |name: &str| names.iter().any(|found| found == name);
        let has_manifest = has_name(crate::directory::MANIFEST);
        let segments = list_segments(files, path)?;
        if !has_manifest && segments.is_empty() {
            return Err(match detect_old_format(files, path)? {
                Some(found) => StorageError::Version {
                    found,
                    known: record::VERSION,
                },
                None => StorageError::NotAStore(path.to_owned()),
            });
        }

        let lock = lock(files, path)?;
        if has_manifest {
            // Opening the manifest writes to it, and another build's store should stay untouched.
            if let Some(&number) = segments.first() {
                check_segment_version(files, path, number)?;
            }
            let manifest = open_manifest(&manifest_path(path))?;
            if let Some(identity) = manifest.identity()? {
                check_owner(path, &identity, group, node)?;
                return Ok(Some(Self::new(path, config, identity, manifest, lock)));
            }
        }

        // There is no identity. If a process died while creating the store, the WAL holds at most
        // its first batch.
        let is_incomplete = segments.is_empty()
            || (segments == [FIRST_SEGMENT]
                && !has_later_batches(files, path, FIRST_SEGMENT, None)?);
        let identity_lost = || {
            StorageError::Damaged(
                "the store's manifest, which contains its identity, is missing".to_owned(),
            )
        };
        // Taking a used store for an empty one would discard its vote and its entries. And `create`
        // syncs the manifest's directory before the first segment, so no crash leaves a segment
        // without it.
        if guard!("store-used-without-identity", !is_incomplete)
            || guard!("store-without-manifest", !has_manifest)
        {
            return Err(identity_lost());
        }

        let snapshots = path.join(SNAPSHOTS);
        if guard!(
            "store-interrupted-restore",
            !names_in(files, &snapshots)?.is_empty()
        ) {
            // Only a restore writes a snapshot before the store. A fresh store would miss its term.
            return Err(StorageError::NotAStore(path.to_owned()));
        }
        if guard!("store-loaded-without-identity", has_name(SNAPSHOTS)) {
            // A node creates this directory only after loading its store, so the store was once
            // complete.
            return Err(identity_lost());
        }
        Ok(None)
    }

    /// Creates a store in the empty directory `path`.
    pub fn create(
        path: &Path,
        identity: Identity,
        config: &StoreConfig,
    ) -> Result<Self, StorageError> {
        Self::create_with(path, identity, None, config)
    }

    /// Like `create`, but atomically includes `first_batch`, which must have no entries.
    pub(crate) fn create_with(
        path: &Path,
        identity: Identity,
        first_batch: Option<&Persist>,
        config: &StoreConfig,
    ) -> Result<Self, StorageError> {
        let files = config.files();
        // Sync regardless of the policy, or a power loss could take the whole directory.
        create_directory(files, path, Safety::Synced)?;
        let lock = lock(files, path)?;

        let manifest = Manifest::open(files, &manifest_path(path))?;
        // A segment without the manifest's directory would count as corruption.
        files.sync_directory(path)?;

        // An interrupted creation may have left a segment with another boot id and salt.
        for number in list_segments(files, path)? {
            remove_segment(files, path, number)?;
        }

        let mut store = Self::new(path, config, identity, manifest, lock);
        if let Some(first_batch) = first_batch {
            store.contents.apply(first_batch);
        }

        store.new_segment(FIRST_SEGMENT)?;
        if config.safety() == Safety::Written {
            sync_segments(files, path, &store.manifest, FIRST_SEGMENT..=FIRST_SEGMENT)?;
        } else {
            files.sync_directory(path)?;
        }

        let safe_point = SafePoint {
            next: store.next_batch,
            summary: store.contents.summary(false),
        };
        // This write creates the store, so it comes last. After a crash before it, `open` finds no
        // identity and the node starts over.
        store.manifest.initialize(
            &store.identity,
            FIRST_SEGMENT,
            store.salt_secret,
            &safe_point,
        )?;
        files.sync_directory(&manifest_path(path))?;
        tracing::debug!(
            path = %path.display(),
            member = ?store.identity.member,
            "created the store"
        );
        Ok(store)
    }

    /// Replays and checks the WAL without modifying any file.
    fn replay_wal(&mut self) -> Result<WalEnd, StorageError> {
        assert!(self.current.is_none(), "a store is loaded only once");
        let first = self.manifest.number(ManifestKey::First)?;
        let last_listed = self.manifest.number(ManifestKey::Last)?;
        self.salt_secret = self.manifest.number(ManifestKey::Secret)?;
        self.writer = self.manifest.writer()?;

        // The safe point, the bookmark and the markers may all have reached the disk without the
        // batches that they vouch for, so a WAL that has lost its page cache ignores them.
        let has_lost_cache = self.writer.is_gone(self.files());
        self.may_have_lost_writes = has_lost_cache || self.manifest.is_stale()?;
        let (last, safe_point) = if has_lost_cache {
            let boot_id = self.identity.boot_id;
            let listed = first..=last_listed;
            let last =
                last_reached_segment(self.files(), &self.path, &self.manifest, boot_id, listed)?;
            (last, self.manifest.synced_point()?)
        } else {
            (last_listed, self.manifest.safe_point()?)
        };

        let safe = safe_point.next;
        let mut replay = Replay::new(safe_point);
        let bookmarked = if has_lost_cache {
            None
        } else {
            self.resume_from_bookmark(first..=last, &mut replay)
        };
        for number in bookmarked.map_or(first, |extent| extent.header.number)..last {
            self.replay_sealed_segment(number, bookmarked, &mut replay)?;
        }

        let missing = || {
            StorageError::Damaged(format!(
                "segment {last}, the last one, is missing or cannot be read"
            ))
        };
        let (header, mut cursor) = self
            .open_segment(last, bookmarked, SegmentRole::Last)?
            .ok_or_else(missing)?;
        let mut end = self.replay_records(&header, &mut cursor, 0, &mut replay)?;
        // The replay stops at the first batch that it can't read, which is either a torn write or
        // damage. Only what follows can tell. Suppose that batch 8 is unreadable and batch 9 is
        // intact. If 9 says that 8 was persisted, 8 is damaged and has to be repaired. If they were
        // written for the same sync and nothing vouches for them, both are dropped.
        let remainder = scan_remainder(&mut cursor, header.salt, end)?;
        // A reconstructed header has `first_batch` 0.
        let has_lost_start = header.first_batch == 0 && end <= SEGMENT_HEADER_LEN as u64;

        // If the replay stopped short of a persisted batch, continue past the corruption. The first
        // batch always counts, because it is persisted before the segment is listed.
        let mut known_safe = safe.max(header.first_batch + 1);
        if !has_lost_cache {
            known_safe = known_safe.max(remainder.claimed_persisted_before);
        }
        let has_gap = guard!(
            "wal-safe-batch-missing-at-end",
            known_safe > replay.next_batch()
        );
        if has_gap {
            let mut cursor = Cursor::open(self.files(), &self.path, last, end..u64::MAX)?;
            end = self.replay_records(&header, &mut cursor, known_safe, &mut replay)?;
        }

        // Neither the header nor any batch that we keep is readable. That can't be a torn write,
        // because the segment was persisted before it was listed, and it may have held a vote.
        // Batches after `end` don't count: we would zero them, and the next start would then fail.
        if has_lost_start {
            let start = SEGMENT_HEADER_LEN as u64;
            let mut kept = Cursor::open(self.files(), &self.path, last, start..end.max(start))?;
            if scan_remainder(&mut kept, header.salt, start)?.batches_end == 0 {
                guard!("wal-last-segment-blank");
                cursor.check_readable_from(0)?;
                return Err(missing());
            }
        }

        // An unreadable page must not be mistaken for a torn write.
        cursor.check_readable_from(end)?;
        let mut tail = Cursor::open(self.files(), &self.path, last, end..u64::MAX)?;
        // Old records in a recycled file are invalid too, but they have another salt. Only an
        // invalid record with our salt is worth a warning.
        let has_record_header = tail.record_end(header.salt)? > end;
        let has_invalid_record =
            !tail.is_header_blank()? && tail.read_record_if(header.salt, |_| true)?.is_none();
        let mut unlisted = self.find_unlisted_segments(first, last_listed)?;
        // Segments beyond a gap that a power loss has left are dropped with the rest of the WAL.
        unlisted.extend(last + 1..=last_listed);

        let Replayed {
            contents,
            next_batch,
        } = replay.finish(known_safe)?;
        self.contents = contents;
        self.next_batch = next_batch;
        self.current_segment_number = last;
        // The replay has counted entries that a later truncation or compaction removed.
        self.forget_entries_from(self.log().last() + 1);
        self.index.publish(end, &self.contents.stored().log);

        // Work out how much to zero, so that dropped batches never reappear. That includes the
        // headers of incomplete ones, which a later torn write could otherwise complete.
        let headers_end = match cursor.last_header() {
            Some(offset) if guard!("wal-header-behind-end", offset > end) => {
                offset + RECORD_HEADER_LEN as u64
            }
            _ if guard!("wal-torn-batch", has_invalid_record) => end + RECORD_HEADER_LEN as u64,
            _ => end,
        };
        // Suppose that batch 8 is torn and batch 9 is intact. If we left 9 there and wrote a new
        // batch 8 of the same length, the next startup would replay the old 9 after it.
        let has_dropped_batch = remainder.batches_end > self.next_batch;
        let bytes_to_zero =
            if guard!("wal-whole-batch-behind-end", has_dropped_batch) || has_lost_cache {
                u64::MAX
            } else {
                headers_end - end
            };

        Ok(WalEnd {
            salt: header.salt,
            offset: end,
            is_torn: (has_record_header && has_invalid_record) || has_dropped_batch,
            bytes_to_zero,
            high_water: remainder.high_water,
            manifest_persisted_before: safe,
            unlisted_segments: unlisted,
            has_bookmark: bookmarked.is_some(),
        })
    }

    /// Replays a sealed segment, treating a missing file as lost batches.
    fn replay_sealed_segment(
        &mut self,
        number: u64,
        bookmarked: Option<Extent>,
        replay: &mut Replay,
    ) -> Result<(), StorageError> {
        let end = match self.open_segment(number, bookmarked, SegmentRole::Sealed)? {
            Some((header, mut cursor)) => {
                self.replay_records(&header, &mut cursor, u64::MAX, replay)?
            }
            None => {
                tracing::warn!(segment = number, "a WAL segment is missing");
                let header = SegmentHeader {
                    number,
                    first_batch: 0,
                    boot_id: self.identity.boot_id,
                    salt: 0,
                };
                // The index finds a segment by its distance from the first, so it can't have a
                // hole.
                self.index.add_segment(header, 0);
                SEGMENT_HEADER_LEN as u64
            }
        };

        self.sealed.push_back(SealedSegment {
            number,
            highest_index: std::mem::take(&mut self.current_highest_index),
        });
        self.index.publish(end, &Terms::default());
        Ok(())
    }

    /// Returns where to resume the replay, if the bookmark matches `segments`.
    fn resume_from_bookmark(
        &mut self,
        segments: RangeInclusive<u64>,
        replay: &mut Replay,
    ) -> Option<Extent> {
        let mut bookmark = Bookmark::read(self.files(), &self.path, self.identity.boot_id)?;
        // Compaction may have removed segments since the bookmark was written.
        bookmark
            .segments
            .retain(|segment| segment.extent.header.number >= *segments.start());
        let covers_first = bookmark.segments.first()?.extent.header.number == *segments.start();
        // We can only skip segments that the bookmark describes, so it must include the oldest one.
        // It doesn't if the process died before the manifest had recorded that segment's removal.
        if !covers_first {
            return None;
        }

        let last = bookmark.segments.pop()?;
        let Extent { header, end } = last.extent;
        if !segments.contains(&header.number) {
            return None;
        }

        // The bookmark is of no use if the disk has lost the batch that it follows.
        let offsets = bookmark.last_batch_offset..end;
        let mut cursor = Cursor::open(self.files(), &self.path, header.number, offsets).ok()?;
        let is_bookmarked_batch = |number: u64| number.wrapping_add(1) == bookmark.next_batch;
        if cursor
            .read_record_if(header.salt, is_bookmarked_batch)
            .ok()?
            .is_none()
        {
            guard!("bookmark-ahead-of-wal");
            return None;
        }

        for BookmarkedSegment {
            extent,
            highest_index: highest,
        } in bookmark.segments
        {
            self.index.add_segment(extent.header, extent.end);
            self.sealed.push_back(SealedSegment {
                number: extent.header.number,
                highest_index: highest,
            });
        }
        self.index.set_seek_points(bookmark.seek_points);
        self.current_highest_index = last.highest_index;
        replay.skip_to(bookmark.next_batch, &bookmark.summary);
        Some(last.extent)
    }

    /// Returns the header and a cursor at the first record to replay, or `None` if the file is
    /// missing.
    fn open_segment(
        &mut self,
        number: u64,
        bookmarked: Option<Extent>,
        role: SegmentRole,
    ) -> Result<Option<(SegmentHeader, Cursor)>, StorageError> {
        let bookmarked = bookmarked.filter(|extent| extent.header.number == number);
        let start = bookmarked.map_or(0, |extent| extent.end);
        let mut cursor = match Cursor::open(self.files(), &self.path, number, start..u64::MAX) {
            Err(StorageError::Damaged(_)) => return Ok(None),
            opened => opened?,
        };

        // If the last process didn't sync, the cache holds acknowledged batches, which `recover`
        // takes care of.
        if self.is_always_synced() && !mutated!(LoadedWalUnsynced) {
            // A killed process may have left batches only in the page cache, and we are about to
            // rely on them.
            cursor.file().sync_all().map_err(io_error)?;
            if role == SegmentRole::Last {
                // After a failed sync, the cache may hold batches that will never be written, so
                // read from the disk.
                cursor.file().evict().map_err(io_error)?;
            }
        }

        let header = match bookmarked {
            Some(extent) => extent.header,
            None => self.read_header(number, &mut cursor)?,
        };
        self.index.add_segment(header, cursor.offset());
        Ok(Some((header, cursor)))
    }

    /// Reads a segment's header, reconstructing it if it is corrupt.
    fn read_header(&self, number: u64, cursor: &mut Cursor) -> Result<SegmentHeader, StorageError> {
        let bytes = cursor.read_segment_header()?;
        let boot_id = self.identity.boot_id;
        if SegmentHeader::is_intact(&bytes) {
            return SegmentHeader::parse(&bytes, number, boot_id);
        }

        // Reconstruct the corrupt header. Its first batch is unknown, which 0 stands for.
        guard!("wal-header-damaged");
        Ok(SegmentHeader {
            number,
            first_batch: 0,
            boot_id,
            salt: derive(self.salt_secret, number),
        })
    }

    /// Replays records, and returns the offset for the next batch. A missing batch below `safe` is
    /// skipped as corrupt; any other ends the replay.
    fn replay_records(
        &mut self,
        header: &SegmentHeader,
        cursor: &mut Cursor,
        safe: u64,
        replay: &mut Replay,
    ) -> Result<u64, StorageError> {
        let mut end = cursor.offset();
        loop {
            let next = replay.next_batch().max(header.first_batch);
            let record = match cursor.read_record_if(header.salt, |number| number == next)? {
                // The batch was persisted, so this is damage rather than the end of the WAL.
                None if next < safe => cursor.find_next_record(header.salt)?,
                record => record,
            };
            let Some(record) = record else { return Ok(end) };

            let is_marker = record.number == SAFETY_MARKER;
            let position = record.sequence_position();
            let len = record.len() as u64;
            // Neither a batch that we have already replayed nor a marker that only confirms what we
            // have adds anything.
            if guard!("wal-record-out-of-order", position < next) || (is_marker && position == next)
            {
                // A reader doesn't know batch numbers. If it scanned across this record, it could
                // take a replaced entry from it and never reach the one that we keep.
                self.index.force_next_seek_point();
                continue;
            }
            // Skipping a corrupt batch must not also skip one that a power loss has taken.
            if position > next.max(safe) && self.writer.is_gone(self.files()) {
                return Ok(end);
            }
            let payload = record.payload()?;
            let offsets = cursor.offset() - len..cursor.offset();

            if position > next {
                tracing::warn!(
                    segment = header.number,
                    first = next,
                    last = position - 1,
                    "WAL batches are missing or do not match their checksums"
                );
                // A reader can't scan across the lost batches to reach the ones after them.
                self.index.force_next_seek_point();
            }

            if is_marker {
                // The next batch overwrites the marker.
                replay.apply_before(position, &payload)?;
                end = offsets.start;
            } else {
                replay.apply(position, &payload)?;
                end = offsets.end;
                self.index_records(&payload.batch, offsets);
            }
        }
    }

    /// Keeps the replay from seeing what a failed sync has left only in the page cache, in the
    /// cases that `open_segment` doesn't cover.
    fn evict_unwritten(&self) -> Result<(), StorageError> {
        let last = self.manifest.number(ManifestKey::Last)?;
        let first = match self.manifest.writer()? {
            // A sync has failed, and it could have been that of any segment.
            Writer::LOST => self.manifest.number(ManifestKey::First)?,
            // The last process may have run with syncs.
            Writer::NONE if self.safety() == Safety::Written => last,
            _ => return Ok(()),
        };
        evict_segments(self.files(), &self.path, first..=last)
    }

    fn recover(&mut self) -> Result<Stored, StorageError> {
        self.evict_unwritten()?;
        let WalEnd {
            salt,
            offset,
            is_torn,
            bytes_to_zero,
            high_water,
            manifest_persisted_before,
            unlisted_segments,
            has_bookmark,
        } = self.replay_wal()?;

        if self.writer.is_gone(self.files()) {
            // Store the verdict before changing the WAL, so that it holds under any boot id.
            self.manifest.put_lost()?;
            tracing::warn!(
                last = self.log().last(),
                "the store had unsynced writes (durability `os`) when its machine stopped or a \
                 sync failed, so it is stale. Unless this node is its group's only member, it will \
                 not vote, and will rejoin as a new member when it hears a leader"
            );
        }
        // The last process may have left batches only in the page cache, and the manifest is about
        // to say that they are on disk.
        if !self.is_always_synced() {
            self.sync_segments()?;
        }

        // A stale bookmark may cover lost batches, whose numbers and offsets we will reuse.
        if !has_bookmark && self.files().kind(&bookmark_path(&self.path)).is_some() {
            guard!("bookmark-stale");
            tracing::debug!("removing an unusable bookmark, after reading the whole WAL");
            remove_file(self.files(), &bookmark_path(&self.path))?;
        }

        self.persisted_before = self.next_batch;
        self.wal_persisted_before = self.next_batch;
        if self.persisted_before > manifest_persisted_before {
            self.record_safe_point()?;
        }

        // Sync the manifest before overwriting the safety marker, which may be the only copy of a
        // corrupt vote, and before removing segments that an older manifest lists.
        self.manifest.sync()?;
        self.note_manifest_is_current();

        // Batches at the end may have been lost, so readers need a seek point for the next one.
        self.index.force_next_seek_point();
        if is_torn {
            tracing::warn!(
                number = self.next_batch,
                last = self.log().last(),
                "dropped an incomplete or damaged end of the WAL that was not recorded as \
                 persisted, as a crash during a write leaves behind. Other members will reject \
                 this node if they know that it had stored more"
            );
        }

        let current = Segment::resume(
            &segment_path(&self.path, self.current_segment_number),
            salt,
            offset,
            bytes_to_zero,
            &self.config,
        )?;
        // If the disk has lost a write of the high-water mark, nothing tells us to look beyond it.
        verify!(
            self.has_batch_in(offset..high_water, salt) != Ok(true),
            "no batch from an earlier process remains after the end"
        );

        for number in unlisted_segments {
            tracing::debug!(segment = number, "removing a leftover WAL segment");
            remove_segment(self.files(), &self.path, number)?;
        }
        // Without syncs, a power loss may undo the spare's rename but keep the batches written to
        // it, which would carry the salt of a future segment.
        remove_file(self.files(), &spare_path(&self.path))?;
        self.files().sync_directory(&manifest_path(&self.path))?;
        // A power loss must not bring back the removed files either.
        self.files().sync_directory(&self.path)?;

        // This must precede the first new batch. If the node acknowledged an unsynced batch while
        // the manifest still had the clean mark, a power loss would go unnoticed.
        if !self.is_always_synced() {
            self.record_synced(match self.safety() {
                Safety::Written => Writer::current(self.files())?,
                Safety::Synced => Writer::NONE,
            })?;
        }

        self.current = Some(current);
        space::restore_ballast(self.files(), &self.path);
        tracing::debug!(
            segments = ?self.segments(),
            next_batch = self.next_batch,
            term = self.contents.stored().hard_state.term,
            compacted = self.log().base().0,
            last = self.log().last(),
            has_bookmark,
            may_have_lost_writes = self.may_have_lost_writes,
            "loaded the WAL"
        );
        Ok(self.loaded())
    }

    fn loaded(&self) -> Stored {
        Stored {
            may_have_lost_writes: self.may_have_lost_writes,
            ..self.contents.stored().clone()
        }
    }

    /// Whether the last segment holds a batch that we haven't loaded at these offsets.
    fn has_batch_in(&self, offsets: Range<u64>, salt: u64) -> Result<bool, StorageError> {
        let mut cursor = Cursor::open(
            self.files(),
            &self.path,
            self.current_segment_number,
            offsets,
        )?;
        while let Some(record) = cursor.find_next_record(salt)? {
            if record.number.wrapping_add(1) > self.next_batch {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the segments that were being removed or prepared. Fails if a later one holds data.
    fn find_unlisted_segments(&self, first: u64, last: u64) -> Result<Vec<u64>, StorageError> {
        let mut numbers = list_segments(self.files(), &self.path)?;
        numbers.retain(|number| !(first..=last).contains(number));

        let boot_id = Some(self.identity.boot_id);
        for &number in &numbers {
            if number > last && has_later_batches(self.files(), &self.path, number, boot_id)? {
                guard!("wal-unregistered-segment");
                return Err(StorageError::Damaged(format!(
                    "segment {number} contains batches, but the manifest does not include it"
                )));
            }
        }
        Ok(numbers)
    }
}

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
            salt_secret: config.salt_secret(),
            manifest_revision: 0,
            manifest_persisted_before: 0,
            current: None,
            current_segment_number: 0,
            current_highest_index: 0,
            sealed: VecDeque::new(),
            preallocation_task: None,
            removal_task: None,
            bookmark_task: None,
            bookmark_due: None,
            next_batch: 0,
            persisted_before: 0,
            wal_persisted_before: 0,
            has_failed: false,
            writer: Writer::NONE,
            may_have_lost_writes: false,
            contents: Contents::default(),
            summary_due: None,
            last_revision_end: 0,
            index: IndexWriter::default(),
            _lock: lock,
        }
    }

    /// The sync policy.
    pub fn safety(&self) -> Safety {
        self.config.safety()
    }

    /// The store's file system.
    pub fn files(&self) -> &Files {
        self.config.files()
    }

    /// The disk's size and free space, if it reports them.
    pub fn space(&self) -> Option<DiskSpace> {
        self.files().space(&self.path)
    }

    /// The node that owns the store.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns a reader, which finds no records until the store is loaded.
    pub fn wal(&self) -> DiskWal {
        DiskWal::new(
            Arc::clone(self.files()),
            self.path.clone(),
            self.index.index(),
        )
    }

    fn publish(&mut self) {
        verify!(
            self.current_mut().is_persisted(),
            "readers see only persisted batches"
        );
        let end = self.current_mut().len();
        self.index.publish(end, &self.contents.stored().log);
    }

    fn log(&self) -> &Terms {
        &self.contents.stored().log
    }

    /// Returns a payload that changes nothing: a summary if one is pending, or else just the
    /// position.
    fn marker_payload(&self) -> Payload<'static> {
        if self.summary_due.is_some() {
            self.contents.summary(false)
        } else {
            self.contents.position_marker()
        }
    }

    fn record_safe_point(&mut self) -> Result<(), StorageError> {
        verify!(
            self.persisted_before == self.next_batch,
            "the manifest summarizes only persisted batches"
        );
        self.note_manifest_is_current();
        self.manifest
            .put_safe_point(self.persisted_before, &self.contents.summary(false))
    }

    /// Whether every persisted batch is synced, including those of earlier processes.
    fn is_always_synced(&self) -> bool {
        self.safety() == Safety::Synced && self.writer == Writer::NONE
    }

    fn segments(&self) -> RangeInclusive<u64> {
        let last = self.current_segment_number;
        self.sealed.front().map_or(last, |sealed| sealed.number)..=last
    }

    fn sync_segments(&mut self) -> Result<(), StorageError> {
        // A removal syncs too, and the OS reports a failure only once.
        await_removal(self.removal_task.take())?;
        sync_segments(self.files(), &self.path, &self.manifest, self.segments())
    }

    /// Records who writes from now on. All batches must be synced.
    fn record_synced(&mut self, writer: Writer) -> Result<(), StorageError> {
        let point = SafePoint {
            next: self.next_batch,
            summary: self.contents.summary(false),
        };
        self.writer = writer;
        self.note_manifest_is_current();
        self.manifest.put_synced(
            &point,
            self.current_segment_number,
            writer,
            self.may_have_lost_writes,
        )
    }

    /// Syncs all batches regardless of the policy, and records who writes from now on.
    fn sync_to_disk(&mut self, writer: Writer) -> Result<(), StorageError> {
        self.sync_all()?;
        self.sync_segments()?;
        self.record_synced(writer)
    }

    fn note_manifest_is_current(&mut self) {
        self.manifest_revision = self.contents.position().revision;
        self.manifest_persisted_before = self.persisted_before;
    }

    fn is_summary_due(&mut self) -> bool {
        let len = self.current_mut().len();
        self.summary_due.is_some_and(|due| len >= due)
    }

    /// Buffers a batch that repeats the state, so that a recent revision is stored twice.
    fn append_summary(&mut self) -> Result<(), StorageError> {
        let payload = self.marker_payload();
        let number = self.next_batch;
        let safe = self.persisted_before;
        let offset = self.current_mut().len();
        self.current_mut().append(number, safe, &payload)?;
        self.next_batch = number + 1;
        self.wal_persisted_before = safe;

        // Repeat the summary if this one is still too close to the latest revision.
        let min_offset = self.last_revision_end + SUMMARY_DISTANCE;
        if self.summary_due.is_some() && offset < min_offset {
            self.summary_due = Some(min_offset);
        } else {
            self.summary_due = None;
        }
        Ok(())
    }

    fn write_marker(&mut self) -> Result<(), StorageError> {
        // Either a record already says which batches are persisted, or the next batch has been
        // appended where the marker would go.
        if self.wal_persisted_before == self.persisted_before
            || self.persisted_before != self.next_batch
        {
            return Ok(());
        }

        let safe = self.persisted_before;
        let marker = self.marker_payload();
        self.wal_persisted_before = safe;
        self.current_mut().write_safety_marker(safe, &marker)
    }

    /// Records the end of the WAL in the manifest, where it survives the loss of the WAL's last
    /// page.
    ///
    /// Without syncs, only revisions are recorded, so that an occasional write doesn't wait for the
    /// manifest's sync.
    fn record_end(&mut self) -> Result<(), StorageError> {
        let has_new_revision = self.manifest_revision != self.contents.position().revision;
        let has_new_batches = self.safety() == Safety::Synced
            && self.manifest_persisted_before < self.persisted_before;
        let is_outdated = has_new_revision || has_new_batches;
        if is_outdated
            && !guard!(
                "wal-register-before-sync",
                self.persisted_before != self.next_batch
            )
        {
            self.record_safe_point()?;
        }
        Ok(())
    }

    /// Creates and persists a segment that starts with a summary.
    fn new_segment(&mut self, number: u64) -> Result<(SegmentHeader, Segment), StorageError> {
        let file = match self.preallocation_task.take().map(Task::join) {
            // Preallocation is only an optimization, and the disk may have space again.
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
            first_batch: self.next_batch,
            boot_id: self.identity.boot_id,
            salt: derive(self.salt_secret, number),
        };
        let mut segment = Segment::begin(file, &header, &self.config)?;
        segment.append(
            self.next_batch,
            self.next_batch,
            &self.contents.summary(true),
        )?;
        segment.persist()?;
        // Syncing a file doesn't sync its name. A power loss could otherwise leave a manifest that
        // lists a missing last segment, and the node would have lost its vote.
        if self.safety() == Safety::Synced && !mutated!(SegmentNameUnsynced) {
            self.files().sync_directory(&self.path)?;
        }

        self.next_batch += 1;
        self.persisted_before = self.next_batch;
        self.wal_persisted_before = self.next_batch;
        Ok((header, segment))
    }

    fn roll_segment(&mut self) -> Result<(), StorageError> {
        // Later syncs only cover the new segment, whose first batch will claim that all earlier
        // ones are persisted.
        self.current_mut().persist()?;
        self.publish();
        self.adapt_to_free_space()?;

        let (header, segment) = self.new_segment(self.current_segment_number + 1)?;
        verify!(
            segment.is_persisted() && self.current_mut().is_persisted(),
            "the manifest lists only persisted segments"
        );

        self.manifest
            .put(ManifestKey::Last, self.current_segment_number + 1)?;
        self.index.add_segment(header, segment.len());
        self.current = Some(segment);
        self.sealed.push_back(SealedSegment {
            number: self.current_segment_number,
            highest_index: self.current_highest_index,
        });

        // The earlier segments may be removed right away, leaving only one copy of the summary.
        self.summary_due = Some(SUMMARY_DISTANCE);
        self.last_revision_end = 0;
        self.current_segment_number += 1;
        self.current_highest_index = 0;
        tracing::debug!(
            segment = self.current_segment_number,
            first_batch = header.first_batch,
            last = self.log().last(),
            "started a WAL segment"
        );
        Ok(())
    }

    fn adapt_to_free_space(&self) -> Result<(), StorageError> {
        space::restore_ballast(self.files(), &self.path);
        space::release_spare(self.files(), &self.path, self.config.segment_bytes())
    }

    /// Writes the bookmark in the background if it is due.
    ///
    /// All batches must be published.
    fn write_bookmark(&mut self) -> Result<(), StorageError> {
        let Some(last_batch_offset) = self.bookmark_due.take() else {
            return Ok(());
        };

        let IndexParts {
            extents,
            seek_points,
        } = self.index.to_parts();
        let summary = self.contents.summary(true);
        let highest_indexes = self
            .sealed
            .iter()
            .map(|sealed| sealed.highest_index)
            .chain([self.current_highest_index]);
        let segments = extents
            .into_iter()
            .zip(highest_indexes)
            .map(|(extent, highest)| BookmarkedSegment {
                extent,
                highest_index: highest,
            });
        let bookmark = Bookmark {
            next_batch: self.next_batch,
            last_batch_offset,
            segments: segments.collect(),
            seek_points,
            summary,
        };

        let files = Arc::clone(self.files());
        let path = self.path.clone();
        let boot_id = self.identity.boot_id;
        let previous_write = self.bookmark_task.take();
        let write = move || {
            // Both writes use the same temporary file.
            if let Some(previous_write) = previous_write {
                _ = previous_write.join();
            }
            // Failure only slows the next startup.
            bookmark.write(&files, &path, boot_id).map_err(io_error)
        };
        self.bookmark_task = Some(Task::spawn(self.files(), write)?);
        Ok(())
    }

    /// Removes fully compacted segments in the background.
    ///
    /// All batches must be persisted.
    fn remove_compacted(&mut self) -> Result<(), StorageError> {
        // Report a failed removal even if there is nothing new to remove.
        if self.removal_task.as_ref().is_some_and(Task::is_finished) {
            await_removal(self.removal_task.take())?;
        }
        verify!(
            self.persisted_before == self.next_batch,
            "only a persisted compaction removes a segment"
        );

        let base = self.log().base().0;
        // Only a prefix can go, because the manifest lists the segments as a range.
        let count = self
            .sealed
            .iter()
            .take_while(|sealed| !guard!("wal-segment-still-needed", sealed.highest_index > base))
            .count();
        if count == 0 {
            return Ok(());
        }

        let numbers: Vec<u64> = self
            .sealed
            .drain(..count)
            .map(|sealed| sealed.number)
            .collect();
        // This must precede the removal. A reader whose file disappears reports damage unless the
        // index has already dropped that segment.
        self.index.remove_segments(count);
        let remaining = self.segments();
        let first = *remaining.start();
        verify!(
            self.index
                .index()
                .first_and_last_segments()
                .is_some_and(|(oldest, _)| oldest.header.number == first),
            "readers see exactly the remaining segments"
        );

        tracing::debug!(
            count,
            compacted = base,
            ?remaining,
            "removing compacted WAL segments"
        );

        // Chain onto any earlier removal, because an idle node has no later sync to retry from.
        let previous_removal = self.removal_task.take();
        let path = self.path.clone();
        let manifest = self.manifest.clone();
        let config = self.config.clone();
        let removal = move || {
            await_removal(previous_removal)?;
            // Otherwise a power loss could leave no segment to load.
            if config.safety() == Safety::Written {
                sync_segments(config.files(), &path, &manifest, remaining)?;
            }
            remove_segments(&path, &manifest, &numbers, &config)
        };
        self.removal_task = Some(Task::spawn(self.files(), removal)?);
        Ok(())
    }

    /// Compacts up to `entry` before the core starts, and waits for the space to be freed.
    pub(crate) fn compact_now(&mut self, entry: (LogIndex, Term)) -> Result<Persist, StorageError> {
        // Repeat the last batch number, since a higher one could make a stale store look current.
        let number = self.contents.stored().number;
        let batch = Persist {
            number,
            compacted: Some(entry),
            first: self.log().last() + 1,
            ..Persist::default()
        };

        // If we return early, `drop` must not sync again.
        self.has_failed = true;
        if entry.0 > self.log().base().0 {
            self.write_batch(&batch)?;
        }
        self.sync_all()?;

        await_removal(self.removal_task.take())?;

        // If every entry is compacted, roll over so that the current segment can be removed too.
        if self.current_highest_index > 0 && self.log().last() == entry.0 {
            self.roll_segment()?;
            self.sync_all()?;
            await_removal(self.removal_task.take())?;
        }

        self.write_marker()?;
        self.record_end()?;
        self.has_failed = false;
        Ok(batch)
    }

    /// Preallocates the next segment once this one is half full, so that no write has to wait.
    fn preallocate_next_segment(&mut self) -> Result<(), StorageError> {
        if self.preallocation_task.is_some()
            || self.current_mut().len() < self.config.segment_bytes() / 2
        {
            return Ok(());
        }

        let path = segment_path(&self.path, self.current_segment_number + 1);
        let spare = spare_path(&self.path);
        let len = segment::file_len(&self.config);
        let config = self.config.clone();
        let directory = self.path.clone();
        let prepare = move || {
            // On a nearly full disk, slower syncs are better than running out of space.
            let len = if space::can_preallocate(config.files(), &directory, len) {
                len
            } else {
                0
            };
            segment::prepare(&path, &spare, len, &config)
        };
        self.preallocation_task = Some(Task::spawn(self.files(), prepare)?);
        Ok(())
    }

    fn current_mut(&mut self) -> &mut Segment {
        self.current
            .as_mut()
            .expect("the store is loaded before it is written")
    }

    /// Buffers `batch`, first starting a new segment or repeating the summary if necessary.
    fn write_batch(&mut self, batch: &Persist) -> Result<(), StorageError> {
        // Only whole segments can be deleted, so a damaged one must not receive any more entries.
        if batch.isolates_damage || self.current_mut().len() >= self.config.segment_bytes() {
            self.roll_segment()?;
        }
        if guard!("wal-revision-stored-once", self.is_summary_due()) {
            self.append_summary()?;
        }

        let payload = self.contents.payload(batch);
        let number = self.next_batch;
        let safe = self.persisted_before;
        let offset = self.current_mut().len();
        self.current_mut().append(number, safe, &payload)?;
        self.wal_persisted_before = safe;
        self.next_batch += 1;

        self.apply(batch, offset);
        // The bookmark is written after the next sync, and describes the WAL as of that sync. So it
        // has to follow any later batch of the same group.
        if batch.follows_checkpoint || self.bookmark_due.is_some() {
            self.bookmark_due = Some(offset);
        }
        // A group's only member continues after a power loss with whatever it has. Suppose that it
        // adds a second member and then loses that entry: it would carry on alone, beside a member
        // that has joined. So such a batch is synced under any policy.
        if batch.is_by_sole_member && (self.may_have_lost_writes || !self.is_always_synced()) {
            self.may_have_lost_writes = false;
            self.sync_to_disk(self.writer)?;
            tracing::debug!(
                last = self.log().last(),
                "synced the WAL as the group's only member"
            );
        }
        self.preallocate_next_segment()
    }

    /// Updates the in-memory state for a batch just written at `offset`.
    fn apply(&mut self, batch: &Persist, offset: u64) {
        let end = self.current_mut().len();
        let revision = self.contents.position().revision;
        self.contents.apply(batch);
        if self.contents.position().revision != revision {
            self.last_revision_end = end;
            // Keep an earlier due offset, or a steady stream of revisions would postpone the
            // summary forever.
            self.summary_due.get_or_insert(end + SUMMARY_DISTANCE);
        }

        if batch.compacted.is_some() || batch.is_truncation() {
            self.forget_entries_from(self.log().last() + 1);
        }
        self.index_records(batch, offset..end);
    }

    fn index_records(&mut self, batch: &Persist, offsets: Range<u64>) {
        self.index.add_batch(batch, offsets);
        if batch.records.is_empty() {
            return;
        }
        // A repair rewrites entries in the middle of the log. The later ones are still valid, and
        // their segments must stay.
        if !guard!("wal-repair-replaces-nothing", batch.is_repair) {
            self.forget_entries_from(batch.first);
        }
        let last = batch.first + (batch.records.len() as u64 - 1);
        self.current_highest_index = self.current_highest_index.max(last);
    }

    /// Stops replaced entries from pinning their segments, since the log may never reach those
    /// indexes again.
    fn forget_entries_from(&mut self, first: LogIndex) {
        for sealed in &mut self.sealed {
            sealed.highest_index = sealed.highest_index.min(first - 1);
        }
        self.current_highest_index = self.current_highest_index.min(first - 1);
    }

    fn sync_all(&mut self) -> Result<(), StorageError> {
        self.current_mut().persist()?;
        self.persisted_before = self.next_batch;
        self.publish();
        self.remove_compacted()?;
        self.write_bookmark()
    }
}

impl Storage for DiskStorage {
    fn write(&mut self, batch: &Persist) -> Result<(), StorageError> {
        let result = self.write_batch(batch);
        self.has_failed |= result.is_err();
        result
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        let result = self.sync_all();
        self.has_failed |= result.is_err();
        result
    }

    fn mark_safe(&mut self) -> Result<(), StorageError> {
        let result = self.write_marker();
        self.has_failed |= result.is_err();
        result
    }

    fn on_idle(&mut self) -> Result<(), StorageError> {
        let result = self.adapt_to_free_space().and_then(|()| self.record_end());
        self.has_failed |= result.is_err();
        result
    }

    fn load(&mut self) -> Result<Stored, StorageError> {
        self.recover()
    }
}

impl Drop for DiskStorage {
    fn drop(&mut self) {
        // Wait for background jobs, so that the next process finds no half-written files.
        _ = self.preallocation_task.take().map(Task::join);
        // If the removal's sync has failed, ours would succeed and mark the store as clean.
        self.has_failed |= await_removal(self.removal_task.take()).is_err();

        if self.current.is_some()
            && !std::thread::panicking()
            && !guard!("wal-close-after-failure", self.has_failed)
        {
            // Failure leaves the same state as a crash.
            let closed = match self.safety() {
                Safety::Synced => self.sync().and_then(|()| self.record_safe_point()),
                // Snapshots and tables are always synced, so only the WAL is left.
                Safety::Written => self.sync_to_disk(Writer::NONE),
            };
            match closed {
                Ok(()) => tracing::debug!(last = self.log().last(), "closed the store cleanly"),
                Err(error) => tracing::warn!(
                    %error,
                    "the store was not closed cleanly; the next start treats it like a crash"
                ),
            }
            _ = self.removal_task.take().map(Task::join);
        }
        _ = self.bookmark_task.take().map(Task::join);
    }
}

/// What follows the last batch that could be replayed in sequence.
struct Remainder {
    claimed_persisted_before: u64,
    /// One past the highest batch number, or 0 if there are no batches.
    batches_end: u64,
    /// The offset at which the scan stopped.
    high_water: u64,
}

/// Scans the records after `replay_end`, up to the high-water mark.
fn scan_remainder(
    cursor: &mut Cursor,
    salt: u64,
    replay_end: u64,
) -> Result<Remainder, StorageError> {
    // A mark before `replay_end` is stale, because the disk lost its later values.
    let high_water = high_water::read(cursor.file(), salt)
        .filter(|mark| !guard!("wal-high-water-before-end", *mark < replay_end))
        .unwrap_or(u64::MAX);
    cursor.limit_to(high_water);

    let mut claimed_persisted_before = 0;
    let mut batches_end = 0;
    while let Some(record) = cursor.find_next_record(salt)? {
        claimed_persisted_before = claimed_persisted_before.max(record.persisted_before);
        // A safety marker's number wraps to 0, so it doesn't count.
        batches_end = batches_end.max(record.number.wrapping_add(1));
    }
    Ok(Remainder {
        claimed_persisted_before,
        batches_end,
        high_water,
    })
}

/// Removes the oldest segments, keeping the last as the spare if there is space.
fn remove_segments(
    path: &Path,
    manifest: &Manifest,
    numbers: &[u64],
    config: &StoreConfig,
) -> Result<(), StorageError> {
    let Some((last, others)) = numbers.split_last() else {
        return Ok(());
    };
    let files = config.files();

    // Unlist the segments first, because a listed one without a file means corruption.
    manifest.put(ManifestKey::First, last + 1)?;
    for number in others {
        remove_segment(files, path, *number)?;
    }

    let file = segment_path(path, *last);
    let size = files.open(&file, Access::Read).and_then(|file| file.size());
    // A huge batch can make a segment far larger than usual, and recycling it would keep that space
    // forever.
    let is_reusable = size.is_ok_and(|size| size / 2 <= segment::file_len(config));
    if is_reusable && space::can_preallocate(files, path, config.segment_bytes()) {
        files.rename(&file, &spare_path(path)).map_err(io_error)
    } else {
        remove_segment(files, path, *last)
    }
}

fn await_removal(removing: Option<Task<()>>) -> Result<(), StorageError> {
    removing.map_or(Ok(()), Task::join)
}

/// Whether an unlisted segment holds more than its first batch. With `boot_id`, files from other
/// stores don't count.
fn has_later_batches(
    files: &Files,
    path: &Path,
    number: u64,
    boot_id: Option<u64>,
) -> Result<bool, StorageError> {
    let mut cursor = Cursor::open(files, path, number, 0..u64::MAX)?;
    let bytes = cursor.read_segment_header()?;
    let boot_id = boot_id
        .or_else(|| SegmentHeader::peek_boot_id(&bytes))
        .unwrap_or(0);
    let Ok(header) = SegmentHeader::parse(&bytes, number, boot_id) else {
        return Ok(false);
    };

    while let Some(record) = cursor.find_next_record(header.salt)? {
        if record.number > header.first_batch {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Fails if a segment has another version. Any other problem is left for loading to handle.
fn check_segment_version(files: &Files, path: &Path, number: u64) -> Result<(), StorageError> {
    let mut header = [0; SEGMENT_HEADER_LEN];
    let read = files
        .open(&segment_path(path, number), Access::Read)
        .and_then(|file| file.read_exact_at(&mut header, 0));
    if read.is_ok() && SegmentHeader::is_intact(&header) {
        SegmentHeader::check_version(&header)?;
    }
    Ok(())
}

/// Recognizes formats 1 and 2 by their file names, which changed in format 3.
fn detect_old_format(files: &Files, path: &Path) -> Result<Option<u16>, StorageError> {
    let names = names_in(files, path)?;
    if names.iter().any(|name| name.starts_with("journal-")) {
        Ok(Some(2))
    } else if names.iter().any(|name| name == "db") {
        Ok(Some(1))
    } else {
        Ok(None)
    }
}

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
