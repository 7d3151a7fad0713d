//! JSON schemas of types that implement `Deserialize`, so that users need no further derive macro.

use hovercraft_core::service::schema::{Primitive, Schema, Shape, ShapeId, Variant};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

/// Returns the schema of the JSON from which `T` can be deserialized. A part of `T` that could not
/// be examined, or that contains itself, permits anything.
pub(crate) fn of<T: DeserializeOwned>() -> Value {
    describe(&Schema::of_text::<T>(), Schema::ROOT, &[])
}

/// Describes one shape, which lies within the shapes `around`.
fn describe(schema: &Schema, id: ShapeId, around: &[ShapeId]) -> Value {
    if around.contains(&id) {
        return json!({});
    }
    let part = |part: &ShapeId| describe(schema, *part, &[around, &[id]].concat());
    match schema.shape(id) {
        Shape::Unknown => json!({}),
        Shape::Primitive(kind) => primitive(*kind),
        Shape::Newtype(_, inner) => part(inner),
        Shape::Option(item) => json!({ "anyOf": [part(item), { "type": "null" }] }),
        Shape::Seq(item) => json!({ "type": "array", "items": part(item) }),
        Shape::Map(_, value) => json!({ "type": "object", "additionalProperties": part(value) }),
        Shape::Tuple(items) => {
            let items: Vec<Value> = items.iter().map(part).collect();
            json!({ "type": "array", "prefixItems": items, "minItems": items.len(), "maxItems": items.len() })
        }
        Shape::Struct(_, fields) => {
            let named =
                fields.iter().flat_map(|field| field.names.iter().map(|name| (name.into(), part(&field.shape))));
            // A field with aliases is required under no single name.
            let required =
                fields.iter().filter(|field| field.has_default != Some(true) && field.names.iter().count() == 1);
            let required: Vec<_> = required.map(|field| field.names.first()).collect();
            json!({ "type": "object", "properties": named.collect::<Map<_, _>>(), "required": required })
        }
        Shape::Enum(_, variants) if variants.iter().all(|variant| variant.shape.is_none()) => {
            json!({ "enum": variants.iter().flat_map(|variant| variant.names.iter()).collect::<Vec<_>>() })
        }
        Shape::Enum(_, variants) => {
            let named = |Variant { names, shape }: &Variant| {
                names.iter().map(|name| variant(name, shape.as_ref().map(part))).collect::<Vec<_>>()
            };
            json!({ "oneOf": variants.iter().flat_map(named).collect::<Vec<_>>() })
        }
    }
}

fn variant(name: &str, contents: Option<Value>) -> Value {
    match contents {
        None => json!({ "const": name }),
        Some(contents) => {
            json!({ "type": "object", "properties": { name: contents }, "required": [name], "additionalProperties": false })
        }
    }
}

fn primitive(kind: Primitive) -> Value {
    match kind {
        Primitive::Unit => json!({ "type": "null" }),
        Primitive::Bool => json!({ "type": "boolean" }),
        Primitive::I8 => integer(i8::MIN.into(), i8::MAX.into()),
        Primitive::I16 => integer(i16::MIN.into(), i16::MAX.into()),
        Primitive::I32 => integer(i32::MIN.into(), i32::MAX.into()),
        Primitive::I64 | Primitive::I128 => json!({ "type": "integer" }),
        Primitive::U8 => integer(0, u8::MAX.into()),
        Primitive::U16 => integer(0, u16::MAX.into()),
        Primitive::U32 => integer(0, u32::MAX.into()),
        Primitive::U64 | Primitive::U128 => json!({ "type": "integer", "minimum": 0 }),
        Primitive::F32 | Primitive::F64 => json!({ "type": "number" }),
        Primitive::Char => json!({ "type": "string", "minLength": 1, "maxLength": 1 }),
        Primitive::String => json!({ "type": "string" }),
        Primitive::Bytes => json!({ "type": "array", "items": integer(0, 255) }),
    }
}

/// Schema of an integer between two bounds.
fn integer(minimum: i64, maximum: i64) -> Value {
    json!({ "type": "integer", "minimum": minimum, "maximum": maximum })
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
    fn a_type_that_contains_itself_permits_anything_there() {
        let schema = of::<Term>();
        let variants = schema["oneOf"].as_array().unwrap();
        assert_eq!(variants[0]["properties"]["Sum"]["prefixItems"], json!([{}, {}]));
        assert_eq!(variants[1]["properties"]["Number"], json!({ "type": "integer" }));
        assert_eq!(variants[2]["properties"]["Address"], json!({ "type": "string" }));
    }
}
