//! Encodes requests, replies, events and state with [postcard](https://postcard.jamesmunns.com).

mod byte_lists;
mod decoder;
mod encoder;
mod fault;
mod malformed;
mod rules;
mod since;
#[cfg(test)]
mod tests;
mod trailer;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::schema::Known;
use super::{KEY_OF_SESSION, QueryContext, Reply};
use crate::Format;
use crate::service::error_code::ErrorCode;
use decoder::Limits;
pub(crate) use encoder::{Encoding, Misnamed};
pub use fault::EncodeError;
pub(crate) use fault::Fault;
pub(crate) use malformed::Malformed;
pub(crate) use rules::Rules;
pub use since::Since;
pub(crate) use since::marked_version;
use trailer::UnknownSections;
pub(crate) use trailer::{Postcard, Trailer};

/// The maximum nesting depth of enums, options, sequences and maps in a request, reply or event.
///
/// This is part of the wire format, so it is the same on all nodes and clients.
pub const NESTING_MAX: usize = 128;

/// How many more list and map items than bytes a message may have. Part of format 2.
const EMPTY_ITEMS_MAX: usize = 1024;

/// The maximum length of an idempotency key, in bytes.
pub const KEY_LEN_MAX: usize = 255;

/// A value exchanged between clients and services. Implemented for every type that is `Serialize`
/// and `DeserializeOwned`.
pub trait Message: Serialize + DeserializeOwned + 'static {}

impl<T: Serialize + DeserializeOwned + 'static> Message for T {}

/// Encodes a value.
///
/// # Panics
/// Panics if the type's `Serialize` implementation fails, or if `#[serde(skip_serializing_if)]`
/// leaves out a field, because the result could not be decoded.
pub fn encode<T: Serialize>(value: &T) -> Bytes {
    let encoding = if Rules::are_of_format_1() {
        Encoding::VERBATIM
    } else {
        Encoding::guarded(None)
    };
    match encoding.encode(value) {
        Ok(bytes) => bytes.into(),
        Err(why) => panic_unencodable::<T>(&why),
    }
}

#[cold]
pub(crate) fn panic_unencodable<T: ?Sized>(why: &EncodeError) -> ! {
    panic!("cannot encode a `{}`: {why}", type_name::<T>())
}

/// Returns the encoded size of a value in bytes, without allocating.
///
/// Use it to keep a reply within [`reply_max`](super::QueryContext::reply_max).
///
/// # Panics
/// Panics if the type's `Serialize` implementation fails.
pub fn encoded_len<T: Serialize + ?Sized>(value: &T) -> usize {
    postcard::serialized_size(value)
        .expect("the Serialize implementation of this type returned an error")
}

/// Encodes a request, or fails if the nodes would not get the same value.
pub fn encode_request<T: Message>(request: &T) -> Result<Bytes, EncodeError> {
    let encoding = Encoding::guarded(Known::schema_of::<T>()).of_message();
    let encoding = encoding.sent_in(u32::MAX);
    let mut bytes = Vec::new();
    let mut sections = Vec::new();
    encoding.append_with(&mut bytes, request, |start| sections.push(start))?;
    if !sections.is_empty() {
        bytes.truncate(len_without_defaults::<T>(&bytes, &sections, encoding));
    }
    Ok(bytes.into())
}

/// Drops the last `sections` of a request as long as a node would fill in the same values. It is
/// then what an older client sends, and so works before the version switch.
///
/// Only serde knows the defaults, and `==` would take -0.0 for 0.0, so this compares encodings.
#[inline(never)]
fn len_without_defaults<T: Message>(
    request: &[u8],
    sections: &[usize],
    how: Encoding<'_>,
) -> usize {
    // The base is left out of the comparison, because a `HashMap` in it changes its order.
    let trailer = request.get(sections[0]..);
    let is_enough = |len: &usize| {
        let value = decode_sent::<T>(&request[..*len]).ok();
        let again = value.and_then(|value| how.encode(&value).ok());
        again.is_some_and(|again| again.get(sections[0]..) == trailer)
    };
    let shorter = sections.iter().copied().rev().take_while(is_enough);
    shorter.last().unwrap_or(request.len())
}

/// Appends the bytes that a table would now store for `row`. Where format 2 fails, format 1 panics.
#[inline]
pub(crate) fn encode_row<T: Message>(bytes: &mut Vec<u8>, row: &T) -> Result<(), EncodeError> {
    encode_row_as_sent(bytes, row, 0)
}

/// Checks a value like a row, but appends the bytes that it has in a message of `version`. These
/// are the same in all builds, whatever fields later versions have added.
#[inline]
pub fn encode_row_as_sent<T: Message>(
    bytes: &mut Vec<u8>,
    row: &T,
    version: u32,
) -> Result<(), EncodeError> {
    let is_guarded = Rules::guard_rows();
    let encoding = if is_guarded {
        Encoding::guarded(Known::schema_of::<T>()).normalized()
    } else {
        Encoding::VERBATIM
    };
    match encoding.sent_in(version).append(bytes, row) {
        Err(why) if !is_guarded => panic_unencodable::<T>(&why),
        result => result,
    }
}

#[inline]
pub(super) fn encode_reply<T: Message>(value: &T, context: &QueryContext, reply: &mut Reply) {
    let format = context.format();
    let encoding = match format {
        Format::FIRST => Encoding::VERBATIM,
        _ => Encoding::guarded(Known::schema_of::<T>()).normalized(),
    };
    let encoding = encoding.of_message().sent_in(context.version());
    if let Err(why) = reply.write_with(|bytes| encoding.append(bytes, value)) {
        reply.answer_with(&match fault_of_unsent::<T>(&why, format) {
            Fault::TooDeep => ErrorCode::ReplyTooDeep,
            fault => ErrorCode::ReplyUnencodable(fault.clone()),
        });
    }
}

/// If the event can't be encoded, the result is empty so that no client can decode it.
pub(super) fn encode_event<T: Serialize>(event: &T, context: &QueryContext) -> Bytes {
    let format = context.format();
    let encoding = match format {
        Format::FIRST => Encoding::VERBATIM,
        _ => Encoding::guarded(None).normalized(),
    };
    let encoding = encoding.of_message().sent_in(context.version());
    let encoded = encoding.encode(event).unwrap_or_else(|why| {
        let why = fault_of_unsent::<T>(&why, format);
        tracing::warn!(index = context.index(), "an event cannot be encoded: {why}");
        Vec::new()
    });
    encoded.into()
}

/// In format 1, most causes for which a reply or event can't be sent are a panic.
#[cold]
fn fault_of_unsent<T>(why: &EncodeError, format: Format) -> &Fault {
    if format == Format::FIRST && *why.fault() != Fault::TooDeep {
        panic_unencodable::<T>(why);
    }
    why.fault()
}

/// A [`decode`] error, naming the expected type and what is wrong.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(pub(super) String);

#[doc(hidden)]
impl From<DecodeError> for String {
    fn from(error: DecodeError) -> Self {
        error.0
    }
}

/// Decodes a stored value.
///
/// Nesting is not limited, so use [`decode_message`] for untrusted input.
///
/// # Errors
/// Fails if the bytes are not a valid `T`, or if there are trailing bytes.
///
/// ```
/// # use hovercraft_core as hovercraft;
/// use hovercraft::service::{decode, encode};
///
/// assert_eq!(decode(&encode(&("bolt", 3u32))), Ok(("bolt".to_owned(), 3u32)));
/// assert!(decode::<u8>(&[1, 2]).is_err());
/// ```
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    reject_trailing(decode_prefix(bytes))
}

/// Decodes untrusted bytes from [`encode`], such as the request of a
/// [`StateMachine`](super::StateMachine).
///
/// # Errors
/// Same as [`decode`], but also fails if the value is nested deeper than [`NESTING_MAX`] levels, or
/// if its lists and maps have over 1,024 more items than it has bytes.
pub fn decode_message<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let decoded = message_limits()
        .decode(bytes)
        .map_err(|error| describe_error(error, bytes, std::any::type_name::<T>()));
    reject_trailing(decoded)
}

/// Decodes a request without a key, a reply or an event of a [`Service`](super::Service), ignoring
/// the fields of later versions. Fails like [`decode_message`].
pub fn decode_sent<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let decoded = message_limits()
        .decode_sent(bytes, UnknownSections::Ignored)
        .map_err(|error| describe_error(error, bytes, std::any::type_name::<T>()));
    reject_trailing(decoded)
}

#[inline]
fn message_limits() -> Limits {
    Limits {
        depth: NESTING_MAX,
        empty_items: if Rules::are_of_format_1() {
            usize::MAX
        } else {
            EMPTY_ITEMS_MAX
        },
    }
}

fn reject_trailing<T>(decoded: Result<(T, &[u8]), DecodeError>) -> Result<T, DecodeError> {
    match decoded? {
        (value, []) => Ok(value),
        (_, rest) => Err(DecodeError(format!(
            "{} bytes follow a complete {}",
            rest.len(),
            type_name::<T>()
        ))),
    }
}

/// Decodes a request and its optional trailing idempotency key, or returns `None` if it is
/// malformed.
#[inline(always)]
pub fn decode_request<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, Option<&str>)> {
    let decoded = message_limits().decode_sent(bytes, UnknownSections::Refused);
    let (request, rest) = decoded.ok()?;
    if rest.is_empty() {
        return Some((request, None));
    }
    Some((request, Some(decode_key(rest)?)))
}

/// Returns the sections of a request.
pub(super) fn trailer_of<T: DeserializeOwned>(bytes: &[u8]) -> Option<Trailer<'_>> {
    let base = message_limits().decode_base::<T>(bytes, Trailer::EMPTY, UnknownSections::Refused);
    Some(Trailer::parse(base.ok()?.1).ok()?.0)
}

fn decode_key(bytes: &[u8]) -> Option<&str> {
    let Ok((key, [])) = postcard::take_from_bytes::<&str>(bytes) else {
        return None;
    };
    let key_len = key.strip_prefix(KEY_OF_SESSION).unwrap_or(key).len();
    (1..=KEY_LEN_MAX).contains(&key_len).then_some(key)
}

#[inline]
pub(super) fn try_decode_prefix<T: DeserializeOwned>(
    bytes: &[u8],
) -> Result<(T, &[u8]), Malformed> {
    Limits::NONE.decode(bytes)
}

pub(super) fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), DecodeError> {
    try_decode_prefix(bytes)
        .map_err(|error| describe_error(error, bytes, std::any::type_name::<T>()))
}

#[cold]
fn describe_error(reason: Malformed, bytes: &[u8], name: &str) -> DecodeError {
    DecodeError(format!(
        "{} bytes are not a valid {}: {reason}",
        bytes.len(),
        without_paths(name)
    ))
}

pub(crate) fn type_name<T: ?Sized>() -> String {
    without_paths(std::any::type_name::<T>())
}

pub(crate) fn without_paths(name: &str) -> String {
    let paths = name.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_' && c != ':');
    paths.filter_map(|path| path.rsplit("::").next()).collect()
}
