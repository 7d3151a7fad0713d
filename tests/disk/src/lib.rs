//! A real ext4 file system on a disk that can be slowed down and lose power.
//!
//! ```text
//! any program → ext4 → loop device → FUSE file → this crate → sparse file in $TMPDIR
//! ```
//!
//! Only the block device is emulated. The page cache, readahead and the journal are the kernel's
//! own, so programs run unmodified. This needs Linux and root; [`check`] says what is missing.
//!
//! ```no_run
//! use emulated_disk::{Disk, Speed, WriteCache};
//!
//! let mut disk = Disk::create("disk-1", 1 << 30, WriteCache::Volatile)?;
//! disk.set_speed(Speed::CLOUD);
//! std::fs::write(disk.path().join("unsynced"), "may be lost")?;
//! disk.cut_power(7)?;
//! disk.power_on()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![forbid(unsafe_code)]

mod counters;
mod device;
mod error;
mod fuse;
mod medium;
mod mount;
mod speed;
mod tools;

use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use counters::Counters;
use device::Device;
pub use error::DiskError;
use medium::Medium;
pub use medium::WriteCache;
use mount::Mount;
pub use speed::Speed;
pub use tools::check;

/// The name to pass to `prerequisites::require!`, together with [`check`].
pub const PREREQUISITE: &str = "emulated-disk";

/// A mounted file system on an emulated disk.
///
/// Dropping it removes the mount, its directory and its contents. So does killing the process.
pub struct Disk {
    path: PathBuf,
    device: Arc<Device>,
    /// `None` after [`Self::power_on`] has failed.
    mount: Option<Mount>,
}

impl Disk {
    /// Mounts an empty file system at `directory`, which must be empty or not exist yet.
    ///
    /// The disk starts at [`Speed::UNLIMITED`]. Only blocks in use take up space in `$TMPDIR`.
    ///
    /// # Errors
    /// Fails if [`check`] does, if the directory isn't empty, or if formatting or mounting fails.
    pub fn create(
        directory: impl AsRef<Path>,
        capacity_bytes: u64,
        cache: WriteCache,
    ) -> Result<Self, DiskError> {
        check()?;
        let directory = directory.as_ref();
        let path = std::fs::create_dir_all(directory)
            .and_then(|()| directory.canonicalize())
            // This fails unless the directory is empty, so the mount never hides any files.
            .and_then(|path| std::fs::remove_dir(&path).map(|()| path))
            .map_err(DiskError::io(format!("use {}", directory.display())))?;

        let device = Arc::new(Device::new(Medium::format(capacity_bytes, cache)?));
        let mount = Mount::new(&device, &path)?;
        // Some programs insist on an empty data directory.
        std::fs::remove_dir(path.join("lost+found")).map_err(DiskError::io("remove lost+found"))?;
        tools::sync(&path)?;
        Ok(Self {
            path,
            device,
            mount: Some(mount),
        })
    }

    /// Returns the absolute path of the file system's root.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Sets the speed of all I/O that starts from now on.
    pub fn set_speed(&self, speed: Speed) {
        self.device.set_speed(speed);
    }

    /// Returns the I/O completed since the disk was created. Power cuts don't reset it.
    pub fn counters(&self) -> Counters {
        self.device.counters()
    }

    /// Fails all I/O in flight, and all later I/O, with `EIO`.
    ///
    /// With [`WriteCache::Volatile`], `seed` picks which of the blocks written since the last flush
    /// are lost. Processes keep running and can still use the page cache, but can't sync anything.
    /// Kill them before calling [`Self::power_on`].
    ///
    /// # Errors
    /// Fails if the file in `$TMPDIR` can't be written.
    pub fn cut_power(&self, seed: u64) -> Result<(), DiskError> {
        self.device
            .cut_power(seed)
            .map_err(DiskError::io("undo the unflushed writes"))
    }

    /// Mounts the file system again, with an empty page cache, and recovers its journal.
    ///
    /// If the power wasn't cut, this syncs everything first, like an orderly reboot. Files that
    /// are still open belong to the old mount, and never reach the disk again.
    ///
    /// # Errors
    /// Fails if the file system can't be synced or mounted.
    pub fn power_on(&mut self) -> Result<(), DiskError> {
        if self.mount.is_some() && self.device.has_power() {
            tools::sync(&self.path)?;
        }
        // Each boot gets its own device, because an open file or another mount namespace can keep
        // the old file system alive, together with its page cache.
        self.device = Arc::new(self.device.successor());
        self.mount = None;
        self.mount = Some(Mount::new(&self.device, &self.path)?);
        Ok(())
    }
}
