//! A position in a feed: [`Cursor`].

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

/// The hash is no wider, so that JavaScript reads it from JSON without rounding.
const HASH_BITS: u32 = 53;

/// The position after one event of a [`Feed`](super::Feed). The default precedes all events.
///
/// A cursor has the event's number and a hash of all events up to it, and of the writes that pushed
/// them. A restore reuses numbers for other events, and the hash is how a feed notices that a
/// cursor belongs to the lost history. It does not protect against forgery.
///
/// The text form is `NUMBER-HASH` in decimal, for a database column or an idempotency key. The JSON
/// form is `{"number": 17, "hash": 4711}`.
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
    /// Upper bound on the encoded size of a cursor that a feed has created: varints of 64 and 53
    /// bits.
    pub(super) const ENCODED_BYTES_MAX: usize = 10 + 8;

    /// Returns the number of the event. A feed numbers its events from 1, without gaps.
    pub const fn number(self) -> u64 {
        self.number
    }

    /// Returns the cursor of the encoded event that follows this one, pushed by the call with
    /// `token`.
    ///
    /// The result is replicated state, so it must never change between releases.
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

/// The error for a text that is not a [`Cursor`].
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
