//! Generates random values of any deserializable type. Numbers and strings come from a small pool,
//! so that requests often refer to the same things. If the clients have keys, the pool also has
//! their names and numbers, so that an operator's request can grant access to one of them.

use rand::RngExt;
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

/// A field whose name ends with one of these probably refers to a client's key.
const KEY_WORDS: [&str; 13] = [
    "key",
    "client",
    "caller",
    "tenant",
    "user",
    "owner",
    "member",
    "account",
    "principal",
    "worker",
    "admin",
    "grant",
    "revoke",
];

/// A client's key, as `hovercraft key client NAME` creates it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedKey {
    name: String,
    number: u64,
}

impl NamedKey {
    /// Describes the key `name`, which services see as `number`.
    pub fn new(name: &str, number: u64) -> Self {
        Self {
            name: name.to_owned(),
            number,
        }
    }

    /// Returns the key's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the number that services see.
    pub fn number(&self) -> u64 {
        self.number
    }
}

/// Generates a value, retrying because a type may reject some values of its fields.
pub(super) fn generate<T: DeserializeOwned>(
    rng: &mut SmallRng,
    keys: &[NamedKey],
) -> Result<T, String> {
    let mut last_error = String::new();
    for _ in 0..ATTEMPTS {
        let random = Random {
            rng,
            keys,
            name: "",
            depth: 0,
        };
        match T::deserialize(random) {
            Ok(value) => return Ok(value),
            Err(error) => last_error = error.to_string(),
        }
    }
    Err(last_error)
}

/// Returns whether a field, variant or type with this name probably holds a client's key.
fn suggests_key(name: &str) -> bool {
    let mut snake_case = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() {
            snake_case.push('_');
        }
        snake_case.push(letter.to_ascii_lowercase());
    }

    let mut words = snake_case.rsplit('_').filter(|word| *word != "id");
    // `jobs_per_user` is a quantity.
    words.next().is_some_and(|last| KEY_WORDS.contains(&last)) && words.next() != Some("per")
}

struct Random<'a> {
    rng: &'a mut SmallRng,
    keys: &'a [NamedKey],
    /// The name of the field, variant or type that says most about this value.
    name: &'static str,
    depth: u32,
}

type Generated<T> = Result<T, Error>;

impl<'a> Random<'a> {
    fn nested(&mut self) -> Generated<Random<'_>> {
        if self.depth >= RECURSION_LIMIT {
            return Err(Error::custom("the type is infinitely recursive"));
        }
        Ok(Random {
            rng: self.rng,
            keys: self.keys,
            name: self.name,
            depth: self.depth + 1,
        })
    }

    fn key(&mut self, probability: f64) -> Option<&'a NamedKey> {
        let keys = self.keys;
        if keys.is_empty() || !self.rng.random_bool(probability) {
            return None;
        }
        Some(&keys[self.rng.random_range(0..keys.len())])
    }

    /// Key numbers are huge, so they would overflow sums if every `u64` could be one.
    fn number_or_key(&mut self) -> u64 {
        if suggests_key(self.name)
            && let Some(key) = self.key(0.8)
        {
            return key.number();
        }
        self.number().into()
    }

    fn text_or_key(&mut self) -> &'a str {
        let probability = if suggests_key(self.name) { 0.8 } else { 0.25 };
        match self.key(probability) {
            Some(key) => key.name(),
            None => self.text(),
        }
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
        deserialize_u64 visit_u64 |random| random.number_or_key(),
        deserialize_u128 visit_u128 |random| random.number().into(),
        deserialize_f32 visit_f32 |random| random.number().into(),
        deserialize_f64 visit_f64 |random| random.number().into(),
        deserialize_char visit_char |random| char::from(b'a' + random.number() % 5),
        deserialize_str visit_str |random| random.text_or_key(),
        deserialize_string visit_str |random| random.text_or_key(),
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
        name: &'static str,
        visitor: V,
    ) -> Generated<V::Value> {
        if name == "ClientId" {
            // That's a session, not a key.
            self.name = "";
        } else if suggests_key(name) {
            self.name = name;
        }
        visitor.visit_newtype_struct(self.nested()?)
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Generated<V::Value> {
        let remaining = self.len();
        visitor.visit_seq(Items {
            random: self.nested()?,
            remaining,
            fields: &[],
        })
    }

    fn deserialize_tuple<V: Visitor<'de>>(mut self, len: usize, visitor: V) -> Generated<V::Value> {
        visitor.visit_seq(Items {
            random: self.nested()?,
            remaining: len,
            fields: &[],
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
        self.name = "";
        visitor.visit_map(Items {
            random: self.nested()?,
            remaining,
            fields: &[],
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Generated<V::Value> {
        self.name = name;
        visitor.visit_seq(Items {
            random: self.nested()?,
            remaining: fields.len(),
            fields,
        })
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
        let variant = self.rng.random_range(0..variants.len());
        self.name = variants[variant];
        visitor.visit_enum(Variant {
            random: self.nested()?,
            variant: variant as u32,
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
    /// The names of the remaining items, if they are a struct's fields.
    fields: &'static [&'static str],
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

        let mut random = self.random.nested()?;
        if let Some((&field, rest)) = self.fields.split_first() {
            self.fields = rest;
            // In `AddTenant { id }`, the outer name says more.
            if !["id", "name"].contains(&field) {
                random.name = field;
            }
        }
        seed.deserialize(random).map(Some)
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

    fn tuple_variant<V: Visitor<'de>>(mut self, len: usize, visitor: V) -> Generated<V::Value> {
        // In `Grant(u64, u64)`, we can't tell the key from the quota.
        self.random.name = "";
        self.random.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Generated<V::Value> {
        let name = self.random.name;
        self.random.deserialize_struct(name, fields, visitor)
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
            let order: Order = generate(rng, &[]).unwrap();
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
            (0..20).map(|_| generate(rng, &[]).unwrap()).collect();
        assert!(drawn.iter().any(|map| map.len() > 1));
    }

    #[test]
    fn key_numbers_go_only_where_a_name_suggests_one() {
        #[derive(Deserialize)]
        enum Request {
            AddTenant {
                id: u64,
                jobs_per_user: u64,
                amount: u64,
                label: String,
            },
        }

        let keys = [NamedKey::new("alice", u64::MAX)];
        let rng = &mut SmallRng::seed_from_u64(1);
        let mut ids = BTreeSet::new();
        let mut labels = BTreeSet::new();
        for _ in 0..100 {
            let Request::AddTenant {
                id,
                jobs_per_user,
                amount,
                label,
            } = generate::<Request>(rng, &keys).unwrap();
            assert!(jobs_per_user < 100 && amount < 100);
            ids.insert(id);
            labels.insert(label);
        }
        assert!(ids.contains(&u64::MAX) && ids.len() > 1, "{ids:?}");
        assert!(labels.contains("alice") && labels.len() > 1, "{labels:?}");
    }

    #[test]
    fn a_type_without_values_is_an_error() {
        #[derive(Debug, Deserialize)]
        enum Never {}

        let error = generate::<Never>(&mut SmallRng::seed_from_u64(1), &[]).unwrap_err();
        assert!(error.contains("no values"), "{error}");
    }
}
