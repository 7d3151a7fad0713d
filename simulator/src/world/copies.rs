//! Old copies of a node's data (protocol.md §7.5).

use hovercraft_core::snapshot::MemoryArchive;
use hovercraft_core::storage::Stored;

use super::World;
use super::host::Host;

/// A copy of a node's data ([`World::copy_data`]).
#[derive(Clone, Debug)]
pub struct DataCopy {
    stored: Stored,
    snapshots: MemoryArchive,
}

impl World {
    /// Returns a copy of a node's data, as a snapshot of its machine has it.
    ///
    /// # Panics
    /// If the node has no disk.
    pub fn copy_data(&self, id: u16) -> DataCopy {
        let Host { disk, archive, .. } = self.host(id);
        DataCopy { stored: disk.as_ref().expect("only durable nodes have data").copy(), snapshots: archive.copy() }
    }

    /// Replaces the data of a node that does not run by a copy. If the copy is old, the node has
    /// forgotten its later promises.
    ///
    /// # Panics
    /// If the node runs, or has no disk.
    pub fn put_back_data(&mut self, id: u16, copy: DataCopy) {
        let host = self.host_mut(id);
        assert!(host.running.is_none(), "the data of n{id} can be replaced only while the node does not run");
        host.disk.as_mut().expect("only durable nodes have data").put_back(copy.stored);
        host.archive.put_back(copy.snapshots);
        host.is_put_back = true;
        self.faults.rollbacks += 1;
    }

    /// Returns the data of a node that survives any crash, if the node has a disk.
    pub fn stored(&self, id: u16) -> Option<&Stored> {
        self.host(id).disk.as_ref().map(|disk| &disk.synced)
    }
}
