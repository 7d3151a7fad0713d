//! The reader of a store's journal. [`Journal`] states the contract.
//!
//! It reads only what the [index](super::index) calls safe, and these bytes never change while
//! their segment is in the index. The file of a removed segment may vanish or be overwritten during
//! a read. So a failed read is an error only if the index still has the segment afterwards.

use std::ops::Range;
use std::path::PathBuf;

use hovercraft_core::file_system::Files;
use hovercraft_core::id::LogIndex;
use hovercraft_core::log::entry::ENTRY_LEN;
use hovercraft_core::storage::journal::SCRUB_STEP_BYTES;
use hovercraft_core::storage::{HardState, Journal, Persist, StorageError, StoredRecord};

use super::cursor::Cursor;
use super::directory::segment_path;
use super::index::{Extent, Index, POINT_EVERY, Span};
use super::record::{RECORD_HEADER_LEN, Record, SEGMENT_HEADER_LEN, SegmentHeader};

/// Maximum number of spans (ranges of consecutive entries) that one read takes from the journal's
/// index. It limits the time for which the index is locked.
const SPANS_MAX: usize = 128;

/// A reader of the journal of a [`DiskStorage`](super::DiskStorage), for any thread.
#[derive(Debug)]
pub struct DiskJournal {
    files: Files,
    path: PathBuf,
    index: Index,
    /// Cache of the long batch in the middle of which the last read ended, with its segment and
    /// offset. Without it, each read of a part of that batch would load the whole batch again.
    unfinished: Option<((u64, u64), Persist)>,
    pass: Option<Pass>,
}

/// Progress of a scrub, a pass that verifies the checksums of the whole journal.
#[derive(Clone, Copy, Debug)]
struct Pass {
    /// Number of the journal segment in which the check for damage continues, at the offset `at`.
    segment: u64,
    at: u64,
    /// The write-ahead log's last segment and its end offset, as they were when this pass of
    /// checksum verification began.
    last: Extent,
}

/// The result of a read so far.
struct Gathered {
    records: Vec<StoredRecord>,
    /// Log index of the next record.
    next: LogIndex,
    /// Number of bytes of log entries and request bodies that this read may still collect.
    room: usize,
}

impl Gathered {
    fn wants_more_of(&self, span: &Span) -> bool {
        self.room > 0 && span.entries.contains(&self.next)
    }

    /// Adds those records of `batch` that belong to `span`, until the limit on bytes is reached.
    /// Returns whether the batch has further records of the span.
    fn add(&mut self, batch: &Persist, span: &Span) -> bool {
        let passed = self
            .next
            .checked_sub(batch.first)
            .and_then(|passed| usize::try_from(passed).ok());
        for record in batch.records.iter().skip(passed.unwrap_or(usize::MAX)) {
            if !self.wants_more_of(span) {
                return span.entries.contains(&self.next);
            }
            self.records.push(record.clone());
            self.next += 1;
            self.room = self.room.saturating_sub(ENTRY_LEN + record.body.len());
        }
        false
    }
}

impl DiskJournal {
    pub(super) fn new(files: Files, path: PathBuf, index: Index) -> Self {
        Self {
            files,
            path,
            index,
            unfinished: None,
            pass: None,
        }
    }

    /// Returns the file and the offsets of the batch that has the entry `index`, if the journal can
    /// be read up to there. Tests damage a batch with it.
    pub fn locate(&self, index: LogIndex) -> Option<(PathBuf, Range<u64>)> {
        let Span {
            segment: Extent { header, end },
            at,
            ..
        } = self.index.spans(index, 1).pop()?;
        let mut cursor = Cursor::open(&self.files, &self.path, header.number, at..end).ok()?;
        loop {
            let at = cursor.at();
            let batch = next_record(&mut cursor, &header)
                .ok()?
                .payload()
                .ok()?
                .batch;
            if (batch.first..batch.first + batch.records.len() as u64).contains(&index) {
                return Some((segment_path(&self.path, header.number), at..cursor.at()));
            }
        }
    }

    /// Returns the files and byte ranges of the readable batches that contain this term and vote,
    /// oldest first. The last item is the position of the safety marker that may follow the last
    /// batch. Tests use the result to damage these batches.
    pub fn locate_vote(&self, hard_state: HardState) -> Vec<(PathBuf, Range<u64>)> {
        let Some((first, last)) = self.index.ends() else {
            return Vec::new();
        };
        let path = |number| segment_path(&self.path, number);
        let mut places = vec![(
            path(last.header.number),
            last.end..last.end + RECORD_HEADER_LEN as u64,
        )];
        for Extent { header, end } in (first.header.number..=last.header.number)
            .rev()
            .filter_map(|n| self.index.segment(n))
        {
            let offsets = SEGMENT_HEADER_LEN as u64..end;
            let Ok(mut cursor) = Cursor::open(&self.files, &self.path, header.number, offsets)
            else {
                break;
            };
            let mut found = Vec::new();
            let mut has_earlier = false;
            let mut at = cursor.at();
            while let Ok(stated) = next_record(&mut cursor, &header)
                .and_then(|record| Ok(record.payload()?.batch.hard_state))
            {
                found.extend(
                    (stated == Some(hard_state)).then(|| (path(header.number), at..cursor.at())),
                );
                has_earlier |= stated.is_some_and(|stated| stated != hard_state);
                at = cursor.at();
            }
            places.splice(..0, found);
            if has_earlier {
                break;
            }
        }
        places
    }

    fn read_span(&mut self, span: &Span, gathered: &mut Gathered) -> Result<(), StorageError> {
        let Extent { header, end } = span.segment;
        // A long batch is alone in its span.
        if let Some((place, batch)) = self
            .unfinished
            .take()
            .filter(|(place, _)| *place == (header.number, span.at))
        {
            self.unfinished = gathered.add(&batch, span).then_some((place, batch));
            return Ok(());
        }
        let mut cursor = Cursor::open(&self.files, &self.path, header.number, span.at..end)?;
        let mut skipped = None;
        while gathered.wants_more_of(span) {
            let at = cursor.at();
            let batch = match next_record(&mut cursor, &header).and_then(|record| record.payload())
            {
                // A start has not read the batches before its bookmark, so no point lies behind
                // their damage.
                Err(error @ StorageError::Damaged(_)) => {
                    let later = cursor.find(header.salt)?.map(|record| record.payload());
                    later.unwrap_or(Err(skipped.get_or_insert(error).clone()))?
                }
                payload => payload?,
            };
            let batch = batch.batch.into_owned();
            if batch.first > gathered.next && !batch.records.is_empty() {
                guard!("wal-read-skips-entry");
                let missing = || {
                    StorageError::Damaged(format!(
                        "entry {} is missing from the journal",
                        gathered.next
                    ))
                };
                return Err(skipped.unwrap_or_else(missing));
            }
            if gathered.add(&batch, span) && cursor.at() - at > POINT_EVERY && skipped.is_none() {
                self.unfinished = Some(((header.number, at), batch));
            }
        }
        Ok(())
    }

    /// Verifies the next part of a segment, from the offset `at` on, and returns the offset for the
    /// next step. Bytes before the offset `cached` are read from the disk, bypassing the system's
    /// cache.
    fn check(
        &self,
        Extent { header, end }: Extent,
        at: u64,
        cached: u64,
    ) -> Result<u64, StorageError> {
        let mut cursor = Cursor::open(&self.files, &self.path, header.number, at..end)?;
        let until = end.min(at + SCRUB_STEP_BYTES as u64);
        let mut bypassed = until.min(cached);
        cursor.file().bypass_cache(at..bypassed);
        if at == 0
            && SegmentHeader::parse(&cursor.header()?, header.number, header.boot_id)? != header
        {
            return Err(StorageError::Damaged(format!(
                "the header of segment {} has changed",
                header.number
            )));
        }
        while cursor.at() < until {
            // The last record of a step may reach far beyond it.
            let record_end = cursor.record_end(header.salt)?.min(cached);
            if record_end > bypassed {
                cursor.file().bypass_cache(bypassed..record_end);
                bypassed = record_end;
            }
            next_record(&mut cursor, &header)?;
        }
        Ok(cursor.at())
    }
}

impl Journal for DiskJournal {
    fn read(
        &mut self,
        first: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<StoredRecord>, StorageError> {
        let mut gathered = Gathered {
            records: Vec::new(),
            next: first,
            room: bytes_max.max(1),
        };
        for span in self
            .index
            .spans(first, (bytes_max / POINT_EVERY as usize + 2).min(SPANS_MAX))
        {
            if !gathered.wants_more_of(&span) {
                break;
            }
            if let Err(error) = self.read_span(&span, &mut gathered) {
                if !gathered.records.is_empty() {
                    break;
                }
                // If the segment is removed, the entry is compacted or a later segment has it.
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
        let Some((first, newest)) = self.index.ends() else {
            return Ok(true);
        };
        let mut pass = self.pass.take().unwrap_or(Pass {
            segment: 0,
            at: 0,
            last: newest,
        });
        if pass.segment < first.header.number {
            (pass.segment, pass.at) = (first.header.number, 0);
        }
        let last = pass.last.header.number;
        if let Some(segment) = self
            .index
            .segment(pass.segment)
            .filter(|_| pass.segment <= last)
        {
            // The page at the end may still be written, so it stays in the cache.
            let cached = segment.end;
            let segment = if pass.segment == last {
                pass.last
            } else {
                segment
            };
            match self.check(segment, pass.at, cached) {
                Ok(at) if at < segment.end => pass.at = at,
                Err(error) if self.index.segment(pass.segment).is_some() => return Err(error),
                Ok(_) | Err(_) => (pass.segment, pass.at) = (pass.segment + 1, 0),
            }
        }
        self.pass = (pass.segment <= last).then_some(pass);
        Ok(self.pass.is_none())
    }

    fn size_after(&self, index: LogIndex) -> u64 {
        self.index.size_after(index)
    }
}

/// Reads the next record, which is known to have been persisted. An invalid record is therefore
/// reported as damage.
fn next_record<'a>(
    cursor: &'a mut Cursor,
    header: &SegmentHeader,
) -> Result<Record<'a>, StorageError> {
    let number = header.number;
    let at = cursor.at();
    cursor
        .take(header.salt, |number| number != super::record::SAFETY_MARKER)?
        .ok_or_else(|| {
            StorageError::Damaged(format!(
                "the batch at byte {at} of segment {number} does not match its checksum"
            ))
        })
}
