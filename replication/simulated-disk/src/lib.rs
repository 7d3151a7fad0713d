//! A file system in memory that keeps only the promises of
//! [`file_system`](hovercraft_core::file_system).
//!
//! One process at a time uses a [`SimulatedDisk`], and a seed decides everything that happens to
//! it.
//!
//! | event | effect |
//! |---|---|
//! | the process ends | its files and its background jobs stop working; all its changes stay visible |
//! | the power fails | each unsynced sector and each unsynced change of a name is lost or kept on its own |
//! | a sync fails | some dirty pages never reach the disk, but readers see them until they leave the cache |
//! | the disk is full | a write that needs a new page fails |
//! | a bit flips | readers see it, and a write replaces it |
//!
//! A [`Trap`] strikes between any two changes, or within a write. A background job runs when its
//! owner waits for it, before a random change of its owner, or when the test says so.
//!
//! The simulator and the unit tests of `hovercraft-storage` use this crate. A feature of that crate
//! would not do, because turning it on would rebuild the storage and everything above it.

#![forbid(unsafe_code)]

mod contents;
mod faults;
mod machine;
mod process;
#[cfg(test)]
mod tests;
mod tree;

use std::path::Path;
use std::sync::Arc;

pub use faults::{Fault, Loss, Trap};

use hovercraft_core::file_system::Files;
use machine::Shared;
use process::Process;

/// A simulated disk with its file system. See the [crate] documentation. A clone is the same disk.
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

    /// Returns another disk in the state that the end of the process would leave, without faults
    /// and traps. Unsynced changes stay unsynced in the copy.
    #[must_use]
    pub fn copy(&self, seed: u64) -> Self {
        Self(self.0.lock().copy(seed))
    }

    /// Runs `work`. If it makes more than `changes` changes, also returns a [copy](Self::copy) of
    /// the disk from just before the next change.
    pub fn copy_during<T>(
        &self,
        changes: u32,
        seed: u64,
        work: impl FnOnce() -> T,
    ) -> (T, Option<Self>) {
        self.0.lock().watch(changes);
        let result = work();
        (result, self.0.lock().take_watched(seed).map(Self))
    }

    /// Ends the current process, and removes any pending `Trap`.
    pub fn end_process(&self) {
        self.0.lock().end_process();
    }

    /// Ends the current process, and loses changes that are not synced.
    pub fn lose_power(&self, loss: Loss) {
        self.0.lock().lose_power(loss);
    }

    /// Makes all changes durable, as the operating system does by itself after a while.
    pub fn write_back(&self) {
        self.0.lock().tree().write_back();
    }

    /// Sets or repairs a fault.
    pub fn set_fault(&self, fault: Option<Fault>) {
        self.0.lock().set_fault(fault);
    }

    /// Sets a trap (a one-time fault), with the number of changes that succeed before it fires.
    /// `None` removes the trap.
    pub fn set_trap(&self, trap: Option<(Trap, u32)>) {
        self.0.lock().set_trap(trap);
    }

    /// Whether a trap (a one-time fault) is set and has not fired yet.
    pub fn has_trap(&self) -> bool {
        self.0.lock().has_trap()
    }

    /// Whether [`Trap::Crash`] has struck the current process.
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

    /// Returns the length in bytes of each file for whose name `wanted` returns true.
    pub fn sizes(&self, wanted: impl Fn(&str) -> bool) -> Vec<u64> {
        self.0
            .lock()
            .tree()
            .sizes()
            .filter(|(name, _)| wanted(name))
            .map(|(_, len)| len)
            .collect()
    }

    /// Makes the file system report this `size`, of which its files may use `usable` bytes. Writes
    /// beyond that still succeed. By default the file system reports no size.
    pub fn set_size(&self, size: u64, usable: u64) {
        self.0.lock().set_size(size, usable);
    }

    /// Runs the background jobs that have not run yet.
    pub fn run_background(&self) {
        while self.0.run_next_job() {}
    }

    /// Flips the bits `mask` of the byte at the offset `at` of a file. Returns false if there is no
    /// such byte, or if it is already damaged.
    pub fn flip(&self, path: &Path, at: u64, mask: u8) -> bool {
        let mut machine = self.0.lock();
        let tree = machine.tree();
        tree.find(path)
            .and_then(|inode| tree.contents(inode))
            .is_ok_and(|contents| contents.flip(at as usize, mask))
    }

    /// Whether a file has flipped bits that no write has replaced.
    pub fn has_flips(&self, path: &Path) -> bool {
        let mut machine = self.0.lock();
        let tree = machine.tree();
        tree.find(path)
            .and_then(|inode| tree.contents(inode))
            .is_ok_and(|contents| contents.has_flips())
    }

    /// Makes the page with the offset `at` of a file unreadable for ever.
    pub fn spoil(&self, path: &Path, at: u64) {
        let mut machine = self.0.lock();
        let tree = machine.tree();
        _ = tree
            .find(path)
            .and_then(|inode| tree.contents(inode))
            .map(|file| file.spoil(at as usize));
    }

    /// Makes the flipped bits of a file permanent, so that [`Self::undo_flips`] does not restore
    /// them.
    pub fn keep_flips(&self, path: &Path) {
        let mut machine = self.0.lock();
        let tree = machine.tree();
        _ = tree
            .find(path)
            .and_then(|inode| tree.contents(inode))
            .map(|file| file.keep_flips());
    }

    /// Flips the bits back in the file `path`, or without a path in all files.
    pub fn undo_flips(&self, path: Option<&Path>) {
        let mut machine = self.0.lock();
        let tree = machine.tree();
        match path {
            Some(path) => {
                _ = tree
                    .find(path)
                    .and_then(|inode| tree.contents(inode))
                    .map(|file| file.undo_flips())
            }
            None => tree.all_contents().for_each(|file| file.undo_flips()),
        }
    }
}
