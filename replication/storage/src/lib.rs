//! A durable node's files: its write-ahead log (WAL), snapshots and backups.
//!
//! This crate decides what is written and when it is synced. It is deterministic: all I/O and
//! threads go through the caller's [`FileSystem`](hovercraft_core::file_system::FileSystem), and
//! all randomness comes from a seed.

#![forbid(unsafe_code)]

#[macro_use(guard, verify)]
extern crate r2p2;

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
mod unsynced;
mod writer;

pub use config::{SEGMENT_BYTES, StoreConfig};
pub use reader::DiskWal;
pub use safety::Safety;
pub use store::DiskStorage;

/// The name and version of each file format that this build writes.
pub const LAYOUTS: [(&str, u16); 3] = [
    ("identity", identity::VERSION),
    ("WAL", record::VERSION),
    ("snapshot file", snapshot_store::format::VERSION),
];
