//! Sequential reads of a segment, buffering one record plus [`READ_AHEAD`] bytes.

use std::io;
use std::ops::Range;
use std::path::Path;

use hovercraft_core::file_system::{Access, File, Files, PAGE};
use hovercraft_core::storage::{StorageError, io_error};

use super::directory::segment_path;
use super::record::{ALIGNMENT, RECORD_HEADER_LEN, Record, SEGMENT_HEADER_LEN};

const READ_AHEAD: usize = 64 << 10;

/// More unreadable pages than this count as a disk failure instead of data loss.
const UNREADABLE_PAGES_MAX: u32 = 16;

#[derive(Debug)]
pub(super) struct Cursor {
    file: Box<dyn File>,
    unread: Range<u64>,
    buffer: Vec<u8>,
    buffer_offset: u64,
    unreadable: Option<Unreadable>,
    last_header: Option<u64>,
}

#[derive(Debug)]
struct Unreadable {
    pages: u32,
    end: u64,
    error: StorageError,
}

impl Cursor {
    /// Opens a segment for reading `offsets`, clamped to the file size.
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
            unread: offsets.start..offsets.end.min(len),
            buffer: Vec::new(),
            buffer_offset: offsets.start,
            unreadable: None,
            last_header: None,
        })
    }

    pub(super) fn file(&self) -> &dyn File {
        &*self.file
    }

    pub(super) fn offset(&self) -> u64 {
        self.unread.start
    }

    pub(super) fn limit_to(&mut self, end: u64) {
        self.unread.end = self.unread.end.min(end);
    }

    pub(super) fn read_segment_header(&mut self) -> Result<Vec<u8>, StorageError> {
        let header: Vec<u8> = self
            .peek(SEGMENT_HEADER_LEN)?
            .iter()
            .take(SEGMENT_HEADER_LEN)
            .copied()
            .collect();
        self.unread.start += header.len() as u64;
        Ok(header)
    }

    /// Returns the end stated in the next record's unverified header, or the current offset if
    /// there is none.
    pub(super) fn record_end(&mut self, salt: u64) -> Result<u64, StorageError> {
        let stated_len = Record::stated_len(self.peek(RECORD_HEADER_LEN)?, salt);
        Ok(self.offset() + stated_len.unwrap_or(0) as u64)
    }

    pub(super) fn is_header_blank(&mut self) -> Result<bool, StorageError> {
        let header = self.peek(RECORD_HEADER_LEN)?;
        Ok(header.iter().take(RECORD_HEADER_LEN).all(|byte| *byte == 0))
    }

    /// Reads the next record if it is valid and `is_wanted` accepts its number.
    pub(super) fn read_record_if(
        &mut self,
        salt: u64,
        is_wanted: impl FnOnce(u64) -> bool,
    ) -> Result<Option<Record<'_>>, StorageError> {
        let Some(len) = self.load_record(salt)? else {
            return Ok(None);
        };
        match Record::parse(self.buffered_bytes(), salt) {
            Some(Record {
                number,
                persisted_before: safe,
                ..
            }) if is_wanted(number) => Ok(Some(self.consume(number, safe, len))),
            _ => Ok(None),
        }
    }

    /// Skips ahead to the next valid record, which starts with `salt`.
    pub(super) fn find_next_record(
        &mut self,
        salt: u64,
    ) -> Result<Option<Record<'_>>, StorageError> {
        while self.remaining_len() >= ALIGNMENT as u64 {
            let (words, _) = self.peek(ALIGNMENT)?.as_chunks::<ALIGNMENT>();
            let words_before_salt = words
                .iter()
                .take_while(|word| **word != salt.to_be_bytes())
                .count();
            if words_before_salt == 0 {
                self.last_header = Some(self.offset());
                if let Some(len) = self.load_record(salt)?
                    && let Some(Record {
                        number,
                        persisted_before: safe,
                        ..
                    }) = Record::parse(self.buffered_bytes(), salt)
                {
                    return Ok(Some(self.consume(number, safe, len)));
                }
            }
            // After an invalid record, advance by only one word. Its length may be what is corrupt,
            // so skipping that far could miss intact records.
            self.unread.start += (words_before_salt.max(1) * ALIGNMENT) as u64;
        }
        Ok(None)
    }

    pub(super) fn last_header(&self) -> Option<u64> {
        self.last_header
    }

    pub(super) fn check_readable_from(&self, offset: u64) -> Result<(), StorageError> {
        match &self.unreadable {
            Some(last) if guard!("wal-unreadable-end", last.end > offset) => {
                Err(last.error.clone())
            }
            _ => Ok(()),
        }
    }

    fn load_record(&mut self, salt: u64) -> Result<Option<usize>, StorageError> {
        let Some(len) = Record::stated_len(self.peek(RECORD_HEADER_LEN)?, salt) else {
            return Ok(None);
        };
        // The length isn't verified yet, and a corrupt one could make us allocate 4 GiB.
        if len as u64 > self.remaining_len() {
            return Ok(None);
        }

        self.peek(len)?;
        Ok(Some(len))
    }

    fn consume(&mut self, number: u64, safe: u64, len: usize) -> Record<'_> {
        let start = (self.unread.start - self.buffer_offset) as usize;
        self.unread.start += len as u64;
        Record {
            number,
            persisted_before: safe,
            batch: &self.buffer[start + RECORD_HEADER_LEN..start + len],
        }
    }

    fn buffered_bytes(&self) -> &[u8] {
        &self.buffer[(self.unread.start - self.buffer_offset) as usize..]
    }

    fn remaining_len(&self) -> u64 {
        self.unread.end.saturating_sub(self.unread.start)
    }

    /// Buffers and returns at least the next `len` bytes, or all that are left.
    fn peek(&mut self, len: usize) -> Result<&[u8], StorageError> {
        let remaining = usize::try_from(self.remaining_len()).unwrap_or(usize::MAX);
        let consumed = (self.unread.start - self.buffer_offset) as usize;
        let available = self.buffer.len() - consumed;
        if available >= len.min(remaining) {
            return Ok(&self.buffer[consumed..]);
        }

        self.buffer.drain(..consumed);
        self.buffer_offset = self.unread.start;
        self.buffer.resize(len.max(READ_AHEAD).min(remaining), 0);

        // If the read fails, retry page by page, so that a bad page loses only its own data.
        let offset = self.buffer_offset + available as u64;
        let result = self
            .file
            .read_exact_at(&mut self.buffer[available..], offset);
        if result.is_err()
            && let Err(error) = self.read_pages(available)
        {
            self.buffer.truncate(available);
            return Err(error);
        }
        Ok(&self.buffer)
    }

    /// Fills the rest of the buffer page by page, zeroing unreadable ones.
    fn read_pages(&mut self, mut from: usize) -> Result<(), StorageError> {
        while from < self.buffer.len() {
            let offset = self.buffer_offset + from as u64;
            let end = (offset + 1).next_multiple_of(PAGE);
            let to = self.buffer.len().min((end - self.buffer_offset) as usize);
            if let Err(error) = self.file.read_exact_at(&mut self.buffer[from..to], offset) {
                let pages = self.unreadable.as_ref().map_or(0, |last| last.pages) + 1;
                let error = io_error(error);
                if pages > UNREADABLE_PAGES_MAX {
                    return Err(error);
                }
                // A record that overlaps the page then fails its checksum, like any other damage.
                self.buffer[from..to].fill(0);
                self.unreadable = Some(Unreadable { pages, end, error });
            }
            from = to;
        }
        Ok(())
    }
}
