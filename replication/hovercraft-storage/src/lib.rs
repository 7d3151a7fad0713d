//! The files of a durable node: its journal, its snapshots, and backups.
//!
//! This crate decides what is written, in which order, and when it is synced. It performs no I/O,
//! reads no clock, starts no thread and draws no random number. Its caller provides a
//! [`FileSystem`](file_system::FileSystem) and a seed. The runtime provides the file system of the
//! operating system. Tests and the simulator provide a [`simulated`] one.

pub mod archive;
pub mod backups;
mod codec;
mod config;
mod cursor;
pub mod directory;
pub mod file_system;
#[cfg(test)]
mod fixture;
mod identity;
mod index;
mod reader;
mod record;
mod registers;
mod replay;
pub mod restore;
mod safety;
mod segment;
pub mod simulated;
pub mod store;
mod task;

pub use config::StoreConfig;
pub use identity::Identity;
pub use reader::DiskJournal;
pub use safety::Safety;
pub use store::DiskStorage;
