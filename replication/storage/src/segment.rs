//! A segment of the journal: a file of records ([`record`]).
//!
//! Batches are collected in a buffer and written to the file together, as whole pages. So the
//! system never has to read a page before it writes a part of it.
//!
//! A sync is cheap only if it changes neither the length of the file nor the location of its
//! blocks. Otherwise the file system commits its own journal and then waits for the pending data of
//! other files, such as a snapshot of a gigabyte. So the file of a segment is filled with zeros
//! before it is needed, or it is that of a removed segment. The first segment grows by one
//! [`stride`] at a time. Without syncs, none of this is done.
//!
//! # The end of a segment
//! Behind the last record there are zeros, or records of an earlier segment with another salt. If
//! the machine died while batches were written, any part of them may be there. These batches were
//! never reported as safe, so no record behind them states that they were. If a record does state
//! that, safe batches are missing, which is damage.

use std::io;
use std::path::Path;

use hovercraft_core::file_system::{Access, File, PAGE};
use hovercraft_core::storage::{StorageError, io_error};

use super::codec::Payload;
use super::high_water::{self, HighWater};
use super::record::{self, SegmentHeader};
use super::{Safety, StoreConfig};

/// Upper bound in bytes on the [`stride`], by which a segment file grows at a time. Segments of the
/// default size or larger have this stride.
const STRIDE_MAX: u64 = 1 << 20;
/// Number of zero bytes after which a file that is being preallocated is synced, so that other
/// syncs do not wait for the whole file.
const ZEROS_SYNCED: u64 = 4 << 20;

/// The segment that is being written. See the [module](self).
#[derive(Debug)]
pub(super) struct Segment {
    file: Box<dyn File>,
    salt: u64,
    safety: Safety,
    /// Number of bytes by which the file grows at a time, and size of the buffer. See [`stride`].
    stride: u64,
    /// Offset in the file at which the buffer will be written.
    end: u64,
    /// Offset up to which the blocks of the file have been written at least once.
    grown: u64,
    /// The high-water mark, an offset beyond which no record was ever written. Only a file that is
    /// longer than its records has one.
    high_water: Option<HighWater>,
    buffer: Vec<u8>,
    /// Whether a batch was added since the segment was last persisted.
    has_unsafe: bool,
}

impl Segment {
    /// Starts a segment in a file that [`prepare`] has returned. Nothing is written yet.
    pub(super) fn begin(
        file: Box<dyn File>,
        header: &SegmentHeader,
        config: &StoreConfig,
    ) -> Result<Self, StorageError> {
        let begun = Self::at(file, header.salt, 0, config).map_err(io_error)?;
        Ok(Self {
            buffer: header.emit().to_vec(),
            ..begun
        })
    }

    /// Reopens a segment whose valid records end at the offset `end`. Zeroes and syncs the next
    /// `leftover` bytes, as far as the file reaches.
    pub(super) fn resume(
        path: &Path,
        salt: u64,
        end: u64,
        leftover: u64,
        config: &StoreConfig,
    ) -> Result<Self, StorageError> {
        let resume = || {
            let segment = Self::at(config.files().open(path, Access::Write)?, salt, end, config)?;
            if leftover > 0 {
                put_zeros(
                    &*segment.file,
                    end,
                    end.saturating_add(leftover).min(segment.grown),
                )?;
                segment.file.sync_data()?;
            }
            Ok(segment)
        };
        resume().map_err(io_error)
    }

    /// Returns a segment that continues at the offset `end`. All bytes before that offset must be
    /// persisted.
    fn at(file: Box<dyn File>, salt: u64, end: u64, config: &StoreConfig) -> io::Result<Self> {
        let grown = file.size()?;
        let mut high_water = HighWater::new(salt, grown, end, config.segment_bytes() / 8);
        // Without syncs a mark cannot stay ahead, so that of an earlier process must go.
        if let Some(mut mark) = high_water.take_if(|_| config.safety() == Safety::Written)
            && high_water::read(&*file, salt).is_some()
        {
            guard!("wal-high-water-without-syncs");
            mark.raise_for(&*file, u64::MAX)?;
        }
        Ok(Self {
            grown,
            high_water,
            file,
            salt,
            safety: config.safety(),
            stride: stride(config),
            end,
            buffer: Vec::new(),
            has_unsafe: false,
        })
    }

    /// Length of the segment, including the buffer.
    pub(super) fn len(&self) -> u64 {
        self.end + self.buffer.len() as u64
    }

    /// Whether all added batches are persisted as the sync policy requires.
    pub(super) fn is_safe(&self) -> bool {
        !self.has_unsafe
    }

    /// Length of what has been written to the file.
    #[cfg(test)]
    pub(super) fn written(&self) -> u64 {
        self.end
    }

    /// Adds `batch` to the write buffer, as a journal record with the batch number `number`. The
    /// record also states that all batches with numbers below `safe` are persisted.
    pub(super) fn put(
        &mut self,
        number: u64,
        safe: u64,
        batch: &Payload<'_>,
    ) -> Result<(), StorageError> {
        verify!(
            safe < number || safe == number && self.is_safe(),
            "a record calls only safe batches safe"
        );
        self.has_unsafe = true;
        record::put(&mut self.buffer, self.salt, number, safe, batch)?;
        if self.buffer.len() as u64 > self.stride {
            self.write()
        } else {
            Ok(())
        }
    }

    /// Writes a safety marker, a record that states that all batches before `safe` are persisted.
    /// `safe` must be the number of the next batch, which will overwrite the marker.
    pub(super) fn mark(
        &mut self,
        safe: u64,
        safety_marker: &Payload<'_>,
    ) -> Result<(), StorageError> {
        verify!(self.is_safe(), "a marker follows only safe batches");
        let end = self.end;
        record::put(
            &mut self.buffer,
            self.salt,
            record::SAFETY_MARKER,
            safe,
            safety_marker,
        )?;
        let written = self.write();
        self.buffer.clear();
        self.end = end;
        written
    }

    /// Writes all added batches to the file, and syncs it if the sync policy requires that.
    pub(super) fn make_safe(&mut self) -> Result<(), StorageError> {
        self.write()?;
        if self.safety == Safety::Synced {
            self.file.sync_data().map_err(io_error)?;
            self.high_water.iter_mut().for_each(HighWater::synced);
        }
        self.has_unsafe = false;
        Ok(())
    }

    /// Writes the buffer to the file.
    pub(super) fn write(&mut self) -> Result<(), StorageError> {
        let end = self.len();
        if end == self.end {
            return Ok(());
        }
        let padded = end.next_multiple_of(PAGE);
        self.buffer.resize((padded - self.end) as usize, 0);
        let mut write = || {
            self.high_water
                .iter_mut()
                .try_for_each(|mark| mark.raise_for(&*self.file, padded))?;
            if self.safety == Safety::Synced && padded > self.grown {
                let grown = padded.next_multiple_of(self.stride);
                put_zeros(&*self.file, padded, grown)?;
                self.grown = grown;
            }
            self.file.write_all_at(&self.buffer, self.end)
        };
        write().map_err(io_error)?;
        self.end = end;
        self.buffer.clear();
        self.buffer.shrink_to(2 * self.stride as usize);
        Ok(())
    }
}

/// Returns the number of bytes by which a journal segment file grows at a time. This is also the
/// size of the write buffer. If the batches of one write exceed this size, the buffer is flushed
/// early.
pub(super) fn stride(config: &StoreConfig) -> u64 {
    (config.segment_bytes() / 64)
        .clamp(1, STRIDE_MAX)
        .next_multiple_of(PAGE)
}

/// Length in bytes of a preallocated segment file of the journal. It is the configured segment size
/// plus the size of the write buffer, because the last write may overshoot the segment size.
pub(super) fn file_len(config: &StoreConfig) -> u64 {
    config.segment_bytes().saturating_add(stride(config))
}

/// Creates the file for a future segment at `path`, by renaming `spare` if that exists. If the
/// store syncs, the file is filled with zeros up to `len` bytes, so that later syncs are cheap.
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
            let mut at = file.size()?;
            while at < len {
                let to = len.min(at + ZEROS_SYNCED);
                put_zeros(&*file, at, to)?;
                file.sync_data()?;
                at = to;
            }
        }
        Ok(file)
    };
    prepare().map_err(io_error)
}

fn put_zeros(file: &dyn File, mut from: u64, to: u64) -> io::Result<()> {
    let zeros = vec![0; to.saturating_sub(from).min(STRIDE_MAX) as usize];
    while from < to {
        let len = (to - from).min(STRIDE_MAX);
        file.write_all_at(&zeros[..len as usize], from)?;
        from += len;
    }
    Ok(())
}
