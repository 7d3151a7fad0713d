//! Limits the nesting depth of requests, replies and events.
//!
//! Serde recurses once for each level of nesting, so a small request of a recursive type could
//! overflow the stack on every node. To prevent that, we limit the number of *levels*: nested
//! enums, options, sequences and maps. Counting these is enough, because a recursive type needs one
//! of them for its values to be finite. Each level takes at least one byte to encode. See
//! docs/internals/protocol/sessions.md.

use postcard::Error;
use postcard::de_flavors::Slice;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};
use serde::ser::{self, Serialize, Serializer};

/// The maximum nesting depth of enums, options, sequences and maps in a request, reply or event.
///
/// This is part of the wire format, so it is the same on all nodes and clients.
pub const NESTING_MAX: usize = 128;

/// The error for exceeding [`NESTING_MAX`]. It borrows a variant that postcard never returns.
pub(super) const TOO_DEEP: Error = Error::NotYetImplemented;

#[inline]
pub(super) fn decode_limited<'de, T: Deserialize<'de>>(
    bytes: &'de [u8],
) -> Result<(T, &'de [u8]), Error> {
    let mut from = postcard::Deserializer::from_bytes(bytes);
    let value = T::deserialize(DepthLimited {
        inner: &mut from,
        depth_budget: DepthBudget(NESTING_MAX),
        input_len: bytes.len(),
    })?;
    Ok((value, from.finalize()?))
}

/// Whether `value` exceeds [`NESTING_MAX`].
///
/// Stops at [`NESTING_MAX`], so it can't overflow the stack.
pub(super) fn is_too_deep<T: Serialize>(value: &T) -> bool {
    value.serialize(DepthBudget(NESTING_MAX)) == Err(TOO_DEEP)
}

/// The remaining nesting budget. Doubles as a serializer that only checks the depth.
#[derive(Clone, Copy)]
struct DepthBudget(usize);

impl DepthBudget {
    #[inline]
    fn descend(self) -> Result<Self, Error> {
        self.0.checked_sub(1).map(Self).ok_or(TOO_DEEP)
    }
}

struct DepthLimited<'a, 'de> {
    inner: &'a mut postcard::Deserializer<'de, Slice<'de>>,
    depth_budget: DepthBudget,
    input_len: usize,
}

impl DepthLimited<'_, '_> {
    #[inline]
    fn descend(self) -> Result<Self, Error> {
        Ok(Self {
            depth_budget: self.depth_budget.descend()?,
            ..self
        })
    }
}

macro_rules! forward {
    ($($method:ident)*) => {
        $(#[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.inner.$method(visitor)
        })*
    };
}

impl<'de> Deserializer<'de> for DepthLimited<'_, 'de> {
    type Error = Error;

    forward! {
        deserialize_any deserialize_ignored_any deserialize_identifier deserialize_unit
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_i128 deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
        deserialize_u128 deserialize_f32 deserialize_f64 deserialize_char deserialize_str
        deserialize_string deserialize_bytes deserialize_byte_buf
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    #[inline]
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    #[inline]
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let inner = self.descend()?;
        if bool::deserialize(&mut *inner.inner)? {
            visitor.visit_some(inner)
        } else {
            visitor.visit_none()
        }
    }

    #[inline]
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let remaining = usize::deserialize(&mut *self.inner)?;
        visitor.visit_seq(Elements {
            reader: self.descend()?,
            remaining,
        })
    }

    #[inline]
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let remaining = usize::deserialize(&mut *self.inner)?;
        visitor.visit_map(Elements {
            reader: self.descend()?,
            remaining,
        })
    }

    #[inline]
    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        remaining: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(Elements {
            reader: self,
            remaining,
        })
    }

    #[inline]
    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    #[inline]
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    #[inline]
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(self.descend()?)
    }
}

impl<'de> EnumAccess<'de> for DepthLimited<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    #[inline]
    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        let index = u32::deserialize(&mut *self.inner)?;
        Ok((seed.deserialize(index.into_deserializer())?, self))
    }
}

impl<'de> VariantAccess<'de> for DepthLimited<'_, 'de> {
    type Error = Error;

    #[inline]
    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    #[inline]
    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self)
    }

    #[inline]
    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    #[inline]
    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }
}

struct Elements<'a, 'de> {
    reader: DepthLimited<'a, 'de>,
    remaining: usize,
}

impl<'de> SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    #[inline]
    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Some(remaining) = self.remaining.checked_sub(1) else {
            return Ok(None);
        };
        self.remaining = remaining;
        self.next_value_seed(seed).map(Some)
    }

    /// Callers preallocate from this hint, so don't trust a count that the input is too short for.
    #[inline]
    fn size_hint(&self) -> Option<usize> {
        if self.remaining > self.reader.input_len {
            return None;
        }
        Some(self.remaining)
    }
}

impl<'de> MapAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    #[inline]
    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        self.next_element_seed(seed)
    }

    #[inline]
    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(DepthLimited {
            inner: &mut *self.reader.inner,
            ..self.reader
        })
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        SeqAccess::size_hint(self)
    }
}

macro_rules! ignore_primitives {
    ($($method:ident($($value:ty)?))*) => {
        $(#[inline]
        fn $method(self $(, _: $value)?) -> Result<(), Error> {
            Ok(())
        })*
    };
}

impl Serializer for DepthBudget {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    ignore_primitives! {
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_i128(i128) serialize_u8(u8) serialize_u16(u16) serialize_u32(u32)
        serialize_u64(u64) serialize_u128(u128) serialize_f32(f32) serialize_f64(f64)
        serialize_unit() serialize_unit_struct(&'static str)
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn collect_str<T: ?Sized>(self, _: &T) -> Result<(), Error> {
        Ok(())
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.descend().map(drop)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self.descend()?)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_unit_variant(self, _: &str, _: u32, _: &str) -> Result<(), Error> {
        self.descend().map(drop)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        _: &str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.descend()?)
    }

    fn serialize_tuple_variant(self, _: &str, _: u32, _: &str, _: usize) -> Result<Self, Error> {
        self.descend()
    }

    fn serialize_struct_variant(self, _: &str, _: u32, _: &str, _: usize) -> Result<Self, Error> {
        self.descend()
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        self.descend()
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, Error> {
        self.descend()
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_struct(self, _: &str, _: usize) -> Result<Self, Error> {
        Ok(self)
    }
}

macro_rules! impl_compound_serializers {
    ($($name:ident: $($method:ident($($key:ty)?))*;)*) => {
        $(impl ser::$name for DepthBudget {
            type Ok = ();
            type Error = Error;

            $(#[inline]
            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $(_: $key,)?
                element: &T,
            ) -> Result<(), Error> {
                element.serialize(*self)
            })*

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        })*
    };
}

impl_compound_serializers! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key() serialize_value();
    SerializeStruct: serialize_field(&'static str);
    SerializeStructVariant: serialize_field(&'static str);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::service::{decode, encode};

    #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
    enum Tree {
        Leaf,
        Newtype(Box<Self>),
        Tuple(u8, Box<Self>),
        Struct { name: String, inner: Box<(Self,)> },
        Option(Option<Box<Self>>),
        Seq(Vec<Self>),
        Map(BTreeMap<i32, Self>),
    }

    /// Wraps a leaf in `variants`, and returns it with its depth.
    fn tree(variants: &[u8]) -> (Tree, usize) {
        variants
            .iter()
            .fold((Tree::Leaf, 1), |(tree, levels), variant| match variant {
                0 => (Tree::Newtype(tree.into()), levels + 1),
                1 => (Tree::Tuple(7, tree.into()), levels + 1),
                2 => (
                    Tree::Struct {
                        name: "a".into(),
                        inner: (tree,).into(),
                    },
                    levels + 1,
                ),
                3 => (Tree::Option(Some(tree.into())), levels + 2),
                4 => (Tree::Seq(vec![Tree::Leaf, tree]), levels + 2),
                _ => (Tree::Map([(-1, tree)].into()), levels + 2),
            })
    }

    proptest! {
        #[test]
        fn both_directions_have_the_same_limit_and_stored_values_have_none(
            variants in prop::collection::vec(0..6u8, 78..92),
        ) {
            let (tree, levels) = tree(&variants);
            let bytes = encode(&tree);
            prop_assert_eq!(is_too_deep(&tree), levels > NESTING_MAX);
            let expected = if levels > NESTING_MAX {
                Err(TOO_DEEP)
            } else {
                Ok((tree.clone(), &[][..]))
            };
            prop_assert_eq!(decode_limited(&bytes), expected);
            prop_assert_eq!(decode(&bytes), Ok(tree));
        }

        #[test]
        fn shallow_bytes_are_decoded_as_postcard_does(
            bytes in prop::collection::vec(0..8u8, 0..24),
        ) {
            prop_assert_eq!(decode_limited::<Tree>(&bytes).ok(), postcard::take_from_bytes(&bytes).ok());
        }
    }

    #[test]
    fn a_long_chain_does_not_overflow_the_stack() {
        assert_eq!(decode_limited::<Tree>(&vec![1; 1 << 20]), Err(TOO_DEEP));
    }
}
