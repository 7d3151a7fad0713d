//! Requests of an importer.
//!
//! A request is [`STEP`], a token and a [`Step`], or [`CHECK`] and a token. The importer draws the
//! token. The service takes further steps only with the token of the last `Begin`, so two importers
//! cannot mix their data. An importer has one request in flight.
//!
//! A step is answered with one `Notice::Done`, whose payload is an `Option<Position>`.

use serde::{Deserialize, Serialize};

use crate::resp::Blob;

/// First byte of a write request that carries one [`Step`] of an import from another Redis server.
pub(crate) const STEP: u8 = 16;
/// First byte of a read request that makes one node load the uploaded file as a test. The reply is
/// the number of keys.
pub(crate) const CHECK: u8 = 17;

#[derive(Serialize, Deserialize, Debug)]
pub(crate) enum Step {
    /// Starts an import: makes an empty cluster read-only, or takes over from another importer.
    /// Only an importer with `follows` set, which replicates a running Redis, takes over an
    /// existing copy.
    Begin { follows: bool },
    /// Begins again after a failure, unless the import was taken over or ended meanwhile.
    Resume,
    /// Appends to the RDB file. The offset 0 begins a new file.
    Upload { offset: u64, bytes: Blob },
    /// Replaces all data with the uploaded RDB file, which has passed the check. With a position,
    /// the import continues with the source's replication stream from there. With `None`, the
    /// import ends.
    Load(Option<Position>),
    /// The next bytes of the replication stream, which may be split at any byte, and the stream
    /// position after them.
    Stream { bytes: Blob, end: Position },
    /// Ends the import, keeps the data copied from the source, and lets clients write. Accepted
    /// with any importer's token.
    Finish,
    /// Discards all imported data, and lets clients write. Accepted with any importer's token.
    Abort,
}

/// A position in the replication stream of the source, the Redis from which data is imported.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub(crate) struct Position {
    /// The replication id of the source.
    pub(crate) history: String,
    /// Bytes of the replication stream before this position, as in `master_repl_offset`.
    pub(crate) offset: u64,
    /// A time on the clock of the Redis server being imported, in microseconds since 1970. That
    /// server executed all commands after this position in its replication stream at that time or
    /// later.
    pub(crate) micros: u64,
}
