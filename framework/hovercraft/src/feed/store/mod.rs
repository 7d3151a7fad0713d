use std::fmt;

use hovercraft_core::service::table::Table;
use hovercraft_core::service::{
    Message, NESTING_MAX, QueryContext, data, decode, decode_sent, encode, encode_row_as_sent,
    wakes,
};
use serde::ser::SerializeStruct as _;
use serde::{Deserialize, Serialize, Serializer};

use super::cursor::Cursor;
use super::page::{Entry, Page};

/// The maximum size of an encoded [`Page`], in bytes.
///
/// `limits.reply_max` must be large enough for a page plus the reply around it. The default of 64
/// KiB is.
pub const PAGE_BYTES_MAX: usize = 32 << 10;

/// The maximum number of events in a [`Page`].
pub const PAGE_EVENTS_MAX: usize = 256;

/// The maximum size of an encoded event, in bytes. This ensures that every event fits in a page.
pub const EVENT_BYTES_MAX: usize = 32_000;

/// The maximum nesting depth of an event.
///
/// Of a [reply's levels](NESTING_MAX), this leaves two for the [`Page`] and six for the service's
/// types around it.
pub const EVENT_NESTING_MAX: usize = NESTING_MAX - REPLY_LEVELS;

const REPLY_LEVELS: usize = 8;

/// Upper bound on an empty page's encoding: variant, length and head.
const PAGE_HEADER_BYTES: usize = 1 + 2 + Cursor::ENCODED_BYTES_MAX;

/// Rows deleted per call, which is enough to fully trim one page.
const DELETES_MAX: u64 = PAGE_EVENTS_MAX as u64;

const ENDS_KEY: u8 = 0;

/// An ordered log of events in a service's state, which consumers read by [`Cursor`].
///
/// A feed is built on [tables](Table), so it can outgrow memory and counts against the quota. It
/// grows until the service calls [`trim`](Self::trim) or [`keep`](Self::keep).
///
/// Later versions of the service can append variants to `T`, and add fields with
/// [`Since`](crate::Since). Cursors hash the encoded events, so `T` must not contain a `HashMap` or
/// `HashSet`.
///
/// # Panics
/// Like a [`Table`], a feed panics if a value of `T` fails to serialize.
#[derive(Deserialize)]
#[serde(bound = "T: Message")]
pub struct Feed<T> {
    /// Events by number, contiguous up to the head. A feed from the backup of a pre-release
    /// build may start with *hidden* rows, which that build had trimmed but not yet deleted.
    rows: Table<u64, Row<T>>,
    /// A table rather than a plain field, so that a failed transaction rolls it back with `rows`.
    ends: Table<u8, Ends>,
}

impl<T: Message> Serialize for Feed<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.rows.lend(|row| row.event) {
            return data::serialize_lent(serializer);
        }
        let mut fields = serializer.serialize_struct("Feed", 2)?;
        fields.serialize_field("rows", &self.rows)?;
        fields.serialize_field("ends", &self.ends)?;
        fields.end()
    }
}

#[doc(hidden)]
impl<T> hovercraft_core::service::marks::Known for Feed<T> {
    #[inline(always)]
    fn keeps_fields(method: &str) -> bool {
        matches!(
            method,
            "head" | "is_empty" | "keep" | "len" | "oldest" | "push" | "read" | "size" | "trim"
        )
    }
}

#[derive(Serialize, Deserialize)]
struct Row<T> {
    mark: Mark,
    event: T,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Ends {
    /// The last trimmed event, whose cursor stays valid after its row is gone.
    oldest: Mark,
    head: Mark,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Mark {
    cursor: Cursor,
    /// The total [size](Feed::size) of the events up to here, including trimmed ones.
    offset: u64,
}

impl<T: Message> Feed<T> {
    /// Creates an empty feed.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends an event and returns its cursor.
    ///
    /// Pass the `Context` of the current write or timer. Its [token](QueryContext::token) is hashed
    /// into the cursor, so even an identical event gets a different cursor if it reuses this number
    /// after a restore.
    ///
    /// # Errors
    /// Fails, leaving the feed unchanged, if the event couldn't be delivered in a reply, since it
    /// would then block every consumer. Numbers and other small values are never rejected.
    pub fn push(&mut self, event: T, context: &QueryContext) -> Result<Cursor, PushError> {
        // Encode the event as deeply nested as it will be in a reply. Each leading `1` is the
        // encoding of a `Some` around it.
        let mut nested = vec![1; REPLY_LEVELS];
        // A build with more fields than the active version must compute the same cursor.
        encode_row_as_sent(&mut nested, &event, context.version())
            .map_err(|_| PushError::Undecodable)?;
        let bytes = &nested[REPLY_LEVELS..];
        if bytes.len() > EVENT_BYTES_MAX {
            return Err(PushError::TooLarge { bytes: bytes.len() });
        }
        if decode_sent::<InReply<T>>(&nested).is_err() {
            return Err(if decode::<T>(&encode(&event)).is_ok() {
                PushError::TooDeep
            } else {
                PushError::Undecodable
            });
        }

        let mut ends = self.ends();
        wakes::wake(&ends.head.cursor);
        ends.head = Mark {
            cursor: ends.head.cursor.next(context.token(), bytes),
            offset: ends.head.offset + (bytes.len() + Cursor::ENCODED_BYTES_MAX) as u64,
        };
        let row = Row {
            mark: ends.head,
            event,
        };
        self.rows.put(&ends.head.cursor.number(), &row);
        self.ends.put(&ENDS_KEY, &ends);
        Ok(ends.head.cursor)
    }

    /// Returns the events that follow `after`, limited by [`PAGE_EVENTS_MAX`] and
    /// [`PAGE_BYTES_MAX`].
    ///
    /// An unknown cursor yields [`Page::Trimmed`] or [`Page::Diverged`]. Consumers must therefore
    /// use linearizable reads, because a stale replica that hasn't reached their cursor would
    /// report `Diverged`.
    pub fn read(&self, after: Cursor) -> Page<T> {
        let ends = self.ends();
        wakes::note_feed((after == ends.head.cursor).then_some(&after));
        let oldest = ends.oldest.cursor;
        if after.number() < oldest.number() {
            return Page::Trimmed { oldest };
        }
        let Some(start) = self.find_mark(ends, after) else {
            return Page::Diverged { oldest };
        };

        let end_offset = start.offset + (PAGE_BYTES_MAX - PAGE_HEADER_BYTES) as u64;
        let entries = self
            .rows_after(ends, after)
            .take_while(|row| row.mark.offset <= end_offset)
            .map(|row| Entry {
                cursor: row.mark.cursor,
                event: row.event,
            })
            .collect();
        Page::Events {
            entries,
            head: ends.head.cursor,
        }
    }

    /// Deletes the events up to and including `to`, at most 256 at a time, and returns the cursor
    /// of the last event that has been deleted so far.
    ///
    /// One call is enough for a [`Page`], unless the feed still stores events that a pre-release
    /// build trimmed without deleting, which go first. To trim a larger backlog, repeat the write
    /// until it returns `to`, or the same cursor twice. The limit keeps each write short.
    ///
    /// A cursor that is already trimmed or from another history removes no event.
    /// Acknowledgements can therefore be duplicated or late, and one from before a restore can't
    /// remove unread events.
    pub fn trim(&mut self, to: Cursor) -> Cursor {
        let ends = self.ends();
        let target = self.find_mark(ends, to).unwrap_or(ends.oldest);
        self.trim_to(ends, target)
    }

    /// Removes the oldest events, read or not, until the feed's [`size`](Self::size) is at most
    /// `bytes`. Returns the same cursor as [`trim`](Self::trim).
    ///
    /// Call this after each push. It removes at most 256 events at a time, so a feed that is far
    /// over the limit shrinks over several calls.
    pub fn keep(&mut self, bytes: u64) -> Cursor {
        let ends = self.ends();
        let first_offset = ends.head.offset.saturating_sub(bytes);

        // We usually remove just one event, so point lookups beat a scan.
        let mut oldest = ends.oldest;
        for _ in 0..DELETES_MAX {
            if oldest.offset >= first_offset {
                break;
            }
            oldest = self.mark_of(oldest.cursor.number() + 1);
        }
        self.trim_to(ends, oldest)
    }

    /// Returns the cursor of the newest event, even if it has been trimmed. Reading from here
    /// yields only future events.
    pub fn head(&self) -> Cursor {
        self.ends().head.cursor
    }

    /// Returns the oldest readable cursor, which is the last trimmed event's or else the default.
    pub fn oldest(&self) -> Cursor {
        self.ends().oldest.cursor
    }

    /// Returns the number of stored events. For an outbox, this is the backlog.
    pub fn len(&self) -> u64 {
        self.rows.len()
    }

    /// Returns `true` if there are no stored events.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the encoded size of the untrimmed events in bytes, including 18 per cursor.
    ///
    /// The quota counts about 40 more bytes per event.
    pub fn size(&self) -> u64 {
        let ends = self.ends();
        ends.head.offset - ends.oldest.offset
    }

    /// Hashes the feed in constant time, for services that implement
    /// [`state_hash`](crate::Service::state_hash) themselves.
    pub fn state_hash(&self) -> u64 {
        self.rows.state_hash().rotate_left(1) ^ self.ends.state_hash()
    }

    /// Returns a copy for a slow read. See [`Table::read_view`].
    pub fn read_view(&self) -> Option<Self> {
        Some(Self {
            rows: self.rows.read_view()?,
            ends: self.ends.read_view()?,
        })
    }

    fn ends(&self) -> Ends {
        self.ends.get(&ENDS_KEY).unwrap_or_default()
    }

    /// Returns the position after the event at `cursor`, or `None` if that is trimmed or from
    /// another history.
    fn find_mark(&self, ends: Ends, cursor: Cursor) -> Option<Mark> {
        let mark = if cursor.number() <= ends.oldest.cursor.number() {
            ends.oldest
        } else if cursor.number() >= ends.head.cursor.number() {
            ends.head
        } else {
            self.rows.get(&cursor.number())?.mark
        };
        if mark.cursor == cursor {
            Some(mark)
        } else {
            None
        }
    }

    /// Yields up to a page of rows after a valid cursor. Every key in the range has a row, so the
    /// scan never hits a tombstone.
    fn rows_after(&self, ends: Ends, after: Cursor) -> impl Iterator<Item = Row<T>> {
        let page_end = after.number() + PAGE_EVENTS_MAX as u64;
        let last = page_end.min(ends.head.cursor.number());
        self.rows
            .range(after.number() + 1..=last)
            .map(|(_, row)| row)
    }

    fn mark_of(&self, number: u64) -> Mark {
        self.rows.get(&number).expect("events have no gaps").mark
    }

    /// Deletes up to `DELETES_MAX` rows on the way to `target`, starting with any hidden ones.
    fn trim_to(&mut self, mut ends: Ends, target: Mark) -> Cursor {
        let deleted_up_to = ends.head.cursor.number() - self.rows.len();
        let last_allowed = deleted_up_to + DELETES_MAX;
        let reached = if target.cursor.number() > last_allowed {
            self.mark_of(last_allowed)
        } else {
            target
        };

        // Delete by key, because a scan would step over the tombstones of all earlier rows.
        for number in deleted_up_to + 1..=reached.cursor.number() {
            self.rows.delete(&number);
        }
        if reached.cursor.number() > ends.oldest.cursor.number() {
            ends.oldest = reached;
            self.ends.put(&ENDS_KEY, &ends);
        }
        reached.cursor
    }
}

impl<T> Default for Feed<T> {
    fn default() -> Self {
        Self {
            rows: Table::default(),
            ends: Table::default(),
        }
    }
}

/// Cloning takes constant time, as for a [`Table`].
impl<T> Clone for Feed<T> {
    fn clone(&self) -> Self {
        Self {
            rows: self.rows.clone(),
            ends: self.ends.clone(),
        }
    }
}

/// Feeds are equal if they have the same history and are trimmed to the same event.
impl<T: Message> PartialEq for Feed<T> {
    fn eq(&self, other: &Self) -> bool {
        self.head() == other.head() && self.oldest() == other.oldest()
    }
}

impl<T: Message> Eq for Feed<T> {}

impl<T: Message> fmt::Debug for Feed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed")
            .field("oldest", &self.oldest())
            .field("head", &self.head())
            .finish_non_exhaustive()
    }
}

/// An event wrapped in [`REPLY_LEVELS`] levels. If this decodes, so will a reply that contains it.
type InReply<T> = InFourLevels<InFourLevels<T>>;
type InFourLevels<T> = Option<Option<Option<Option<T>>>>;

/// The error returned by [`Feed::push`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PushError {
    /// The encoded event exceeds [`EVENT_BYTES_MAX`].
    #[error(
        "the event is {bytes} bytes, but the limit is {EVENT_BYTES_MAX}; store the data in a \
         table, and push its key"
    )]
    TooLarge {
        /// The size of the encoded event, in bytes.
        bytes: usize,
    },
    /// The event is nested deeper than [`EVENT_NESTING_MAX`] levels.
    #[error("the event is nested deeper than {EVENT_NESTING_MAX} levels; flatten it")]
    TooDeep,
    /// The event's type fails to deserialize its own output.
    #[error(
        "the event cannot be decoded from its own encoding; check the `Deserialize` \
         implementation of its type"
    )]
    Undecodable,
}

#[cfg(test)]
mod tests;
