use std::hash::Hasher;
use std::io;

use hovercraft_core::file_system::Files;
use hovercraft_core::storage::{StorageError, io_error};
use siphasher::sip::SipHasher13;

/// The kernel whose page cache may hold the only copy of persisted batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Writer(u64);

impl Writer {
    /// The *clean mark*: every persisted batch is on disk.
    pub(crate) const NONE: Self = Self(0);
    /// Matches no kernel, not even the one that wrote the batches.
    pub(crate) const LOST: Self = Self(1);

    /// The running kernel.
    pub(crate) fn current(files: &Files) -> Result<Self, StorageError> {
        let id = files
            .kernel_boot_id()
            .ok_or_else(|| io_error(io::Error::other("the system reports no kernel boot id")))?;
        let mut hasher = SipHasher13::new();
        hasher.write(id.as_bytes());
        // No kernel may hash to `NONE` or `LOST`.
        Ok(Self(hasher.finish().max(Self::LOST.0 + 1)))
    }

    pub(crate) fn from_number(number: u64) -> Self {
        Self(number)
    }

    pub(crate) fn number(self) -> u64 {
        self.0
    }

    /// Whether there was such a page cache, and it can't be relied on anymore.
    pub(crate) fn is_gone(self, files: &Files) -> bool {
        // If the running kernel's id can't be read, we have to assume that it's another one.
        self != Self::NONE && Self::current(files) != Ok(self)
    }
}
