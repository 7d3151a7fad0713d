//! JSON schemas of types that implement `Deserialize`.
//!
//! A type tells its deserializer what it expects next. The one in this module notes that, and
//! answers with an invented value. An enum gets another variant in each pass, until all of them
//! have been seen. So users need no further derive macro.

mod node;

use serde::de::value::StrDeserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, IntoDeserializer, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};
use serde_json::{Value, json};

use self::node::{Container, Node, Variant};

/// Maximum number of passes over a type. A type with more variants gets an incomplete schema.
const PASSES_MAX: usize = 1000;
/// Maximum depth to which types are nested. A recursive type that has no finite value exceeds it.
const DEPTH_MAX: usize = 64;

/// Returns the schema of the JSON from which `T` can be deserialized. A part of `T` that refuses
/// the invented values, or that contains itself, permits anything.
pub(crate) fn of<T: DeserializeOwned>() -> Value {
    let mut node = Node::Unknown;
    for _ in 0..PASSES_MAX {
        // A type may refuse an invented value. Its parts before that value are known nevertheless.
        let around = Around { named: None, depth: 0, is_recursive: false };
        _ = T::deserialize(Tracer { node: &mut node, around });
        if node.is_complete() {
            break;
        }
    }
    node.schema()
}

/// The types that enclose the part that is being traced.
#[derive(Clone, Copy)]
struct Around<'a> {
    /// The innermost named type.
    named: Option<&'a Named<'a>>,
    depth: usize,
    /// Whether the part lies within a recursive occurrence of an enclosing type. The invented value
    /// must then end soon.
    is_recursive: bool,
}

/// A struct or an enum. The names of its parts tell types with the same name apart.
struct Named<'a> {
    name: &'static str,
    parts: &'static [&'static str],
    around: Option<&'a Self>,
}

impl Around<'_> {
    fn contains(&self, name: &str, parts: &[&str]) -> bool {
        let mut next = self.named;
        while let Some(named) = next {
            if (named.name, named.parts) == (name, parts) {
                return true;
            }
            next = named.around;
        }
        false
    }
}

/// The error of a pass: the type has refused an invented value, or has no finite value.
type Refused = serde::de::value::Error;

/// Deserializer for the part of the type at `node`.
struct Tracer<'a> {
    node: &'a mut Node,
    around: Around<'a>,
}

impl Tracer<'_> {
    /// Calls `trace` for a struct or an enum, and records that type as the one that encloses its
    /// parts.
    fn named<T>(
        self,
        name: &'static str,
        parts: &'static [&'static str],
        trace: impl FnOnce(&mut Node, Around<'_>) -> Result<T, Refused>,
    ) -> Result<T, Refused> {
        let Around { named, depth, is_recursive } = self.around;
        if depth >= DEPTH_MAX {
            return Err(Refused::custom("the type has no finite value"));
        }
        let repeats = is_recursive || self.around.contains(name, parts);
        let here = Named { name, parts, around: named };
        let within = Around { named: Some(&here), depth: depth + 1, is_recursive: repeats };
        if repeats {
            // The inner occurrence permits anything.
            *self.node = Node::Leaf(json!({}));
            return trace(&mut Node::Unknown, within);
        }
        trace(self.node, within)
    }
}

/// Implements the methods for types without parts.
macro_rules! leaves {
    ($($method:ident: $schema:expr, $visit:ident($($value:expr)?);)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
            *self.node = Node::Leaf($schema);
            visitor.$visit($($value)?)
        })*
    };
}

/// Schema of an integer between two bounds.
fn integer(minimum: i64, maximum: i64) -> Value {
    json!({ "type": "integer", "minimum": minimum, "maximum": maximum })
}

fn bytes() -> Value {
    json!({ "type": "array", "items": integer(0, 255) })
}

impl<'de> Deserializer<'de> for Tracer<'_> {
    type Error = Refused;

    // Numbers are 1, so that types such as `NonZeroU32` accept them.
    leaves! {
        deserialize_any: json!({}), visit_unit();
        deserialize_ignored_any: json!({}), visit_unit();
        deserialize_identifier: json!({ "type": "string" }), visit_str("");
        deserialize_bool: json!({ "type": "boolean" }), visit_bool(false);
        deserialize_i8: integer(i8::MIN.into(), i8::MAX.into()), visit_i8(1);
        deserialize_i16: integer(i16::MIN.into(), i16::MAX.into()), visit_i16(1);
        deserialize_i32: integer(i32::MIN.into(), i32::MAX.into()), visit_i32(1);
        deserialize_i64: json!({ "type": "integer" }), visit_i64(1);
        deserialize_i128: json!({ "type": "integer" }), visit_i128(1);
        deserialize_u8: integer(0, u8::MAX.into()), visit_u8(1);
        deserialize_u16: integer(0, u16::MAX.into()), visit_u16(1);
        deserialize_u32: integer(0, u32::MAX.into()), visit_u32(1);
        deserialize_u64: json!({ "type": "integer", "minimum": 0 }), visit_u64(1);
        deserialize_u128: json!({ "type": "integer", "minimum": 0 }), visit_u128(1);
        deserialize_f32: json!({ "type": "number" }), visit_f32(1.0);
        deserialize_f64: json!({ "type": "number" }), visit_f64(1.0);
        deserialize_char: json!({ "type": "string", "minLength": 1, "maxLength": 1 }), visit_char('a');
        deserialize_str: json!({ "type": "string" }), visit_str("");
        deserialize_string: json!({ "type": "string" }), visit_str("");
        deserialize_bytes: bytes(), visit_bytes(b"");
        deserialize_byte_buf: bytes(), visit_bytes(b"");
        deserialize_unit: json!({ "type": "null" }), visit_unit();
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Refused> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, Refused> {
        self.named(name, &[], |node, around| visitor.visit_newtype_struct(Tracer { node, around }))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        let Self { node, around } = self;
        if around.is_recursive {
            visitor.visit_none()
        } else {
            visitor.visit_some(Tracer { node: node.item(Container::Option), around })
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        let Self { node, around } = self;
        let item = if around.is_recursive { None } else { Some(node.item(Container::List)) };
        visitor.visit_seq(Parts { parts: item.into_iter(), around })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Refused> {
        let Self { node, around } = self;
        visitor.visit_seq(Parts { parts: node.tuple(len).iter_mut(), around })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.named(name, &[], |node, around| Tracer { node, around }.deserialize_tuple(len, visitor))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Refused> {
        let Self { node, around } = self;
        let entry = if around.is_recursive { None } else { Some((None, node.item(Container::Map))) };
        visitor.visit_map(Entries { entries: entry.into_iter(), value: None, around })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.named(name, fields, |node, around| {
            let entries = node.fields(fields).iter_mut().map(|(name, node)| (Some(*name), node));
            visitor.visit_map(Entries { entries, value: None, around })
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Refused> {
        self.named(name, variants, |node, around| {
            let all = node.variants(variants);
            let chosen = if around.is_recursive {
                // One of the variants ends the recursion.
                around.depth.checked_rem(all.len())
            } else {
                // A variant that refuses its values does not keep the others from their turn.
                let open = all.iter().enumerate().filter(|(_, variant)| !variant.is_complete());
                open.min_by_key(|(_, variant)| variant.visits).map_or(Some(0), |(at, _)| Some(at))
            };
            let variant = chosen.and_then(|chosen| all.get_mut(chosen)).ok_or_else(|| Refused::custom("no variant"))?;
            variant.visits += 1;
            visitor.visit_enum(Chosen { variant, around })
        })
    }
}

/// The items of a list or a tuple.
struct Parts<'a, I> {
    parts: I,
    around: Around<'a>,
}

impl<'de, 'a, I: Iterator<Item = &'a mut Node>> SeqAccess<'de> for Parts<'a, I> {
    type Error = Refused;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Refused> {
        self.parts.next().map(|node| seed.deserialize(Tracer { node, around: self.around })).transpose()
    }
}

/// The fields of a struct, or an entry of a map, whose key has no name.
struct Entries<'a, I> {
    entries: I,
    value: Option<&'a mut Node>,
    around: Around<'a>,
}

impl<'de, 'a, I: Iterator<Item = (Option<&'static str>, &'a mut Node)>> MapAccess<'de> for Entries<'a, I> {
    type Error = Refused;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Refused> {
        let Some((name, value)) = self.entries.next() else { return Ok(None) };
        self.value = Some(value);
        match name {
            Some(name) => seed.deserialize(name.into_deserializer()),
            None => seed.deserialize(Tracer { node: &mut Node::Unknown, around: self.around }),
        }
        .map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Refused> {
        let node = self.value.take().ok_or_else(|| Refused::custom("a value without a key"))?;
        seed.deserialize(Tracer { node, around: self.around })
    }
}

/// The variant that an enum gets in this pass.
struct Chosen<'a> {
    variant: &'a mut Variant,
    around: Around<'a>,
}

impl<'a> Chosen<'a> {
    fn content(self) -> Tracer<'a> {
        Tracer { node: self.variant.content.get_or_insert(Node::Unknown), around: self.around }
    }
}

impl<'de> EnumAccess<'de> for Chosen<'_> {
    type Error = Refused;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Refused> {
        let name: StrDeserializer<'_, Refused> = self.variant.name.into_deserializer();
        Ok((seed.deserialize(name)?, self))
    }
}

impl<'de> VariantAccess<'de> for Chosen<'_> {
    type Error = Refused;

    fn unit_variant(self) -> Result<(), Refused> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Refused> {
        seed.deserialize(self.content())
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Refused> {
        self.content().deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &'static [&'static str], visitor: V) -> Result<V::Value, Refused> {
        let Tracer { node, around } = self.content();
        let entries = node.fields(fields).iter_mut().map(|(name, node)| (Some(*name), node));
        visitor.visit_map(Entries { entries, value: None, around })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::IpAddr;
    use std::num::NonZeroU8;

    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize)]
    #[expect(dead_code, reason = "only the type matters")]
    enum Request {
        Show,
        Place { side: Side, price: f64, note: Option<String> },
        Cancel(u64),
        Swap(Side, NonZeroU8),
    }

    #[derive(Deserialize)]
    enum Side {
        Buy,
        Sell,
    }

    #[test]
    fn every_variant_is_found_also_within_others() {
        let side = json!({ "enum": ["Buy", "Sell"] });
        let variant = |name: &str, content: Value| {
            json!({
                "type": "object", "properties": { name: content }, "required": [name], "additionalProperties": false
            })
        };
        let place = json!({
            "type": "object",
            "properties": {
                "side": side,
                "price": { "type": "number" },
                "note": { "anyOf": [{ "type": "string" }, { "type": "null" }] },
            },
            "required": ["side", "price"],
        });
        let swap = json!({ "type": "array", "prefixItems": [side, integer(0, 255)], "minItems": 2, "maxItems": 2 });
        let expected = json!({ "oneOf": [
            { "const": "Show" },
            variant("Place", place),
            variant("Cancel", json!({ "type": "integer", "minimum": 0 })),
            variant("Swap", swap),
        ] });
        assert_eq!(of::<Request>(), expected);
    }

    #[test]
    fn lists_maps_and_plain_types() {
        assert_eq!(of::<Vec<bool>>(), json!({ "type": "array", "items": { "type": "boolean" } }));
        let map = json!({ "type": "object", "additionalProperties": { "enum": ["Buy", "Sell"] } });
        assert_eq!(of::<BTreeMap<String, Side>>(), map);
        assert_eq!(of::<()>(), json!({ "type": "null" }));
    }

    #[derive(Deserialize)]
    #[expect(dead_code, reason = "only the type matters")]
    enum Term {
        Sum(Box<Self>, Box<Self>),
        Number(i64),
        Address(IpAddr),
    }

    #[test]
    fn types_that_contain_themselves_or_refuse_a_value_permit_anything_there() {
        let schema = of::<Term>();
        let variants = schema["oneOf"].as_array().unwrap();
        assert_eq!(variants[0]["properties"]["Sum"]["prefixItems"], json!([{}, {}]));
        assert_eq!(variants[1]["properties"]["Number"], json!({ "type": "integer" }));
        assert_eq!(variants[2]["properties"]["Address"], json!({ "type": "string" }));
    }
}
