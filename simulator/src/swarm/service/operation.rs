use bytes::Bytes;
use hovercraft_core::LogIndex;
use hovercraft_core::client::Executed;
use r2p2::Instant;
use r2p2::client::Outcome;

use super::age::Age;

#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) client: usize,
    pub(crate) has_session: bool,
    pub(crate) age: Age,
    /// The highest version active on any replica at submission.
    pub(crate) version: u32,
    pub(crate) is_read: bool,
    pub(crate) request: Bytes,
    pub(crate) submitted_at: Instant,
    /// `None` while in flight. A canceled operation has an unknown outcome.
    pub(crate) end: Option<(Instant, Outcome)>,
    /// Where the service executed it, according to the reply.
    pub(crate) index: Option<LogIndex>,
    /// `None` unless it was sent in a session, and has ended.
    pub(crate) receipt: Option<Receipt>,
}

/// The information that the application gets when an operation ends, besides its reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Receipt {
    pub(crate) session: u64,
    pub(crate) executed: Executed,
    /// The last index that the service sees in the entries up to the client's position.
    pub(crate) position: LogIndex,
}

impl Operation {
    pub(crate) fn is_refused(&self) -> bool {
        matches!(
            self.end,
            Some((_, Outcome::NotExecuted(_) | Outcome::TooLarge { .. }))
        )
    }
}
