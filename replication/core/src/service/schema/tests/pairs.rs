//! Generates pairs of types, and checks that old values keep their meaning if the pair is accepted.
//!
//! A value's meaning is a tree of named fields and variants. The types only exist at runtime, so we
//! implement serde for them the way the derive macros would.

use std::collections::BTreeMap;
use std::fmt;

use proptest::prelude::*;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde::de::{DeserializeSeed, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor};
use serde::ser::{SerializeStruct, SerializeTuple};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::service::schema::read::decode_seed;
use crate::service::schema::{
    Field, Names, NewVariants, Primitive, Rules, Schema, Shape, ShapeId, Variant, compare,
    encode_older,
};
use crate::service::{Encoding, decode, encode};

const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

#[derive(Clone, PartialEq, Debug)]
enum Type {
    Number(Primitive),
    Option(Box<Self>),
    Seq(Box<Self>),
    Map(Box<[Self; 2]>),
    Tuple(Vec<Self>),
    Newtype(Box<Self>),
    /// The flag says whether a field has a default.
    Struct(Vec<(&'static str, Self, bool)>),
    Enum(Vec<(&'static str, Self, bool)>),
}

#[derive(Clone, PartialEq, Debug)]
enum Value {
    Number(i64),
    /// The items of an option, a list or a tuple, or the entries of a map.
    Items(Vec<Self>),
    /// Omits fields that have their default.
    Fields(BTreeMap<&'static str, Self>),
    Variant(&'static str, Box<Self>),
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(prerequisites::sample_size(3000, 300)))]

    #[test]
    fn old_values_keep_their_meaning_in_every_accepted_type(seed: u64) {
        try_pair(seed);
    }

    #[test]
    fn any_schema_that_parses_can_be_compared_and_shown(
        bytes in prop::collection::vec(0..9u8, 0..24),
    ) {
        if let Ok((schema, _)) = postcard::take_from_bytes::<Schema>(&bytes) {
            let other = Schema::of::<(Vec<u8>, Option<bool>)>().unwrap();
            let _ = compare(&schema, &other, Rules::State);
            let _ = compare(&schema, &schema, Rules::Message);
            let _ = (schema.to_string(), schema.gaps());
        }
    }
}

#[test]
fn generated_pairs_are_often_accepted_with_a_difference_and_often_refused() {
    let results: Vec<_> = (0..1000).map(try_pair).collect();
    let count = |of| results.iter().filter(|result| **result == of).count();
    assert!(
        count(Some(true)) > 50 && count(None) > 200,
        "{} extended, {} refused",
        count(Some(true)),
        count(None)
    );
}

/// Returns whether the new type adds anything, or `None` if the pair is refused.
fn try_pair(seed: u64) -> Option<bool> {
    let rng = &mut SmallRng::seed_from_u64(seed);
    let old = Type::draw(rng, 4);
    let mut new = old.clone();
    for _ in 0..rng.random_range(1..3) {
        new.change(rng);
    }

    let rules = *[Rules::State, Rules::State, Rules::Message]
        .choose(rng)
        .unwrap();
    let mapping = compare(&old.schema(), &new.schema(), rules)
        .ok()
        .filter(|mapping| mapping.removed().is_none())?;
    // A message is decoded without any knowledge of the old type.
    let used = if rules == Rules::State {
        mapping.clone()
    } else {
        Default::default()
    };

    for _ in 0..8 {
        let value = old.value(rng);
        let bytes = encode(&Of(&old, &value));
        assert_eq!(
            decode_seed(&bytes, &used, &new).as_ref(),
            Ok(&value),
            "{old:?}\n{new:?}"
        );

        // The old binary can read what the new one writes, except for new variants.
        let newer = new.value(rng);
        if let Ok(written) = encode_older(
            &Of(&new, &newer),
            &mapping,
            NewVariants::Refused,
            Encoding::VERBATIM,
        ) {
            assert_eq!(
                decode_seed(&written, &Default::default(), &old),
                Ok(old.part_of(newer)),
                "{old:?}\n{new:?}"
            );
        }
    }
    Some(mapping.added().is_some())
}

impl Type {
    fn draw(rng: &mut SmallRng, depth: u32) -> Self {
        let part = |rng: &mut SmallRng| Self::draw(rng, depth - 1);
        let named = |rng: &mut SmallRng| {
            let names: Vec<_> = NAMES.sample(rng, 3).copied().collect();
            names[..rng.random_range(1..=3)]
                .iter()
                .map(|name| (*name, part(rng), rng.random()))
                .collect()
        };
        match rng.random_range(0..if depth == 0 { 1 } else { 12 }) {
            0 => Self::Number(
                *[Primitive::U8, Primitive::U32, Primitive::I32]
                    .choose(rng)
                    .unwrap(),
            ),
            1 => Self::Option(Self::draw(rng, depth - 1).into()),
            2 => Self::Seq(Self::draw(rng, depth - 1).into()),
            3 => Self::Map([(); 2].map(|()| Self::draw(rng, depth - 1)).into()),
            // Longer than any struct, because a struct of equal length may name a tuple's elements,
            // which a meaning based on names can't express.
            4 => Self::Tuple(
                (0..rng.random_range(6..8))
                    .map(|_| Self::draw(rng, depth / 2))
                    .collect(),
            ),
            5 => Self::Newtype(Self::draw(rng, depth - 1).into()),
            6..9 => Self::Struct(named(rng)),
            _ => Self::Enum(named(rng)),
        }
    }

    /// Changes the type somewhere, as a programmer might.
    fn change(&mut self, rng: &mut SmallRng) {
        let here = rng.random_bool(0.4);
        match self {
            Self::Struct(parts) | Self::Enum(parts) if here => {
                let unused = *NAMES
                    .iter()
                    .find(|name| parts.iter().all(|part| part.0 != **name))
                    .unwrap();
                let at = rng.random_range(0..parts.len());
                let part = (unused, Self::draw(rng, 1), rng.random());
                match rng.random_range(0..7) {
                    0..3 => parts.push(part),
                    3 => parts.insert(at, part),
                    4 => parts.shuffle(rng),
                    5 if parts.len() > 1 => drop(parts.remove(at)),
                    _ => parts[at].0 = unused,
                }
            }
            Self::Number(_) => *self = Self::draw(rng, 0),
            _ if here && rng.random() => *self = Self::Newtype(self.clone().into()),
            _ if here => *self = Self::draw(rng, 2),
            Self::Option(item) | Self::Seq(item) | Self::Newtype(item) => item.change(rng),
            Self::Map(parts) => parts[rng.random_range(0..2)].change(rng),
            Self::Tuple(parts) => parts.last_mut().unwrap().change(rng),
            Self::Struct(parts) | Self::Enum(parts) => {
                let at = rng.random_range(0..parts.len());
                parts[at].1.change(rng);
            }
        }
    }

    fn schema(&self) -> Schema {
        let mut shapes = Vec::new();
        self.add_to(&mut shapes);
        decode(&encode(&shapes)).unwrap()
    }

    fn add_to(&self, shapes: &mut Vec<Shape>) -> ShapeId {
        let id = shapes.len();
        let names = |name: &str| Names(vec![name.to_owned()]);
        shapes.push(Shape::Unknown);
        shapes[id] = match self {
            Self::Number(primitive) => Shape::Primitive(*primitive),
            Self::Option(item) => Shape::Option(item.add_to(shapes)),
            Self::Seq(item) => Shape::Seq(item.add_to(shapes)),
            Self::Map(parts) => Shape::Map(parts[0].add_to(shapes), parts[1].add_to(shapes)),
            Self::Tuple(parts) => {
                Shape::Tuple(parts.iter().map(|part| part.add_to(shapes)).collect())
            }
            Self::Newtype(inner) => Shape::Newtype("N".into(), inner.add_to(shapes)),
            Self::Struct(parts) => {
                let field = |(name, of, default): &(&str, Self, bool)| Field {
                    names: names(name),
                    shape: of.add_to(shapes),
                    has_default: Some(*default),
                };
                Shape::Struct("S".into(), parts.iter().map(field).collect())
            }
            Self::Enum(parts) => {
                let variant = |(name, of, _): &(&str, Self, bool)| Variant {
                    names: names(name),
                    shape: Some(of.add_to(shapes)),
                };
                Shape::Enum("E".into(), parts.iter().map(variant).collect())
            }
        };
        id
    }

    fn value(&self, rng: &mut SmallRng) -> Value {
        let count = rng.random_range(0..3);
        match self {
            Self::Number(Primitive::U8) => Value::Number(rng.random_range(0..256)),
            Self::Number(_) => Value::Number(rng.random_range(0..1000)),
            Self::Option(item) => {
                Value::Items((0..count.min(1)).map(|_| item.value(rng)).collect())
            }
            Self::Seq(item) => Value::Items((0..count).map(|_| item.value(rng)).collect()),
            Self::Map(parts) => {
                Value::Items((0..2 * count).map(|at| parts[at % 2].value(rng)).collect())
            }
            Self::Tuple(parts) => Value::Items(parts.iter().map(|part| part.value(rng)).collect()),
            Self::Newtype(inner) => inner.value(rng),
            Self::Struct(parts) => Value::Fields(
                parts
                    .iter()
                    .map(|(name, of, _)| (*name, of.value(rng)))
                    .collect(),
            ),
            Self::Enum(parts) => {
                let (name, of, _) = parts.choose(rng).unwrap();
                Value::Variant(name, of.value(rng).into())
            }
        }
    }

    /// The type of the item at this position of an option, a list, a map or a tuple.
    fn item(&self, at: usize) -> &Self {
        match self {
            Self::Option(item) | Self::Seq(item) => item,
            Self::Map(parts) => &parts[at % 2],
            Self::Tuple(parts) => &parts[at],
            _ => unreachable!("{self:?} has no items"),
        }
    }

    /// Strips a newer value of the fields that this type doesn't have.
    fn part_of(&self, value: Value) -> Value {
        match (self, value) {
            (Self::Newtype(inner), value) => inner.part_of(value),
            (Self::Struct(parts), Value::Fields(mut all)) => Value::Fields(
                parts
                    .iter()
                    .map(|(name, of, _)| (*name, of.part_of(all.remove(name).unwrap())))
                    .collect(),
            ),
            (Self::Enum(parts), Value::Variant(name, value)) => {
                let (_, contents, _) = parts.iter().find(|part| part.0 == name).unwrap();
                Value::Variant(name, contents.part_of(*value).into())
            }
            (_, Value::Items(items)) => Value::Items(
                items
                    .into_iter()
                    .enumerate()
                    .map(|(at, item)| self.item(at).part_of(item))
                    .collect(),
            ),
            (_, number) => number,
        }
    }
}

struct Of<'a>(&'a Type, &'a Value);

impl Serialize for Of<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match (self.0, self.1) {
            (Type::Newtype(inner), value) => to.serialize_newtype_struct("N", &Of(inner, value)),
            (Type::Number(Primitive::U8), Value::Number(number)) => to.serialize_u8(*number as u8),
            (Type::Number(Primitive::U32), Value::Number(number)) => {
                to.serialize_u32(*number as u32)
            }
            (Type::Number(_), Value::Number(number)) => to.serialize_i32(*number as i32),
            (Type::Option(of), Value::Items(items)) => {
                items.first().map(|item| Of(of, item)).serialize(to)
            }
            (Type::Seq(of), Value::Items(items)) => {
                to.collect_seq(items.iter().map(|item| Of(of, item)))
            }
            (Type::Map(of), Value::Items(items)) => to.collect_map(
                items
                    .chunks(2)
                    .map(|entry| (Of(&of[0], &entry[0]), Of(&of[1], &entry[1]))),
            ),
            (Type::Tuple(parts), Value::Items(items)) => {
                let mut to = to.serialize_tuple(parts.len())?;
                parts
                    .iter()
                    .zip(items)
                    .try_for_each(|(of, item)| to.serialize_element(&Of(of, item)))?;
                to.end()
            }
            (Type::Struct(parts), Value::Fields(fields)) => {
                let mut to = to.serialize_struct("S", parts.len())?;
                parts.iter().try_for_each(|(name, of, _)| {
                    to.serialize_field(name, &Of(of, &fields[name]))
                })?;
                to.end()
            }
            (Type::Enum(parts), Value::Variant(name, value)) => {
                let at = parts.iter().position(|part| part.0 == *name).unwrap();
                to.serialize_newtype_variant("E", at as u32, name, &Of(&parts[at].1, value))
            }
            mismatch => unreachable!("{mismatch:?}"),
        }
    }
}

impl<'de> DeserializeSeed<'de> for &Type {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        match self {
            Type::Number(Primitive::U8) => {
                u8::deserialize(from).map(|number| Value::Number(number.into()))
            }
            Type::Number(Primitive::U32) => {
                u32::deserialize(from).map(|number| Value::Number(number.into()))
            }
            Type::Number(_) => i32::deserialize(from).map(|number| Value::Number(number.into())),
            Type::Option(_) => from.deserialize_option(self),
            Type::Seq(_) => from.deserialize_seq(self),
            Type::Map(_) => from.deserialize_map(self),
            Type::Tuple(parts) => from.deserialize_tuple(parts.len(), self),
            Type::Newtype(_) => from.deserialize_newtype_struct("N", self),
            // Postcard looks only at the number of names.
            Type::Struct(parts) => from.deserialize_struct("S", &NAMES[..parts.len()], self),
            Type::Enum(parts) => from.deserialize_enum("E", &NAMES[..parts.len()], self),
        }
    }
}

impl<'de> Visitor<'de> for &Type {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Items(Vec::new()))
    }

    fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        Ok(Value::Items(vec![self.item(0).deserialize(from)?]))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        let Type::Newtype(inner) = self else {
            unreachable!()
        };
        inner.deserialize(from)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let mut next = |of| from.next_element_seed(of).transpose();
        match self {
            Type::Struct(parts) => {
                let fields = parts
                    .iter()
                    .map(|(name, of, _)| Ok((*name, next(of).unwrap()?)));
                fields.collect::<Result<_, _>>().map(Value::Fields)
            }
            Type::Tuple(parts) => parts
                .iter()
                .map_while(next)
                .collect::<Result<_, _>>()
                .map(Value::Items),
            _ => std::iter::from_fn(|| next(self.item(0)))
                .collect::<Result<_, _>>()
                .map(Value::Items),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let Type::Struct(parts) = self else {
            let mut items = Vec::new();
            while let Some(entry) = from.next_entry_seed(self.item(0), self.item(1))? {
                items.extend(<[Value; 2]>::from(entry));
            }
            return Ok(Value::Items(items));
        };

        let mut fields = BTreeMap::new();
        while let Some(key) = from.next_key::<String>()? {
            let (name, of, _) = parts.iter().find(|part| part.0 == key).unwrap();
            fields.insert(*name, from.next_value_seed(of)?);
        }
        let missing = parts
            .iter()
            .find(|(name, _, has_default)| !has_default && !fields.contains_key(name));
        missing.map_or(Ok(Value::Fields(fields)), |(name, ..)| {
            Err(A::Error::missing_field(name))
        })
    }

    fn visit_enum<A: EnumAccess<'de>>(self, from: A) -> Result<Value, A::Error> {
        let (at, contents) = from.variant::<u32>()?;
        let Type::Enum(parts) = self else {
            unreachable!()
        };
        let (name, of, _) = parts
            .get(at as usize)
            .ok_or_else(|| A::Error::custom("no such variant"))?;
        Ok(Value::Variant(
            name,
            contents.newtype_variant_seed(of)?.into(),
        ))
    }
}
