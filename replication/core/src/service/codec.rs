//! Encodes requests, replies, events and state with [postcard](https://postcard.jamesmunns.com).

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::nesting::{self, NESTING_MAX, TOO_DEEP};
use super::{KEY_OF_SESSION, Reply};
use crate::reasons::REPLY_TOO_LARGE;

/// The maximum length of an idempotency key, in bytes.
pub const KEY_LEN_MAX: usize = 255;

/// A value exchanged between clients and services. Implemented for every type that is `Serialize`
/// and `DeserializeOwned`.
pub trait Message: Serialize + DeserializeOwned + 'static {}

impl<T: Serialize + DeserializeOwned + 'static> Message for T {}

/// Encodes a value.
///
/// # Panics
/// Panics if the type's `Serialize` implementation fails. Derived implementations never do.
pub fn encode<T: Serialize>(value: &T) -> Bytes {
    postcard::to_allocvec(value).expect(SERIALIZE_FAILED).into()
}

/// Returns the encoded size of a value in bytes, without allocating.
///
/// Use it to keep a reply within [`reply_max`](super::QueryContext::reply_max).
///
/// # Panics
/// Same as [`encode`].
pub fn encoded_len<T: Serialize + ?Sized>(value: &T) -> usize {
    try_encoded_len(value).expect(SERIALIZE_FAILED)
}

pub(crate) fn try_encoded_len<T: Serialize + ?Sized>(value: &T) -> postcard::Result<usize> {
    postcard::serialize_with_flavor(value, postcard::ser_flavors::Size::default())
}

const SERIALIZE_FAILED: &str = "the Serialize implementation of this type returned an error";

pub(crate) fn encode_append<T: Serialize>(bytes: &mut Vec<u8>, value: &T) {
    struct Append<'a>(&'a mut Vec<u8>);
    impl postcard::ser_flavors::Flavor for Append<'_> {
        type Output = ();

        #[inline]
        fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
            self.try_extend(&[byte])
        }

        #[inline]
        fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
            self.0.extend_from_slice(bytes);
            Ok(())
        }

        fn finalize(self) -> postcard::Result<()> {
            Ok(())
        }
    }

    postcard::serialize_with_flavor(value, Append(bytes)).expect(SERIALIZE_FAILED)
}

pub(super) fn encode_reply<T: Serialize>(value: &T, reply: &mut Reply) {
    // Each nesting level takes at least one byte, so a value that fits this buffer can't be too
    // deep.
    match postcard::to_slice(value, &mut [0; NESTING_MAX]) {
        Ok(encoded) => reply.write(encoded),
        Err(_) if nesting::is_too_deep(value) => reply.fail(&format!(
            "{REPLY_TOO_LARGE}is nested deeper than {NESTING_MAX} levels"
        )),
        Err(_) => reply.write(&encode(value)),
    }
}

/// Encodes an event. If it is nested too deeply, the result is empty so that no client can decode
/// it.
pub(super) fn encode_event<T: Serialize>(event: &T) -> Bytes {
    if nesting::is_too_deep(event) {
        Bytes::new()
    } else {
        encode(event)
    }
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

/// Decodes a request, reply or event.
///
/// # Errors
/// Same as [`decode`], but also fails if the value is nested deeper than [`NESTING_MAX`] levels.
pub fn decode_message<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let decoded = nesting::decode_limited(bytes)
        .map_err(|error| describe_error(error, bytes, std::any::type_name::<T>()));
    reject_trailing(decoded)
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
#[inline]
pub fn decode_request<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, Option<&str>)> {
    let (request, rest) = nesting::decode_limited(bytes).ok()?;
    if rest.is_empty() {
        return Some((request, None));
    }
    Some((request, Some(decode_key(rest)?)))
}

fn decode_key(bytes: &[u8]) -> Option<&str> {
    let Ok((key, [])) = postcard::take_from_bytes::<&str>(bytes) else {
        return None;
    };
    let key_len = key.strip_prefix(KEY_OF_SESSION).unwrap_or(key).len();
    (1..=KEY_LEN_MAX).contains(&key_len).then_some(key)
}

pub(super) fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), DecodeError> {
    postcard::take_from_bytes(bytes)
        .map_err(|error| describe_error(error, bytes, std::any::type_name::<T>()))
}

#[cold]
fn describe_error(error: postcard::Error, bytes: &[u8], name: &str) -> DecodeError {
    let reason = match error {
        // Postcard discards the messages of custom errors.
        postcard::Error::SerdeDeCustom => {
            "they have an unknown variant, or a value that a type refuses".to_owned()
        }
        TOO_DEEP => format!("they are nested deeper than {NESTING_MAX} levels"),
        other => other.to_string(),
    };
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
