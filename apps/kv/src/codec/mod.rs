//! The wire format: a tag byte, then big-endian integers and length-prefixed fields.
//!
//! Decoding never panics, and its allocations are bounded by the size of the input.

use std::ops::Deref;
use std::time::Duration;

use bytes::{Buf, Bytes, TryGetError};
use serde::{Deserialize, Serialize};

/// Maximum key length in bytes.
pub const KEY_MAX: usize = 1024;
/// Maximum value length in bytes, which leaves space for the key in a default 64 KiB request.
pub const VALUE_MAX: usize = 60 << 10;
/// Maximum number of rows in one page of a scan.
pub const PAGE_MAX: u64 = 10_000;

/// A request to the store. Keys and values are arbitrary bytes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request<B = Bytes> {
    /// Reads a value.
    Get {
        /// The key.
        key: B,
    },
    /// Stores a value.
    Set {
        /// The key.
        key: B,
        /// The new value.
        value: B,
    },
    /// Stores a value that expires.
    SetFor {
        /// The key.
        key: B,
        /// The new value.
        value: B,
        /// Time to live, truncated to milliseconds.
        ttl: Duration,
    },
    /// Deletes a key.
    Del {
        /// The key.
        key: B,
    },
    /// Compare-and-swap: stores `new` only if the current value is `expect`.
    Cas {
        /// The key.
        key: B,
        /// The expected value, or `None` if the key must not exist.
        expect: Option<B>,
        /// The new value.
        new: B,
    },
    /// Adds to a number, treating a missing key as 0. The value must be in canonical decimal form,
    /// so "+7" and "007" are rejected.
    Incr {
        /// The key.
        key: B,
        /// The number to add.
        delta: i64,
    },
    /// Reads the rows in `start..end`, in key order.
    Scan {
        /// Inclusive lower bound.
        start: B,
        /// Exclusive upper bound, if any.
        end: Option<B>,
        /// Maximum number of rows to return. Must be at least 1.
        limit: u64,
    },
    /// Subscribes to every [`Change`] under a prefix until the session ends, replacing the client's
    /// previous watch.
    Watch {
        /// The key prefix. An empty one matches all keys.
        prefix: B,
    },
    /// Reads the store's [usage](Response::Usage), which includes keys, values and expiry times.
    Quota {
        /// Must be `None`, because changing the quota requires an admin command.
        bytes: Option<u64>,
    },
}

/// A response from the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    /// Reply to `Get`.
    Value(Option<Bytes>),
    /// Reply to `Set` and `SetFor`.
    Stored,
    /// Reply to `Del`: whether the key existed.
    Deleted(bool),
    /// Reply to a successful `Cas`.
    Swapped,
    /// Reply to a failed `Cas`, with the actual value.
    Mismatch(Option<Bytes>),
    /// Reply to `Incr`: the sum.
    Number(i64),
    /// Reply to `Scan`.
    Page(Page),
    /// Reply to `Watch`.
    Watching,
    /// Reply to `Quota`.
    Usage {
        /// Bytes counted against the quota.
        used: u64,
        /// The quota in bytes.
        quota: u64,
    },
    /// The request failed for this reason, and changed nothing.
    Error(String),
}

/// An event sent to the clients that watch a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// The key was set, possibly to the value it already had.
    Set {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// The key was deleted.
    Deleted(Bytes),
    /// The key expired.
    Expired(Bytes),
}

/// One page of a scan.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// Keys and their values, in key order.
    pub pairs: Vec<(Bytes, Bytes)>,
    /// Where the next page starts, if there is one.
    pub next: Option<Bytes>,
}

/// An error decoding a request, response or change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CodecError {
    /// The input ends in the middle of a field.
    #[error("the message ends inside a field")]
    Truncated,
    /// There are extra bytes after the last field.
    #[error("{0} bytes follow the end of the message")]
    TrailingBytes(usize),
    /// The tag byte isn't recognized.
    #[error("unknown kind of message: {0}")]
    UnknownKind(u8),
    /// A flag or string is invalid.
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

/// The names in metrics and logs.
pub(super) const OPERATIONS: &[(u8, &str)] = &[
    (GET, "get"),
    (SET, "set"),
    (DEL, "del"),
    (CAS, "cas"),
    (INCR, "incr"),
    (SCAN, "scan"),
    (SET_FOR, "set_for"),
    (WATCH, "watch"),
    (GET_QUOTA, "get_quota"),
    (SET_QUOTA, "set_quota"),
];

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
const LENGTH_PREFIX_LEN: usize = size_of::<u32>();
const ROW_LEN_MIN: usize = 2 * LENGTH_PREFIX_LEN;

impl Request {
    /// Returns whether the request is read-only.
    pub fn is_read(&self) -> bool {
        matches!(
            self,
            Self::Get { .. } | Self::Scan { .. } | Self::Quota { bytes: None }
        )
    }

    /// Returns whether `bytes` is a well-formed read.
    ///
    /// Only scans are fully decoded.
    pub(super) fn is_valid_read(bytes: &[u8]) -> bool {
        match *bytes {
            [GET, len0, len1, len2, len3, ref key @ ..] => {
                let key_len = u32::from_be_bytes([len0, len1, len2, len3]) as usize;
                key.len() == key_len && key.len() <= KEY_MAX
            }
            [SCAN, ..] => Request::read(bytes).is_ok(),
            [GET_QUOTA] => true,
            _ => false,
        }
    }

    /// Returns `None` if the request spans many keys. The result is arbitrary for a malformed one.
    #[inline]
    pub(super) fn peek_key(bytes: &[u8]) -> Option<&[u8]> {
        match *bytes {
            [SCAN | WATCH | GET_QUOTA | SET_QUOTA, ..] => None,
            [_tag, len0, len1, len2, len3, ref rest @ ..] => {
                let key_len = u32::from_be_bytes([len0, len1, len2, len3]) as usize;
                Some(rest.get(..key_len).unwrap_or(rest))
            }
            _ => Some(bytes),
        }
    }

    /// Peeks at a scan's row limit.
    ///
    /// Returns 0 for other requests.
    #[inline]
    pub(super) fn peek_scan_limit(bytes: &[u8]) -> u64 {
        match bytes.last_chunk() {
            Some(limit) if bytes[0] == SCAN => u64::from_be_bytes(*limit).min(PAGE_MAX),
            _ => 0,
        }
    }

    /// Encodes the request.
    pub fn encode(&self) -> Bytes {
        collect_bytes(|out| self.write(out))
    }

    /// Decodes a request without copying its keys or values, and checks their size limits.
    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        Self::read(bytes.clone())
    }
}

impl<B> Request<B> {
    pub(super) fn write(&self, out: impl FnMut(&[u8]))
    where
        B: Deref<Target = [u8]>,
    {
        let out = Encoder(out);
        match self {
            Self::Get { key } => out.u8(GET).bytes(key),
            Self::Set { key, value } => out.u8(SET).bytes(key).bytes(value),
            Self::SetFor { key, value, ttl } => out
                .u8(SET_FOR)
                .bytes(key)
                .bytes(value)
                .u64(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
            Self::Del { key } => out.u8(DEL).bytes(key),
            Self::Cas { key, expect, new } => {
                out.u8(CAS).bytes(key).option(expect.as_deref()).bytes(new)
            }
            Self::Incr { key, delta } => out.u8(INCR).bytes(key).u64(*delta as u64),
            Self::Scan { start, end, limit } => {
                out.u8(SCAN).bytes(start).option(end.as_deref()).u64(*limit)
            }
            Self::Watch { prefix } => out.u8(WATCH).bytes(prefix),
            Self::Quota { bytes: None } => out.u8(GET_QUOTA),
            Self::Quota { bytes: Some(bytes) } => out.u8(SET_QUOTA).u64(*bytes),
        };
    }

    /// Decodes a request whose keys and values are slices of `buf`.
    #[inline(always)]
    pub(super) fn read(mut buf: B) -> Result<Self, CodecError>
    where
        B: SplitBuf,
    {
        let request = match buf.try_get_u8()? {
            GET => Self::Get {
                key: read_key(&mut buf)?,
            },
            SET => Self::Set {
                key: read_key(&mut buf)?,
                value: read_value(&mut buf)?,
            },
            SET_FOR => Self::SetFor {
                key: read_key(&mut buf)?,
                value: read_value(&mut buf)?,
                ttl: Duration::from_millis(buf.try_get_u64()?),
            },
            DEL => Self::Del {
                key: read_key(&mut buf)?,
            },
            CAS => Self::Cas {
                key: read_key(&mut buf)?,
                expect: read_option(&mut buf)?,
                new: read_value(&mut buf)?,
            },
            INCR => Self::Incr {
                key: read_key(&mut buf)?,
                delta: buf.try_get_i64()?,
            },
            SCAN => Self::Scan {
                start: read_key(&mut buf)?,
                end: read_option(&mut buf)?,
                limit: buf.try_get_u64()?,
            },
            WATCH => Self::Watch {
                prefix: read_key(&mut buf)?,
            },
            GET_QUOTA => Self::Quota { bytes: None },
            SET_QUOTA => Self::Quota {
                bytes: Some(buf.try_get_u64()?),
            },
            other => return Err(CodecError::UnknownKind(other)),
        };

        expect_end(&buf)?;
        Ok(request)
    }
}

impl Response {
    /// Encodes the response.
    pub fn encode(&self) -> Bytes {
        collect_bytes(|out| self.write(out))
    }

    pub(super) fn write_value(value: Option<&[u8]>, out: impl FnMut(&[u8])) {
        Encoder(out).u8(VALUE).option(value);
    }

    pub(super) fn write(&self, out: impl FnMut(&[u8])) {
        let out = Encoder(out);
        match self {
            Self::Value(value) => out.u8(VALUE).option(value.as_deref()),
            Self::Stored => out.u8(STORED),
            Self::Deleted(existed) => out.u8(DELETED).u8(u8::from(*existed)),
            Self::Swapped => out.u8(SWAPPED),
            Self::Mismatch(found) => out.u8(MISMATCH).option(found.as_deref()),
            Self::Number(sum) => out.u8(NUMBER).u64(*sum as u64),
            Self::Page(Page { pairs, next }) => {
                let mut out = out.u8(PAGE).option(next.as_deref()).u32(pairs.len() as u32);
                for (key, value) in pairs {
                    out = out.bytes(key).bytes(value);
                }
                out
            }
            Self::Watching => out.u8(WATCHING),
            Self::Usage { used, quota } => out.u8(USAGE).u64(*used).u64(*quota),
            Self::Error(reason) => out.u8(ERROR).bytes(reason.as_bytes()),
        };
    }

    /// Decodes a response without copying its keys or values.
    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        let mut buf = bytes.clone();
        let response = match buf.try_get_u8()? {
            VALUE => Self::Value(read_option(&mut buf)?),
            STORED => Self::Stored,
            DELETED => Self::Deleted(read_flag(&mut buf)?),
            SWAPPED => Self::Swapped,
            MISMATCH => Self::Mismatch(read_option(&mut buf)?),
            NUMBER => Self::Number(buf.try_get_i64()?),
            PAGE => Self::Page(Page::read(&mut buf)?),
            WATCHING => Self::Watching,
            USAGE => Self::Usage {
                used: buf.try_get_u64()?,
                quota: buf.try_get_u64()?,
            },
            ERROR => {
                let text = read_bytes(&mut buf)?;
                let text = str::from_utf8(&text).map_err(|_| CodecError::BadValue("text"))?;
                Self::Error(text.to_owned())
            }
            other => return Err(CodecError::UnknownKind(other)),
        };

        expect_end(&buf)?;
        Ok(response)
    }
}

impl Change {
    /// Encodes the change.
    pub fn encode(&self) -> Bytes {
        collect_bytes(|out| {
            let out = Encoder(out);
            match self {
                Self::Set { key, value } => out.u8(CHANGE_SET).bytes(key).bytes(value),
                Self::Deleted(key) => out.u8(CHANGE_DELETED).bytes(key),
                Self::Expired(key) => out.u8(CHANGE_EXPIRED).bytes(key),
            };
        })
    }

    /// Decodes a change without copying its key or value.
    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        let mut buf = bytes.clone();
        let change = match buf.try_get_u8()? {
            CHANGE_SET => Self::Set {
                key: read_bytes(&mut buf)?,
                value: read_bytes(&mut buf)?,
            },
            CHANGE_DELETED => Self::Deleted(read_bytes(&mut buf)?),
            CHANGE_EXPIRED => Self::Expired(read_bytes(&mut buf)?),
            other => return Err(CodecError::UnknownKind(other)),
        };

        expect_end(&buf)?;
        Ok(change)
    }
}

impl Page {
    /// Encoded size of an empty page: the tag, the flag for `next`, and the row count.
    pub(super) const EMPTY_LEN: usize = 1 + 1 + 4;

    pub(super) fn pair_len(key: &[u8], value: &[u8]) -> usize {
        ROW_LEN_MIN + key.len() + value.len()
    }

    pub(super) fn next_len(key: &[u8]) -> usize {
        LENGTH_PREFIX_LEN + key.len()
    }

    fn read(buf: &mut Bytes) -> Result<Self, CodecError> {
        let next = read_option(buf)?;
        let count = buf.try_get_u32()? as usize;
        // Don't let a bogus count force a large allocation.
        if count > buf.remaining() / ROW_LEN_MIN {
            return Err(CodecError::Truncated);
        }

        let mut pairs = Vec::with_capacity(count);
        for _ in 0..count {
            pairs.push((read_bytes(buf)?, read_bytes(buf)?));
        }
        Ok(Self { pairs, next })
    }
}

/// Calls `write` twice, in order to allocate exactly once.
pub(super) fn collect_bytes(write: impl Fn(&mut dyn FnMut(&[u8]))) -> Bytes {
    let mut len = 0;
    write(&mut |piece| len += piece.len());

    let mut bytes = Vec::with_capacity(len);
    write(&mut |piece| bytes.extend_from_slice(piece));
    bytes.into()
}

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

    fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0(&(bytes.len() as u32).to_be_bytes());
        self.0(bytes);
        self
    }

    fn option(self, bytes: Option<&[u8]>) -> Self {
        match bytes {
            Some(bytes) => self.u8(1).bytes(bytes),
            None => self.u8(0),
        }
    }
}

impl From<TryGetError> for CodecError {
    fn from(_: TryGetError) -> Self {
        Self::Truncated
    }
}

pub(super) trait SplitBuf: Buf + Sized {
    fn split_front(&mut self, len: usize) -> Self;
}

impl SplitBuf for Bytes {
    fn split_front(&mut self, len: usize) -> Self {
        self.split_to(len)
    }
}

impl SplitBuf for &[u8] {
    fn split_front(&mut self, len: usize) -> Self {
        let (front, rest) = self.split_at(len);
        *self = rest;
        front
    }
}

fn read_flag(buf: &mut impl Buf) -> Result<bool, CodecError> {
    match buf.try_get_u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(CodecError::BadValue("flag")),
    }
}

#[inline]
fn read_bytes<B: SplitBuf>(buf: &mut B) -> Result<B, CodecError> {
    let len = buf.try_get_u32()? as usize;
    if len > buf.remaining() {
        return Err(CodecError::Truncated);
    }
    Ok(buf.split_front(len))
}

fn read_option<B: SplitBuf>(buf: &mut B) -> Result<Option<B>, CodecError> {
    if read_flag(buf)? {
        read_bytes(buf).map(Some)
    } else {
        Ok(None)
    }
}

#[inline]
fn read_key<B: SplitBuf>(buf: &mut B) -> Result<B, CodecError> {
    let key = read_bytes(buf)?;
    if key.remaining() > KEY_MAX {
        return Err(CodecError::KeyTooLong(key.remaining()));
    }
    Ok(key)
}

#[inline]
fn read_value<B: SplitBuf>(buf: &mut B) -> Result<B, CodecError> {
    let value = read_bytes(buf)?;
    if value.remaining() > VALUE_MAX {
        return Err(CodecError::ValueTooLong(value.remaining()));
    }
    Ok(value)
}

fn expect_end(buf: &impl Buf) -> Result<(), CodecError> {
    if buf.has_remaining() {
        return Err(CodecError::TrailingBytes(buf.remaining()));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
