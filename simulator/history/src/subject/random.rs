//! Random values of any type that serde can deserialize. They are the requests in tests that have
//! no request generator of their own.
//!
//! Numbers and texts are small and repeat often, so that requests refer to the same things.

use rand::Rng;
use rand::rngs::SmallRng;
use serde::de::value::{Error, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

/// Maximum number of items of a list or map.
const ITEMS_MAX: usize = 3;

/// Depth from which lists are empty and options are `None`, so that recursive types end.
const DEPTH_MAX: u32 = 6;

/// Nesting depth at which an attempt to generate a value fails, because the type is endlessly
/// recursive.
const TOO_DEEP: u32 = 40;

/// Maximum number of attempts to generate a value. A type may reject some values of its fields.
const ATTEMPTS: u32 = 100;

/// Draws a value.
///
/// # Errors
/// The type accepted none of [`ATTEMPTS`] values. Returns the last error.
pub(super) fn value<T: DeserializeOwned>(rng: &mut SmallRng) -> Result<T, String> {
    let mut error = String::new();
    for _ in 0..ATTEMPTS {
        match T::deserialize(Random { rng, depth: 0 }) {
            Ok(value) => return Ok(value),
            Err(why) => error = why.to_string(),
        }
    }
    Err(error)
}

/// A deserializer whose input is random.
struct Random<'a> {
    rng: &'a mut SmallRng,
    depth: u32,
}

type Drawn<T> = Result<T, Error>;

impl Random<'_> {
    fn part(&mut self) -> Drawn<Random<'_>> {
        if self.depth >= TOO_DEEP {
            return Err(Error::custom("the type contains itself without an end"));
        }
        Ok(Random {
            rng: self.rng,
            depth: self.depth + 1,
        })
    }

    /// Draws a number below 100, which fits into every integer type.
    fn number(&mut self) -> u8 {
        let below = if self.rng.random_bool(0.8) { 5 } else { 100 };
        self.rng.random_range(0..below)
    }

    fn text(&mut self) -> &'static str {
        ["a", "b", "c", "d", ""][self.rng.random_range(0..5)]
    }

    /// Draws a short text, or 16 bytes. A UUID accepts no other length.
    fn bytes(&mut self) -> &'static [u8] {
        const IDS: [[u8; 16]; 4] = [[1; 16], [2; 16], [3; 16], [4; 16]];
        if self.rng.random() {
            self.text().as_bytes()
        } else {
            &IDS[self.rng.random_range(0..IDS.len())]
        }
    }

    fn len(&mut self) -> usize {
        if self.depth >= DEPTH_MAX {
            0
        } else {
            self.rng.random_range(0..=ITEMS_MAX)
        }
    }
}

macro_rules! draws {
    ($($method:ident $visit:ident $draw:expr),* $(,)?) => {
        $(fn $method<V: Visitor<'de>>(mut self, visitor: V) -> Drawn<V::Value> {
            let draw: fn(&mut Self) -> _ = $draw;
            visitor.$visit(draw(&mut self))
        })*
    };
}

impl<'de> Deserializer<'de> for Random<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Drawn<V::Value> {
        Err(Error::custom("its format decides what it contains"))
    }

    draws!(
        deserialize_bool visit_bool |random| random.rng.random(),
        deserialize_i8 visit_i8 |random| random.number() as i8,
        deserialize_i16 visit_i16 |random| random.number().into(),
        deserialize_i32 visit_i32 |random| random.number().into(),
        deserialize_i64 visit_i64 |random| random.number().into(),
        deserialize_i128 visit_i128 |random| random.number().into(),
        deserialize_u8 visit_u8 |random| random.number(),
        deserialize_u16 visit_u16 |random| random.number().into(),
        deserialize_u32 visit_u32 |random| random.number().into(),
        deserialize_u64 visit_u64 |random| random.number().into(),
        deserialize_u128 visit_u128 |random| random.number().into(),
        deserialize_f32 visit_f32 |random| random.number().into(),
        deserialize_f64 visit_f64 |random| random.number().into(),
        deserialize_char visit_char |random| char::from(b'a' + random.number() % 5),
        deserialize_str visit_str |random| random.text(),
        deserialize_string visit_str |random| random.text(),
        deserialize_bytes visit_bytes |random| random.bytes(),
        deserialize_byte_buf visit_bytes |random| random.bytes(),
    );

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Drawn<V::Value> {
        if self.depth < DEPTH_MAX && self.rng.random() {
            visitor.visit_some(self.part()?)
        } else {
            visitor.visit_none()
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Drawn<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Drawn<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        mut self,
        _: &'static str,
        visitor: V,
    ) -> Drawn<V::Value> {
        visitor.visit_newtype_struct(self.part()?)
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Drawn<V::Value> {
        let left = self.len();
        visitor.visit_seq(Items {
            random: self.part()?,
            left,
        })
    }

    fn deserialize_tuple<V: Visitor<'de>>(mut self, len: usize, visitor: V) -> Drawn<V::Value> {
        visitor.visit_seq(Items {
            random: self.part()?,
            left: len,
        })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Drawn<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Drawn<V::Value> {
        let left = self.len();
        visitor.visit_map(Items {
            random: self.part()?,
            left,
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Drawn<V::Value> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        mut self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Drawn<V::Value> {
        if variants.is_empty() {
            return Err(Error::custom("the type has no values"));
        }
        let variant = self.rng.random_range(0..variants.len()) as u32;
        visitor.visit_enum(Variant {
            random: self.part()?,
            variant,
        })
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Drawn<V::Value> {
        self.deserialize_any(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Drawn<V::Value> {
        visitor.visit_unit()
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The items of a list, a tuple or a map.
struct Items<'a> {
    random: Random<'a>,
    left: usize,
}

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Drawn<Option<T::Value>> {
        let Some(left) = self.left.checked_sub(1) else {
            return Ok(None);
        };
        self.left = left;
        seed.deserialize(self.random.part()?).map(Some)
    }
}

impl<'de> MapAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Drawn<Option<T::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Drawn<T::Value> {
        seed.deserialize(self.random.part()?)
    }
}

struct Variant<'a> {
    random: Random<'a>,
    variant: u32,
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Drawn<(T::Value, Self)> {
        Ok((
            seed.deserialize(U32Deserializer::<Error>::new(self.variant))?,
            self,
        ))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Drawn<()> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Drawn<T::Value> {
        seed.deserialize(self.random)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Drawn<V::Value> {
        self.random.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Drawn<V::Value> {
        self.random.deserialize_tuple(fields.len(), visitor)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::num::NonZeroU8;

    use rand::SeedableRng;
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
    enum Order {
        Place {
            price: i64,
            owner: Option<String>,
            tags: Vec<char>,
        },
        Cancel(NonZeroU8),
        Both(Box<Self>, Box<Self>),
        Clear,
    }

    fn kind(order: &Order) -> u8 {
        match order {
            Order::Place { .. } => 0,
            Order::Cancel(_) => 1,
            Order::Both(..) => 2,
            Order::Clear => 3,
        }
    }

    #[test]
    fn every_variant_is_drawn_and_survives_the_encoding() {
        let rng = &mut SmallRng::seed_from_u64(1);
        let mut kinds = BTreeSet::new();
        for _ in 0..200 {
            let order: Order = value(rng).unwrap();
            kinds.insert(kind(&order));
            assert_eq!(
                hovercraft_core::service::decode(&hovercraft_core::service::encode(&order)),
                Ok(order)
            );
        }
        assert_eq!(kinds.len(), 4);
    }

    #[test]
    fn maps_tuples_and_numbers_are_drawn() {
        let rng = &mut SmallRng::seed_from_u64(1);
        let drawn: Vec<BTreeMap<(u8, bool), f64>> = (0..20).map(|_| value(rng).unwrap()).collect();
        assert!(drawn.iter().any(|map| map.len() > 1));
    }

    #[test]
    fn a_type_without_values_is_an_error() {
        #[derive(Debug, Deserialize)]
        enum Never {}
        assert!(
            value::<Never>(&mut SmallRng::seed_from_u64(1))
                .unwrap_err()
                .contains("no values")
        );
    }
}
