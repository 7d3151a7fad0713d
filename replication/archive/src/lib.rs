//! Continuous backup and point-in-time recovery.
//!
//! An *archive* is a directory that holds ordinary backups, called *bases*, and *segments*, which
//! are files of the log entries committed after them. An [`Archiver`] connects to the cluster as a
//! client and writes the archive. To recover, a [`Replay`] applies the archived entries to a base,
//! which produces another ordinary backup.
//!
//! ```text
//! DIR/INDEX-ID.snapshot          a base, with its label and signatures
//! DIR/CLUSTER/FIRST-LAST.log     a segment
//! ```
//!
//! A file gets its final name only once it is complete, and never changes afterwards. You can
//! therefore copy an archive while the archiver is running.
//!
//! See docs/internals/protocol/archive.md#archive-and-replay.

#![forbid(unsafe_code)]

mod archive;
mod archiver;
mod error;
mod history;
mod pruner;
mod replay;
mod segment;
mod signature;
mod staging;
#[cfg(test)]
mod tests;

pub use archive::{Archive, Revocations};
pub use archiver::{Archiver, ArchiverConfig, ArchiverError, Status, Upkeep, UpkeepReport};
pub use error::ArchiveError;
pub use history::{History, Range, Target};
pub use pruner::Deleted;
pub use replay::{Executed, Observer, Replay, TableFiles};
pub use signature::{Signature, Signer, Unsigned, Verifier};
pub use staging::Staging;
