//! Decodes values from the layout of an older schema.
//!
//! A struct whose new fields have no recorded defaults is presented as a map, so that its derived
//! `Deserialize` fills them in.

use std::marker::PhantomData;

use serde::de::value::{Error, StrDeserializer, U32Deserializer};
use serde::de::{
    Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _,
    MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::compare::Cursor;
use super::{Mapping, NewVariants};
use crate::service::codec::{DecodeError, Malformed, Postcard, Trailer, marked_version};

pub(crate) fn decode_older<T: DeserializeOwned>(
    bytes: &[u8],
    mapping: &Mapping,
) -> Result<T, DecodeError> {
    decode_seed(bytes, mapping, PhantomData)
}

pub(super) fn decode_seed<'de, T: DeserializeSeed<'de>>(
    bytes: &'de [u8],
    mapping: &'de Mapping,
    seed: T,
) -> Result<T::Value, DecodeError> {
    let mut input = Input::new(bytes, Trailer::STORED);
    let cursor = mapping.root_cursor(NewVariants::Kept);
    let value = read(&mut input, cursor, seed).map_err(decode_error)?;
    match input
        .postcard
        .finalize()
        .map_err(malformed)
        .map_err(decode_error)?
    {
        [] => Ok(value),
        rest => Err(decode_error(format!("{} bytes are left over", rest.len()))),
    }
}

fn malformed(error: impl Into<Malformed>) -> Error {
    Error::custom(error.into())
}

fn decode_error(why: impl ToString) -> DecodeError {
    DecodeError(why.to_string())
}

/// Whether `bytes` start with a `T` that uses no new variants, also in its `trailer`.
///
/// This checks the bytes rather than the decoded value, because a duplicate map key could hide a
/// new variant in the value it overwrites.
pub(crate) fn uses_only_old_variants<'de, T: DeserializeOwned>(
    bytes: &'de [u8],
    trailer: Trailer<'de>,
    mapping: &'de Mapping,
) -> bool {
    let input = &mut Input::new(bytes, trailer);
    read(
        input,
        mapping.root_cursor(NewVariants::Refused),
        PhantomData::<T>,
    )
    .is_ok()
}

/// Fails with the number of bytes consumed.
pub(super) fn try_decode_older<T: DeserializeOwned>(
    bytes: &[u8],
    mapping: &Mapping,
) -> Result<T, usize> {
    let mut input = Input::new(bytes, Trailer::STORED);
    let value = read(
        &mut input,
        mapping.root_cursor(NewVariants::Kept),
        PhantomData,
    );
    value.map_err(|_| bytes.len() - input.postcard.finalize().map_or(0, <[u8]>::len))
}

struct Input<'de> {
    postcard: Postcard<'de>,
    trailer: Trailer<'de>,
    /// Whether the last error only says that a marked field has no section.
    is_absent: bool,
}

impl<'de> Input<'de> {
    fn new(bytes: &'de [u8], trailer: Trailer<'de>) -> Self {
        Self {
            postcard: Postcard::from_bytes(bytes),
            trailer,
            is_absent: false,
        }
    }
}

fn read<'de, T: DeserializeSeed<'de>>(
    input: &mut Input<'de>,
    cursor: Cursor<'de>,
    seed: T,
) -> Result<T::Value, Error> {
    if cursor.is_identity() && input.trailer.is_stored() {
        seed.deserialize(&mut input.postcard).map_err(malformed)
    } else {
        seed.deserialize(Reader { input, cursor })
    }
}

struct Reader<'a, 'de> {
    input: &'a mut Input<'de>,
    cursor: Cursor<'de>,
}

impl<'a, 'de> Reader<'a, 'de> {
    fn read_prefix<T: Deserialize<'de>>(&mut self) -> Result<T, Error> {
        T::deserialize(&mut self.input.postcard).map_err(malformed)
    }

    fn into_elements(self, remaining: usize, kind: Kind) -> Elements<'a, 'de> {
        Elements {
            input: self.input,
            cursor: self.cursor,
            kind,
            next: 0,
            remaining,
        }
    }
}

macro_rules! forward {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.input.postcard.$method(visitor).map_err(malformed)
        })*
    };
}

impl<'de> Deserializer<'de> for Reader<'_, 'de> {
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

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Some(version) = marked_version(name) else {
            return visitor.visit_newtype_struct(self);
        };

        let Self { input, cursor } = self;
        let Some(entered) = input.trailer.enter(version, &mut input.postcard) else {
            input.is_absent = true;
            return Err(malformed(Malformed::Absent));
        };
        let value = visitor.visit_newtype_struct(Reader { input, cursor });
        input.trailer.leave(entered, &mut input.postcard);
        value
    }

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        if self.read_prefix()? {
            visitor.visit_some(Reader {
                cursor: self.cursor.part_or_identity(0),
                ..self
            })
        } else {
            visitor.visit_none()
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let len = self.read_prefix()?;
        visitor.visit_seq(self.into_elements(len, Kind::Items))
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let len = self.read_prefix()?;
        visitor.visit_map(self.into_elements(len, Kind::Items))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.into_elements(len, Kind::Fields))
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
        let index: u32 = self.read_prefix()?;
        let cursor = self
            .cursor
            .variant(index)
            .ok_or_else(|| Error::custom("a new variant"))?;
        let variant = seed.deserialize(U32Deserializer::new(index))?;
        Ok((variant, Self { cursor, ..self }))
    }
}

impl<'de> VariantAccess<'de> for Reader<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        read(self.input, self.cursor, seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        // The new fields of a message are marked, and so turn out to be absent by themselves.
        let needs_defaults = self.cursor.needs_defaults() && self.input.trailer.is_stored();
        let parts = self.into_elements(fields.len(), Kind::Fields);
        if needs_defaults {
            visitor.visit_map(parts)
        } else {
            visitor.visit_seq(parts)
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A sequence or map, whose items share one shape.
    Items,
    Fields,
}

struct Elements<'a, 'de> {
    input: &'a mut Input<'de>,
    cursor: Cursor<'de>,
    kind: Kind,
    next: usize,
    remaining: usize,
}

impl<'de> Elements<'_, 'de> {
    fn read_element<T: DeserializeSeed<'de>>(
        &mut self,
        position: usize,
        seed: T,
    ) -> Result<T::Value, Error> {
        match self.cursor.recorded_default(position) {
            Some((bytes, cursor)) => read(&mut Input::new(bytes, Trailer::STORED), cursor, seed),
            None => read(self.input, self.cursor.part_or_identity(position), seed),
        }
    }
}

impl<'de> SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Some(remaining) = self.remaining.checked_sub(1) else {
            return Ok(None);
        };
        self.remaining = remaining;

        let position = self.next;
        if self.kind == Kind::Fields {
            self.next += 1;
        }
        match self.read_element(position, seed) {
            Err(_) if std::mem::take(&mut self.input.is_absent) => Ok(None),
            result => result.map(Some),
        }
    }
}

impl<'de> MapAccess<'de> for Elements<'_, 'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        if self.kind == Kind::Items {
            return self.next_element_seed(seed);
        }

        // Skip new fields without a recorded default, so that serde supplies it.
        while self.cursor.part(self.next).is_none()
            && self.cursor.recorded_default(self.next).is_none()
        {
            self.next += 1;
        }
        self.cursor
            .field_name(self.next)
            .map(|name| seed.deserialize(StrDeserializer::new(name)))
            .transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        if self.kind == Kind::Items {
            return read(self.input, self.cursor.part_or_identity(1), seed);
        }

        let position = self.next;
        self.next += 1;
        self.read_element(position, seed)
    }
}
