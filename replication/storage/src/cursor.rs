//! Reading the records of a segment in order, with memory for one record and [`READ_AHEAD`] bytes.

use std::io;
use std::ops::Range;
use std::path::Path;

use hovercraft_core::file_system::{Access, File, Files, PAGE};
use hovercraft_core::storage::{StorageError, io_error};

use super::directory::segment_path;
use super::record::{ALIGNMENT, RECORD_HEADER_LEN, Record, SEGMENT_HEADER_LEN};

/// Minimum number of bytes that are read from the file at a time.
const READ_AHEAD: usize = 64 << 10;

/// Maximum number of unreadable pages that are treated as damaged data. With more, the disk counts
/// as failed.
const UNREADABLE_MAX: u32 = 16;

/// A position in the file of a segment. See the [module](self).
#[derive(Debug)]
pub(super) struct Cursor {
    file: Box<dyn File>,
    /// The byte range of the journal segment's file that remains to be read.
    rest: Range<u64>,
    /// Contents of the file from the offset `buffered` on.
    buffer: Vec<u8>,
    buffered: u64,
    /// If any page could not be read: the end offset of the last such page, the number of such
    /// pages, and the last error.
    unreadable: Option<(u64, u32, StorageError)>,
    last_header: Option<u64>,
}

impl Cursor {
    /// Opens segment `number` of the store in `path`, to read the byte range `offsets`. The range
    /// is cut at the end of the file.
    pub(super) fn open(
        files: &Files,
        path: &Path,
        number: u64,
        offsets: Range<u64>,
    ) -> Result<Self, StorageError> {
        let file = files
            .open(&segment_path(path, number), Access::Read)
            .map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => {
                    StorageError::Damaged(format!("segment {number} is missing"))
                }
                _ => io_error(error),
            })?;
        let len = file.size().map_err(io_error)?;
        Ok(Self {
            file,
            rest: offsets.start..offsets.end.min(len),
            buffer: Vec::new(),
            buffered: offsets.start,
            unreadable: None,
            last_header: None,
        })
    }

    pub(super) fn file(&self) -> &dyn File {
        &*self.file
    }

    /// Offset of the next byte.
    pub(super) fn at(&self) -> u64 {
        self.rest.start
    }

    /// Makes the cursor stop at the offset `end`.
    pub(super) fn limit(&mut self, end: u64) {
        self.rest.end = self.rest.end.min(end);
    }

    /// Returns the bytes of the segment's header, or fewer if the file is too short. The cursor
    /// must be at the start of the file.
    pub(super) fn header(&mut self) -> Result<Vec<u8>, StorageError> {
        let header: Vec<u8> = self
            .peek(SEGMENT_HEADER_LEN)?
            .iter()
            .take(SEGMENT_HEADER_LEN)
            .copied()
            .collect();
        self.rest.start += header.len() as u64;
        Ok(header)
    }

    /// Returns the offset at which the next record ends according to its header, which may be
    /// damaged. Returns the current offset if the header is incomplete or does not contain the
    /// expected `salt`.
    pub(super) fn record_end(&mut self, salt: u64) -> Result<u64, StorageError> {
        let stated = Record::stated_len(self.peek(RECORD_HEADER_LEN)?, salt);
        Ok(self.at() + stated.unwrap_or(0) as u64)
    }

    /// Whether the place of the next record's header has only zeros, or is past the end of the
    /// file.
    pub(super) fn is_header_blank(&mut self) -> Result<bool, StorageError> {
        Ok(self
            .peek(RECORD_HEADER_LEN)?
            .iter()
            .take(RECORD_HEADER_LEN)
            .all(|byte| *byte == 0))
    }

    /// Reads the next record of the journal segment if it is valid and `wanted` accepts its number.
    /// `salt` is the segment's unique value, which each record's checksum covers.
    pub(super) fn take(
        &mut self,
        salt: u64,
        wanted: impl FnOnce(u64) -> bool,
    ) -> Result<Option<Record<'_>>, StorageError> {
        let Some(len) = self.load_record(salt)? else {
            return Ok(None);
        };
        let record = Record::at(self.loaded(), salt).map(|record| (record.number, record.safe));
        Ok(record
            .filter(|(number, _)| wanted(*number))
            .map(|(number, safe)| self.pass(number, safe, len)))
    }

    /// Takes the next valid record, and skips any invalid bytes before it.
    pub(super) fn find(&mut self, salt: u64) -> Result<Option<Record<'_>>, StorageError> {
        while self.left() >= ALIGNMENT as u64 {
            let words = self.peek(ALIGNMENT)?.chunks_exact(ALIGNMENT);
            let others = words
                .take_while(|word| **word != salt.to_be_bytes())
                .count();
            if others == 0 {
                self.last_header = Some(self.at());
                if let Some(len) = self.load_record(salt)?
                    && let Some(Record { number, safe, .. }) = Record::at(self.loaded(), salt)
                {
                    return Ok(Some(self.pass(number, safe, len)));
                }
            }
            self.rest.start += (others.max(1) * ALIGNMENT) as u64;
        }
        Ok(None)
    }

    /// Offset of the last record header that [`Self::find`] has met. Its record may be incomplete.
    pub(super) fn last_header(&self) -> Option<u64> {
        self.last_header
    }

    /// Fails with the read error of the last unreadable page, if that page ends after `offset`.
    pub(super) fn check_readable_from(&self, offset: u64) -> Result<(), StorageError> {
        self.unreadable
            .as_ref()
            .filter(|(end, ..)| guard!("wal-unreadable-end", *end > offset))
            .map_or(Ok(()), |(.., error)| Err(error.clone()))
    }

    /// Loads the next journal record into the buffer, and returns the length that its header
    /// states. Returns `None` if the header lacks `salt`, the value that marks this segment's
    /// records, or if the record exceeds the remaining bytes.
    fn load_record(&mut self, salt: u64) -> Result<Option<usize>, StorageError> {
        let stated = Record::stated_len(self.peek(RECORD_HEADER_LEN)?, salt);
        stated
            .filter(|len| *len as u64 <= self.left())
            .map(|len| self.peek(len).map(|_| len))
            .transpose()
    }

    /// Advances past the next record, which is already validated and `len` bytes long, and returns
    /// it.
    fn pass(&mut self, number: u64, safe: u64, len: usize) -> Record<'_> {
        let at = (self.rest.start - self.buffered) as usize;
        self.rest.start += len as u64;
        Record {
            number,
            safe,
            batch: &self.buffer[at + RECORD_HEADER_LEN..at + len],
        }
    }

    fn loaded(&self) -> &[u8] {
        &self.buffer[(self.rest.start - self.buffered) as usize..]
    }

    fn left(&self) -> u64 {
        self.rest.end.saturating_sub(self.rest.start)
    }

    /// Returns at least the next `len` bytes, or all that are left.
    fn peek(&mut self, len: usize) -> Result<&[u8], StorageError> {
        let left = usize::try_from(self.left()).unwrap_or(usize::MAX);
        let passed = (self.rest.start - self.buffered) as usize;
        let kept = self.buffer.len() - passed;
        if kept >= len.min(left) {
            return Ok(&self.buffer[passed..]);
        }
        self.buffer.drain(..passed);
        self.buffered = self.rest.start;
        self.buffer.resize(len.max(READ_AHEAD).min(left), 0);
        if self
            .file
            .read_exact_at(&mut self.buffer[kept..], self.buffered + kept as u64)
            .is_err()
        {
            self.read_pages(kept)
                .inspect_err(|_| self.buffer.truncate(kept))?;
        }
        Ok(&self.buffer)
    }

    /// Fills the buffer from `from` on, one page at a time. A bad page reads as zeros.
    fn read_pages(&mut self, mut from: usize) -> Result<(), StorageError> {
        while from < self.buffer.len() {
            let at = self.buffered + from as u64;
            let end = (at + 1).next_multiple_of(PAGE);
            let to = self.buffer.len().min((end - self.buffered) as usize);
            if let Err(error) = self.file.read_exact_at(&mut self.buffer[from..to], at) {
                let count = self.unreadable.as_ref().map_or(0, |(_, count, _)| *count) + 1;
                if count > UNREADABLE_MAX {
                    return Err(io_error(error));
                }
                self.buffer[from..to].fill(0);
                self.unreadable = Some((end, count, io_error(error)));
            }
            from = to;
        }
        Ok(())
    }
}
