//! Requests of an importer.
//!
//! A request is [`STEP`], a token and a [`Step`], or [`CHECK`] and a token. The importer draws the
//! token. The service takes further steps only with the token of the last `Begin`, so two importers
//! cannot mix their data. An importer has one request in flight.
//!
//! A step is answered with one `Notice::Done`, whose payload is an `Option<Position>`.

use serde::{Deserialize, Serialize};

use crate::resp::Blob;

/// First byte of a write request that carries one [`Step`] of an import, from an RDB file or a
/// running Redis.
pub(crate) const STEP: u8 = 16;
/// First byte of a read request that makes one node load the uploaded RDB file as a test. The reply
/// is the number of Redis keys in the file.
pub(crate) const CHECK: u8 = 17;

#[derive(Serialize, Deserialize, Debug)]
pub(crate) enum Step {
    /// Starts importing a Redis data set. This makes an empty cluster read-only, or replaces the
    /// importer of an unfinished import. `follows` is true if the importer continuously replicates
    /// a running Redis server. Only such an importer may take over once data has been imported.
    Begin { follows: bool },
    /// Restarts an import of Redis data after a failure, unless the import has ended or another
    /// importer has taken it over.
    Resume,
    /// Appends to the RDB file. The offset 0 begins a new file.
    Upload { offset: u64, bytes: Blob },
    /// Replaces all data with the contents of the uploaded RDB file, which has already been
    /// validated. If a position is given, the import continues from that position in the source
    /// server's replication stream. With `None`, the import ends.
    Load(Option<Position>),
    /// The next bytes of the replication stream, which may be split at any byte, and the stream
    /// position after them.
    Stream { bytes: Blob, end: Position },
    /// Ends the import, keeps the data copied from the source, and lets clients write. Any importer
    /// may send this step, even if another importer has begun the import.
    Finish,
    /// Discards all imported data, and lets clients write. Any importer may send this step, even if
    /// another importer has begun the import.
    Abort,
}

/// A position in the replication stream of the source, the Redis from which data is imported.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub(crate) struct Position {
    /// The replication id of the source.
    pub(crate) history: String,
    /// Bytes of the replication stream before this position, as in `master_repl_offset`.
    pub(crate) offset: u64,
    /// Lower bound on the time at which the source, the Redis server being imported, executed any
    /// command after this stream position. It is in microseconds since 1970, on the source's clock.
    pub(crate) micros: u64,
}
