//! An in-memory file system that guarantees no more than
//! [`file_system`](hovercraft_core::file_system) promises.
//!
//! A [`SimulatedDisk`] is used by one process at a time, and is deterministic given its seed.
//!
//! | Event | Effect |
//! |---|---|
//! | Process exit | Its handles and background jobs stop working; its changes stay visible |
//! | Power loss | Each unsynced sector and directory change is independently lost or kept |
//! | Failed sync | Some dirty pages never reach the disk, but stay readable until evicted |
//! | Full disk | Writes that need a new page fail |
//! | Bit flip | Visible to readers until overwritten |
//!
//! A test can set a [`Trap`] to inject a fault between any two changes to the disk, or in the
//! middle of a write. A background job runs when it is awaited, before a randomly chosen change, or
//! when the test asks for it.
//!
//! The simulated disk is a separate crate, not a feature of `hovercraft-storage`, because enabling
//! a feature would rebuild every crate that depends on that one.

#![forbid(unsafe_code)]

mod contents;
mod faults;
mod machine;
mod process;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

pub use faults::{Fault, Loss, Trap};

use contents::Contents;
use hovercraft_core::file_system::Files;
use machine::Shared;
use process::{DATABASE_FILE, Process};

/// A handle to a simulated disk. Clones share the same disk.
#[derive(Clone, Debug)]
pub struct SimulatedDisk(Shared);

impl SimulatedDisk {
    /// Creates a disk with an empty root directory.
    pub fn new(seed: u64) -> Self {
        Self(Shared::new(seed))
    }

    /// Returns the file system for the current process.
    pub fn files(&self) -> Files {
        Arc::new(Process::current(&self.0))
    }

    /// Copies the disk as if the process had exited. Unsynced changes stay unsynced; faults and
    /// traps aren't copied.
    #[must_use]
    pub fn copy(&self, seed: u64) -> Self {
        Self(self.0.lock().copy(seed))
    }

    /// Runs `work`, and also returns a [copy](Self::copy) of the disk from after its first
    /// `changes` changes, unless it made no more than that.
    pub fn copy_during<T>(
        &self,
        changes: u32,
        seed: u64,
        work: impl FnOnce() -> T,
    ) -> (T, Option<Self>) {
        self.0.lock().schedule_copy(changes);
        let result = work();
        (result, self.0.lock().take_copy(seed).map(Self))
    }

    /// Ends the current process and clears any pending [`Trap`].
    pub fn end_process(&self) {
        self.0.lock().end_process();
    }

    /// Ends the current process, loses unsynced changes, and changes the kernel's boot id.
    pub fn lose_power(&self, loss: Loss) {
        self.0.lock().lose_power(loss);
    }

    /// Makes all changes durable, as the OS eventually does.
    pub fn write_back(&self) {
        self.0.lock().tree().write_back();
    }

    /// Sets or clears a fault.
    pub fn set_fault(&self, fault: Option<Fault>) {
        self.0.lock().set_fault(fault);
    }

    /// Sets a trap that fires after the given number of changes, or clears it.
    pub fn set_trap(&self, trap: Option<(Trap, u32)>) {
        self.0.lock().set_trap(trap);
    }

    /// Whether a trap is still pending.
    pub fn has_trap(&self) -> bool {
        self.0.lock().has_trap()
    }

    /// Whether [`Trap::Crash`] has fired in this process.
    pub fn has_crashed(&self) -> bool {
        self.0.lock().has_crashed()
    }

    /// Total length of all files in bytes.
    pub fn used_bytes(&self) -> u64 {
        self.0
            .lock()
            .tree()
            .all_contents()
            .map(|file| file.bytes().len() as u64)
            .sum()
    }

    /// Sizes of the files whose names match.
    pub fn sizes(&self, name_matches: impl Fn(&str) -> bool) -> Vec<u64> {
        self.0
            .lock()
            .tree()
            .sizes()
            .filter(|(name, _)| name_matches(name))
            .map(|(_, len)| len)
            .collect()
    }

    /// Reports a disk of `size` bytes, of which files may use `usable`. By default, no size is
    /// reported.
    pub fn set_size(&self, size: u64, usable: u64) {
        self.0.lock().set_size(size, usable);
    }

    /// Runs all pending background jobs.
    pub fn run_background(&self) {
        while self.0.run_next_job() {}
    }

    /// Flips the `mask` bits at offset `at`. Returns `false` if that byte is missing or already
    /// flipped.
    pub fn flip(&self, path: &Path, at: u64, mask: u8) -> bool {
        self.with_contents(path, |contents| contents.flip(at as usize, mask))
            .unwrap_or(false)
    }

    /// Whether a file has flips that haven't been overwritten.
    pub fn has_flips(&self, path: &Path) -> bool {
        self.with_contents(path, |contents| contents.has_flips())
            .unwrap_or(false)
    }

    /// Makes the page containing offset `at` permanently unreadable.
    pub fn make_unreadable(&self, path: &Path, at: u64) {
        self.with_contents(path, |contents| contents.make_unreadable(at as usize));
    }

    /// Exempts a file's current flips from [`Self::undo_flips`].
    pub fn keep_flips(&self, path: &Path) {
        self.with_contents(path, Contents::keep_flips);
    }

    /// Undoes the flips in `path`, or in all files.
    pub fn undo_flips(&self, path: Option<&Path>) {
        if let Some(path) = path {
            self.with_contents(path, Contents::undo_flips);
            return;
        }
        for contents in self.0.lock().tree().all_contents() {
            contents.undo_flips();
        }
    }

    /// Returns a file's bytes, including those in unreadable pages.
    pub fn read(&self, path: &Path) -> Option<Vec<u8>> {
        self.with_contents(path, |contents| contents.bytes().to_vec())
    }

    /// Changes a file durably, as a faulty disk would. Traps and faults don't apply.
    pub fn edit(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        self.with_contents(path, |contents| contents.edit(change));
    }

    /// Like [`Self::edit`], for the database in `directory`. Returns `None` if there is none.
    pub fn edit_database<T>(
        &self,
        directory: &Path,
        change: impl FnOnce(&mut BTreeMap<String, Vec<u8>>) -> T,
    ) -> Option<T> {
        let mut machine = self.0.lock();
        let tree = machine.tree();
        let inode = tree.find(&directory.join(DATABASE_FILE)).ok()?;
        Some(tree.values(inode).ok()?.edit(change))
    }

    fn with_contents<T>(&self, path: &Path, f: impl FnOnce(&mut Contents) -> T) -> Option<T> {
        let mut machine = self.0.lock();
        let tree = machine.tree();
        let inode = tree.find(path).ok()?;
        tree.contents(inode).ok().map(f)
    }
}
