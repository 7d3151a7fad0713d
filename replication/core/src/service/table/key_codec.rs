//! The order-preserving encoding of table keys.
//!
//! We use the MyRocks format, as written by the `memcomparable` crate. Its deserializer claims to
//! be human-readable and can't supply borrowed strings or bytes, so we only use it for primitives.

use std::borrow::Borrow;
use std::cell::Cell;

use memcomparable::Error;
use serde::de::value::U32Deserializer;
use serde::de::{DeserializeSeed, Deserializer, EnumAccess, SeqAccess, VariantAccess, Visitor};
use serde::{Deserialize, Serialize};

use crate::panics::catch;
use crate::service::schema::{Known, Schema, generate, samples_of};
use crate::service::{Encoding, Message, Rules, type_name};

pub(super) const KEY_TYPE_ADVICE: &str = "Build the key from numbers, strings, bytes, UUIDs and \
    addresses, with a derived `Ord` and no explicit discriminants. For a time, a decimal or a \
    descending order, use a number (docs/guide/tables.md, \"Keys\")";

pub(crate) fn encode_key<K: Serialize + ?Sized>(key: &K) -> Vec<u8> {
    with_encoded_key(key, |key| key.clone())
}

pub(super) fn with_encoded_key<K: Serialize + ?Sized, R>(
    key: &K,
    f: impl FnOnce(&mut Vec<u8>) -> R,
) -> R {
    const REUSED_CAPACITY_MAX: usize = 64 << 10;
    thread_local! {
        static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    }

    let mut buffer = BUFFER.take();
    buffer.clear();
    match castaway::cast!(key, &str)
        .or_else(|key| castaway::cast!(key, &String).map(String::as_str))
    {
        Ok(text) => append_text(&mut buffer, text.as_bytes()),
        Err(key) => key
            .serialize(&mut memcomparable::Serializer::new(&mut buffer))
            .unwrap_or_else(|error| panic!("a key of a table cannot be encoded: {error}")),
    }
    let result = f(&mut buffer);

    if buffer.capacity() <= REUSED_CAPACITY_MAX {
        BUFFER.set(buffer);
    }
    result
}

/// Writes what `memcomparable` does byte by byte, which is a tenth of the cost of a small write.
///
/// Each group of eight bytes is followed by its length if it is the last, and otherwise by 9.
fn append_text(buffer: &mut Vec<u8>, mut text: &[u8]) {
    buffer.push(u8::from(!text.is_empty()));
    while let Some((group, rest @ [_, ..])) = text.split_first_chunk::<8>() {
        buffer.extend_from_slice(group);
        buffer.push(9);
        text = rest;
    }
    if !text.is_empty() {
        let mut last = [0; 9];
        last[..text.len()].copy_from_slice(text);
        last[8] = text.len() as u8;
        buffer.extend_from_slice(&last);
    }
}

pub(in crate::service) fn decode_key<K: Message>(bytes: &[u8]) -> K {
    try_decode(bytes).unwrap_or_else(|error| panic!("a key of a table cannot be decoded: {error}"))
}

fn try_decode<K: Message>(bytes: &[u8]) -> Result<K, Error> {
    let mut reader = Reader(memcomparable::Deserializer::new(bytes));
    let key = K::deserialize(&mut reader)?;
    if reader.0.has_remaining() {
        Err(Error::TrailingCharacters)
    } else {
        Ok(key)
    }
}

/// Panics if `key` would share its row with a different key.
///
/// Generated keys can't show this, because decoding them leaves out the same things as encoding.
#[inline]
pub(super) fn guard_key<K: Message + Ord, Q: Borrow<K>>(key: impl FnOnce() -> Q) {
    if Rules::guard_rows()
        && !Known::is_lossless::<K>()
        && let Some(why) = find_loss(key().borrow())
    {
        panic!("a table cannot use this `{}`: {why}", type_name::<K>());
    }
}

fn find_loss<K: Message + Ord>(key: &K) -> Option<String> {
    let decoded = with_encoded_key(key, |bytes| catch(|| try_decode::<K>(bytes)));
    if matches!(decoded, Ok(Ok(decoded)) if decoded.cmp(key).is_eq()) {
        return None;
    }

    let encoding = Encoding::guarded(Known::schema_of::<K>());
    Some(match encoding.encode(key) {
        Err(why) => why.to_string(),
        Ok(_) => "its stored form is that of a different key, so the two would share a row. A key \
                  must not depend on what isn't stored, such as a skipped field, an IPv6 scope, \
                  the sign of a zero or digits that serde rounds away. Clear that part first"
            .to_owned(),
    })
}

/// Checks that a table can have keys of type `K`, and returns any flaw that format 1 tolerates.
///
/// The caller prefixes both texts with the table's name.
pub(super) fn check_key_type<K: Message + Ord>(schema: &Schema) -> Result<Option<String>, String> {
    check_order::<K>(schema)?;
    Ok(samples_of::<K>().iter().find_map(|(key, place)| {
        // The type itself may refuse to write a generated value.
        memcomparable::to_vec(key).ok()?;
        Some(format!(
            "cannot store some keys of the type `{}`, such as one with {place}: {}",
            type_name::<K>(),
            catch(|| find_loss(key)).ok()??
        ))
    }))
}

/// Checks that encoding preserves the order of generated keys.
fn check_order<K: Message + Ord>(schema: &Schema) -> Result<(), String> {
    let keys = generate::<K>(schema);
    if keys.is_empty() {
        tracing::warn!(
            "cannot check the order of table keys of type `{}`, because it rejects all generated \
             values. Test the service in the simulator, which checks real keys",
            type_name::<K>()
        );
    }

    let fault = match catch(|| find_order_violation(keys)) {
        Ok(None) => return Ok(()),
        Ok(Some(fault)) => fault,
        Err(panic) => format!("a generated key panics ({panic})"),
    };
    Err(format!(
        "cannot have keys of the type `{}`: {fault}. {KEY_TYPE_ADVICE}",
        type_name::<K>()
    ))
}

/// Describes the first key that doesn't round-trip, or whose encoding sorts differently from its
/// `Ord`.
fn find_order_violation<K: Message + Ord>(mut keys: Vec<(K, String)>) -> Option<String> {
    keys.sort_by(|(one, _), (other, _)| one.cmp(other));

    let mut previous: Option<(&K, &str, Vec<u8>)> = None;
    for (key, text) in &keys {
        let bytes = match memcomparable::to_vec(key) {
            Ok(bytes) => bytes,
            Err(Error::NotSupported(what)) => {
                return Some(format!("a key cannot contain a {what}"));
            }
            // The type itself refuses to write this value.
            Err(_) => continue,
        };

        if !try_decode::<K>(&bytes).is_ok_and(|decoded| decoded == *key) {
            return Some(format!(
                "the key ({text}) changes when it is written and read back"
            ));
        }

        if let Some((before, before_text, before_bytes)) = previous
            && before.cmp(key) != before_bytes.cmp(&bytes)
        {
            let relation = if before < key {
                "less than"
            } else {
                "equal to"
            };
            return Some(format!(
                "({before_text}) is {relation} ({text}) by its `Ord`, but not in its stored form"
            ));
        }
        previous = Some((key, text, bytes));
    }
    None
}

struct Reader<'a>(memcomparable::Deserializer<&'a [u8]>);

macro_rules! forward {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.0.$method(visitor)
        })*
    };
}

impl<'de> Deserializer<'de> for &mut Reader<'de> {
    type Error = Error;

    forward! {
        deserialize_any deserialize_ignored_any deserialize_identifier deserialize_map
        deserialize_unit deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_i128 deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
        deserialize_u128 deserialize_bool deserialize_f32 deserialize_f64 deserialize_char
        deserialize_string deserialize_byte_buf
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_string(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_byte_buf(visitor)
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

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if bool::deserialize(&mut *self)? {
            visitor.visit_some(self)
        } else {
            visitor.visit_none()
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Items {
            from: self,
            remaining: None,
        })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Items {
            from: self,
            remaining: Some(len),
        })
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
        self.deserialize_tuple(fields.len(), visitor)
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

impl<'de> EnumAccess<'de> for &mut Reader<'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        let index = u8::deserialize(&mut *self)?;
        let variant = seed.deserialize(U32Deserializer::<Error>::new(index.into()))?;
        Ok((variant, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Reader<'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }
}

struct Items<'a, 'de> {
    from: &'a mut Reader<'de>,
    /// `None` for a list, where a flag precedes each item.
    remaining: Option<usize>,
}

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let has_next = match &mut self.remaining {
            Some(0) => false,
            Some(remaining) => {
                *remaining -= 1;
                true
            }
            None => bool::deserialize(&mut *self.from)?,
        };
        if !has_next {
            return Ok(None);
        }
        seed.deserialize(&mut *self.from).map(Some)
    }
}
