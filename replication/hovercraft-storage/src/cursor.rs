//! Reading the records of a segment in order, with memory for one record and [`READ_AHEAD`] bytes.

use std::io;
use std::ops::Range;
use std::path::Path;

use hovercraft_core::storage::{StorageError, io_error};

use super::directory::segment_path;
use super::file_system::{Access, File, Files};
use super::record::{ALIGNMENT, RECORD_HEADER_LEN, Record, SEGMENT_HEADER_LEN};

/// Minimum number of bytes that are read from the file at a time.
const READ_AHEAD: usize = 64 << 10;

/// A position in the file of a segment. See the [module](self).
#[derive(Debug)]
pub(super) struct Cursor {
    file: Box<dyn File>,
    /// The offsets that remain to be read.
    rest: Range<u64>,
    /// Contents of the file from the offset `buffered` on.
    buffer: Vec<u8>,
    buffered: u64,
}

impl Cursor {
    /// Opens segment `number` of the store in `path`, to read those of the `offsets` that it has.
    pub(super) fn open(files: &Files, path: &Path, number: u64, offsets: Range<u64>) -> Result<Self, StorageError> {
        let file = files.open(&segment_path(path, number), Access::Read).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => StorageError::Damaged(format!("segment {number} is missing")),
            _ => io_error(&error),
        })?;
        let len = file.size().map_err(|error| io_error(&error))?;
        Ok(Self { file, rest: offsets.start..offsets.end.min(len), buffer: Vec::new(), buffered: offsets.start })
    }

    pub(super) fn file(&self) -> &dyn File {
        &*self.file
    }

    /// Offset of the next byte.
    pub(super) fn at(&self) -> u64 {
        self.rest.start
    }

    /// Returns the bytes of the segment's header, or fewer if the file is too short. The cursor must
    /// be at the start of the file.
    pub(super) fn header(&mut self) -> Result<Vec<u8>, StorageError> {
        let header: Vec<u8> = self.peek(SEGMENT_HEADER_LEN)?.iter().take(SEGMENT_HEADER_LEN).copied().collect();
        self.rest.start += header.len() as u64;
        Ok(header)
    }

    /// Offset behind the next record according to its header, which may be damaged.
    pub(super) fn record_end(&mut self, salt: u64) -> Result<u64, StorageError> {
        let stated = Record::stated_len(self.peek(RECORD_HEADER_LEN)?, salt);
        Ok(self.at() + stated.unwrap_or(0) as u64)
    }

    /// Takes the next record if it is valid and its number is `wanted`.
    pub(super) fn take(
        &mut self,
        salt: u64,
        wanted: impl FnOnce(u64) -> bool,
    ) -> Result<Option<Record<'_>>, StorageError> {
        let stated = Record::stated_len(self.peek(RECORD_HEADER_LEN)?, salt);
        let Some(len) = stated.filter(|len| *len as u64 <= self.left()) else { return Ok(None) };
        self.peek(len)?;
        let bytes = &self.buffer[(self.rest.start - self.buffered) as usize..];
        let record = Record::at(bytes, salt).filter(|record| wanted(record.number));
        self.rest.start += record.map_or(0, |record| record.len() as u64);
        Ok(record)
    }

    /// Passes all remaining valid records to `found`, whatever is between them.
    pub(super) fn find(&mut self, salt: u64, mut found: impl FnMut(Record<'_>)) -> Result<(), StorageError> {
        while self.left() >= ALIGNMENT as u64 {
            let words = self.peek(ALIGNMENT)?.chunks_exact(ALIGNMENT);
            let others = words.take_while(|word| **word != salt.to_be_bytes()).count();
            if others > 0 {
                self.rest.start += (others * ALIGNMENT) as u64;
            } else if let Some(record) = self.take(salt, |_| true)? {
                found(record);
            } else {
                self.rest.start += ALIGNMENT as u64;
            }
        }
        Ok(())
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
        if let Err(error) = self.file.read_exact_at(&mut self.buffer[kept..], self.buffered + kept as u64) {
            self.buffer.truncate(kept);
            return Err(io_error(&error));
        }
        Ok(&self.buffer)
    }
}
