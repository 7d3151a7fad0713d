//! Marks a field that a later version of a service has added to a message.

use std::fmt;
use std::marker::PhantomData;

use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Marks a field that version `VERSION` has added to a struct in an argument, result or event.
///
/// Clients of earlier versions keep working. They ignore the field in what they receive, and the
/// service sees its default in what they send. Rows, the state and JSON treat it like any other
/// field with a default, so one type can be both a row and a message.
///
/// ```
/// # use hovercraft_core::service::Since;
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Order {
///     price: u32,
///     #[serde(default, with = "Since::<2>")]
///     post_only: bool,
/// }
/// ```
///
/// Keep the mark in all later versions, because it determines how the message is encoded. See
/// `docs/guide/upgrading.md` in the source repository.
#[derive(Debug)]
pub struct Since<const VERSION: u32>;

/// To serde, a marked field is a newtype struct whose name is `$+` and the version in ten digits.
const NAME_LEN: usize = 12;

impl<const VERSION: u32> Since<VERSION> {
    const NAME_BYTES: [u8; NAME_LEN] = name_of(VERSION);
    const NAME: &'static str = match str::from_utf8(&Self::NAME_BYTES) {
        Ok(name) if VERSION >= 2 => name,
        _ => panic!("a field of the first version needs no `Since`"),
    };

    /// Serializes the field. Serde calls this.
    #[inline]
    pub fn serialize<T: Serialize, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() {
            return value.serialize(to);
        }
        to.serialize_newtype_struct(Self::NAME, value)
    }

    /// Deserializes the field. Serde calls this.
    #[inline]
    pub fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
        from: D,
    ) -> Result<T, D::Error> {
        if from.is_human_readable() {
            return T::deserialize(from);
        }
        from.deserialize_newtype_struct(Self::NAME, Unwrap(PhantomData))
    }
}

const fn name_of(mut version: u32) -> [u8; NAME_LEN] {
    let mut name = *b"$+0000000000";
    let mut position = NAME_LEN;
    while version > 0 {
        position -= 1;
        name[position] += (version % 10) as u8;
        version /= 10;
    }
    name
}

/// Returns the version if `name` is that of a mark. Serde passes constants, so this costs nothing.
#[inline(always)]
pub(crate) fn marked_version(name: &str) -> Option<u32> {
    let [b'$', b'+', digits @ ..] = <&[u8; NAME_LEN]>::try_from(name.as_bytes()).ok()? else {
        return None;
    };
    let append = |number: u32, digit: &u8| {
        let digit = u32::from(digit & 0xf);
        number.wrapping_mul(10).wrapping_add(digit)
    };
    Some(digits.iter().fold(0, append))
}

struct Unwrap<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for Unwrap<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field")
    }

    #[inline]
    fn visit_newtype_struct<D: Deserializer<'de>>(self, from: D) -> Result<T, D::Error> {
        T::deserialize(from)
    }
}
