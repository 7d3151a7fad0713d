//! An operation as its client has seen it.

use bytes::Bytes;
use hovercraft_core::LogIndex;
use r2p2::Instant;
use r2p2::client::Outcome;

use super::age::Age;

/// One operation of one client.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) client: usize,
    pub(crate) has_session: bool,
    /// Whether the request comes from a client of the old or of the new program.
    pub(crate) age: Age,
    /// The highest service version that any replica had put into force when the client submitted
    /// the operation.
    pub(crate) version: u32,
    /// Whether the service considers the request a read.
    pub(crate) is_read: bool,
    pub(crate) request: Bytes,
    pub(crate) call: Instant,
    /// When and how the operation ended; `None` if it has not ended. A cancelled operation has an
    /// unknown outcome.
    pub(crate) end: Option<(Instant, Outcome)>,
    /// Index at which the service executed the operation, derived from the entry that the reply
    /// named. `None` if unknown.
    pub(crate) index: Option<LogIndex>,
}

impl Operation {
    /// Returns whether the client was told that the operation has not been executed.
    pub(crate) fn is_refused(&self) -> bool {
        matches!(
            self.end,
            Some((_, Outcome::NotExecuted(_) | Outcome::TooLarge { .. }))
        )
    }
}
