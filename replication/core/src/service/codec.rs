//! The encoding of typed requests, replies, events and states:
//! [postcard](https://postcard.jamesmunns.com), a compact binary format with a stable
//! specification.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::nesting::{self, NESTING_MAX, TOO_DEEP};
use super::{KEY_OF_SESSION, Reply};
use crate::reasons::REPLY_TOO_LARGE;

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
    postcard::to_allocvec(value).expect(SERIALIZES).into()
}

/// Returns the size in bytes of the encoding of a value, without allocating.
///
/// A service compares it with [`reply_max`](super::QueryContext::reply_max) to fill a reply.
///
/// # Panics
/// Like [`encode`].
pub fn encoded_len<T: Serialize + ?Sized>(value: &T) -> usize {
    postcard::experimental::serialized_size(value).expect(SERIALIZES)
}

const SERIALIZES: &str = "the Serialize implementation of this type returned an error";

/// Appends an encoded value to `bytes`. It panics like [`encode`].
pub(crate) fn encode_behind<T: Serialize>(bytes: &mut Vec<u8>, value: &T) {
    struct Behind<'a>(&'a mut Vec<u8>);
    impl postcard::ser_flavors::Flavor for Behind<'_> {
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
    postcard::serialize_with_flavor(value, Behind(bytes)).expect(SERIALIZES)
}

/// Encodes a value as a reply. Short values need no allocation.
pub(super) fn encode_into<T: Serialize>(value: &T, reply: &mut Reply) {
    // Each level takes a byte, so a value that fits here is not too deep.
    match postcard::to_slice(value, &mut [0; NESTING_MAX]) {
        Ok(short) => reply.write(short),
        Err(_) if nesting::is_too_deep(value) => reply.fail(&format!(
            "{REPLY_TOO_LARGE}is nested deeper than {NESTING_MAX} levels"
        )),
        Err(_) => reply.write(&encode(value)),
    }
}

/// Encodes an event. One that is nested too deeply becomes empty, so that no client can decode it.
pub(super) fn encode_event<T: Serialize>(event: &T) -> Bytes {
    if nesting::is_too_deep(event) {
        Bytes::new()
    } else {
        encode(event)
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

/// Decodes a stored value, which must take up all bytes. It may be nested to any depth, so use
/// [`decode_message`] for bytes from a client.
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
    whole(decode_first(bytes))
}

/// Decodes a request, a reply or an event, which must take up all bytes.
///
/// # Errors
/// As [`decode`], and if the value is nested deeper than [`NESTING_MAX`] levels.
pub fn decode_message<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    whole(nesting::take(bytes).map_err(|error| explain(error, bytes, std::any::type_name::<T>())))
}

fn whole<T>(first: Result<(T, &[u8]), String>) -> Result<T, DecodeError> {
    match first.map_err(DecodeError)? {
        (value, []) => Ok(value),
        (_, rest) => Err(DecodeError(format!(
            "{} bytes follow a complete {}",
            rest.len(),
            type_name::<T>()
        ))),
    }
}

/// Decodes a request, and the idempotency key that follows it if there is one. `None` if the bytes
/// are malformed.
pub fn decode_request<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, Option<&str>)> {
    let (request, rest) = nesting::take(bytes).ok()?;
    if rest.is_empty() {
        return Some((request, None));
    }
    match postcard::take_from_bytes::<&str>(rest) {
        Ok((key, []))
            if (1..=KEY_LEN_MAX)
                .contains(&key.strip_prefix(KEY_OF_SESSION).unwrap_or(key).len()) =>
        {
            Some((request, Some(key)))
        }
        _ => None,
    }
}

/// Decodes a value from the start of `bytes`, and also returns the remaining bytes.
pub(super) fn decode_first<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), String> {
    postcard::take_from_bytes(bytes)
        .map_err(|error| explain(error, bytes, std::any::type_name::<T>()))
}

#[cold]
fn explain(error: postcard::Error, bytes: &[u8], name: &str) -> String {
    let why = match error {
        // Postcard drops the text of such an error.
        postcard::Error::SerdeDeCustom => {
            "they have an unknown variant, or a value that a type refuses".to_owned()
        }
        TOO_DEEP => format!("they are nested deeper than {NESTING_MAX} levels"),
        other => other.to_string(),
    };
    format!(
        "{} bytes are not a valid {}: {why}",
        bytes.len(),
        without_paths(name)
    )
}

/// The name of a type as its user would write it.
pub(crate) fn type_name<T: ?Sized>() -> String {
    without_paths(std::any::type_name::<T>())
}

/// Removes the modules from all names in a type.
pub(crate) fn without_paths(name: &str) -> String {
    let paths = name.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_' && c != ':');
    paths.filter_map(|path| path.rsplit("::").next()).collect()
}
