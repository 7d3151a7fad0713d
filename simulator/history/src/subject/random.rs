//! Generates random values of any deserializable type. Numbers and strings come from a small pool,
//! so that requests often refer to the same things.

use rand::Rng;
use rand::rngs::SmallRng;
use serde::de::value::{Error, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

const COLLECTION_LEN_MAX: usize = 3;

/// From this depth, lists are empty and options are `None`, so that recursive types terminate.
const DEPTH_MAX: u32 = 6;

const RECURSION_LIMIT: u32 = 40;

const ATTEMPTS: u32 = 100;

/// Generates a value, retrying because a type may reject some values of its fields.
pub(super) fn generate<T: DeserializeOwned>(rng: &mut SmallRng) -> Result<T, String> {
    let mut last_error = String::new();
    for _ in 0..ATTEMPTS {
        match T::deserialize(Random { rng, depth: 0 }) {
            Ok(value) => return Ok(value),
            Err(error) => last_error = error.to_string(),
        }
    }
    Err(last_error)
}

struct Random<'a> {
    rng: &'a mut SmallRng,
    depth: u32,
}

type Generated<T> = Result<T, Error>;

impl Random<'_> {
    fn nested(&mut self) -> Generated<Random<'_>> {
        if self.depth >= RECURSION_LIMIT {
            return Err(Error::custom("the type is infinitely recursive"));
        }
        Ok(Random {
            rng: self.rng,
            depth: self.depth + 1,
        })
    }

    /// Returns a number that fits every integer type, and is usually very small.
    fn number(&mut self) -> u8 {
        let limit = if self.rng.random_bool(0.8) { 5 } else { 100 };
        self.rng.random_range(0..limit)
    }

    fn text(&mut self) -> &'static str {
        ["a", "b", "c", "d", ""][self.rng.random_range(0..5)]
    }

    /// Returns a short string or 16 bytes, the only length that a UUID accepts.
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
            self.rng.random_range(0..=COLLECTION_LEN_MAX)
        }
    }
}

macro_rules! deserialize_scalars {
    ($($method:ident $visit:ident $generate:expr),* $(,)?) => {
        $(fn $method<V: Visitor<'de>>(mut self, visitor: V) -> Generated<V::Value> {
            let generate: fn(&mut Self) -> _ = $generate;
            visitor.$visit(generate(&mut self))
        })*
    };
}

impl<'de> Deserializer<'de> for Random<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Generated<V::Value> {
        Err(Error::custom("the type needs a self-describing format"))
    }

    deserialize_scalars!(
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

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Generated<V::Value> {
        if self.depth < DEPTH_MAX && self.rng.random() {
            visitor.visit_some(self.nested()?)
        } else {
            visitor.visit_none()
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Generated<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Generated<V::Value> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        mut self,
        _: &'static str,
        visitor: V,
    ) -> Generated<V::Value> {
        visitor.visit_newtype_struct(self.nested()?)
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Generated<V::Value> {
        let remaining = self.len();
        visitor.visit_seq(Items {
            random: self.nested()?,
            remaining,
        })
    }

    fn deserialize_tuple<V: Visitor<'de>>(mut self, len: usize, visitor: V) -> Generated<V::Value> {
        visitor.visit_seq(Items {
            random: self.nested()?,
            remaining: len,
        })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Generated<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Generated<V::Value> {
        let remaining = self.len();
        visitor.visit_map(Items {
            random: self.nested()?,
            remaining,
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Generated<V::Value> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        mut self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Generated<V::Value> {
        if variants.is_empty() {
            return Err(Error::custom("the type has no values"));
        }
        let variant = self.rng.random_range(0..variants.len()) as u32;
        visitor.visit_enum(Variant {
            random: self.nested()?,
            variant,
        })
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Generated<V::Value> {
        self.deserialize_any(visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Generated<V::Value> {
        visitor.visit_unit()
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

struct Items<'a> {
    random: Random<'a>,
    remaining: usize,
}

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Generated<Option<T::Value>> {
        if self.remaining == 0 {
            return Ok(None);
        }
        self.remaining -= 1;
        seed.deserialize(self.random.nested()?).map(Some)
    }
}

impl<'de> MapAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Generated<Option<T::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Generated<T::Value> {
        seed.deserialize(self.random.nested()?)
    }
}

struct Variant<'a> {
    random: Random<'a>,
    variant: u32,
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Generated<(T::Value, Self)> {
        let variant = seed.deserialize(U32Deserializer::<Error>::new(self.variant))?;
        Ok((variant, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Generated<()> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Generated<T::Value> {
        seed.deserialize(self.random)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Generated<V::Value> {
        self.random.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Generated<V::Value> {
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
    fn every_variant_is_generated_and_survives_the_encoding() {
        let rng = &mut SmallRng::seed_from_u64(1);
        let mut kinds = BTreeSet::new();
        for _ in 0..200 {
            let order: Order = generate(rng).unwrap();
            kinds.insert(kind(&order));
            assert_eq!(
                hovercraft_core::service::decode(&hovercraft_core::service::encode(&order)),
                Ok(order)
            );
        }
        assert_eq!(kinds.len(), 4);
    }

    #[test]
    fn maps_tuples_and_numbers_are_generated() {
        let rng = &mut SmallRng::seed_from_u64(1);
        let drawn: Vec<BTreeMap<(u8, bool), f64>> =
            (0..20).map(|_| generate(rng).unwrap()).collect();
        assert!(drawn.iter().any(|map| map.len() > 1));
    }

    #[test]
    fn a_type_without_values_is_an_error() {
        #[derive(Debug, Deserialize)]
        enum Never {}

        let error = generate::<Never>(&mut SmallRng::seed_from_u64(1)).unwrap_err();
        assert!(error.contains("no values"), "{error}");
    }
}
