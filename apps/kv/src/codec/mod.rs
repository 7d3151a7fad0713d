//! Encoding of requests and responses: one byte for the kind, then length-prefixed fields in
//! network byte order. Decoding never panics, and never allocates more than the input justifies.

use std::ops::Deref;
use std::time::Duration;

use bytes::{Buf, Bytes, TryGetError};
use serde::{Deserialize, Serialize};

/// Maximum length of a key in bytes.
pub const KEY_MAX: usize = 1024;
/// Maximum length of a value in bytes. With its key it must fit into a request, which has at most
/// 64 KiB by default.
pub const VALUE_MAX: usize = 60 << 10;
/// Maximum number of pairs in one page of a scan.
pub const PAGE_MAX: u64 = 10_000;

/// A request of a client. Keys and values are arbitrary bytes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request<B = Bytes> {
    /// Returns the value of a key.
    Get {
        /// The key.
        key: B,
    },
    /// Sets the value of a key.
    Set {
        /// The key.
        key: B,
        /// The new value.
        value: B,
    },
    /// Sets the value of a key, and deletes it after some time.
    SetFor {
        /// The key.
        key: B,
        /// The new value.
        value: B,
        /// Time until the store deletes the value, in whole milliseconds.
        ttl: Duration,
    },
    /// Deletes the value of a key.
    Del {
        /// The key to delete.
        key: B,
    },
    /// Sets the value of a key if it has the expected one (compare and swap).
    Cas {
        /// The key.
        key: B,
        /// The expected value; `None` if the key must have no value.
        expect: Option<B>,
        /// The new value.
        new: B,
    },
    /// Adds to the value of a key, which must be a decimal number in the form that this request
    /// writes ("+7" and "007" are rejected). A key without a value counts as 0.
    Incr {
        /// The key.
        key: B,
        /// The number to add.
        delta: i64,
    },
    /// Returns the pairs in `start..end`, in key order.
    Scan {
        /// First key of the range.
        start: B,
        /// First key after the range; `None` for an open end.
        end: Option<B>,
        /// Maximum number of key-value pairs that the scan returns; at least 1.
        limit: u64,
    },
    /// Makes the client receive every later [`Change`] of the keys with this prefix, until its
    /// session ends. Each client watches one prefix: another request replaces it.
    Watch {
        /// The prefix; all keys if it is empty.
        prefix: B,
    },
    /// Asks for the store's [usage](Response::Usage) and the cluster's quota. Keys, values and
    /// expiry times count towards it.
    Quota {
        /// A new quota. The store answers that with an error, because it takes an admin command.
        bytes: Option<u64>,
    },
}

/// A response of the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    /// Reply to `Get`.
    Value(Option<Bytes>),
    /// Reply to `Set` and `SetFor`.
    Stored,
    /// Reply to `Del`: whether the key had a value.
    Deleted(bool),
    /// Reply to `Cas`: the value was replaced.
    Swapped,
    /// Reply to `Cas`: the key did not have the expected value. Contains the actual value, if any.
    Mismatch(Option<Bytes>),
    /// Reply to `Incr`: the sum.
    Number(i64),
    /// Reply to `Scan`.
    Page(Page),
    /// Reply to `Watch`.
    Watching,
    /// Reply to `Quota`: the store's size limit, and how much of it is used.
    Usage {
        /// Number of bytes that count against the quota.
        used: u64,
        /// The quota in bytes.
        quota: u64,
    },
    /// Reply to a rejected request, with the reason. The store is unchanged.
    Error(String),
}

/// A change of the store, as reported to the clients that watch the key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// A key was set. The new value may equal the old value.
    Set {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// A client has deleted the value of this key.
    Deleted(Bytes),
    /// The value of this key has expired.
    Expired(Bytes),
}

/// Part of the result of a scan.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// Keys with their values, in key order.
    pub pairs: Vec<(Bytes, Bytes)>,
    /// Key at which the next page starts, if the range has more pairs.
    pub next: Option<Bytes>,
}

/// Reason why bytes are not a valid request or response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CodecError {
    /// The bytes end inside a field.
    #[error("the message ends inside a field")]
    Truncated,
    /// More bytes follow after the last field.
    #[error("{0} bytes follow the end of the message")]
    TrailingBytes(usize),
    /// The first byte is not a known kind.
    #[error("unknown kind of message: {0}")]
    UnknownKind(u8),
    /// A flag or a text has an invalid value.
    #[error("invalid value of the {0}")]
    BadValue(&'static str),
    /// The key is longer than [`KEY_MAX`].
    #[error("the key is {0} bytes long, the limit is {KEY_MAX}")]
    KeyTooLong(usize),
    /// The value is longer than [`VALUE_MAX`].
    #[error("the value is {0} bytes long, the limit is {VALUE_MAX}")]
    ValueTooLong(usize),
}

const GET: u8 = 1;
const SET: u8 = 2;
const DEL: u8 = 3;
const CAS: u8 = 4;
const INCR: u8 = 5;
const SCAN: u8 = 6;
const SET_FOR: u8 = 7;
const WATCH: u8 = 8;
const GET_QUOTA: u8 = 9;
const SET_QUOTA: u8 = 10;

const VALUE: u8 = 1;
const STORED: u8 = 2;
const DELETED: u8 = 3;
const SWAPPED: u8 = 4;
const MISMATCH: u8 = 5;
const NUMBER: u8 = 6;
const PAGE: u8 = 7;
const ERROR: u8 = 8;
const WATCHING: u8 = 9;
const USAGE: u8 = 10;

const CHANGE_SET: u8 = 1;
const CHANGE_DELETED: u8 = 2;
const CHANGE_EXPIRED: u8 = 3;

impl Request {
    /// Whether the request changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(
            self,
            Self::Get { .. } | Self::Scan { .. } | Self::Quota { bytes: None }
        )
    }

    /// Whether `bytes` is a valid encoding of a read request. Only a scan needs full decoding.
    pub(super) fn is_valid_read(bytes: &[u8]) -> bool {
        match *bytes {
            [GET, a, b, c, d, ref key @ ..] => {
                key.len() == u32::from_be_bytes([a, b, c, d]) as usize && key.len() <= KEY_MAX
            }
            [SCAN, ..] => Request::read(bytes).is_ok(),
            [GET_QUOTA] => true,
            _ => false,
        }
    }

    /// The key of an encoded request; `None` if it concerns many keys. For a malformed request the
    /// result is arbitrary.
    #[inline]
    pub(super) fn key_in(bytes: &[u8]) -> Option<&[u8]> {
        match *bytes {
            [SCAN | WATCH | GET_QUOTA | SET_QUOTA, ..] => None,
            [_, a, b, c, d, ref rest @ ..] => Some(
                rest.get(..u32::from_be_bytes([a, b, c, d]) as usize)
                    .unwrap_or(rest),
            ),
            _ => Some(bytes),
        }
    }

    /// The maximum number of pairs in the reply to an encoded scan; 0 for other requests.
    #[inline]
    pub(super) fn limit_in(bytes: &[u8]) -> u64 {
        bytes
            .last_chunk()
            .filter(|_| bytes[0] == SCAN)
            .map_or(0, |limit| u64::from_be_bytes(*limit).min(PAGE_MAX))
    }

    /// Encodes the request.
    pub fn encode(&self) -> Bytes {
        collect(|to| self.write(to))
    }

    /// Decodes a request. Its fields share the memory of `bytes`.
    ///
    /// # Errors
    /// The first invalid field, or a key or value that exceeds its limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        Self::read(bytes.clone())
    }
}

impl<B> Request<B> {
    /// Passes the encoded request to `to`, in pieces.
    pub(super) fn write(&self, to: impl FnMut(&[u8]))
    where
        B: Deref<Target = [u8]>,
    {
        let to = Encoder(to);
        match self {
            Self::Get { key } => to.u8(GET).part(key),
            Self::Set { key, value } => to.u8(SET).part(key).part(value),
            Self::SetFor { key, value, ttl } => to
                .u8(SET_FOR)
                .part(key)
                .part(value)
                .u64(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
            Self::Del { key } => to.u8(DEL).part(key),
            Self::Cas { key, expect, new } => {
                to.u8(CAS).part(key).option(expect.as_deref()).part(new)
            }
            Self::Incr { key, delta } => to.u8(INCR).part(key).u64(*delta as u64),
            Self::Scan { start, end, limit } => {
                to.u8(SCAN).part(start).option(end.as_deref()).u64(*limit)
            }
            Self::Watch { prefix } => to.u8(WATCH).part(prefix),
            Self::Quota { bytes: None } => to.u8(GET_QUOTA),
            Self::Quota { bytes: Some(bytes) } => to.u8(SET_QUOTA).u64(*bytes),
        };
    }

    /// Decodes a request from `from`. Its keys and values are slices of `from`, not copies.
    #[inline(always)]
    pub(super) fn read(mut from: B) -> Result<Self, CodecError>
    where
        B: Field,
    {
        let request = match from.try_get_u8()? {
            GET => Self::Get {
                key: take_key(&mut from)?,
            },
            SET => Self::Set {
                key: take_key(&mut from)?,
                value: take_value(&mut from)?,
            },
            SET_FOR => {
                let key = take_key(&mut from)?;
                let value = take_value(&mut from)?;
                Self::SetFor {
                    key,
                    value,
                    ttl: Duration::from_millis(from.try_get_u64()?),
                }
            }
            DEL => Self::Del {
                key: take_key(&mut from)?,
            },
            CAS => Self::Cas {
                key: take_key(&mut from)?,
                expect: take_option(&mut from)?,
                new: take_value(&mut from)?,
            },
            INCR => Self::Incr {
                key: take_key(&mut from)?,
                delta: from.try_get_i64()?,
            },
            SCAN => {
                let start = take_key(&mut from)?;
                let end = take_option(&mut from)?;
                Self::Scan {
                    start,
                    end,
                    limit: from.try_get_u64()?,
                }
            }
            WATCH => Self::Watch {
                prefix: take_key(&mut from)?,
            },
            GET_QUOTA => Self::Quota { bytes: None },
            SET_QUOTA => Self::Quota {
                bytes: Some(from.try_get_u64()?),
            },
            other => return Err(CodecError::UnknownKind(other)),
        };
        end(&from)?;
        Ok(request)
    }
}

impl Response {
    /// Encodes the response.
    pub fn encode(&self) -> Bytes {
        collect(|to| self.write(to))
    }

    /// Encodes a [`Value`](Self::Value) response as [`write`](Self::write) does, but from a
    /// borrowed value.
    pub(super) fn write_value(value: Option<&[u8]>, to: impl FnMut(&[u8])) {
        Encoder(to).u8(VALUE).option(value);
    }

    /// Passes the encoded response to `to`, in pieces.
    pub(super) fn write(&self, to: impl FnMut(&[u8])) {
        let to = Encoder(to);
        match self {
            Self::Value(value) => to.u8(VALUE).option(value.as_deref()),
            Self::Stored => to.u8(STORED),
            Self::Deleted(existed) => to.u8(DELETED).u8(u8::from(*existed)),
            Self::Swapped => to.u8(SWAPPED),
            Self::Mismatch(found) => to.u8(MISMATCH).option(found.as_deref()),
            Self::Number(sum) => to.u8(NUMBER).u64(*sum as u64),
            Self::Page(Page { pairs, next }) => {
                let head = to.u8(PAGE).option(next.as_deref()).u32(pairs.len() as u32);
                pairs
                    .iter()
                    .fold(head, |encoder, (key, value)| encoder.part(key).part(value))
            }
            Self::Watching => to.u8(WATCHING),
            Self::Usage { used, quota } => to.u8(USAGE).u64(*used).u64(*quota),
            Self::Error(why) => to.u8(ERROR).part(why.as_bytes()),
        };
    }

    /// Decodes a response. Its fields share the memory of `bytes`.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        let mut from = bytes.clone();
        let response = match from.try_get_u8()? {
            VALUE => Self::Value(take_option(&mut from)?),
            STORED => Self::Stored,
            DELETED => Self::Deleted(take_flag(&mut from)?),
            SWAPPED => Self::Swapped,
            MISMATCH => Self::Mismatch(take_option(&mut from)?),
            NUMBER => Self::Number(from.try_get_i64()?),
            PAGE => {
                let next = take_option(&mut from)?;
                let count = from.try_get_u32()? as usize;
                if count > from.remaining() / 8 {
                    return Err(CodecError::Truncated);
                }
                let mut pairs = Vec::with_capacity(count);
                for _ in 0..count {
                    pairs.push((take(&mut from)?, take(&mut from)?));
                }
                Self::Page(Page { pairs, next })
            }
            WATCHING => Self::Watching,
            USAGE => Self::Usage {
                used: from.try_get_u64()?,
                quota: from.try_get_u64()?,
            },
            ERROR => {
                let why = take(&mut from)?;
                Self::Error(
                    std::str::from_utf8(&why)
                        .map_err(|_| CodecError::BadValue("text"))?
                        .to_owned(),
                )
            }
            other => return Err(CodecError::UnknownKind(other)),
        };
        end(&from)?;
        Ok(response)
    }
}

impl Change {
    /// Encodes the change.
    pub fn encode(&self) -> Bytes {
        let (kind, key, value) = match self {
            Self::Set { key, value } => (CHANGE_SET, key, Some(value)),
            Self::Deleted(key) => (CHANGE_DELETED, key, None),
            Self::Expired(key) => (CHANGE_EXPIRED, key, None),
        };
        collect(|to| {
            _ = value
                .into_iter()
                .fold(Encoder(to).u8(kind).part(key), |to, value| to.part(value))
        })
    }

    /// Decodes a change. Its fields share the memory of `bytes`.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        let mut from = bytes.clone();
        let change = match from.try_get_u8()? {
            CHANGE_SET => Self::Set {
                key: take(&mut from)?,
                value: take(&mut from)?,
            },
            CHANGE_DELETED => Self::Deleted(take(&mut from)?),
            CHANGE_EXPIRED => Self::Expired(take(&mut from)?),
            other => return Err(CodecError::UnknownKind(other)),
        };
        end(&from)?;
        Ok(change)
    }
}

impl Page {
    /// Encoded length in bytes of a page of scan results that has no pairs and no key for a next
    /// page.
    pub(super) const EMPTY_LEN: usize = 1 + 1 + 4;

    /// Bytes that a key-value pair adds to an encoded page of scan results.
    pub(super) fn pair_len(key: &[u8], value: &[u8]) -> usize {
        8 + key.len() + value.len()
    }

    /// Returns the encoded length in bytes of `key` as the field `next` of a scan's reply, which
    /// tells where the next page starts.
    pub(super) fn next_len(key: &[u8]) -> usize {
        4 + key.len()
    }
}

/// Concatenates the pieces that `write` produces. Calls `write` twice, so that one allocation of
/// the exact length suffices.
pub(super) fn collect(write: impl Fn(&mut dyn FnMut(&[u8]))) -> Bytes {
    let mut len = 0;
    write(&mut |piece| len += piece.len());
    let mut bytes = Vec::with_capacity(len);
    write(&mut |piece| bytes.extend_from_slice(piece));
    bytes.into()
}

/// A message that is being encoded. Each method passes one field to the wrapped function `F`.
struct Encoder<F>(F);

impl<F: FnMut(&[u8])> Encoder<F> {
    fn u8(mut self, number: u8) -> Self {
        self.0(&[number]);
        self
    }

    fn u32(mut self, number: u32) -> Self {
        self.0(&number.to_be_bytes());
        self
    }

    fn u64(mut self, number: u64) -> Self {
        self.0(&number.to_be_bytes());
        self
    }

    /// Appends `part`, prefixed with its length as a `u32`.
    fn part(mut self, part: &[u8]) -> Self {
        self.0(&(part.len() as u32).to_be_bytes());
        self.0(part);
        self
    }

    fn option(self, part: Option<&[u8]>) -> Self {
        match part {
            Some(part) => self.u8(1).part(part),
            None => self.u8(0),
        }
    }
}

impl From<TryGetError> for CodecError {
    fn from(_: TryGetError) -> Self {
        Self::Truncated
    }
}

/// Bytes from which a field can be split off without a copy.
pub(super) trait Field: Buf + Sized {
    fn split_front(&mut self, len: usize) -> Self;
}

impl Field for Bytes {
    fn split_front(&mut self, len: usize) -> Self {
        self.split_to(len)
    }
}

impl Field for &[u8] {
    fn split_front(&mut self, len: usize) -> Self {
        let front;
        (front, *self) = self.split_at(len);
        front
    }
}

fn take_flag(from: &mut impl Buf) -> Result<bool, CodecError> {
    match from.try_get_u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(CodecError::BadValue("flag")),
    }
}

#[inline]
fn take<B: Field>(from: &mut B) -> Result<B, CodecError> {
    let len = from.try_get_u32()? as usize;
    if len > from.remaining() {
        return Err(CodecError::Truncated);
    }
    Ok(from.split_front(len))
}

fn take_option<B: Field>(from: &mut B) -> Result<Option<B>, CodecError> {
    if take_flag(from)? {
        take(from).map(Some)
    } else {
        Ok(None)
    }
}

#[inline]
fn take_key<B: Field>(from: &mut B) -> Result<B, CodecError> {
    let key = take(from)?;
    if key.remaining() > KEY_MAX {
        Err(CodecError::KeyTooLong(key.remaining()))
    } else {
        Ok(key)
    }
}

#[inline]
fn take_value<B: Field>(from: &mut B) -> Result<B, CodecError> {
    let value = take(from)?;
    if value.remaining() > VALUE_MAX {
        Err(CodecError::ValueTooLong(value.remaining()))
    } else {
        Ok(value)
    }
}

fn end(from: &impl Buf) -> Result<(), CodecError> {
    if from.has_remaining() {
        Err(CodecError::TrailingBytes(from.remaining()))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
