use serde::{Deserialize, Serialize};

use super::cursor::Cursor;

/// The result of [`Feed::read`](super::Feed::read), for a service's method to return.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Page<T> {
    /// The events that follow the cursor.
    Events {
        /// The next events, in order. Empty only if the cursor is at the head.
        entries: Vec<Entry<T>>,
        /// The cursor of the feed's newest event.
        head: Cursor,
    },
    /// The reader has missed events, because they were trimmed.
    Trimmed {
        /// The cursor from which the remaining events can be read.
        oldest: Cursor,
    },
    /// The cursor isn't from this feed's history, as happens after a restore. The reader has seen
    /// events that the feed no longer contains.
    Diverged {
        /// The cursor from which the remaining events can be read.
        oldest: Cursor,
    },
}

/// An event with its cursor.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry<T> {
    /// Identifies the event, and lets a reader resume after it.
    pub cursor: Cursor,
    /// The value that the service pushed.
    pub event: T,
}
