//! The storage of a node's host. A [`Volume`](volume::Volume) has a drive with the real files, and
//! the threads that write the WAL and the snapshots.

pub(super) mod disk;
pub(super) mod drive;
pub(super) mod small_disk;
pub(super) mod snapshot_store;
pub(super) mod volume;
