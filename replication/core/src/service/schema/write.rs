//! Encodes values in the layout of an older schema, or visits only the tables in that layout.

use std::convert::Infallible;

use serde::ser::{self, Serialize, Serializer};

use super::compare::Cursor;
use super::search::{Filter, TablePaths, Unfiltered};
use super::{Mapping, NewVariants, Schema, ShapeId};
use crate::service::{EncodeError, Encoding};

/// Starts the error for a variant that the older layout doesn't have.
pub(crate) const NEW_VARIANT: &str = "it contains the new variant";

/// Encodes `value` in the older layout, omitting new fields.
pub(crate) fn encode_older<T: Serialize>(
    value: &T,
    mapping: &Mapping,
    new_variants: NewVariants,
    encoding: Encoding<'_>,
) -> Result<Vec<u8>, EncodeError> {
    let place = Place {
        cursor: mapping.root_cursor(new_variants),
        filter: Unfiltered,
    };
    encoding.encode_with_capacity(&InOlderLayout { value, place }, 4096)
}

/// Serializes each table of `value` that isn't in a new field, and as little else as possible. The
/// output is discarded. `schema` must be that of `T`.
pub(crate) fn visit_tables<T: Serialize>(
    value: &T,
    schema: &Schema,
    mapping: &Mapping,
) -> Result<(), postcard::SerializerError<Infallible, Infallible>> {
    let paths = TablePaths::new(schema);
    postcard::serialized_size(&outline(value, &paths, Schema::ROOT, mapping)).map(drop)
}

/// Returns a stand-in for `value`, of type `id`, in which each part without a table is `()`.
pub(crate) fn outline<'a, T: Serialize>(
    value: &'a T,
    paths: &'a TablePaths<'a>,
    id: ShapeId,
    mapping: &'a Mapping,
) -> impl Serialize {
    let place = Place {
        cursor: mapping.root_cursor(NewVariants::Kept),
        filter: paths.search(id),
    };
    InOlderLayout { value, place }
}

#[derive(Clone, Copy)]
struct Place<'a, F> {
    cursor: Cursor<'a>,
    filter: F,
}

impl<F: Filter> Place<'_, F> {
    /// Returns `None` if the field is new.
    fn field(self, position: usize, len: usize) -> Option<Self> {
        Some(Self {
            cursor: self.cursor.part(position)?,
            filter: self.filter.field(position, len),
        })
    }

    fn item(self) -> Self {
        Self {
            cursor: self.cursor.part_or_identity(0),
            filter: self.filter.item(),
        }
    }

    fn key_and_value(self) -> [Self; 2] {
        let filters = self.filter.key_and_value();
        [0, 1].map(|position: usize| Self {
            cursor: self.cursor.part_or_identity(position),
            filter: filters[position],
        })
    }

    fn variant<E: ser::Error>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
    ) -> Result<Self, E> {
        let Some(cursor) = self.cursor.variant(index) else {
            let why = format!("{NEW_VARIANT} `{name}::{variant}`");
            return Err(E::custom(why));
        };
        Ok(Self {
            cursor,
            filter: self.filter.variant(index),
        })
    }
}

struct InOlderLayout<'a, F, T: ?Sized> {
    value: &'a T,
    place: Place<'a, F>,
}

impl<F: Filter, T: Serialize + ?Sized> Serialize for InOlderLayout<'_, F, T> {
    // For a number, the call would cost more than writing it.
    #[inline(always)]
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self { value, place } = *self;
        if place.filter.keeps_nothing() {
            to.serialize_unit()
        } else if place.filter.keeps_everything() && place.cursor.is_identity() {
            value.serialize(to)
        } else {
            value.serialize(Writer { to, place })
        }
    }
}

struct Writer<'a, F, S> {
    to: S,
    place: Place<'a, F>,
}

struct FieldWriter<'a, F, S> {
    to: S,
    place: Place<'a, F>,
    len: usize,
    next: usize,
}

impl<'a, F: Filter, S> FieldWriter<'a, F, S> {
    fn new(to: S, place: Place<'a, F>, len: usize) -> Self {
        Self {
            to,
            place,
            len,
            next: 0,
        }
    }

    fn advance(&mut self) -> Option<Place<'a, F>> {
        self.next += 1;
        self.place.field(self.next - 1, self.len)
    }
}

struct CollectionWriter<'a, F, S> {
    to: S,
    /// The item's place, or the key's and the value's.
    parts: [Place<'a, F>; 2],
}

macro_rules! forward {
    ($($method:ident($($value:ident: $type:ty)?))*) => {
        $(fn $method(self $(, $value: $type)?) -> Result<S::Ok, S::Error> {
            self.to.$method($($value)?)
        })*
    };
}

impl<'a, F: Filter, S: Serializer> Serializer for Writer<'a, F, S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeSeq = CollectionWriter<'a, F, S::SerializeSeq>;
    type SerializeTuple = FieldWriter<'a, F, S::SerializeTuple>;
    type SerializeTupleStruct = FieldWriter<'a, F, S::SerializeTupleStruct>;
    type SerializeTupleVariant = FieldWriter<'a, F, S::SerializeTupleVariant>;
    type SerializeMap = CollectionWriter<'a, F, S::SerializeMap>;
    type SerializeStruct = FieldWriter<'a, F, S::SerializeStruct>;
    type SerializeStructVariant = FieldWriter<'a, F, S::SerializeStructVariant>;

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
            place: self.place.item(),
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
        Ok(FieldWriter::new(to, place, len))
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
        Ok(FieldWriter::new(to, place, len))
    }

    fn serialize_seq(self, len: Option<usize>) -> Result<Self::SerializeSeq, S::Error> {
        Ok(CollectionWriter {
            to: self.to.serialize_seq(len)?,
            parts: [self.place.item(); 2],
        })
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Self::SerializeMap, S::Error> {
        Ok(CollectionWriter {
            to: self.to.serialize_map(len)?,
            parts: self.place.key_and_value(),
        })
    }

    fn serialize_tuple(self, len: usize) -> Result<Self::SerializeTuple, S::Error> {
        let to = self.to.serialize_tuple(len)?;
        Ok(FieldWriter::new(to, self.place, len))
    }

    fn serialize_tuple_struct(
        self,
        name: &'static str,
        len: usize,
    ) -> Result<Self::SerializeTupleStruct, S::Error> {
        let to = self.to.serialize_tuple_struct(name, len)?;
        Ok(FieldWriter::new(to, self.place, len))
    }

    fn serialize_struct(
        self,
        name: &'static str,
        len: usize,
    ) -> Result<Self::SerializeStruct, S::Error> {
        let to = self.to.serialize_struct(name, len)?;
        Ok(FieldWriter::new(to, self.place, len))
    }
}

/// Implements serde's compound traits. A part is skipped if its `$place` is `None`.
macro_rules! parts {
    (
        $writer:ident: $type:ident;
        $($kind:ident { $($method:ident($($key:ident)?) => $place:expr;)* })*
    ) => {
        $(impl<F: Filter, S: ser::$kind> ser::$kind for $type<'_, F, S> {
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
            }

            $(fn skip_field(&mut self, $key: &'static str) -> Result<(), S::Error> {
                self.advance().map_or(Ok(()), |_| self.to.skip_field($key))
            })?)*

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

parts! { writer: FieldWriter;
    SerializeTuple { serialize_element() => writer.advance(); }
    SerializeTupleStruct { serialize_field() => writer.advance(); }
    SerializeTupleVariant { serialize_field() => writer.advance(); }
    SerializeStruct { serialize_field(key) => writer.advance(); }
    SerializeStructVariant { serialize_field(key) => writer.advance(); }
}
