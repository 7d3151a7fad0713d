//! Writes large files without stalling other writers on the same disk.

use std::path::Path;

use bytes::BufMut;
use hovercraft_core::file_system::{File, Files};
use hovercraft_core::storage::{StorageError, io_error};

use super::format::SLOT_LEN;
use crate::space::check_growth;

/// Bytes between syncs. A sync waits for all dirty data on the file system, so the WAL would
/// otherwise stall behind a whole snapshot.
const SYNC_INTERVAL_BYTES: usize = 256 << 10;
const BUFFER_LEN: usize = 64 << 10;

pub(super) struct GradualWriter<'a> {
    files: &'a Files,
    directory: &'a Path,
    pub(super) file: Box<dyn File>,
    buffer: Vec<u8>,
    written: u64,
    unsynced: usize,
}

impl<'a> GradualWriter<'a> {
    pub(super) fn new(file: Box<dyn File>, files: &'a Files, directory: &'a Path) -> Self {
        Self {
            files,
            directory,
            file,
            buffer: Vec::with_capacity(BUFFER_LEN + SLOT_LEN as usize),
            written: 0,
            unsynced: 0,
        }
    }

    pub(super) fn put(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        self.buffer.put_slice(bytes);
        if self.buffer.len() >= BUFFER_LEN {
            self.flush()?;
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> Result<(), StorageError> {
        // Leave a margin for the WAL, which keeps growing while we remove a file that didn't fit.
        let margin = self.written / 16;
        check_growth(
            self.files,
            self.directory,
            self.buffer.len() as u64 + margin,
        )?;

        self.file
            .write_all_at(&self.buffer, self.written)
            .map_err(io_error)?;
        self.written += self.buffer.len() as u64;
        self.unsynced += self.buffer.len();
        self.buffer.clear();

        if self.unsynced >= SYNC_INTERVAL_BYTES {
            self.unsynced = 0;
            self.file.sync_data().map_err(io_error)?;
        }
        Ok(())
    }
}
