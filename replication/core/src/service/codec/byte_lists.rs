//! Recognizes lists of bytes, so that they can be copied in one piece.
//!
//! Serde presents a `Vec<u8>` item by item, but postcard gives it the same encoding as a string of
//! bytes. Rust has no specialization, so we go by type names, which the compiler folds into
//! constants. If a name ever changes, the list is only slower.

use std::any::type_name;
use std::fmt::Error;

use serde::ser::{Impossible, Serialize, Serializer};

/// Returns what the visitor `V` makes of the bytes that `read` returns, if `V` is serde's own
/// visitor for a `Vec<u8>`.
#[inline]
pub(super) fn visit_whole<'de, V: serde::de::Visitor<'de>, E>(
    read: impl FnOnce() -> Result<&'de [u8], E>,
) -> Result<Option<V::Value>, E> {
    let name = type_name::<V>();
    let mut value = None;
    if name.starts_with("serde_core::")
        && name.ends_with("::VecVisitor<u8>")
        && let Ok(bytes) = castaway::cast!(&mut value, &mut Option<Vec<u8>>)
    {
        *bytes = Some(read()?.to_vec());
    }
    Ok(value)
}

#[inline]
pub(super) fn is_byte<Item>() -> bool {
    type_name::<Item>() == "&u8"
}

/// `item` must [be a byte](is_byte).
#[inline]
pub(super) fn byte_of(item: impl Serialize) -> u8 {
    item.serialize(OneByte).unwrap_or_default()
}

/// Accepts only a `u8`. It never descends into other values, so it adds almost no code for them.
struct OneByte;

macro_rules! refuse {
    ($($method:ident$(<$value:ident>)?($($argument:ty),*) -> $result:ty;)*) => {
        $(fn $method$(<$value: Serialize + ?Sized>)?(self $(, _: $argument)*) -> Result<$result, Error> {
            Err(Error)
        })*
    };
}

type Never = Impossible<u8, Error>;

impl Serializer for OneByte {
    type Ok = u8;
    type Error = Error;
    type SerializeSeq = Never;
    type SerializeTuple = Never;
    type SerializeTupleStruct = Never;
    type SerializeTupleVariant = Never;
    type SerializeMap = Never;
    type SerializeStruct = Never;
    type SerializeStructVariant = Never;

    #[inline]
    fn serialize_u8(self, byte: u8) -> Result<u8, Error> {
        Ok(byte)
    }

    refuse! {
        serialize_bool(bool) -> u8; serialize_char(char) -> u8; serialize_str(&str) -> u8;
        serialize_i8(i8) -> u8; serialize_i16(i16) -> u8; serialize_i32(i32) -> u8;
        serialize_i64(i64) -> u8; serialize_u16(u16) -> u8; serialize_u32(u32) -> u8;
        serialize_u64(u64) -> u8; serialize_f32(f32) -> u8; serialize_f64(f64) -> u8;
        serialize_bytes(&[u8]) -> u8; serialize_none() -> u8; serialize_unit() -> u8;
        serialize_some<T>(&T) -> u8;
        serialize_unit_struct(&str) -> u8;
        serialize_unit_variant(&str, u32, &str) -> u8;
        serialize_newtype_struct<T>(&str, &T) -> u8;
        serialize_newtype_variant<T>(&str, u32, &str, &T) -> u8;
        serialize_seq(Option<usize>) -> Never;
        serialize_map(Option<usize>) -> Never;
        serialize_tuple(usize) -> Never;
        serialize_tuple_struct(&str, usize) -> Never;
        serialize_tuple_variant(&str, u32, &str, usize) -> Never;
        serialize_struct(&str, usize) -> Never;
        serialize_struct_variant(&str, u32, &str, usize) -> Never;
    }
}
