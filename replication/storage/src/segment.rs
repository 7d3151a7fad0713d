//! Writes one WAL segment, a file of [`record`]s.
//!
//! A sync is cheap only if it changes neither the file's length nor its block mapping, so segments
//! are zero-filled ahead of time or recycled. Writes cover whole pages, so that the OS never has to
//! read one first.
//!
//! # The end of a segment
//! The last record is followed by zeros or, in a recycled file, by old records, which are
//! recognized by their different salt. A power loss may also leave fragments of batches that were
//! never reported as persisted, which is harmless. But if a later record says that those batches
//! were persisted, the segment is corrupt.

use std::io;
use std::path::Path;

use hovercraft_core::file_system::{Access, File, PAGE};
use hovercraft_core::storage::{StorageError, io_error};

use super::codec::Payload;
use super::high_water::{self, HighWater};
use super::record::{self, SegmentHeader};
use super::{Safety, StoreConfig};

const STRIDE_MAX: u64 = 1 << 20;
/// Bytes between syncs while preallocating, so that other syncs don't wait for the whole file.
const PREALLOCATION_SYNC_BYTES: u64 = 4 << 20;

#[derive(Debug)]
pub(super) struct Segment {
    file: Box<dyn File>,
    salt: u64,
    safety: Safety,
    stride: u64,
    buffer_offset: u64,
    allocated_len: u64,
    /// `None` unless the file is longer than its records.
    high_water: Option<HighWater>,
    buffer: Vec<u8>,
    is_dirty: bool,
}

impl Segment {
    pub(super) fn begin(
        file: Box<dyn File>,
        header: &SegmentHeader,
        config: &StoreConfig,
    ) -> Result<Self, StorageError> {
        let segment = Self::open_at(file, header.salt, 0, config).map_err(io_error)?;
        Ok(Self {
            buffer: header.emit().to_vec(),
            ..segment
        })
    }

    /// Reopens a segment whose records stop at `end`, durably zeroing up to `leftover` bytes after
    /// it.
    pub(super) fn resume(
        path: &Path,
        salt: u64,
        end: u64,
        leftover: u64,
        config: &StoreConfig,
    ) -> Result<Self, StorageError> {
        let resume = || {
            let segment =
                Self::open_at(config.files().open(path, Access::Write)?, salt, end, config)?;
            if leftover > 0 {
                let zeros_end = end.saturating_add(leftover).min(segment.allocated_len);
                write_zeros(&*segment.file, end, zeros_end)?;
                segment.file.sync_data()?;
            }
            Ok(segment)
        };
        resume().map_err(io_error)
    }

    /// Creates a writer that appends at `end`.
    ///
    /// Everything before `end` must be persisted.
    fn open_at(file: Box<dyn File>, salt: u64, end: u64, config: &StoreConfig) -> io::Result<Self> {
        let allocated_len = file.size()?;
        let mut high_water = HighWater::new(salt, allocated_len, end, config.segment_bytes() / 8);

        // Without syncs the mark can't stay ahead, so disable any left by an earlier process.
        if config.safety() == Safety::Written
            && let Some(mut mark) = high_water.take()
            && high_water::read(&*file, salt).is_some()
        {
            guard!("wal-high-water-without-syncs");
            mark.raise_for(&*file, u64::MAX)?;
        }

        Ok(Self {
            allocated_len,
            high_water,
            file,
            salt,
            safety: config.safety(),
            stride: stride(config),
            buffer_offset: end,
            buffer: Vec::new(),
            is_dirty: false,
        })
    }

    pub(super) fn len(&self) -> u64 {
        self.buffer_offset + self.buffer.len() as u64
    }

    pub(super) fn is_persisted(&self) -> bool {
        !self.is_dirty
    }

    #[cfg(test)]
    pub(super) fn written(&self) -> u64 {
        self.buffer_offset
    }

    pub(super) fn append(
        &mut self,
        number: u64,
        safe: u64,
        batch: &Payload<'_>,
    ) -> Result<(), StorageError> {
        verify!(
            safe < number || (safe == number && self.is_persisted()),
            "a record claims only persisted batches as persisted"
        );

        self.is_dirty = true;
        record::append(&mut self.buffer, self.salt, number, safe, batch)?;
        // A large group of batches shouldn't be held in memory twice. Writing early is harmless,
        // because no batch counts before `persist`.
        if self.buffer.len() as u64 > self.stride {
            self.flush()?;
        }
        Ok(())
    }

    /// Writes a safety marker, stating that all batches are persisted.
    ///
    /// `safe` is the next batch number.
    pub(super) fn write_safety_marker(
        &mut self,
        safe: u64,
        safety_marker: &Payload<'_>,
    ) -> Result<(), StorageError> {
        verify!(
            self.is_persisted(),
            "a marker follows only persisted batches"
        );

        let end = self.buffer_offset;

        record::append(
            &mut self.buffer,
            self.salt,
            record::SAFETY_MARKER,
            safe,
            safety_marker,
        )?;

        // Rewind, so that the next batch overwrites the marker.
        let result = self.flush();
        self.buffer.clear();
        self.buffer_offset = end;
        result
    }

    pub(super) fn persist(&mut self) -> Result<(), StorageError> {
        self.flush()?;
        if self.safety == Safety::Synced {
            self.file.sync_data().map_err(io_error)?;
            if let Some(mark) = &mut self.high_water {
                mark.on_synced();
            }
        }
        self.is_dirty = false;
        Ok(())
    }

    /// Writes the buffer, padded to a page boundary, extending the file with zeros if needed.
    pub(super) fn flush(&mut self) -> Result<(), StorageError> {
        let end = self.len();
        if end == self.buffer_offset {
            return Ok(());
        }

        let padded_end = end.next_multiple_of(PAGE);
        self.buffer
            .resize((padded_end - self.buffer_offset) as usize, 0);
        let mut write = || {
            // The mark goes first. Startup doesn't look beyond it, so it would miss a record there
            // that proves an unreadable batch to have been persisted.
            if let Some(mark) = &mut self.high_water {
                mark.raise_for(&*self.file, padded_end)?;
            }
            // Grow by a whole stride, so that only one sync per stride has to wait for the file
            // system's journal.
            if self.safety == Safety::Synced && padded_end > self.allocated_len {
                let new_len = padded_end.next_multiple_of(self.stride);
                write_zeros(&*self.file, padded_end, new_len)?;
                self.allocated_len = new_len;
            }
            self.file.write_all_at(&self.buffer, self.buffer_offset)
        };
        write().map_err(io_error)?;

        // Not `padded_end`: the next record overwrites the padding, because a reader expects
        // records to be contiguous.
        self.buffer_offset = end;
        self.buffer.clear();
        // Don't keep the memory of one huge batch.
        self.buffer.shrink_to(2 * self.stride as usize);
        Ok(())
    }
}

/// The growth increment of a segment file, and the buffer size that forces a flush.
pub(super) fn stride(config: &StoreConfig) -> u64 {
    (config.segment_bytes() / 64)
        .clamp(1, STRIDE_MAX)
        .next_multiple_of(PAGE)
}

/// Preallocated size, allowing for the last write to overshoot.
pub(super) fn file_len(config: &StoreConfig) -> u64 {
    config.segment_bytes().saturating_add(stride(config))
}

/// Recycles `spare` if it exists. When syncing, zero-fills the file to `len`.
pub(super) fn prepare(
    path: &Path,
    spare: &Path,
    len: u64,
    config: &StoreConfig,
) -> Result<Box<dyn File>, StorageError> {
    let prepare = || {
        match config.files().rename(spare, path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => (),
        }

        let file = config.files().open(path, Access::Write)?;
        if config.safety() == Safety::Synced {
            let mut start = file.size()?;
            while start < len {
                let end = len.min(start + PREALLOCATION_SYNC_BYTES);
                write_zeros(&*file, start, end)?;
                file.sync_data()?;
                start = end;
            }
        }
        Ok(file)
    };
    prepare().map_err(io_error)
}

fn write_zeros(file: &dyn File, mut from: u64, to: u64) -> io::Result<()> {
    let zeros = vec![0; to.saturating_sub(from).min(STRIDE_MAX) as usize];
    while from < to {
        let len = (to - from).min(STRIDE_MAX);
        file.write_all_at(&zeros[..len as usize], from)?;
        from += len;
    }
    Ok(())
}
