//! Decodes a value from the layout of an older schema: [`decode_older`].
//!
//! A struct with new fields gets its old ones as a map from their names. Its derived implementation
//! then fills in the defaults, unless the mapping has them. Parts without differences go to
//! postcard directly.

use std::marker::PhantomData;

use postcard::de_flavors::Slice;
use serde::de::value::{Error, StrDeserializer, U32Deserializer};
use serde::de::{
    Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _,
    MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::compare::Cursor;
use super::{Mapping, NewVariants};

/// Decodes a value that must take up all bytes. Fields that the older schema lacks get their
/// defaults.
///
/// # Errors
/// A sentence that says what is wrong with the bytes.
pub(crate) fn decode_older<T: DeserializeOwned>(
    bytes: &[u8],
    mapping: &Mapping,
) -> Result<T, String> {
    decode_seed(bytes, mapping, PhantomData)
}

/// Like [`decode_older`], for a type that is known only at run time.
pub(super) fn decode_seed<'de, T: DeserializeSeed<'de>>(
    bytes: &'de [u8],
    mapping: &'de Mapping,
    seed: T,
) -> Result<T::Value, String> {
    let mut from = postcard::Deserializer::from_bytes(bytes);
    let value = read(&mut from, mapping.root(NewVariants::Kept), seed)
        .map_err(|error| error.to_string())?;
    match from.finalize().map_err(|error| error.to_string())? {
        [] => Ok(value),
        rest => Err(format!("{} bytes are left over", rest.len())),
    }
}

/// Whether `bytes` begin with an encoded `T` that uses only enum variants which the older of the
/// two schemas in `mapping` has.
///
/// This checks the bytes instead of the decoded value. If a key occurs twice in a map, decoding
/// drops the first value, which could hide a newer variant.
pub(crate) fn is_older<T: DeserializeOwned>(bytes: &[u8], mapping: &Mapping) -> bool {
    let from = &mut postcard::Deserializer::from_bytes(bytes);
    read(from, mapping.root(NewVariants::Refused), PhantomData::<T>).is_ok()
}

/// Like [`decode_older`], but the error is the number of bytes that were consumed before decoding
/// failed.
pub(super) fn try_older<T: DeserializeOwned>(bytes: &[u8], mapping: &Mapping) -> Result<T, usize> {
    let mut from = postcard::Deserializer::from_bytes(bytes);
    let value = read(&mut from, mapping.root(NewVariants::Kept), PhantomData);
    value.map_err(|_| bytes.len() - from.finalize().map_or(0, <[u8]>::len))
}

type Input<'de> = postcard::Deserializer<'de, Slice<'de>>;

fn read<'de, T: DeserializeSeed<'de>>(
    from: &mut Input<'de>,
    at: Cursor<'de>,
    seed: T,
) -> Result<T::Value, Error> {
    if at.is_same() {
        seed.deserialize(from).map_err(Error::custom)
    } else {
        seed.deserialize(Reader { from, at })
    }
}

/// Deserializer for a value whose old and new layout differ somewhere inside.
struct Reader<'a, 'de> {
    from: &'a mut Input<'de>,
    at: Cursor<'de>,
}

impl<'a, 'de> Reader<'a, 'de> {
    /// Reads a length, a flag or the index of a variant.
    fn number<T: Deserialize<'de>>(&mut self) -> Result<T, Error> {
        T::deserialize(&mut *self.from).map_err(Error::custom)
    }

    fn parts(self, left: usize, kind: Kind) -> Parts<'a, 'de> {
        Parts {
            from: self.from,
            at: self.at,
            kind,
            next: 0,
            left,
        }
    }
}

macro_rules! forward {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.from.$method(visitor).map_err(Error::custom)
        })*
    };
}

impl<'de> Deserializer<'de> for Reader<'_, 'de> {
    type Error = Error;

    forward! {
        deserialize_any deserialize_ignored_any deserialize_identifier deserialize_unit deserialize_bool
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_f32 deserialize_f64 deserialize_char deserialize_str deserialize_string
        deserialize_bytes deserialize_byte_buf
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

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        if self.number()? {
            visitor.visit_some(Reader {
                at: self.at.kept(0),
                ..self
            })
        } else {
            visitor.visit_none()
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let len = self.number()?;
        visitor.visit_seq(self.parts(len, Kind::Items))
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let len = self.number()?;
        visitor.visit_map(self.parts(len, Kind::Items))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.parts(len, Kind::Fields))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.struct_variant(fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(self)
    }
}

impl<'de> EnumAccess<'de> for Reader<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(mut self, seed: V) -> Result<(V::Value, Self), Error> {
        let index: u32 = self.number()?;
        let at = self
            .at
            .variant(index)
            .ok_or_else(|| Error::custom("a new variant"))?;
        Ok((
            seed.deserialize(U32Deserializer::new(index))?,
            Self { at, ..self },
        ))
    }
}

impl<'de> VariantAccess<'de> for Reader<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        read(self.from, self.at, seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let needs_defaults = self.at.needs_defaults();
        let parts = self.parts(fields.len(), Kind::Fields);
        if needs_defaults {
            visitor.visit_map(parts)
        } else {
            visitor.visit_seq(parts)
        }
    }
}

/// Whether the parts of a value are items that share one shape, or fields that each have their own.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Any number of items or entries, all of one shape.
    Items,
    /// The value is a tuple or a struct: it has a fixed number of fields, each with its own type.
    Fields,
}

/// Gives serde's visitors the items, entries or fields of one value that was written with an older
/// definition of its type.
struct Parts<'a, 'de> {
    from: &'a mut Input<'de>,
    at: Cursor<'de>,
    kind: Kind,
    /// Position of the next field or element to read, within the schema's description of the
    /// enclosing type.
    next: usize,
    /// Number of the items, entries or elements that are still to come.
    left: usize,
}

impl<'de> Parts<'_, 'de> {
    /// Decodes the field or element at `position` of a compound value from the input. If the older
    /// schema of the input lacks it, decodes its default value instead.
    fn read<T: DeserializeSeed<'de>>(
        &mut self,
        position: usize,
        seed: T,
    ) -> Result<T::Value, Error> {
        match self.at.default(position) {
            Some((bytes, at)) => read(&mut postcard::Deserializer::from_bytes(bytes), at, seed),
            None => read(self.from, self.at.kept(position), seed),
        }
    }
}

impl<'de> SeqAccess<'de> for Parts<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Some(left) = self.left.checked_sub(1) else {
            return Ok(None);
        };
        let position = self.next;
        (self.left, self.next) = (left, position + usize::from(self.kind == Kind::Fields));
        self.read(position, seed).map(Some)
    }
}

impl<'de> MapAccess<'de> for Parts<'_, 'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        if self.kind == Kind::Items {
            return self.next_element_seed(seed);
        }
        while self.at.part(self.next).is_none() && self.at.default(self.next).is_none() {
            self.next += 1;
        }
        self.at
            .name(self.next)
            .map(|name| seed.deserialize(StrDeserializer::new(name)))
            .transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        if self.kind == Kind::Items {
            return read(self.from, self.at.kept(1), seed);
        }
        self.next += 1;
        self.read(self.next - 1, seed)
    }
}
