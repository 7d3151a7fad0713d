//! An operation as its client has seen it.

use bytes::Bytes;
use hovercraft_core::LogIndex;
use r2p2::Instant;
use r2p2::client::Outcome;

use super::plan::Age;

/// One operation of one client.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) client: usize,
    pub(crate) has_session: bool,
    /// The program whose request it is.
    pub(crate) age: Age,
    /// The highest version that a replica had put into force when the client submitted it.
    pub(crate) version: u32,
    /// Whether the service considers the request a read.
    pub(crate) is_read: bool,
    pub(crate) request: Bytes,
    pub(crate) call: Instant,
    /// Time and outcome, if there is one. A cancelled operation has an unknown outcome.
    pub(crate) end: Option<(Instant, Outcome)>,
    /// Index at which the service has executed it, as follows from the entry that the reply named.
    pub(crate) index: Option<LogIndex>,
}

impl Operation {
    /// Returns whether the client was told that the operation has not been executed.
    pub(crate) fn is_refused(&self) -> bool {
        matches!(self.end, Some((_, Outcome::NotExecuted(_) | Outcome::TooLarge { .. })))
    }
}
