//! The parts of a node's machine that a power cut affects: its disk and its kernel's boot id.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use emulated_disk::{Disk, Speed, WriteCache};

use super::namespaces::sh;

/// Little more than a node accepts, because a small disk makes for small table files and a short
/// WAL, and so for many merge steps and cheap transfers.
pub(super) const DISK_BYTES: u64 = 320 << 20;

pub(super) struct Machine {
    /// `None` only while the disk is being replaced.
    disk: Option<Disk>,
    data: PathBuf,
    boot_id: PathBuf,
    boots: u64,
}

impl Machine {
    /// Mounts an empty disk at `data`, and keeps the boot id in the file `boot_id`.
    pub(super) fn new(data: PathBuf, boot_id: PathBuf) -> io::Result<Self> {
        let mut machine = Self {
            disk: None,
            data,
            boot_id,
            boots: 0,
        };
        machine.replace_disk()?;
        Ok(machine)
    }

    /// Deleting the files wouldn't do, because the next power cut could bring some of them back.
    pub(super) fn replace_disk(&mut self) -> io::Result<()> {
        self.disk = None;
        let disk = Disk::create(&self.data, DISK_BYTES, WriteCache::Volatile);
        self.disk = Some(disk.map_err(io::Error::other)?);
        self.boot()
    }

    /// A node leaves it to the kernel to write back the record of its build, which takes longer
    /// than the time between cuts. Every start would then begin with the check for a new build,
    /// which only reads, and the cuts aimed at recovery would land there.
    pub(super) fn sync_build_stamp(&self) -> io::Result<()> {
        fs::File::open(self.data.join(".program"))?.sync_all()
    }

    /// Loses the page cache and, depending on `seed`, some of the disk's unflushed writes.
    pub(super) fn cut_power(&mut self, seed: u64) -> io::Result<()> {
        self.disk().cut_power(seed).map_err(io::Error::other)
    }

    /// Recovers the file system. The node's process must have exited.
    pub(super) fn power_on(&mut self) -> io::Result<()> {
        self.disk().power_on().map_err(io::Error::other)?;
        self.boot()
    }

    fn boot(&mut self) -> io::Result<()> {
        // By default, ext4 writes out a file that is renamed over another one, which would hide a
        // missing sync.
        sh(&format!(
            "mount -o remount,noauto_da_alloc '{}'",
            self.data.display()
        ))?;
        self.disk().set_speed(Speed::CLOUD);
        self.boots += 1;
        fs::write(&self.boot_id, format!("boot-{}\n", self.boots))
    }

    fn disk(&mut self) -> &mut Disk {
        self.disk
            .as_mut()
            .expect("a failed replacement ends the run")
    }

    /// Returns a command prefix under which a process sees this machine's boot id. That is how a
    /// node with durability `os` learns that it has lost its page cache.
    pub(super) fn enter(&self) -> Vec<OsString> {
        let script = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@""#;
        let words = ["unshare", "--mount", "sh", "-c", script].map(OsString::from);
        [&words[..], &[self.boot_id.clone().into()]].concat()
    }

    pub(super) fn data(&self) -> &Path {
        &self.data
    }
}

impl fmt::Debug for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Machine")
            .field("boots", &self.boots)
            .finish_non_exhaustive()
    }
}
