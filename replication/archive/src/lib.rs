//! Continuous backup and point-in-time recovery
//! (docs/internals/protocol/archive.md#archive-and-replay).
//!
//! An *archive* is a directory of ordinary backups, its *bases*, and of *segments* with the log
//! entries after them. An [`Archiver`] writes it as a client of the cluster. A [`Replay`] turns a
//! base and later entries into another ordinary backup, so a restore needs no rule of its own.
//!
//! ```text
//! DIR/INDEX-ID.snapshot          a base, with its label and signatures
//! DIR/CLUSTER/FIRST-LAST.log     a segment
//! ```
//!
//! A file appears under such a name only when it is complete, and never changes. So any tool can
//! copy an archive while it is being written.
//!
//! Like the core, this crate performs no I/O and reads no clock. It gets a file system and an
//! operator's transport, so the simulator runs the same code as the commands.

#![forbid(unsafe_code)]

mod archive;
mod archiver;
mod error;
mod history;
mod replay;
mod segment;
mod signature;
mod staging;
#[cfg(test)]
mod tests;

pub use archive::Archive;
pub use archiver::{Archiver, ArchiverConfig, ArchiverError, Status};
pub use error::ArchiveError;
pub use history::{History, Range, Target};
pub use replay::{Executed, Observer, Replay, TableFiles};
pub use signature::{Signature, Signer, Unsigned, Verifier};
pub use staging::Staging;
