//! The types of a service as the components of OpenAPI. They follow from `Deserialize`, so users
//! need no further derive macro.
//!
//! Generators of clients make a class of each object and each enum. They invent names for nameless
//! ones, which collide. So each struct, map, enum and variant is a named component.

use std::collections::BTreeSet;

use hovercraft_core::service::schema::{Field, Primitive, Schema, Shape, ShapeId, Variant};
use serde_json::{Map, Value, json};

/// Names of the OpenAPI components for the request, reply and event types of a service.
pub(crate) const ROOTS: [&str; 3] = ["Request", "Reply", "Event"];

/// Names that the code generator openapi-python-client uses in its own output. No OpenAPI component
/// may have one of these names, because its generated class would clash.
const NAMES_OF_GENERATORS: &str = "Any AuthenticatedClient Client Enum False File HTTPStatus \
                                   Literal Mapping None Response Self StrEnum T True TypeVar \
                                   Union Unset";

/// A Rust type that the service uses: a schema, and the id of that type's description in it. The
/// schema also describes the nested types.
type Type<'a> = (&'a Schema, ShapeId);

/// Adds the schemas of a service's request, reply and event types to `components`, the named
/// schemas of the OpenAPI document.
pub(crate) fn add(components: &mut Map<String, Value>, schemas: &[Schema; 3]) {
    let taken = components
        .keys()
        .map(String::as_str)
        .chain(ROOTS)
        .chain(NAMES_OF_GENERATORS.split(' '));
    let taken = taken.map(folded).collect();
    let named = Vec::new();
    let mut writer = Writer {
        components,
        taken,
        named,
        is_request: false,
    };
    // Requests come last, so that a struct is closed only if no reply and no event contains it.
    for (root, schema) in ROOTS.into_iter().zip(schemas).rev() {
        writer.is_request = root == ROOTS[0];
        let mut id = Schema::ROOT;
        while let Shape::Newtype(_, inner) = schema.shape(id) {
            id = *inner;
        }
        writer.define((schema, id), root);
    }
}

pub(crate) fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

struct Writer<'a> {
    components: &'a mut Map<String, Value>,
    /// The component names in use, in lower case and without punctuation (see [`folded`]).
    taken: BTreeSet<String>,
    /// The types for which an OpenAPI component was already created, each with that component's
    /// name.
    named: Vec<(Type<'a>, String)>,
    is_request: bool,
}

impl<'a> Writer<'a> {
    /// Returns the JSON schema of a nested type, or a reference to its named schema (OpenAPI
    /// component). A type without a name of its own is named after `place`. `around` lists the
    /// enclosing types up to the nearest component, to detect recursion.
    fn part(&mut self, (schema, id): Type<'a>, place: &str, around: &[ShapeId]) -> Value {
        let name = match schema.shape(id) {
            Shape::Struct(name, _) if name.contains("::") => &format!("{place}Fields"),
            Shape::Struct(name, _) | Shape::Enum(name, _) => name,
            Shape::Map(..) => &format!("{place}Map"),
            // Generators cannot follow a list that contains itself with no object in between.
            _ if around.contains(&id) => return json!({}),
            _ => return self.describe((schema, id), place, &[around, &[id]].concat()),
        };
        let is_known = |known: &Type<'_>| is_same(*known, (schema, id), &mut BTreeSet::new());
        if let Some((_, name)) = self.named.iter().find(|(known, _)| is_known(known)) {
            return reference(name);
        }
        let name = self.free_name(name);
        self.define((schema, id), &name);
        reference(&name)
    }

    fn define(&mut self, of: Type<'a>, name: &str) {
        self.named.push((of, name.to_owned()));
        let described = self.describe(of, name, &[of.1]);
        self.components.insert(name.to_owned(), described);
    }

    fn describe(&mut self, (schema, id): Type<'a>, name: &str, around: &[ShapeId]) -> Value {
        let mut part = |id: &ShapeId| self.part((schema, *id), name, around);
        match schema.shape(id) {
            Shape::Unknown => json!({}),
            Shape::Primitive(kind) => primitive(*kind),
            Shape::Newtype(_, inner) => part(inner),
            Shape::Option(item) => json!({ "anyOf": [part(item), { "type": "null" }] }),
            Shape::Seq(item) => json!({ "type": "array", "items": part(item) }),
            Shape::Map(_, value) => {
                json!({ "type": "object", "additionalProperties": self.part((schema, *value), name, &[]) })
            }
            Shape::Tuple(items) => {
                let (key, described) = match &items[..] {
                    [] => ("items", json!({})),
                    [first, rest @ ..] if rest.iter().all(|item| item == first) => {
                        ("items", part(first))
                    }
                    _ => ("prefixItems", items.iter().map(part).collect()),
                };
                json!({ "type": "array", key: described, "minItems": items.len(), "maxItems": items.len() })
            }
            Shape::Struct(_, fields) => self.fields(schema, fields, name),
            Shape::Enum(_, variants) => self.variants(schema, variants, name),
        }
    }

    fn fields(&mut self, schema: &'a Schema, fields: &[Field], name: &str) -> Value {
        let mut properties = Map::new();
        let mut required = Vec::new();
        for Field {
            names,
            shape,
            has_default,
        } in fields
        {
            let described = self.part((schema, *shape), &format!("{name}_{}", names.first()), &[]);
            properties.extend(
                names
                    .iter()
                    .map(|name| (name.to_owned(), described.clone())),
            );
            // A field with aliases is required under no single name.
            if !has_default.unwrap_or(matches!(schema.shape(*shape), Shape::Option(_)))
                && names.iter().count() == 1
            {
                required.push(names.first());
            }
        }
        let mut object =
            json!({ "type": "object", "properties": properties, "required": required });
        if self.is_request {
            object["additionalProperties"] = false.into();
        }
        object
    }

    fn variants(&mut self, schema: &'a Schema, variants: &[Variant], name: &str) -> Value {
        let all: Vec<_> = variants
            .iter()
            .flat_map(|of| of.names.iter().map(|tag| (tag, of.shape)))
            .collect();
        if all.is_empty() {
            return json!({ "not": {} });
        }
        // Generators write the members of an enum in capitals, where `Get` and `get` would collide.
        let units: BTreeSet<_> = all
            .iter()
            .filter(|(_, shape)| shape.is_none())
            .map(|(tag, _)| folded(tag))
            .collect();
        if units.len() == all.len() {
            return json!({ "type": "string", "enum": all.iter().map(|(tag, _)| tag).collect::<Vec<_>>() });
        }
        let variant = |(tag, shape): (&str, Option<ShapeId>)| {
            let name = self.free_name(&format!("{name}_{tag}"));
            let described = match shape.map(|id| self.part((schema, id), &name, &[])) {
                None => json!({ "type": "string", "enum": [tag] }),
                Some(contents) => json!({
                    "type": "object", "properties": { tag: contents }, "required": [tag], "additionalProperties": false
                }),
            };
            self.components.insert(name.clone(), described);
            reference(&name)
        };
        json!({ "oneOf": all.into_iter().map(variant).collect::<Vec<_>>() })
    }

    /// Returns `wanted` in PascalCase. A name that is taken gets a number, as `Page<u64>` does
    /// after `Page<String>`.
    fn free_name(&mut self, wanted: &str) -> String {
        let words = wanted
            .split(|letter: char| !letter.is_ascii_alphanumeric())
            .filter(|word| !word.is_empty());
        let mut base: String = words
            .map(|word| word[..1].to_uppercase() + &word[1..])
            .collect();
        if !base.starts_with(char::is_alphabetic) {
            base.insert_str(0, "Type");
        }
        let mut names = (1..).map(|number| {
            if number == 1 {
                base.clone()
            } else {
                format!("{base}{number}")
            }
        });
        names
            .find(|name| self.taken.insert(folded(name)))
            .expect("the numbers do not end")
    }
}

/// Returns `name` in lower case, with only its ASCII letters and digits. This part remains when an
/// OpenAPI code generator changes the name's case and punctuation.
fn folded(name: &str) -> String {
    name.chars()
        .filter(char::is_ascii_alphanumeric)
        .map(|letter| letter.to_ascii_lowercase())
        .collect()
}

/// Whether two types have the same names and the same structure. The pairs in `assumed` count as
/// equal, which ends the comparison of recursive types.
fn is_same(
    (ours, our): Type<'_>,
    (theirs, their): Type<'_>,
    assumed: &mut BTreeSet<(ShapeId, ShapeId)>,
) -> bool {
    let split = |shape: &Shape| {
        let mut outline = shape.clone();
        let parts: Vec<&mut ShapeId> = match &mut outline {
            Shape::Unknown | Shape::Primitive(_) => Vec::new(),
            Shape::Option(item) | Shape::Seq(item) | Shape::Newtype(_, item) => vec![item],
            Shape::Map(key, value) => vec![key, value],
            Shape::Tuple(items) => items.iter_mut().collect(),
            Shape::Struct(_, fields) => fields.iter_mut().map(|field| &mut field.shape).collect(),
            Shape::Enum(_, variants) => variants
                .iter_mut()
                .filter_map(|variant| variant.shape.as_mut())
                .collect(),
        };
        let parts: Vec<ShapeId> = parts.into_iter().map(std::mem::take).collect();
        (outline, parts)
    };
    if !assumed.insert((our, their)) {
        return true;
    }
    let (our, our_parts) = split(ours.shape(our));
    let (their, their_parts) = split(theirs.shape(their));
    let mut pairs = our_parts.into_iter().zip(their_parts);
    our == their && pairs.all(|(our, their)| is_same((ours, our), (theirs, their), assumed))
}

fn primitive(kind: Primitive) -> Value {
    let bounded = |of: &str, min: i64, max: i64| json!({ "type": "integer", "format": of, "minimum": min, "maximum": max });
    match kind {
        Primitive::Unit => json!({ "type": "null" }),
        Primitive::Bool => json!({ "type": "boolean" }),
        Primitive::I8 => bounded("int32", i8::MIN.into(), i8::MAX.into()),
        Primitive::I16 => bounded("int32", i16::MIN.into(), i16::MAX.into()),
        Primitive::I32 => bounded("int32", i32::MIN.into(), i32::MAX.into()),
        Primitive::U8 => bounded("int32", 0, u8::MAX.into()),
        Primitive::U16 => bounded("int32", 0, u16::MAX.into()),
        Primitive::U32 => bounded("int64", 0, u32::MAX.into()),
        // These have no bounds of their own, because tools read a bound as a float and round it.
        Primitive::I64 => json!({ "type": "integer", "format": "int64" }),
        Primitive::I128 => json!({ "type": "integer", "format": "int128" }),
        Primitive::U64 => json!({ "type": "integer", "format": "uint64", "minimum": 0 }),
        Primitive::U128 => json!({ "type": "integer", "format": "uint128", "minimum": 0 }),
        Primitive::F32 => json!({ "type": "number", "format": "float" }),
        Primitive::F64 => json!({ "type": "number", "format": "double" }),
        Primitive::Char => json!({ "type": "string", "minLength": 1, "maxLength": 1 }),
        Primitive::String => json!({ "type": "string" }),
        Primitive::Bytes => json!({
            "description": "Bytes: a string stands for its UTF-8",
            "anyOf": [{ "type": "string" }, { "type": "array", "items": primitive(Primitive::U8) }],
        }),
    }
}

#[cfg(test)]
mod tests;
