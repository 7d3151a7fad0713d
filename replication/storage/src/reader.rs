//! Reads the WAL concurrently with its writer.
//!
//! A reader only reads bytes that the writer has published in the [index](super::index). Those
//! bytes don't change as long as the index lists their segment. However, the writer may remove a
//! segment and then delete or overwrite its file in the middle of a read. A failed read is
//! therefore reported as an error only if the index still lists the segment afterwards.

use std::ops::Range;
use std::path::PathBuf;

use hovercraft_core::file_system::Files;
use hovercraft_core::id::LogIndex;
use hovercraft_core::log::entry::ENTRY_LEN;
use hovercraft_core::storage::wal::SCRUB_STEP_BYTES;
use hovercraft_core::storage::{HardState, Persist, StorageError, StoredRecord, Wal};

use super::cursor::Cursor;
use super::directory::segment_path;
use super::index::{Extent, Index, SEEK_POINT_INTERVAL_BYTES, Span};
use super::record::{RECORD_HEADER_LEN, Record, SEGMENT_HEADER_LEN, SegmentHeader};

/// Spans fetched per read, which bounds how long the index stays locked.
const SPANS_PER_READ_MAX: usize = 128;

/// Reads the WAL of a [`DiskStorage`](super::DiskStorage) from any thread.
#[derive(Debug)]
pub struct DiskWal {
    files: Files,
    path: PathBuf,
    index: Index,
    cached_batch: Option<CachedBatch>,
    pass: Option<ScrubPass>,
}

/// A large batch that the last read stopped inside, kept so that it isn't reloaded for each part.
#[derive(Debug)]
struct CachedBatch {
    segment: u64,
    offset: u64,
    batch: Persist,
}

#[derive(Clone, Copy, Debug)]
struct ScrubPass {
    segment: u64,
    offset: u64,
    last: Extent,
}

struct ReadProgress {
    records: Vec<StoredRecord>,
    next_index: LogIndex,
    bytes_left: usize,
}

impl ReadProgress {
    fn wants_more_of(&self, span: &Span) -> bool {
        self.bytes_left > 0 && span.entries.contains(&self.next_index)
    }

    /// Collects the records of `batch` within `span`.
    ///
    /// Returns whether the byte limit left out some of the batch's records.
    fn add(&mut self, batch: &Persist, span: &Span) -> bool {
        let Some(already_read) = self.next_index.checked_sub(batch.first) else {
            return false;
        };
        let already_read = usize::try_from(already_read).unwrap_or(usize::MAX);

        for record in batch.records.iter().skip(already_read) {
            if !self.wants_more_of(span) {
                return span.entries.contains(&self.next_index);
            }
            self.records.push(record.clone());
            self.next_index += 1;
            self.bytes_left = self
                .bytes_left
                .saturating_sub(ENTRY_LEN + record.body.len());
        }
        false
    }
}

impl DiskWal {
    pub(super) fn new(files: Files, path: PathBuf, index: Index) -> Self {
        Self {
            files,
            path,
            index,
            cached_batch: None,
            pass: None,
        }
    }

    /// For tests: locates the batch containing entry `index`.
    pub fn locate(&self, index: LogIndex) -> Option<(PathBuf, Range<u64>)> {
        let Span {
            segment: Extent { header, end },
            offset: at,
            ..
        } = self.index.spans(index, 1).pop()?;
        let mut cursor = Cursor::open(&self.files, &self.path, header.number, at..end).ok()?;

        loop {
            let start = cursor.offset();
            let record = next_record(&mut cursor, &header).ok()?;
            let batch = record.payload().ok()?.batch;
            if (batch.first..batch.first + batch.records.len() as u64).contains(&index) {
                return Some((
                    segment_path(&self.path, header.number),
                    start..cursor.offset(),
                ));
            }
        }
    }

    /// For tests: locates the readable batches with this term and vote, oldest first, and then the
    /// safety marker.
    pub fn locate_vote(&self, hard_state: HardState) -> Vec<(PathBuf, Range<u64>)> {
        let Some((first, last)) = self.index.first_and_last_segments() else {
            return Vec::new();
        };
        let path = |number| segment_path(&self.path, number);
        let mut locations = vec![(
            path(last.header.number),
            last.end..last.end + RECORD_HEADER_LEN as u64,
        )];

        // Search backwards, up to the first segment that also holds an earlier hard state.
        let numbers = (first.header.number..=last.header.number).rev();
        for Extent { header, end } in numbers.filter_map(|number| self.index.segment(number)) {
            let offsets = SEGMENT_HEADER_LEN as u64..end;
            let Ok(mut cursor) = Cursor::open(&self.files, &self.path, header.number, offsets)
            else {
                break;
            };

            let mut matches = Vec::new();
            let mut has_earlier_state = false;
            let mut record_start = cursor.offset();
            while let Ok(payload) =
                next_record(&mut cursor, &header).and_then(|record| record.payload())
            {
                match payload.batch.hard_state {
                    Some(stored) if stored == hard_state => {
                        matches.push((path(header.number), record_start..cursor.offset()));
                    }
                    Some(_) => has_earlier_state = true,
                    None => {}
                }
                record_start = cursor.offset();
            }

            locations.splice(..0, matches);
            if has_earlier_state {
                break;
            }
        }
        locations
    }

    /// Skips corrupt batches whose entries aren't needed.
    fn read_span(&mut self, span: &Span, gathered: &mut ReadProgress) -> Result<(), StorageError> {
        let Extent { header, end } = span.segment;
        // A cached batch is large, so it is the only one in its span.
        if let Some(cached) = self.cached_batch.take()
            && cached.segment == header.number
            && cached.offset == span.offset
        {
            if gathered.add(&cached.batch, span) {
                self.cached_batch = Some(cached);
            }
            return Ok(());
        }

        let mut cursor = Cursor::open(&self.files, &self.path, header.number, span.offset..end)?;
        let mut first_damage = None;
        while gathered.wants_more_of(span) {
            let at = cursor.offset();
            let result = next_record(&mut cursor, &header).and_then(|record| record.payload());
            let payload = match result {
                // Search for the next intact record. The index may not have a seek point for it:
                // if startup loaded this part of the index from the `bookmark` file, it didn't read
                // these batches and so never saw the damage.
                Err(error @ StorageError::Damaged(_)) => {
                    let next_intact = cursor
                        .find_next_record(header.salt)?
                        .map(|record| record.payload());
                    let damage = first_damage.get_or_insert(error);
                    next_intact.unwrap_or(Err(damage.clone()))?
                }
                result => result?,
            };

            let batch = payload.batch.into_owned();
            // The entry that we need was in a batch that we had to skip.
            if batch.first > gathered.next_index && !batch.records.is_empty() {
                guard!("wal-read-skips-entry");
                let missing = || {
                    StorageError::Damaged(format!(
                        "entry {} is missing from the WAL",
                        gathered.next_index
                    ))
                };
                return Err(first_damage.unwrap_or_else(missing));
            }

            let has_more = gathered.add(&batch, span);
            if has_more
                && cursor.offset() - at > SEEK_POINT_INTERVAL_BYTES
                && first_damage.is_none()
            {
                self.cached_batch = Some(CachedBatch {
                    segment: header.number,
                    offset: at,
                    batch,
                });
            }
        }
        Ok(())
    }

    /// Returns the offset reached. Data before `bypass_limit` is read from the disk, not the page
    /// cache.
    fn scrub_segment(
        &self,
        Extent { header, end }: Extent,
        start: u64,
        bypass_limit: u64,
    ) -> Result<u64, StorageError> {
        let mut cursor = Cursor::open(&self.files, &self.path, header.number, start..end)?;
        let step_end = end.min(start + SCRUB_STEP_BYTES as u64);
        let mut bypassed_end = step_end.min(bypass_limit);
        cursor.file().bypass_cache(start..bypassed_end);

        if start == 0 {
            let on_disk = SegmentHeader::parse(
                &cursor.read_segment_header()?,
                header.number,
                header.boot_id,
            )?;
            if on_disk != header {
                return Err(StorageError::Damaged(format!(
                    "the header of segment {} has changed",
                    header.number
                )));
            }
        }

        while cursor.offset() < step_end {
            // The last record may extend far beyond the step.
            let record_end = cursor.record_end(header.salt)?.min(bypass_limit);
            if record_end > bypassed_end {
                cursor.file().bypass_cache(bypassed_end..record_end);
                bypassed_end = record_end;
            }
            next_record(&mut cursor, &header)?;
        }
        Ok(cursor.offset())
    }
}

impl Wal for DiskWal {
    fn read(
        &mut self,
        first: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<StoredRecord>, StorageError> {
        let mut gathered = ReadProgress {
            records: Vec::new(),
            next_index: first,
            // Always return at least one entry, or the caller could make no progress.
            bytes_left: bytes_max.max(1),
        };
        let spans_max =
            (bytes_max / SEEK_POINT_INTERVAL_BYTES as usize + 2).min(SPANS_PER_READ_MAX);

        for span in self.index.spans(first, spans_max) {
            if !gathered.wants_more_of(&span) {
                break;
            }
            if let Err(error) = self.read_span(&span, &mut gathered) {
                // Return what we have. The next read will run into the error again.
                if !gathered.records.is_empty() {
                    break;
                }
                // If the segment is gone, the entry was compacted or moved to a later one.
                let is_removed = self.index.segment(span.segment.header.number).is_none();
                return if guard!("wal-read-of-removed-segment", is_removed) {
                    self.read(first, bytes_max)
                } else {
                    Err(error)
                };
            }
        }
        Ok(gathered.records)
    }

    fn scrub(&mut self) -> Result<bool, StorageError> {
        let Some((first, newest)) = self.index.first_and_last_segments() else {
            return Ok(true);
        };
        // A pass ends where the WAL ended when it started. Otherwise it might never catch up with a
        // busy writer.
        let mut pass = self.pass.take().unwrap_or(ScrubPass {
            segment: 0,
            offset: 0,
            last: newest,
        });
        // The pass is new, or compaction has overtaken it.
        if pass.segment < first.header.number {
            pass.segment = first.header.number;
            pass.offset = 0;
        }

        let last_number = pass.last.header.number;
        if let Some(segment) = self.index.segment(pass.segment)
            && pass.segment <= last_number
        {
            // The last page may still be written to, so it may come from the cache.
            let bypass_limit = segment.end;
            let segment = if pass.segment == last_number {
                pass.last
            } else {
                segment
            };
            match self.scrub_segment(segment, pass.offset, bypass_limit) {
                Ok(offset) if offset < segment.end => pass.offset = offset,
                Err(error) if self.index.segment(pass.segment).is_some() => return Err(error),
                // The segment is finished, or was removed during the read.
                Ok(_) | Err(_) => {
                    pass.segment += 1;
                    pass.offset = 0;
                }
            }
        }

        if pass.segment > last_number {
            return Ok(true);
        }
        self.pass = Some(pass);
        Ok(false)
    }

    fn size_after(&self, index: LogIndex) -> u64 {
        self.index.size_after(index)
    }
}

fn next_record<'a>(
    cursor: &'a mut Cursor,
    header: &SegmentHeader,
) -> Result<Record<'a>, StorageError> {
    let number = header.number;
    let at = cursor.offset();
    cursor
        .read_record_if(header.salt, |number| number != super::record::SAFETY_MARKER)?
        .ok_or_else(|| {
            StorageError::Damaged(format!(
                "the batch at byte {at} of segment {number} does not match its checksum"
            ))
        })
}
