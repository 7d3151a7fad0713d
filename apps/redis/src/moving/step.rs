//! The protocol between an importer and the service.
//!
//! An importer sends one request at a time. A request consists either of [`STEP`], a token and a
//! [`ImportStep`], or of [`CHECK`] and a token. The token is a random value that identifies the
//! import. The service accepts only the token of the latest `Begin` step, so two importers can't
//! mix their data.
//!
//! A step is answered with one `Notice::Done`, whose payload is an `Option<Position>`.

use serde::{Deserialize, Serialize};

use crate::resp::Blob;

/// First byte of a write that carries a [`ImportStep`].
pub(crate) const STEP: u8 = 16;
/// First byte of a read that test-loads the uploaded file, and returns its number of keys.
pub(crate) const CHECK: u8 = 17;

#[derive(Serialize, Deserialize, Debug)]
pub(crate) enum ImportStep {
    /// Makes an empty cluster read-only, or takes over an unfinished import. Once data has been
    /// imported, only an importer that `follows` a running Redis may take over.
    Begin { follows: bool },
    /// Continues after a failure, unless the import has ended or been taken over.
    Resume,
    /// Appends to the RDB file. Offset 0 starts a new one.
    Upload { offset: u64, bytes: Blob },
    /// Replaces all data with the validated file. The import continues from the given stream
    /// position, or ends if there is none.
    Load(Option<Position>),
    /// The next bytes of the replication stream, which may be split anywhere.
    Stream { bytes: Blob, end: Position },
    /// Keeps the copied data and allows writes. Accepted from any importer.
    Finish,
    /// Discards the imported data and allows writes. Accepted from any importer.
    Abort,
}

/// A position in the source's replication stream.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub(crate) struct Position {
    pub(crate) history: String,
    /// As in `master_repl_offset`.
    pub(crate) offset: u64,
    /// Lower bound on the source's clock for any later command, in microseconds since 1970.
    pub(crate) micros: u64,
}
