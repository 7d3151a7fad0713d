//! The files of a durable node: its journal (a write-ahead log), its snapshots, and backups.
//!
//! This crate decides what is written, in which order, and when it is synced. It performs no I/O,
//! reads no clock, starts no thread and draws no random number. Its caller provides a
//! [`FileSystem`](hovercraft_core::file_system::FileSystem) and a seed. The runtime provides the
//! file system of the operating system. Tests and the simulator provide a simulated one.

#![forbid(unsafe_code)]

#[macro_use(guard, verify)]
extern crate r2p2;

/// Whether the deliberately injected bug of this name is active; see `hovercraft_core::mutation`.
/// Without the feature `mutations`, the result is the constant `false`.
#[cfg(feature = "mutations")]
macro_rules! mutated {
    ($mutation:ident) => {
        hovercraft_core::mutation::active() == Some(hovercraft_core::mutation::Mutation::$mutation)
    };
}
#[cfg(not(feature = "mutations"))]
macro_rules! mutated {
    ($mutation:ident) => {
        false
    };
}

pub mod backups;
mod bookmark;
mod codec;
mod config;
mod contents;
mod cursor;
pub mod directory;
#[cfg(test)]
mod fixture;
pub mod group_commit;
mod high_water;
mod identity;
mod index;
mod manifest;
mod reader;
mod record;
mod replay;
pub mod restore;
mod safety;
mod segment;
pub mod snapshot_store;
pub mod space;
pub mod store;
pub mod tables;
mod task;

pub use config::{SEGMENT_BYTES, StoreConfig};
pub use reader::DiskJournal;
pub use safety::Safety;
pub use store::DiskStorage;

/// The name and version number of each file format that this program writes.
pub const LAYOUTS: [(&str, u16); 3] = [
    ("identity", identity::VERSION),
    ("journal", record::VERSION),
    ("snapshot file", snapshot_store::format::VERSION),
];
