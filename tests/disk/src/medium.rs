//! The contents of a disk, and what a power cut does to them.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::{DiskError, tools};

/// The sector size. A power cut can tear a write between blocks, but not within one.
pub(crate) const BLOCK: usize = 4096;
/// The capacity of a volatile cache (64 MiB). Beyond it, the oldest blocks become durable.
const MAX_CACHED_BLOCKS: usize = 16_384;

/// When a write becomes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteCache {
    /// As soon as it completes, as on a cloud volume. Flushes take no time.
    Durable,
    /// With the next flush, as on a consumer SSD. A flush takes as long as any other I/O.
    Volatile,
}

/// Writes go straight to the file, and are undone if a power cut loses them.
pub(crate) struct Medium {
    file: Arc<File>,
    capacity: u64,
    cache: WriteCache,
    /// Oldest first.
    unflushed: VecDeque<Overwritten>,
    blocks_written: u64,
}

struct Overwritten {
    /// The value of `blocks_written` before this write.
    sequence: u64,
    offset: u64,
    previous: Vec<u8>,
}

impl Medium {
    /// Creates an ext4 image in an unnamed file, which disappears with the process.
    pub(crate) fn format(capacity: u64, cache: WriteCache) -> Result<Self, DiskError> {
        let capacity = capacity.next_multiple_of(BLOCK as u64);
        let (for_mkfs, file) = tempfile::tempfile()
            .and_then(|file| file.set_len(capacity).map(|()| file))
            .and_then(|file| Ok((file.try_clone()?, file)))
            .map_err(DiskError::io("create a sparse file in $TMPDIR"))?;
        // A sparse file already reads as zeros, so nothing needs to be initialized.
        tools::run(
            Command::new("mkfs.ext4")
                .args(["-q", "-F", "-m", "0", "-b", &BLOCK.to_string()])
                .args(["-E", "lazy_itable_init=1,lazy_journal_init=1"])
                .arg("/proc/self/fd/0")
                .stdin(for_mkfs),
        )?;
        Ok(Self::new(Arc::new(file), capacity, cache))
    }

    const fn new(file: Arc<File>, capacity: u64, cache: WriteCache) -> Self {
        Self {
            file,
            capacity,
            cache,
            unflushed: VecDeque::new(),
            blocks_written: 0,
        }
    }

    /// Returns the same contents with an empty cache.
    pub(crate) fn reopen(&self) -> Self {
        Self::new(Arc::clone(&self.file), self.capacity, self.cache)
    }

    pub(crate) const fn capacity(&self) -> u64 {
        self.capacity
    }

    pub(crate) const fn cache(&self) -> WriteCache {
        self.cache
    }

    pub(crate) fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut data = vec![0; len];
        self.file.read_exact_at(&mut data, offset)?;
        Ok(data)
    }

    /// Writes whole blocks.
    pub(crate) fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.cache == WriteCache::Volatile {
            let previous = self.read(offset, data.len())?;
            for (offset, block) in (offset..).step_by(BLOCK).zip(previous.chunks(BLOCK)) {
                if self.unflushed.len() == MAX_CACHED_BLOCKS {
                    self.unflushed.pop_front();
                }
                self.unflushed.push_back(Overwritten {
                    sequence: self.blocks_written,
                    offset,
                    previous: block.to_vec(),
                });
                self.blocks_written += 1;
            }
        }
        self.file.write_all_at(data, offset)
    }

    /// Zeroes a range, and frees its space in `$TMPDIR`.
    #[cfg(target_os = "linux")]
    pub(crate) fn discard(&self, offset: u64, len: u64) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};

        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(fallocate(&self.file, flags, offset, len)?)
    }

    #[cfg(not(target_os = "linux"))]
    pub(crate) fn discard(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns a mark for [`Self::flush`] that covers all writes so far.
    pub(crate) const fn mark(&self) -> u64 {
        self.blocks_written
    }

    pub(crate) fn flush(&mut self, mark: u64) {
        let flushed = self.unflushed.partition_point(|it| it.sequence < mark);
        self.unflushed.drain(..flushed);
    }

    /// Undoes a random subset of the unflushed block writes.
    pub(crate) fn lose_unflushed(&mut self, seed: u64) -> io::Result<()> {
        let mut random = SmallRng::seed_from_u64(seed);
        // Losing almost nothing finds different bugs than losing almost everything.
        let share_kept = random.random();
        let mut kept = BTreeSet::new();
        // Newest first, because a write that survives hides all earlier writes to its block.
        for write in self.unflushed.drain(..).rev() {
            if random.random_bool(share_kept) {
                kept.insert(write.offset);
            } else if !kept.contains(&write.offset) {
                self.file.write_all_at(&write.previous, write.offset)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn medium(blocks: usize, cache: WriteCache) -> Medium {
        let capacity = (blocks * BLOCK) as u64;
        let file = tempfile::tempfile().unwrap();
        file.set_len(capacity).unwrap();
        Medium::new(Arc::new(file), capacity, cache)
    }

    /// Writes versions 1 to 3 of two blocks, with a flush that started after version 1.
    fn outcomes(cache: WriteCache) -> BTreeSet<(u8, u8)> {
        let outcome = |seed| {
            let mut medium = medium(2, cache);
            medium.write(0, &[1; 2 * BLOCK]).unwrap();
            let mark = medium.mark();
            medium.write(0, &[2; 2 * BLOCK]).unwrap();
            medium.flush(mark);
            medium.write(0, &[3; 2 * BLOCK]).unwrap();
            medium.lose_unflushed(seed).unwrap();
            let data = medium.read(0, 2 * BLOCK).unwrap();
            (data[0], data[BLOCK])
        };
        (0..300).map(outcome).collect()
    }

    #[test]
    fn each_block_ends_up_with_any_version_since_the_last_flush() {
        let all = (1..=3).flat_map(|first| (1..=3).map(move |second| (first, second)));
        assert_eq!(outcomes(WriteCache::Volatile), all.collect());
        assert_eq!(outcomes(WriteCache::Durable), [(3, 3)].into());
    }

    #[test]
    fn a_full_cache_makes_its_oldest_block_durable() {
        let mut medium = medium(1, WriteCache::Volatile);
        for _ in 0..MAX_CACHED_BLOCKS {
            medium.write(0, &[1; BLOCK]).unwrap();
        }
        assert_eq!(medium.unflushed[0].previous[0], 0);
        medium.write(0, &[1; BLOCK]).unwrap();
        assert_eq!(medium.unflushed[0].previous[0], 1);
        assert_eq!(medium.unflushed.len(), MAX_CACHED_BLOCKS);
    }
}
