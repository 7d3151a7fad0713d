use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

/// Numbers of up to 53 bits survive being parsed from JSON by JavaScript.
const HASH_BITS: u32 = 53;

/// A position in a [`Feed`](super::Feed), just after an event. The default precedes all events.
///
/// A cursor holds the event's number and a hash of all events up to it and the writes that pushed
/// them. Numbers are reused after a restore, so the hash exposes cursors from the lost history. It
/// doesn't protect against forgery.
///
/// As text, for a database column or an idempotency key, a cursor is `NUMBER-HASH` in decimal. As
/// JSON, it's `{"number": 17, "hash": 4711}`.
///
/// ```
/// use hovercraft::feed::Cursor;
///
/// let cursor: Cursor = "17-4711".parse()?;
/// assert_eq!(cursor.number(), 17);
/// assert_eq!(Cursor::default().to_string(), "0-0");
/// # Ok::<(), hovercraft::feed::ParseCursorError>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Cursor {
    number: u64,
    hash: u64,
}

impl Cursor {
    /// The size of a 64-bit and a 53-bit varint. Only holds for cursors that a feed created.
    pub(super) const ENCODED_BYTES_MAX: usize = 10 + 8;

    /// Returns the event's number. Events are numbered consecutively from 1.
    pub const fn number(self) -> u64 {
        self.number
    }

    /// Returns the cursor for the next event, given its encoding and the `token` of the call that
    /// pushed it. The result is replicated state, so it must never change between releases.
    pub(super) fn next(self, token: u64, event: &[u8]) -> Self {
        let hash = SipHasher13::new_with_keys(token, self.hash).hash(event);
        Self {
            number: self.number + 1,
            hash: hash >> (u64::BITS - HASH_BITS),
        }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.number, self.hash)
    }
}

impl FromStr for Cursor {
    type Err = ParseCursorError;

    fn from_str(text: &str) -> Result<Self, ParseCursorError> {
        let (number, hash) = text.split_once('-').ok_or(ParseCursorError)?;
        let parse = |digits: &str| digits.parse().map_err(|_| ParseCursorError);
        Ok(Self {
            number: parse(number)?,
            hash: parse(hash)?,
        })
    }
}

/// The error returned when parsing a [`Cursor`] fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid cursor: expected two decimal numbers, as in `17-4711`")]
#[non_exhaustive]
pub struct ParseCursorError;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::encoded_len;

    #[test]
    fn the_hash_never_changes() {
        let cursor = Cursor::default().next(0, b"first").next(1, b"second");
        assert_eq!(cursor.to_string(), "2-4908565150988855");
    }

    #[test]
    fn the_largest_cursor_survives_its_text_form_and_fits_its_bound() {
        let cursor = Cursor {
            number: u64::MAX,
            hash: (1 << HASH_BITS) - 1,
        };
        assert_eq!(cursor.to_string().parse(), Ok(cursor));
        assert_eq!(encoded_len(&cursor), Cursor::ENCODED_BYTES_MAX);
    }

    #[test]
    fn other_texts_are_refused() {
        for text in [
            "",
            "1",
            "1-",
            "-1",
            "1-2-3",
            "1-x",
            " 1-2",
            "18446744073709551616-0",
        ] {
            assert_eq!(text.parse::<Cursor>(), Err(ParseCursorError), "{text:?}");
        }
    }
}
