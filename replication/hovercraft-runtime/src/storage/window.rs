//! A memory-mapped part of a file that can be written without blocking.
//!
//! A write to a file is a system call that can block even without a sync, for example while the
//! file system commits its journal. A thread that must not block would need a second thread for
//! that, and waking each other costs more than the write. But data that a process copies to a
//! mapped page belongs to the system immediately, and survives the end of the process like any
//! written data. The copy does not block if the page is in memory and has been made writable since
//! the system last wrote it to the disk.
//!
//! So a window consists of pages beyond the end of the file, prepared by a thread that may block.
//! It is valid for [`FRESH_FOR`], because the system writes the pages of a file to the disk about
//! every 30 s or when a process requests it. If that happens while the window is valid, a later
//! copy to it can block like any write. If the file system has meanwhile shut down because of a
//! broken disk, the process receives SIGBUS and ends. A window is opened only if it is likely to be
//! filled in time ([`Pace`]), because its pages are written to the disk whether they are used or
//! not.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{Ordering, compiler_fence};
use std::time::Duration;

use hovercraft_platform::file::{check_overwrites_in_place, prepare_for_writing};
use hovercraft_storage::file_system::{PAGE, WINDOW_BYTES, Window};
use memmap2::{MmapMut, MmapOptions};
use r2p2::Instant;
use r2p2_udp::Clock;

/// Time for which a memory-mapped window may be written after it was opened.
const FRESH_FOR: Duration = Duration::from_secs(1);

/// A mapped part of a file. See the [module](self).
#[derive(Debug)]
pub(super) struct MappedWindow {
    clock: Clock,
    map: MmapMut,
    /// Offset of the window in the file.
    from: u64,
    /// Time after which this memory mapping is no longer written to. The system may have flushed
    /// its pages by then, so a write could block.
    until: Instant,
}

impl MappedWindow {
    /// Memory-maps a fixed-size part of `file`, starting with the page that contains the offset
    /// `end`. Any contents of that part after `end` are overwritten with zeros, and the file is
    /// extended to cover the whole mapping.
    pub(super) fn open(file: &File, end: u64) -> io::Result<Self> {
        check_overwrites_in_place(file)?;
        let from = end - end % PAGE;
        // Write zeros first, so that the system need not read a page to map it. Also, a full disk
        // causes an error here and not when the page is used.
        file.write_all_at(&vec![0; (from + WINDOW_BYTES - end) as usize], end)?;
        // SAFETY: the file is in a directory that this process has locked, so other processes do
        // not change it. This process does not shorten it, and does not write this part in any other
        // way while the window exists. Other threads read only bytes that are no longer written, and
        // do so through system calls.
        let mut map = unsafe { MmapOptions::new().offset(from).len(WINDOW_BYTES as usize).map_mut(file)? };
        prepare_for_writing(&mut map)?;
        let clock = Clock::new();
        Ok(Self { until: clock.now() + FRESH_FOR, clock, map, from })
    }
}

impl Window for MappedWindow {
    fn room_from(&self, at: u64) -> u64 {
        (self.from + WINDOW_BYTES).saturating_sub(at)
    }

    fn write(&mut self, at: u64, record: &[u8], marker: &[u8]) -> bool {
        let at = (at - self.from) as usize;
        match self.map.get_mut(at..at + record.len() + marker.len()) {
            Some(place) if self.clock.now() < self.until => {
                let (for_record, for_marker) = place.split_at_mut(record.len());
                for_record.copy_from_slice(record);
                // If the process is killed at any point, the marker must be there only if the whole
                // record is. The processor keeps the order of these stores if the compiler does.
                compiler_fence(Ordering::SeqCst);
                for_marker.copy_from_slice(marker);
                true
            }
            _ => false,
        }
    }
}

/// Decides whether a memory-mapped window is worthwhile: whether the file has lately grown fast
/// enough to fill half of a window before it expires.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Offset at which the file ended at the time `since`.
    at: u64,
    since: Option<Instant>,
    is_fast: bool,
}

impl Pace {
    /// Returns whether the file, which now ends at offset `end`, grows fast enough to justify
    /// writing it through a memory-mapped window.
    pub(super) fn is_fast(&mut self, now: Instant, end: u64) -> bool {
        if self.since.is_none() {
            self.at = end;
        }
        let since = *self.since.get_or_insert(now);
        let (enough, too_late) = (end >= self.at + WINDOW_BYTES / 2, now >= since + FRESH_FOR);
        if enough || too_late {
            self.is_fast = !too_late;
            (self.at, self.since) = (end, Some(now));
        }
        self.is_fast
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_worthwhile_while_enough_is_written() {
        let at = |ms| Instant::ZERO + Duration::from_millis(ms);
        let half = WINDOW_BYTES / 2;
        let mut pace = Pace::default();
        assert!(!pace.is_fast(at(0), 0));
        assert!(!pace.is_fast(at(10), half - 1), "the rate is not known yet");
        assert!(pace.is_fast(at(20), half));
        assert!(pace.is_fast(at(900), half + 1));
        assert!(!pace.is_fast(at(1100), half + 2), "almost nothing was written for a second");
        assert!(!pace.is_fast(at(3000), 4 * half), "enough was written, but not within a second");
        assert!(pace.is_fast(at(3999), 5 * half));
    }
}
