//! The encoding of typed requests, replies, events and states:
//! [postcard](https://postcard.jamesmunns.com), a compact binary format with a stable
//! specification.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{KEY_OF_SESSION, Reply};

/// Longest idempotency key in bytes.
pub const KEY_LEN_MAX: usize = 255;

/// A value that clients and services exchange. Every type with serde's `Serialize` and
/// `Deserialize` is one.
pub trait Message: Serialize + DeserializeOwned + 'static {}

impl<T: Serialize + DeserializeOwned + 'static> Message for T {}

/// Encodes a value.
///
/// # Panics
/// If the type's own `Serialize` implementation returns an error. Derived implementations never do.
pub fn encode<T: Serialize>(value: &T) -> Bytes {
    postcard::to_allocvec(value).expect("the Serialize implementation of this type returned an error").into()
}

/// Encodes a value as a reply. Short values need no allocation.
pub(super) fn encode_into<T: Serialize>(value: &T, reply: &mut Reply) {
    match postcard::to_slice(value, &mut [0; 128]) {
        Ok(short) => reply.write(short),
        Err(_) => reply.write(&encode(value)),
    }
}

/// The error of [`decode`]. Its text names the type, and says what is wrong with the bytes.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(String);

#[doc(hidden)]
impl From<DecodeError> for String {
    fn from(error: DecodeError) -> Self {
        error.0
    }
}

/// Decodes a value, which must take up all bytes.
///
/// # Errors
/// If the bytes are no value of the type, or if further bytes follow it.
///
/// ```
/// # use hovercraft_core as hovercraft;
/// use hovercraft::service::{decode, encode};
///
/// assert_eq!(decode(&encode(&("bolt", 3u32))), Ok(("bolt".to_owned(), 3u32)));
/// assert!(decode::<u8>(&[1, 2]).is_err());
/// ```
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    match decode_first(bytes).map_err(DecodeError)? {
        (value, []) => Ok(value),
        (_, rest) => Err(DecodeError(format!("{} bytes follow a complete {}", rest.len(), name::<T>()))),
    }
}

/// Decodes a request, and the idempotency key behind it if there is one.
pub(super) fn decode_request<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, Option<&str>)> {
    let (request, rest) = postcard::take_from_bytes(bytes).ok()?;
    if rest.is_empty() {
        return Some((request, None));
    }
    match postcard::take_from_bytes::<&str>(rest) {
        Ok((key, [])) if (1..=KEY_LEN_MAX).contains(&key.strip_prefix(KEY_OF_SESSION).unwrap_or(key).len()) => {
            Some((request, Some(key)))
        }
        _ => None,
    }
}

/// Decodes a value, and returns the bytes behind it.
pub(super) fn decode_first<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), String> {
    postcard::take_from_bytes(bytes).map_err(|error| {
        let why = match error {
            // Postcard drops the text of such an error.
            postcard::Error::SerdeDeCustom => "they have an unknown variant, or a value that a type refuses".to_owned(),
            other => other.to_string(),
        };
        format!("{} bytes are not a valid {}: {why}", bytes.len(), name::<T>())
    })
}

fn name<T>() -> &'static str {
    std::any::type_name::<T>().rsplit("::").next().unwrap_or_default()
}
