//! Encodes values in the layout of an older schema.

use std::cell::Cell;

use serde::ser::{self, Serialize, Serializer};

use super::compare::Cursor;
use super::{Mapping, NewVariants};

/// Why a value can't be encoded in an older layout.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EncodeError {
    #[error("it contains the new variant `{enum_name}::{variant}`")]
    NewVariant {
        enum_name: &'static str,
        variant: &'static str,
    },
    #[error("{0}")]
    Postcard(postcard::Error),
}

/// Appends `value` to `to` in the older layout, omitting new fields.
pub(crate) fn encode_older<T: Serialize>(
    value: &T,
    mapping: &Mapping,
    new_variants: NewVariants,
    to: Vec<u8>,
) -> Result<Vec<u8>, EncodeError> {
    let refused = &Cell::new(None);
    let place = Place {
        cursor: mapping.root_cursor(new_variants),
        refused,
    };
    postcard::to_extend(&InOlderLayout { value, place }, to).map_err(|error| match refused.get() {
        Some(RefusedVariant { enum_name, variant }) => {
            EncodeError::NewVariant { enum_name, variant }
        }
        None => EncodeError::Postcard(error),
    })
}

#[derive(Clone, Copy)]
struct Place<'a> {
    cursor: Cursor<'a>,
    /// Kept here because postcard's errors carry no text.
    refused: &'a Cell<Option<RefusedVariant>>,
}

#[derive(Clone, Copy)]
struct RefusedVariant {
    enum_name: &'static str,
    variant: &'static str,
}

impl Place<'_> {
    fn part(self, position: usize) -> Option<Self> {
        self.cursor
            .part(position)
            .map(|cursor| Self { cursor, ..self })
    }

    fn part_or_identity(self, position: usize) -> Self {
        Self {
            cursor: self.cursor.part_or_identity(position),
            ..self
        }
    }

    fn variant<E: ser::Error>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
    ) -> Result<Self, E> {
        let Some(cursor) = self.cursor.variant(index) else {
            self.refused.set(Some(RefusedVariant {
                enum_name: name,
                variant,
            }));
            return Err(E::custom("a new variant"));
        };
        Ok(Self { cursor, ..self })
    }
}

struct InOlderLayout<'a, T: ?Sized> {
    value: &'a T,
    place: Place<'a>,
}

impl<T: Serialize + ?Sized> Serialize for InOlderLayout<'_, T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self { value, place } = *self;
        if place.cursor.is_identity() {
            value.serialize(to)
        } else {
            value.serialize(Writer::new(to, place))
        }
    }
}

struct Writer<'a, S> {
    to: S,
    place: Place<'a>,
    next: usize,
}

impl<'a, S> Writer<'a, S> {
    fn new(to: S, place: Place<'a>) -> Self {
        Self { to, place, next: 0 }
    }

    fn advance(&mut self) -> Option<Place<'a>> {
        self.next += 1;
        self.place.part(self.next - 1)
    }
}

struct CollectionWriter<'a, S> {
    to: S,
    /// The item's place, or the key's and the value's.
    parts: [Place<'a>; 2],
}

impl<'a, S> CollectionWriter<'a, S> {
    fn new(to: S, place: Place<'a>) -> Self {
        Self {
            to,
            parts: [place.part_or_identity(0), place.part_or_identity(1)],
        }
    }
}

macro_rules! forward {
    ($($method:ident($($value:ident: $type:ty)?))*) => {
        $(fn $method(self $(, $value: $type)?) -> Result<S::Ok, S::Error> {
            self.to.$method($($value)?)
        })*
    };
}

impl<'a, S: Serializer> Serializer for Writer<'a, S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeSeq = CollectionWriter<'a, S::SerializeSeq>;
    type SerializeTuple = Writer<'a, S::SerializeTuple>;
    type SerializeTupleStruct = Writer<'a, S::SerializeTupleStruct>;
    type SerializeTupleVariant = Writer<'a, S::SerializeTupleVariant>;
    type SerializeMap = CollectionWriter<'a, S::SerializeMap>;
    type SerializeStruct = Writer<'a, S::SerializeStruct>;
    type SerializeStructVariant = Writer<'a, S::SerializeStructVariant>;

    forward! {
        serialize_unit() serialize_none() serialize_unit_struct(name: &'static str)
        serialize_bool(v: bool) serialize_i8(v: i8) serialize_i16(v: i16) serialize_i32(v: i32)
        serialize_i64(v: i64) serialize_i128(v: i128) serialize_u8(v: u8) serialize_u16(v: u16)
        serialize_u32(v: u32) serialize_u64(v: u64) serialize_u128(v: u128) serialize_f32(v: f32)
        serialize_f64(v: f64) serialize_char(v: char) serialize_str(v: &str)
        serialize_bytes(v: &[u8])
    }

    fn is_human_readable(&self) -> bool {
        self.to.is_human_readable()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.to.serialize_some(&InOlderLayout {
            value,
            place: self.place.part_or_identity(0),
        })
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.to.serialize_newtype_struct(
            name,
            &InOlderLayout {
                value,
                place: self.place,
            },
        )
    }

    fn serialize_unit_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
    ) -> Result<S::Ok, S::Error> {
        self.place.variant(name, index, variant)?;
        self.to.serialize_unit_variant(name, index, variant)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        let place = self.place.variant(name, index, variant)?;
        self.to
            .serialize_newtype_variant(name, index, variant, &InOlderLayout { value, place })
    }

    fn serialize_tuple_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<Self::SerializeTupleVariant, S::Error> {
        let place = self.place.variant(name, index, variant)?;
        let to = self.to.serialize_tuple_variant(name, index, variant, len)?;
        Ok(Writer::new(to, place))
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<Self::SerializeStructVariant, S::Error> {
        let place = self.place.variant(name, index, variant)?;
        let to = self
            .to
            .serialize_struct_variant(name, index, variant, len)?;
        Ok(Writer::new(to, place))
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<Self::SerializeSeq, S::Error> {
        Ok(CollectionWriter::new(
            self.to.serialize_seq(len)?,
            self.place,
        ))
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Self::SerializeMap, S::Error> {
        Ok(CollectionWriter::new(
            self.to.serialize_map(len)?,
            self.place,
        ))
    }

    fn serialize_tuple(self, len: usize) -> Result<Self::SerializeTuple, S::Error> {
        Ok(Writer::new(self.to.serialize_tuple(len)?, self.place))
    }

    fn serialize_tuple_struct(
        self,
        name: &'static str,
        len: usize,
    ) -> Result<Self::SerializeTupleStruct, S::Error> {
        let to = self.to.serialize_tuple_struct(name, len)?;
        Ok(Writer::new(to, self.place))
    }

    fn serialize_struct(
        self,
        name: &'static str,
        len: usize,
    ) -> Result<Self::SerializeStruct, S::Error> {
        Ok(Writer::new(
            self.to.serialize_struct(name, len)?,
            self.place,
        ))
    }
}

/// Implements serde's compound traits. A part is skipped if its `$place` is `None`.
macro_rules! parts {
    (
        $writer:ident: $type:ident;
        $($kind:ident { $($method:ident($($key:ident)?) => $place:expr;)* })*
    ) => {
        $(impl<S: ser::$kind> ser::$kind for $type<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($key: &'static str,)?
                value: &T,
            ) -> Result<(), S::Error> {
                let $writer = self;
                $place.map_or(Ok(()), |place| {
                    $writer.to.$method($($key,)? &InOlderLayout { value, place })
                })
            })*

            fn end(self) -> Result<S::Ok, S::Error> {
                self.to.end()
            }
        })*
    };
}

parts! { writer: CollectionWriter;
    SerializeSeq { serialize_element() => Some(writer.parts[0]); }
    SerializeMap {
        serialize_key() => Some(writer.parts[0]);
        serialize_value() => Some(writer.parts[1]);
    }
}

parts! { writer: Writer;
    SerializeTuple { serialize_element() => writer.advance(); }
    SerializeTupleStruct { serialize_field() => writer.advance(); }
    SerializeTupleVariant { serialize_field() => writer.advance(); }
    SerializeStruct { serialize_field(key) => writer.advance(); }
    SerializeStructVariant { serialize_field(key) => writer.advance(); }
}
