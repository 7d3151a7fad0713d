//! Node storage. A [`Volume`](volume::Volume) combines a drive holding the real files with the
//! threads that write the WAL and snapshots.

pub(super) mod command_fault;
mod damage;
mod data_dir;
pub(super) mod disk;
pub(super) mod drive;
pub(super) mod small_disk;
pub(super) mod snapshot_thread;
mod trial;
pub(super) mod volume;
