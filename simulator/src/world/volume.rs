//! The storage of a node's host: its disk and its snapshot archive.

use std::time::Duration;

use hovercraft_core::message::{AppendAck, Envelope, Message};
use hovercraft_core::snapshot::{ArchiveEvent, MemoryArchive};
use hovercraft_core::storage::{MemoryJournal, Storage, StorageError, Stored};
use hovercraft_core::{Destination, LogIndex, Node};
use rand::Rng;

use super::archive::Archive;
use super::config::WorldConfig;
use super::disk::{Disk, DiskConfig};
use crate::checkers::{self, persisted};
use crate::streams::stream;

/// A copy of a node's data ([`Volume::copy`]).
#[derive(Clone, Debug)]
pub struct DataCopy {
    stored: Stored,
    journal: MemoryJournal,
    snapshots: MemoryArchive,
}

/// The disk and the snapshot archive of a host. A node that is not durable has no disk, and keeps its
/// archive in memory.
#[derive(Debug)]
pub struct Volume {
    disk: Option<Disk>,
    archive: Archive,
}

impl Volume {
    /// Creates an empty volume for the host `id`, on which `starts` processes have run.
    pub(super) fn new(world: &WorldConfig, id: u16, starts: u64, archive_seed: u64) -> Self {
        let boot_id = stream(world.seed, "disk", u64::from(id) << 32 | starts).random();
        let disk = world.node.durable.then(|| Disk::new(world.disk, boot_id));
        Self { disk, archive: Archive::new(world.disk, archive_seed) }
    }

    /// Returns the data that survives any crash, if there is a disk.
    pub fn stored(&self) -> Option<&Stored> {
        self.disk.as_ref().map(Disk::synced)
    }

    /// Returns a copy of the data, as a snapshot of the machine has it.
    ///
    /// # Panics
    /// If there is no disk.
    pub fn copy(&self) -> DataCopy {
        let disk = self.disk.as_ref().expect("only durable nodes have data");
        let mut journal = disk.journal().clone();
        journal.undo_damage();
        DataCopy { stored: disk.synced().clone(), journal, snapshots: self.archive.copy() }
    }

    /// Flips a bit of the newest snapshot, in the chunk that `choice` selects. Returns whether there
    /// is a disk with a snapshot.
    ///
    /// A node cannot start from damaged data, or install it. The bit is flipped back before the node
    /// would do that.
    pub fn damage_snapshot(&mut self, choice: u64) -> bool {
        self.disk.is_some() && self.archive.damage(choice)
    }

    /// Makes the record of the entry at `index` unreadable until the process ends. Returns whether
    /// there is a disk with that record.
    pub fn damage_record(&mut self, index: LogIndex) -> bool {
        self.disk.as_mut().is_some_and(|disk| disk.journal_mut().damage(index))
    }

    /// Returns whether the disk still has damaged data.
    pub fn is_damaged(&self) -> bool {
        self.archive.is_damaged() || self.disk.as_ref().is_some_and(|disk| disk.journal().is_damaged())
    }

    /// Changes the speed of the disk and of the archive.
    pub fn set_speed(&mut self, config: DiskConfig) {
        self.archive.set_config(config);
        if let Some(disk) = &mut self.disk {
            disk.set_config(config);
        }
    }

    /// Sets whether the archive has no room for new snapshots.
    pub fn set_archive_full(&mut self, is_full: bool) {
        self.archive.set_full(is_full);
    }

    /// Sets the additional time that the archive needs to check a received snapshot.
    pub(crate) fn set_seal_delay(&mut self, delay: Duration) {
        self.archive.set_seal_delay(delay);
    }

    /// Returns whether the archive is checking a received snapshot.
    pub(crate) fn is_sealing(&self) -> bool {
        self.archive.is_sealing()
    }

    pub(super) fn disk(&mut self) -> Option<&mut Disk> {
        self.disk.as_mut()
    }

    pub(super) fn archive(&mut self) -> &mut Archive {
        &mut self.archive
    }

    /// Calls `read` with the journal, which is empty if there is no disk.
    pub(super) fn with_journal<R>(&mut self, read: impl FnOnce(&mut Archive, &mut MemoryJournal) -> R) -> R {
        read(&mut self.archive, self.disk.as_mut().map_or(&mut MemoryJournal::default(), Disk::journal_mut))
    }

    /// Ends the current job of the archive; see [`Archive::end`].
    pub(super) fn end_job(&mut self) -> Result<(Option<ArchiveEvent>, Option<Duration>), StorageError> {
        let fault = self.disk.as_ref().and_then(Disk::fault);
        self.with_journal(|archive, journal| archive.end(fault, journal))
    }

    /// Replaces the data by a copy.
    pub(super) fn put_back(&mut self, copy: DataCopy) {
        self.disk.as_mut().expect("only durable nodes have data").put_back(copy.stored, copy.journal);
        self.archive.put_back(copy.snapshots);
    }

    /// Returns the boot id and the data with which a process starts, if there is a disk.
    pub(super) fn load(&mut self) -> Option<(u64, Stored)> {
        let disk = self.disk.as_mut()?;
        let mut stored = disk.load().expect("the synced data of a simulated disk can be read");
        stored.snapshot = self.archive.newest().expect("a simulated archive can be read");
        Some((disk.boot_id(), stored))
    }

    /// Handles the end of the process. Any part of the data that is not synced is lost.
    pub(super) fn crash(&mut self) {
        self.archive.undo_damage();
        self.archive.crash(self.disk.is_some());
        if let Some(disk) = &mut self.disk {
            disk.journal_mut().undo_damage();
            disk.crash();
        }
    }

    /// Checks that the entry `index` of the node's log survives any crash, if there is a disk.
    pub(super) fn check_persisted(&self, node: &Node, index: LogIndex) -> checkers::Result {
        let Some(stored) = self.stored() else { return Ok(()) };
        // Entries in a snapshot may be missing from the log on disk.
        let safe = self.archive.term_at(index).or_else(|| stored.log.term_at(index));
        persisted::counted(node.me().node(), index, node.consensus().log().term_at(index), safe)
    }

    /// Checks that the vote or the entries that a message of the node promises survive any crash, if
    /// there is a disk.
    pub(super) fn check_promise(
        &self,
        node: &Node,
        to: Destination,
        envelope: &Envelope,
        message: &Message,
    ) -> checkers::Result {
        let Some(safe) = self.stored().map(|stored| stored.hard_state) else { return Ok(()) };
        let to = match to {
            Destination::Peer { node, .. } => Some(node),
            Destination::Group | Destination::Aggregator { .. } => None,
        };
        persisted::voted(node.me(), safe, envelope.term, to, message)?;
        if let Message::AppendAck(AppendAck { matched, .. }) = *message {
            persisted::acknowledged(node.me().node(), envelope.term, matched, safe.term)?;
            // A later datagram of the same batch may have replaced the entry.
            if envelope.term == node.consensus().term() {
                self.check_persisted(node, matched)?;
            }
        }
        Ok(())
    }
}
