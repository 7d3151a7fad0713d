//! The service's side of a feed: [`Feed`].

use std::fmt;

use hovercraft_core::service::{
    Message, NESTING_MAX, QueryContext, decode, decode_message, encode,
};
use hovercraft_core::table::Table;
use serde::{Deserialize, Serialize};

use super::cursor::Cursor;
use super::page::{Entry, Page};

/// Maximum size of an encoded [`Page`] in bytes. `limits.reply_max` must be large enough for a page
/// and the reply around it, as its default of 64 KiB does.
pub const PAGE_BYTES_MAX: usize = 32 << 10;

/// Maximum number of events in a [`Page`].
pub const PAGE_EVENTS_MAX: usize = 256;

/// Maximum size of an encoded event in bytes, so that each one fits a page.
pub const EVENT_BYTES_MAX: usize = 32_000;

/// Maximum nesting depth of an event. Of the [levels of a reply](NESTING_MAX), that leaves two for
/// the [`Page`] and six for the service's types around it.
pub const EVENT_NESTING_MAX: usize = NESTING_MAX - REPLY_LEVELS;

const REPLY_LEVELS: usize = 8;

/// Upper bound on the encoded size of a page without entries: its variant, length and head.
const PAGE_HEADER_BYTES: usize = 1 + 2 + Cursor::ENCODED_BYTES_MAX;

/// Maximum number of rows that one call deletes. Trimming a page therefore leaves none.
const DELETES_MAX: u64 = PAGE_EVENTS_MAX as u64;

/// Number of trimmed rows that a push deletes. It exceeds 1, so that they go faster than new ones
/// come.
const DELETES_PER_PUSH: u64 = 4;

/// The key of the only row of `Feed::ends`.
const ENDS: u8 = 0;

/// An ordered log of events in the state of a service, which consumers read by [`Cursor`]. See the
/// [module documentation](super) for a service with a consumer.
///
/// A feed consists of [tables](Table). So it may be larger than memory, counts against the quota,
/// and is rolled back by a failed [transaction](crate::Context::transaction). It grows until the
/// service calls [`trim`](Self::trim) or [`keep`](Self::keep).
///
/// Make `T` an enum, because a later version of the service may append variants but not add fields:
/// cursors hash the encoded events. For the same reason `T` must not contain a `HashMap` or
/// `HashSet`.
///
/// # Panics
/// Like a [`Table`], if `T` fails to serialize a value.
#[derive(Serialize, Deserialize)]
#[serde(bound = "T: Message")]
pub struct Feed<T> {
    /// The events by number, without gaps up to the head. The first ones may be trimmed already.
    rows: Table<u64, Row<T>>,
    /// A table and not a plain field, so that a failed transaction restores it together with
    /// `rows`.
    ends: Table<u8, Ends>,
}

#[derive(Serialize, Deserialize)]
struct Row<T> {
    mark: Mark,
    event: T,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Ends {
    /// The last trimmed event. Its cursor stays valid without its row.
    oldest: Mark,
    head: Mark,
}

/// The position after an event.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Mark {
    cursor: Cursor,
    /// The [size](Feed::size) of all events up to here, including trimmed ones.
    offset: u64,
}

impl<T: Message> Feed<T> {
    /// Creates an empty feed.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends an event, and returns its cursor.
    ///
    /// Pass the `Context` of the write or timer. The cursor covers its
    /// [token](QueryContext::token), so an equal event that takes this number after a restore gets
    /// a different cursor.
    ///
    /// # Errors
    /// If no reply could carry the event, because that would block all consumers. The feed is then
    /// unchanged. An event of numbers and other small values is never refused, so `expect` is fine
    /// there. If clients choose its size, let the write fail instead.
    pub fn push(&mut self, event: T, context: &QueryContext) -> Result<Cursor, PushError> {
        // Each `1` is the encoding of a `Some` around the event.
        let nested = encode(&([1_u8; REPLY_LEVELS], &event));
        let bytes = &nested[REPLY_LEVELS..];
        if bytes.len() > EVENT_BYTES_MAX {
            return Err(PushError::TooLarge { bytes: bytes.len() });
        }
        if decode_message::<InReply<T>>(&nested).is_err() {
            return Err(if decode::<T>(bytes).is_ok() {
                PushError::TooDeep
            } else {
                PushError::Undecodable
            });
        }

        let mut ends = self.ends();
        ends.head = Mark {
            cursor: ends.head.cursor.next(context.token(), bytes),
            offset: ends.head.offset + (bytes.len() + Cursor::ENCODED_BYTES_MAX) as u64,
        };
        self.rows.put(
            &ends.head.cursor.number(),
            &Row {
                mark: ends.head,
                event,
            },
        );
        self.ends.put(&ENDS, &ends);

        self.delete_trimmed(ends, DELETES_PER_PUSH);
        Ok(ends.head.cursor)
    }

    /// Returns the events that follow `after`, up to [`PAGE_EVENTS_MAX`] and [`PAGE_BYTES_MAX`].
    /// For a cursor that this feed does not know, it returns [`Page::Trimmed`] or
    /// [`Page::Diverged`].
    ///
    /// Consumers need a linearizable read. A stale replica may not have their cursor yet, and would
    /// report `Diverged`.
    pub fn read(&self, after: Cursor) -> Page<T> {
        let ends = self.ends();
        let oldest = ends.oldest.cursor;
        if after.number() < oldest.number() {
            return Page::Trimmed { oldest };
        }
        let Some(start) = self.find(ends, after) else {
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

    /// Removes all events up to and including the one at `to`, and returns the new
    /// [`oldest`](Self::oldest) cursor.
    ///
    /// A cursor that is already trimmed or from another history removes nothing. So an
    /// acknowledgement may be repeated or late, and one from before a restore cannot remove unread
    /// events.
    ///
    /// The events are gone for readers immediately, however many they are. Their disk space is
    /// [reclaimed](Self::reclaim) in steps of one page.
    pub fn trim(&mut self, to: Cursor) -> Cursor {
        let ends = self.ends();
        let oldest = self.find(ends, to).unwrap_or(ends.oldest);
        self.trim_to(ends, oldest)
    }

    /// Removes the oldest events until the feed's [`size`](Self::size) is at most `bytes`, whether
    /// they were read or not. Returns the new [`oldest`](Self::oldest) cursor.
    ///
    /// Call it after each push. One call removes at most 256 events, so a feed that is far too
    /// large shrinks over several calls.
    pub fn keep(&mut self, bytes: u64) -> Cursor {
        let ends = self.ends();
        let first_offset = ends.head.offset.saturating_sub(bytes);

        // Usually one event goes, so lookups are cheaper than a scan.
        let mut oldest = ends.oldest;
        for _ in 0..DELETES_MAX {
            if oldest.offset >= first_offset {
                break;
            }
            oldest = self
                .rows
                .get(&(oldest.cursor.number() + 1))
                .expect("events have no gaps")
                .mark;
        }
        self.trim_to(ends, oldest)
    }

    /// Frees the space of up to 256 trimmed events, and returns whether any are left.
    ///
    /// [`trim`](Self::trim) and [`keep`](Self::keep) do this themselves, and each push frees a few
    /// more, so most services never call it. To get the space back soon after trimming a large
    /// backlog, call it from a timer until it returns `false`.
    pub fn reclaim(&mut self) -> bool {
        self.delete_trimmed(self.ends(), DELETES_MAX);
        self.rows.len() > self.len()
    }

    /// Returns the cursor of the newest event, even if that is trimmed. Reading from there yields
    /// only events that are pushed later.
    pub fn head(&self) -> Cursor {
        self.ends().head.cursor
    }

    /// Returns the oldest cursor that can be read from: that of the last trimmed event, or the
    /// default.
    pub fn oldest(&self) -> Cursor {
        self.ends().oldest.cursor
    }

    /// Returns the number of events that are not trimmed. For an outbox, that is its backlog.
    pub fn len(&self) -> u64 {
        let ends = self.ends();
        ends.head.cursor.number() - ends.oldest.cursor.number()
    }

    /// Returns whether all events are trimmed.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the encoded size in bytes of the events that are not trimmed, plus 18 for each
    /// cursor. The quota counts about 40 more for each event.
    pub fn size(&self) -> u64 {
        let ends = self.ends();
        ends.head.offset - ends.oldest.offset
    }

    /// Returns a hash of the feed in constant time, for a service that implements
    /// [`state_hash`](crate::Service::state_hash) itself.
    pub fn state_hash(&self) -> u64 {
        self.rows.state_hash().rotate_left(1) ^ self.ends.state_hash()
    }

    /// Returns a copy for a long read of a parallel service; see [`Table::read_view`].
    pub fn read_view(&self) -> Option<Self> {
        Some(Self {
            rows: self.rows.read_view()?,
            ends: self.ends.read_view()?,
        })
    }

    fn ends(&self) -> Ends {
        self.ends.get(&ENDS).unwrap_or_default()
    }

    /// Returns the mark of `cursor`, if that belongs to this history and can be read from.
    fn find(&self, ends: Ends, cursor: Cursor) -> Option<Mark> {
        let mark = if cursor.number() <= ends.oldest.cursor.number() {
            ends.oldest
        } else if cursor.number() >= ends.head.cursor.number() {
            ends.head
        } else {
            self.rows.get(&cursor.number())?.mark
        };
        (mark.cursor == cursor).then_some(mark)
    }

    /// Iterates over at most a page of rows after a known cursor. Every key in the range has a row,
    /// so the scan never passes a tombstone.
    fn rows_after(&self, ends: Ends, after: Cursor) -> impl Iterator<Item = Row<T>> {
        let last = ends
            .head
            .cursor
            .number()
            .min(after.number() + PAGE_EVENTS_MAX as u64);
        self.rows
            .range(after.number() + 1..=last)
            .map(|(_, row)| row)
    }

    fn trim_to(&mut self, mut ends: Ends, oldest: Mark) -> Cursor {
        if oldest.cursor != ends.oldest.cursor {
            ends.oldest = oldest;
            self.ends.put(&ENDS, &ends);
        }
        self.delete_trimmed(ends, DELETES_MAX);
        oldest.cursor
    }

    /// Deletes up to `count` rows of trimmed events. It computes their keys, because a scan from
    /// the start of the table would pass the tombstones of all earlier ones.
    fn delete_trimmed(&mut self, ends: Ends, count: u64) {
        let deleted = ends.head.cursor.number() - self.rows.len();
        let last = ends.oldest.cursor.number().min(deleted + count);
        for number in deleted + 1..=last {
            self.rows.delete(&number);
        }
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

/// An event within [`REPLY_LEVELS`] levels. If that decodes as a message, so does a reply with the
/// event.
type InReply<T> = InFourLevels<InFourLevels<T>>;
type InFourLevels<T> = Option<Option<Option<Option<T>>>>;

/// The reason why [`Feed::push`] has refused an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PushError {
    /// The encoded event exceeds [`EVENT_BYTES_MAX`].
    #[error(
        "the event has {bytes} bytes, but the limit is {EVENT_BYTES_MAX}; store the data in a \
         table, and push its key"
    )]
    TooLarge {
        /// The size of the encoded event.
        bytes: usize,
    },
    /// The event is nested deeper than [`EVENT_NESTING_MAX`] levels.
    #[error("the event is nested deeper than {EVENT_NESTING_MAX} levels; flatten it")]
    TooDeep,
    /// The event's type refuses to deserialize what it has serialized.
    #[error(
        "the event cannot be decoded from its own encoding; check the `Deserialize` \
         implementation of its type"
    )]
    Undecodable,
}

#[cfg(test)]
mod tests;
