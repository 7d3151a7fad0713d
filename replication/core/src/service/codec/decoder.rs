//! Reads postcard, within limits on nesting and on the number of items.
//!
//! Serde recurses once for each level of nesting, so a small request of a recursive type could
//! overflow the stack on every node. To prevent that, we limit the number of *levels*: nested
//! enums, options, sequences and maps. Counting these is enough, because a recursive type needs one
//! of them for its values to be finite. See docs/internals/protocol/sessions.md.
//!
//! Likewise, a few bytes can claim any number of items that take no space, such as `()`. Every
//! other item has a byte of its own, so we limit the items of all lists and maps together to the
//! length of the input, plus an allowance.

use serde::de::value::U32Deserializer;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

use super::trailer::{Postcard, Trailer, UnknownSections};
use super::{Malformed, byte_lists, marked_version};

#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) depth: usize,
    pub(super) empty_items: usize,
}

impl Limits {
    pub(super) const NONE: Self = Self {
        depth: usize::MAX,
        empty_items: usize::MAX,
    };

    /// Returns the stored value at the start of `bytes`, and the rest.
    #[inline(always)]
    pub(super) fn decode<'de, T: Deserialize<'de>>(
        self,
        bytes: &'de [u8],
    ) -> Result<(T, &'de [u8]), Malformed> {
        self.decode_base(bytes, Trailer::STORED, UnknownSections::Ignored)
    }

    /// Returns the message at the start of `bytes`, and what follows its sections.
    #[inline(always)]
    pub(super) fn decode_sent<'de, T: Deserialize<'de>>(
        self,
        bytes: &'de [u8],
        unknown: UnknownSections,
    ) -> Result<(T, &'de [u8]), Malformed> {
        // Only decoding the base shows where it ends.
        let (value, rest) = self.decode_base(bytes, Trailer::EMPTY, unknown)?;
        if Trailer::is_at_start_of(rest) {
            return self.decode_again(bytes, rest, unknown);
        }
        Ok((value, rest))
    }

    #[inline(never)]
    fn decode_again<'de, T: Deserialize<'de>>(
        self,
        bytes: &'de [u8],
        after_base: &'de [u8],
        unknown: UnknownSections,
    ) -> Result<(T, &'de [u8]), Malformed> {
        let (trailer, rest) = Trailer::parse(after_base)?;
        let (value, _) = self.decode_base(bytes, trailer, unknown)?;
        Ok((value, rest))
    }

    /// Returns a value whose marked fields come from `trailer`, and what follows its base.
    #[inline(always)]
    pub(super) fn decode_base<'de, T: Deserialize<'de>>(
        self,
        bytes: &'de [u8],
        trailer: Trailer<'de>,
        unknown: UnknownSections,
    ) -> Result<(T, &'de [u8]), Malformed> {
        let has_sections = trailer.newest() > 0;
        let mut input = Input {
            postcard: Postcard::from_bytes(bytes),
            trailer,
            len: bytes.len(),
            items_left: bytes.len().saturating_add(self.empty_items),
        };
        let value = T::deserialize(Decoder {
            input: &mut input,
            depth_left: self.depth,
        });

        // The compiler knows whether there are sections, but not that the decoder adds none.
        let trailer = std::mem::ManuallyDrop::new(input.trailer);
        if has_sections {
            let finished = std::mem::ManuallyDrop::into_inner(trailer).finish(unknown);
            value.as_ref().map_err(|error| *error).and(finished)?;
        }
        Ok((value?, input.postcard.finalize()?))
    }
}

struct Input<'de> {
    postcard: Postcard<'de>,
    trailer: Trailer<'de>,
    len: usize,
    items_left: usize,
}

struct Decoder<'a, 'de> {
    input: &'a mut Input<'de>,
    depth_left: usize,
}

impl<'a, 'de> Decoder<'a, 'de> {
    #[inline]
    fn read<T: Deserialize<'de>>(&mut self) -> Result<T, Malformed> {
        Ok(T::deserialize(&mut self.input.postcard)?)
    }

    #[inline]
    fn descend(self) -> Result<Self, Malformed> {
        Ok(Self {
            depth_left: self.depth_left.checked_sub(1).ok_or(Malformed::TooDeep)?,
            ..self
        })
    }

    #[inline]
    fn reborrow(&mut self) -> Decoder<'_, 'de> {
        Decoder {
            input: self.input,
            depth_left: self.depth_left,
        }
    }

    #[inline]
    fn into_items(mut self) -> Result<Elements<'a, 'de>, Malformed> {
        let remaining = self.read()?;
        let items_left = self.input.items_left.checked_sub(remaining);
        self.input.items_left = items_left.ok_or(Malformed::TooManyItems)?;
        Ok(Elements {
            reader: self,
            remaining,
        })
    }
}

macro_rules! forward {
    ($($method:ident)*) => {
        $(#[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Malformed> {
            Ok(self.input.postcard.$method(visitor)?)
        })*
    };
}

impl<'de> Deserializer<'de> for Decoder<'_, 'de> {
    type Error = Malformed;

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
    ) -> Result<V::Value, Malformed> {
        visitor.visit_unit()
    }

    #[inline]
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Malformed> {
        let Some(version) = marked_version(name) else {
            return visitor.visit_newtype_struct(self);
        };

        let Self { input, depth_left } = self;
        let entered = input.trailer.enter(version, &mut input.postcard);
        let entered = entered.ok_or(Malformed::Absent)?;
        let value = visitor.visit_newtype_struct(Decoder { input, depth_left });
        input.trailer.leave(entered, &mut input.postcard);
        value
    }

    #[inline]
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Malformed> {
        let mut inner = self.descend()?;
        if inner.read()? {
            visitor.visit_some(inner)
        } else {
            visitor.visit_none()
        }
    }

    #[inline]
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Malformed> {
        let mut inner = self.descend()?;
        match byte_lists::visit_whole::<V, _>(|| inner.read())? {
            Some(bytes) => Ok(bytes),
            None => visitor.visit_seq(inner.into_items()?),
        }
    }

    #[inline]
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Malformed> {
        visitor.visit_map(self.descend()?.into_items()?)
    }

    #[inline]
    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        remaining: usize,
        visitor: V,
    ) -> Result<V::Value, Malformed> {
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
    ) -> Result<V::Value, Malformed> {
        self.deserialize_tuple(len, visitor)
    }

    #[inline]
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Malformed> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    #[inline]
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Malformed> {
        visitor.visit_enum(self.descend()?)
    }
}

impl<'de> EnumAccess<'de> for Decoder<'_, 'de> {
    type Error = Malformed;
    type Variant = Self;

    #[inline]
    fn variant_seed<V: DeserializeSeed<'de>>(
        mut self,
        seed: V,
    ) -> Result<(V::Value, Self), Malformed> {
        let index: u32 = self.read()?;
        let variant = seed.deserialize(U32Deserializer::<Malformed>::new(index))?;
        Ok((variant, self))
    }
}

impl<'de> VariantAccess<'de> for Decoder<'_, 'de> {
    type Error = Malformed;

    #[inline]
    fn unit_variant(self) -> Result<(), Malformed> {
        Ok(())
    }

    #[inline]
    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Malformed> {
        seed.deserialize(self)
    }

    #[inline]
    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Malformed> {
        self.deserialize_tuple(len, visitor)
    }

    #[inline]
    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Malformed> {
        self.deserialize_tuple(fields.len(), visitor)
    }
}

struct Elements<'a, 'de> {
    reader: Decoder<'a, 'de>,
    remaining: usize,
}

impl<'de> SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Malformed;

    #[inline]
    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Malformed> {
        let Some(remaining) = self.remaining.checked_sub(1) else {
            return Ok(None);
        };
        self.remaining = remaining;
        match seed.deserialize(self.reader.reborrow()) {
            // A derived implementation then uses the field's default, and asks for the next one.
            Err(Malformed::Absent) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Callers preallocate from this hint, so don't trust a count that the input is too short for.
    #[inline]
    fn size_hint(&self) -> Option<usize> {
        if self.remaining > self.reader.input.len {
            return None;
        }
        Some(self.remaining)
    }
}

impl<'de> MapAccess<'de> for Elements<'_, 'de> {
    type Error = Malformed;

    #[inline]
    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Malformed> {
        self.next_element_seed(seed)
    }

    #[inline]
    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Malformed> {
        seed.deserialize(self.reader.reborrow())
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        SeqAccess::size_hint(self)
    }
}
