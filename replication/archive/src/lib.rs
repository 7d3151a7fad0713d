//! Continuous backup and point-in-time recovery.
//!
//! An *archive* is a directory of ordinary backups (*bases*) and *segments* of later log entries.
//! An [`Archiver`] writes it as a client of the cluster. A [`Replay`] turns a base and later
//! entries into another ordinary backup.
//!
//! ```text
//! DIR/INDEX-ID.snapshot          a base, with its label and signatures
//! DIR/CLUSTER/FIRST-LAST.log     a segment
//! ```
//!
//! Files get these names only once complete and never change, so a live archive is safe to copy.
//!
//! See docs/internals/protocol/archive.md#archive-and-replay.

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
