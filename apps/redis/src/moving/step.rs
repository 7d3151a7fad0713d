//! Requests of an importer.
//!
//! A request is [`STEP`], a token and a [`Step`], or [`CHECK`] and a token. The importer draws the
//! token. The service takes further steps only with the token of the last `Begin`, so two importers
//! cannot mix their data. An importer has one request in flight.
//!
//! A step is answered with one `Notice::Done`, whose payload is an `Option<Position>`.

use serde::{Deserialize, Serialize};

use crate::resp::Blob;

/// First byte of a write with a [`Step`].
pub(crate) const STEP: u8 = 16;
/// First byte of a read that makes one node load the uploaded file on trial. Its reply is the
/// number of keys.
pub(crate) const CHECK: u8 = 17;

#[derive(Serialize, Deserialize, Debug)]
pub(crate) enum Step {
    /// Makes an empty cluster read-only, or takes over from another importer. Only an importer that
    /// `follows` takes over the copy of a source.
    Begin { follows: bool },
    /// Begins again after a failure, unless the import was taken over or ended meanwhile.
    Resume,
    /// Appends to the RDB file. The offset 0 begins a new file.
    Upload { offset: u64, bytes: Blob },
    /// Replaces all data by the RDB file, which has passed the check. With a position, the data is
    /// a copy that follows its source. Without one the import ends.
    Load(Option<Position>),
    /// The next bytes of the replication stream, cut anywhere, and the position behind them.
    Stream { bytes: Blob, end: Position },
    /// Keeps the copy of a source, and lets clients write. Needs no token.
    Finish,
    /// Discards all imported data, and lets clients write. Needs no token.
    Abort,
}

/// A place in the replication stream of a source.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub(crate) struct Position {
    /// The replication id of the source.
    pub(crate) history: String,
    /// Bytes of the stream before this place, as in `master_repl_offset`.
    pub(crate) offset: u64,
    /// A time of the source's clock in microseconds since 1970. The source has executed all
    /// commands behind this place at that time or later.
    pub(crate) micros: u64,
}
