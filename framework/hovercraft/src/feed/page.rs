//! The reply to a read of a feed: [`Page`].

use serde::{Deserialize, Serialize};

use super::cursor::Cursor;

/// The result of [`Feed::read`](super::Feed::read), for a service to put into its reply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Page<T> {
    /// The events that follow the cursor.
    Events {
        /// The next events, in order. It is empty only if the cursor is the head.
        entries: Vec<Entry<T>>,
        /// The cursor of the newest event of the feed.
        head: Cursor,
    },
    /// Events after the cursor were trimmed, so the reader has missed them.
    Trimmed {
        /// The cursor from which the remaining events can be read.
        oldest: Cursor,
    },
    /// The cursor is not from this feed's history, as happens after a restore. The reader has seen
    /// events that the feed does not have.
    Diverged {
        /// The cursor from which the remaining events can be read.
        oldest: Cursor,
    },
}

/// An event with its cursor.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry<T> {
    /// Identifies the event, and is where a reader continues after it.
    pub cursor: Cursor,
    /// The value that the service has pushed.
    pub event: T,
}
