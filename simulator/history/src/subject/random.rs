//! Generates random values of any deserializable type.
//!
//! Numbers and strings come from a small pool, so that requests often refer to the same things.
//! [`Hints`] add the clients' keys, so that an operator's request can grant access to one of them,
//! and the ids from earlier replies. Where a type rejects such values, we
//! [try others](super::retries), such as decimals and dates.

use hovercraft_core::service::schema::SAMPLE_STRINGS;
use rand::RngExt;
use rand::rngs::SmallRng;
use serde::de::value::{Error, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use super::keys::NamedKey;
use super::names::{Label, suggests_key};
use super::received::{LIKELY, Received, Scalar, UNLIKELY};
use super::retries::{Attempt, Retries};

const COLLECTION_LEN_MAX: usize = 3;

/// Inside this many lists, maps and options, any further ones are empty, so that recursive types
/// terminate.
const NESTED_COLLECTIONS_MAX: u32 = 4;

const RECURSION_LIMIT: u32 = 40;

/// Like our integers, these are too small to overflow a sum or product. They are tried before the
/// samples, some of which would be huge decimals.
const DECIMALS: [&str; 12] = [
    "1", "2", "3", "4", "10", "100", "0.5", "1.5", "2.50", "0.01", "0", "-1",
];

/// For types with a minimum, such as a year or a port.
const LARGE_NUMBERS: [u16; 6] = [100, 200, 1000, 1024, 2001, 8080];

/// The sizes of common ids, hashes and signatures.
const BYTE_STRING_LENS: [usize; 7] = [4, 8, 12, 16, 20, 32, 64];

/// After this many rejections, a part gets the large numbers, the samples and the other sizes.
const ORDINARY_ATTEMPTS: usize = 12;

/// A client's knowledge, which makes its random requests more likely to succeed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hints<'a> {
    /// The keys of all clients.
    pub keys: &'a [NamedKey],
    /// The key of the client that will send the request.
    pub sender: Option<&'a NamedKey>,
    /// Values from earlier replies and events.
    pub received: Option<&'a Received>,
}

/// Generates a value, or returns why `T` rejected the last one.
pub(super) fn generate<T: DeserializeOwned>(
    rng: &mut SmallRng,
    hints: Hints<'_>,
) -> Result<T, String> {
    let mut value = None;
    let result = Retries::run(rng, &mut |rng, retries| {
        let mut random = Random {
            rng,
            retries,
            hints: &hints,
            name: "",
            label: Label::default(),
            attempt: Attempt::default(),
            depth: 0,
            collections: 0,
        };
        value = Some(random.part(|random| T::deserialize(random))?);
        Generated::Ok(())
    });
    result.map_err(|error| error.to_string())?;
    Ok(value.expect("the last attempt has succeeded"))
}

struct Random<'a> {
    rng: &'a mut SmallRng,
    retries: &'a mut Retries,
    hints: &'a Hints<'a>,
    /// The name of the field, variant or type that best tells whether this value is a key.
    name: &'static str,
    label: Label,
    attempt: Attempt,
    depth: u32,
    /// How many lists, maps and options contain this value.
    collections: u32,
}

type Generated<T> = Result<T, Error>;

impl<'a> Random<'a> {
    fn nested(&mut self) -> Generated<Random<'_>> {
        if self.depth >= RECURSION_LIMIT {
            return Err(self.dead_end("the type is infinitely recursive"));
        }
        let depth = self.depth + 1;
        Ok(Random {
            depth,
            ..self.reborrow()
        })
    }

    fn reborrow(&mut self) -> Random<'_> {
        Random {
            rng: self.rng,
            retries: self.retries,
            hints: self.hints,
            name: self.name,
            label: self.label,
            attempt: self.attempt,
            depth: self.depth,
            collections: self.collections,
        }
    }

    /// Generates a part that is retried on its own if its type rejects it.
    fn part<T>(&mut self, generate: impl FnOnce(Random<'_>) -> Generated<T>) -> Generated<T> {
        let part = self.retries.enter(self.rng, &mut self.attempt);
        let result = generate(self.reborrow());
        if result.is_err() {
            self.retries.on_failure(part);
        }
        result
    }

    fn dead_end(&mut self, reason: &str) -> Error {
        self.retries.on_dead_end();
        Error::custom(reason)
    }

    /// Goes through `options`, once the part has rejected the ordinary values.
    fn unusual<T: Copy>(&self, options: &[T]) -> Option<T> {
        (self.attempt.rejections >= ORDINARY_ATTEMPTS)
            .then(|| options[self.attempt.position % options.len()])
    }

    fn received<T>(&mut self, fallback: f64, convert: fn(&Scalar) -> Option<T>) -> Option<T> {
        let Hints {
            sender, received, ..
        } = *self.hints;
        let received = received.filter(|_| self.attempt.rejections < 2)?;
        received.pick(self.rng, self.label, sender, fallback, convert)
    }

    fn key(&mut self, probability: f64) -> Option<&'a NamedKey> {
        let keys = self.hints.keys;
        if keys.is_empty() || !self.rng.random_bool(probability) {
            return None;
        }
        Some(&keys[self.rng.random_range(0..keys.len())])
    }

    fn integer<T: TryFrom<u128>>(&mut self) -> T {
        (self.received(UNLIKELY, Scalar::to_number)).unwrap_or_else(|| self.new_integer())
    }

    /// Key numbers are huge, so they would overflow sums if every `u64` could be one.
    fn integer_or_key(&mut self) -> u64 {
        if let Some(number) = self.received(UNLIKELY, Scalar::to_number) {
            return number;
        }
        if suggests_key(self.name)
            && let Some(key) = self.key(0.8)
        {
            return key.number();
        }
        self.new_integer()
    }

    fn new_integer<T: TryFrom<u128>>(&mut self) -> T {
        let fit = |number: u16| T::try_from(number.into()).ok();
        (self.unusual(&LARGE_NUMBERS).and_then(fit))
            .or_else(|| fit(self.number().into()))
            .expect("a small number fits every type")
    }

    /// Returns a number that fits every integer type, and is usually very small.
    fn number(&mut self) -> u8 {
        let limit = if self.rng.random_bool(0.8) { 5 } else { 100 };
        self.rng.random_range(0..limit)
    }

    fn string(&mut self) -> String {
        (self.received(UNLIKELY, Scalar::to_text)).unwrap_or_else(|| self.new_string().to_owned())
    }

    fn new_string(&mut self) -> &'a str {
        if let Some(sample) = self.unusual(SAMPLE_STRINGS) {
            return sample;
        }
        // One rejection may only mean that the string was empty.
        if self.attempt.rejections >= 2 {
            return DECIMALS[self.rng.random_range(0..DECIMALS.len())];
        }

        let probability = if suggests_key(self.name) { 0.8 } else { 0.25 };
        match self.key(probability) {
            Some(key) => key.name(),
            None => self.text(),
        }
    }

    fn text(&mut self) -> &'static str {
        ["a", "b", "c", "d", ""][self.rng.random_range(0..5)]
    }

    /// Usually returns a short string or 16 bytes, the only length that a UUID accepts.
    fn bytes(&mut self) -> Vec<u8> {
        if let Some(bytes) = self.received(LIKELY, Scalar::to_bytes) {
            return bytes;
        }
        let len = match self.unusual(&BYTE_STRING_LENS) {
            Some(len) => len,
            None if self.rng.random() => return self.text().into(),
            None => 16,
        };
        vec![self.rng.random_range(1..=4); len]
    }

    /// Enters a list, map or option, and returns whether it may have contents.
    fn enter_collection(&mut self) -> bool {
        self.collections += 1;
        self.collections <= NESTED_COLLECTIONS_MAX
    }

    /// Enters a list or map, and returns its length.
    fn enter_list(&mut self) -> usize {
        if self.enter_collection() {
            self.rng.random_range(0..=COLLECTION_LEN_MAX)
        } else {
            0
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

    fn deserialize_any<V: Visitor<'de>>(mut self, _: V) -> Generated<V::Value> {
        Err(self.dead_end("the type needs a self-describing format"))
    }

    deserialize_scalars!(
        deserialize_bool visit_bool |random| random.rng.random(),
        deserialize_i8 visit_i8 Self::integer,
        deserialize_i16 visit_i16 Self::integer,
        deserialize_i32 visit_i32 Self::integer,
        deserialize_i64 visit_i64 Self::integer,
        deserialize_i128 visit_i128 Self::integer,
        deserialize_u8 visit_u8 Self::integer,
        deserialize_u16 visit_u16 Self::integer,
        deserialize_u32 visit_u32 Self::integer,
        deserialize_u64 visit_u64 Self::integer_or_key,
        deserialize_u128 visit_u128 Self::integer,
        deserialize_f32 visit_f32 |random| random.number().into(),
        deserialize_f64 visit_f64 |random| random.number().into(),
        deserialize_char visit_char |random| char::from(b'a' + random.number() % 5),
        deserialize_str visit_string Self::string,
        deserialize_string visit_string Self::string,
        deserialize_bytes visit_byte_buf Self::bytes,
        deserialize_byte_buf visit_byte_buf Self::bytes,
    );

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Generated<V::Value> {
        if self.enter_collection() && self.rng.random() {
            self.nested()?.part(|random| visitor.visit_some(random))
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
        self.label = self.label.inside(name);
        visitor.visit_newtype_struct(self.nested()?)
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Generated<V::Value> {
        let remaining = self.enter_list();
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
        mut self,
        name: &'static str,
        len: usize,
        visitor: V,
    ) -> Generated<V::Value> {
        self.label = self.label.inside(name);
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Generated<V::Value> {
        let remaining = self.enter_list();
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
            return Err(self.dead_end("the type has no values"));
        }
        let variant = self.rng.random_range(0..variants.len());
        self.name = variants[variant];
        self.label = self.label.inside(self.name);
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
            random.label = Label::of_field(random.name, field);
            // In `AddTenant { id }`, the outer name says more.
            if !["id", "name"].contains(&field) {
                random.name = field;
            }
        }
        random.part(|random| seed.deserialize(random)).map(Some)
    }
}

impl<'de> MapAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Generated<Option<T::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Generated<T::Value> {
        let mut random = self.random.nested()?;
        random.label = Label::default();
        random.part(|random| seed.deserialize(random))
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

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(mut self, seed: T) -> Generated<T::Value> {
        self.random.part(|random| seed.deserialize(random))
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
mod tests;
