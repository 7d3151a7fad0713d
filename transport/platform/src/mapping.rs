//! Memory whose contents outlive a killed process, because the kernel writes it to a file.

use std::fs::File;
use std::io;
use std::ops::Deref;
use std::os::fd::AsRawFd;
use std::ptr::{self, NonNull};
use std::sync::atomic::AtomicU64;

/// One cache line.
pub type Line = [AtomicU64; 8];

/// Cache lines that are mapped into this process, and unmapped on drop.
#[derive(Debug)]
pub struct Lines(NonNull<[Line]>);

// SAFETY: the mapping belongs to no thread, and is only accessed through atomics.
unsafe impl Send for Lines {}
// SAFETY: as above.
unsafe impl Sync for Lines {}

impl Lines {
    /// Maps the first `count` lines of `file`. They survive this process, but not its machine.
    ///
    /// Write those bytes first. If the disk has no space for them, or the file is truncated, an
    /// access kills the process with SIGBUS.
    pub fn of_file(file: &File, count: usize) -> io::Result<Self> {
        Self::map(count, libc::MAP_SHARED, file.as_raw_fd())
    }

    /// Maps `count` lines of zeros, which belong to no file.
    pub fn anonymous(count: usize) -> io::Result<Self> {
        Self::map(count, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS, -1)
    }

    fn map(count: usize, flags: libc::c_int, descriptor: libc::c_int) -> io::Result<Self> {
        let len = count.checked_mul(size_of::<Line>());
        let len = len.ok_or(io::ErrorKind::InvalidInput)?;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the kernel chooses an unused address.
        let start = unsafe { libc::mmap(ptr::null_mut(), len, access, flags, descriptor, 0) };
        match NonNull::new(start.cast()) {
            Some(lines) if start != libc::MAP_FAILED => {
                Ok(Self(NonNull::slice_from_raw_parts(lines, count)))
            }
            _ => Err(io::Error::last_os_error()),
        }
    }
}

impl Deref for Lines {
    type Target = [Line];

    #[inline]
    fn deref(&self) -> &[Line] {
        // SAFETY: the mapping is page-aligned and lives as long as `self`. Any bytes are valid
        // atomics, even if they change through the file.
        unsafe { self.0.as_ref() }
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, and nothing borrows it any more.
        unsafe { libc::munmap(self.0.as_ptr().cast(), self.0.len() * size_of::<Line>()) };
    }
}
