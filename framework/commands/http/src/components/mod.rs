//! Describes a service's types as OpenAPI components, using schemas derived from `Deserialize`.
//!
//! Tools that generate clients from OpenAPI create a class for each object and enum. If a type has
//! no name they invent one, and the invented names can collide. We therefore give a name to every
//! struct, map, enum and variant.

use std::collections::{BTreeMap, BTreeSet};

use hovercraft_commands::json::NON_FINITE;
use hovercraft_commands::methods::JsonMethod;
use hovercraft_core::service::NESTING_MAX;
use hovercraft_core::service::schema::{Field, Primitive, Schema, Shape, ShapeId, Variant};
use serde_json::{Map, Value, json};

pub(crate) const ROOTS: [&str; 3] = ["Request", "Reply", "Event"];

/// Names that openapi-python-client uses in its own output, and that would clash with a component's
/// class.
const RESERVED_NAMES: &str = "Any AuthenticatedClient Client Enum False File HTTPStatus \
                              Literal Mapping None Response Self StrEnum T True TypeVar \
                              Union Unset";

#[derive(Clone, Copy)]
struct Type<'a> {
    schema: &'a Schema,
    id: ShapeId,
}

impl<'a> Type<'a> {
    fn shape(self) -> &'a Shape {
        self.schema.shape(self.id)
    }

    fn with_id(self, id: ShapeId) -> Self {
        Self { id, ..self }
    }

    fn without_newtypes(mut self) -> Self {
        // The bound is for a type such as `struct Endless(Box<Endless>)`.
        for _ in 0..NESTING_MAX {
            if let Shape::Newtype(_, inner) = self.shape() {
                self.id = *inner;
            }
        }
        self
    }

    fn can_be_null(self) -> bool {
        matches!(
            self.without_newtypes().shape(),
            Shape::Option(_) | Shape::Primitive(Primitive::Unit)
        )
    }

    /// Whether every value can be the key of an object. Otherwise a map may be a list of pairs.
    fn is_object_key(self) -> bool {
        match self.without_newtypes().shape() {
            Shape::Primitive(kind) => !matches!(kind, Primitive::Unit | Primitive::Bytes),
            Shape::Enum(_, variants) => variants.iter().all(|variant| variant.shape.is_none()),
            _ => false,
        }
    }
}

struct NamedType<'a> {
    ty: Type<'a>,
    name: String,
}

/// The JSON schemas of one method's operations.
pub(crate) struct MethodTypes<'a> {
    pub(crate) method: &'a JsonMethod,
    pub(crate) arguments: Option<Value>,
    pub(crate) value: Value,
    /// The response for `Err`, if the method returns a `Result`.
    pub(crate) problem: Option<Value>,
}

/// Adds the request, reply and event types to `components`.
pub(crate) fn add_service_types(components: &mut Map<String, Value>, schemas: &[Schema; 3]) {
    let mut writer = Writer::new(components);

    // Requests go last, so that a struct rejects unknown fields only if no reply or event uses it.
    for (root, schema) in ROOTS.into_iter().zip(schemas).rev() {
        writer.is_request = root == ROOTS[0];
        writer.define_root(schema, root);
    }
}

/// Adds the event type and the types of `methods` to `components`, which must contain `Problem`.
///
/// The request and reply stay untyped. Their variants, such as `AddV2`, would give a generated
/// client a second and more confusing set of classes.
pub(crate) fn add_method_types<'a>(
    components: &mut Map<String, Value>,
    [request, reply, event]: &[Schema; 3],
    methods: &'a [JsonMethod],
) -> Vec<MethodTypes<'a>> {
    for root in &ROOTS[..2] {
        let description = "A method's variant in serde's JSON form. Prefer POST /call/NAME.";
        components.insert((*root).to_owned(), json!({ "description": description }));
    }

    let mut writer = Writer::new(components);
    writer.names_results_by_use = true;
    writer.define_root(event, ROOTS[2]);

    let mut all = Vec::new();
    for method in methods {
        let of_reply = |id| Type { schema: reply, id };
        let name = method.name();
        all.push(MethodTypes {
            method,
            arguments: None,
            value: writer.describe_nested(of_reply(method.value_shape()), name, &[]),
            problem: method
                .error_shape()
                .map(|id| writer.define_problem(of_reply(id), name)),
        });
    }

    // Arguments go last, for the same reason as requests.
    writer.is_request = true;
    for types in &mut all {
        if let Some(id) = types.method.arguments_shape() {
            let name = writer.claim_unique_name(&format!("{}_arguments", types.method.name()));
            let schema = request;
            writer.define(Type { schema, id }, &name);
            types.arguments = Some(reference(&name));
        }
    }
    all
}

pub(crate) fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

struct Writer<'a> {
    components: &'a mut Map<String, Value>,
    taken_names: BTreeSet<String>,
    named_types: Vec<NamedType<'a>>,
    /// The actual names of the components that [`shared`](Self::shared) has defined.
    shared_names: BTreeMap<&'static str, String>,
    is_request: bool,
    /// Whether a nested `Result` gets a name such as `BatchResult`, instead of `Result2`.
    names_results_by_use: bool,
}

impl<'a> Writer<'a> {
    fn new(components: &'a mut Map<String, Value>) -> Self {
        let taken_names = components
            .keys()
            .map(String::as_str)
            .chain(ROOTS)
            .chain(RESERVED_NAMES.split(' '))
            .map(normalize_name)
            .collect();
        Self {
            components,
            taken_names,
            named_types: Vec::new(),
            shared_names: BTreeMap::new(),
            is_request: false,
            names_results_by_use: false,
        }
    }

    fn define_root(&mut self, schema: &'a Schema, name: &str) {
        let id = Schema::ROOT;
        self.define(Type { schema, id }.without_newtypes(), name);
    }

    /// Returns a reference to a component that is the same for all types, and defines it on first
    /// use. `describe` gets that reference too.
    fn shared(&mut self, wanted: &'static str, describe: fn(Value) -> Value) -> Value {
        if let Some(name) = self.shared_names.get(wanted) {
            return reference(name);
        }
        let name = self.claim_unique_name(wanted);
        let own = reference(&name);
        self.components.insert(name.clone(), describe(own.clone()));
        self.shared_names.insert(wanted, name);
        own
    }

    /// Defines a `Problem` that also has the `error` of `method`, and returns a reference to it.
    fn define_problem(&mut self, error: Type<'a>, method: &str) -> Value {
        let mut problem = self.components["Problem"].clone();
        problem["properties"]["error"] =
            self.describe_nested(error, &format!("{method}_error"), &[]);
        if let Some(required) = problem["required"].as_array_mut() {
            required.push("error".into());
        }

        let name = self.claim_unique_name(&format!("{method}_problem"));
        self.components.insert(name.clone(), problem);
        reference(&name)
    }

    /// Returns the JSON schema of a nested type, or a reference to its component. `context_name`
    /// names an anonymous type, and `enclosing` detects recursion.
    fn describe_nested(
        &mut self,
        ty: Type<'a>,
        context_name: &str,
        enclosing: &[ShapeId],
    ) -> Value {
        let name = match ty.shape() {
            Shape::Struct(name, _) if name.contains("::") => &format!("{context_name}Fields"),
            Shape::Enum(name, _) if name == "Result" && self.names_results_by_use => {
                &format!("{context_name}Result")
            }
            Shape::Struct(name, _) | Shape::Enum(name, _) => name,
            Shape::Map(key, _) if ty.with_id(*key).is_object_key() => &format!("{context_name}Map"),
            // Generators can't handle a list that contains itself with no object in between.
            _ if enclosing.contains(&ty.id) => return json!({}),
            _ => return self.describe(ty, context_name, &[enclosing, &[ty.id]].concat()),
        };

        let existing = self
            .named_types
            .iter()
            .find(|named| is_same_type(named.ty, ty, &mut BTreeSet::new()));
        if let Some(existing) = existing {
            return reference(&existing.name);
        }

        let name = self.claim_unique_name(name);
        self.define(ty, &name);
        reference(&name)
    }

    fn define(&mut self, ty: Type<'a>, name: &str) {
        self.named_types.push(NamedType {
            ty,
            name: name.to_owned(),
        });
        let described = self.describe(ty, name, &[ty.id]);
        self.components.insert(name.to_owned(), described);
    }

    /// Returns the inline JSON schema of `ty`, and defines components for the types that it
    /// contains.
    fn describe(&mut self, ty: Type<'a>, name: &str, enclosing: &[ShapeId]) -> Value {
        let mut nested = |id: &ShapeId| self.describe_nested(ty.with_id(*id), name, enclosing);
        match ty.shape() {
            Shape::Unknown => json!({}),
            Shape::Primitive(kind @ (Primitive::F32 | Primitive::F64)) => {
                let words = |_| json!({ "type": "string", "enum": NON_FINITE });
                json!({ "anyOf": [describe_primitive(*kind), self.shared("NonFinite", words)] })
            }
            Shape::Primitive(kind) => describe_primitive(*kind),
            Shape::Newtype(_, inner) => nested(inner),
            Shape::Option(item) if ty.with_id(*item).can_be_null() => {
                json!({ "anyOf": [nested(item), self.shared("SomeNull", describe_some_null)] })
            }
            Shape::Option(item) => json!({ "anyOf": [nested(item), { "type": "null" }] }),
            Shape::Seq(item) => json!({ "type": "array", "items": nested(item) }),
            Shape::Map(key, value) if ty.with_id(*key).is_object_key() => {
                describe_map(self.describe_nested(ty.with_id(*value), name, &[]))
            }
            Shape::Map(key, value) => {
                let pair = [nested(key), nested(value)];
                let object = self.claim_unique_name(&format!("{name}Map"));
                self.components
                    .insert(object.clone(), describe_map(pair[1].clone()));
                let pair =
                    json!({ "type": "array", "prefixItems": pair, "minItems": 2, "maxItems": 2 });
                json!({ "anyOf": [reference(&object), { "type": "array", "items": pair }] })
            }
            Shape::Tuple(items) => {
                let (key, described) = match &items[..] {
                    [] => ("items", json!({})),
                    [first, rest @ ..] if rest.iter().all(|item| item == first) => {
                        ("items", nested(first))
                    }
                    _ => ("prefixItems", items.iter().map(nested).collect()),
                };
                let len = items.len();
                json!({ "type": "array", key: described, "minItems": len, "maxItems": len })
            }
            Shape::Struct(_, fields) => self.describe_struct(ty, fields, name),
            Shape::Enum(_, variants) => self.describe_enum(ty, variants, name),
        }
    }

    fn describe_struct(&mut self, parent: Type<'a>, fields: &[Field], name: &str) -> Value {
        let mut properties = Map::new();
        let mut required = Vec::new();
        for field in fields {
            let ty = parent.with_id(field.shape);
            let described =
                self.describe_nested(ty, &format!("{name}_{}", field.names.first()), &[]);
            for alias in field.names.iter() {
                properties.insert(alias.to_owned(), described.clone());
            }

            // If a field has aliases, no single name is required.
            let is_optional = field
                .has_default
                .unwrap_or(matches!(ty.shape(), Shape::Option(_)));
            if !is_optional && field.names.iter().count() == 1 {
                required.push(field.names.first());
            }
        }

        let mut object =
            json!({ "type": "object", "properties": properties, "required": required });
        if self.is_request {
            object["additionalProperties"] = false.into();
        }
        object
    }

    /// Describes an enum: as a string enum if it has only unit variants, and otherwise as a choice
    /// between one component per variant.
    fn describe_enum(&mut self, parent: Type<'a>, variants: &[Variant], name: &str) -> Value {
        let alternatives: Vec<_> = variants
            .iter()
            .flat_map(|variant| variant.names.iter().map(|tag| (tag, variant.shape)))
            .collect();
        if alternatives.is_empty() {
            return json!({ "not": {} });
        }

        // Generators uppercase the members of a string enum, so `Get` and `get` would collide.
        let distinct_unit_tags: BTreeSet<_> = alternatives
            .iter()
            .filter(|(_, shape)| shape.is_none())
            .map(|(tag, _)| normalize_name(tag))
            .collect();
        if distinct_unit_tags.len() == alternatives.len() {
            let tags: Vec<_> = alternatives.iter().map(|(tag, _)| tag).collect();
            return json!({ "type": "string", "enum": tags });
        }

        let mut references = Vec::with_capacity(alternatives.len());
        for (tag, shape) in alternatives {
            let name = self.claim_unique_name(&format!("{name}_{tag}"));
            let described = match shape {
                None => json!({ "type": "string", "enum": [tag] }),
                Some(id) => json!({
                    "type": "object",
                    "properties": { tag: self.describe_nested(parent.with_id(id), &name, &[]) },
                    "required": [tag],
                    "additionalProperties": false,
                }),
            };
            self.components.insert(name.clone(), described);
            references.push(reference(&name));
        }
        json!({ "oneOf": references })
    }

    /// Converts `wanted` to PascalCase, and numbers it if it's taken, as for `Page<u64>` after
    /// `Page<String>`.
    fn claim_unique_name(&mut self, wanted: &str) -> String {
        let words = wanted
            .split(|letter: char| !letter.is_ascii_alphanumeric())
            .filter(|word| !word.is_empty());
        let mut base: String = words
            .map(|word| word[..1].to_uppercase() + &word[1..])
            .collect();
        if !base.starts_with(char::is_alphabetic) {
            base.insert_str(0, "Type");
        }

        let mut name = base.clone();
        let mut suffix = 1;
        while !self.taken_names.insert(normalize_name(&name)) {
            suffix += 1;
            name = format!("{base}{suffix}");
        }
        name
    }
}

/// Strips case and punctuation, which code generators don't preserve.
fn normalize_name(name: &str) -> String {
    name.chars()
        .filter(char::is_ascii_alphanumeric)
        .map(|letter| letter.to_ascii_lowercase())
        .collect()
}

/// Compares two types by name and structure. Pairs in `assumed` count as equal, so that the
/// comparison of recursive types terminates.
fn is_same_type(
    left: Type<'_>,
    right: Type<'_>,
    assumed: &mut BTreeSet<(ShapeId, ShapeId)>,
) -> bool {
    if !assumed.insert((left.id, right.id)) {
        return true;
    }

    let mut left_shape = left.shape().clone();
    let mut right_shape = right.shape().clone();
    let left_children = take_children(&mut left_shape);
    let right_children = take_children(&mut right_shape);
    if left_shape != right_shape {
        return false;
    }

    let mut children = left_children.into_iter().zip(right_children);
    children.all(|(a, b)| is_same_type(left.with_id(a), right.with_id(b), assumed))
}

/// Takes the ids out of `shape`, so that what remains is comparable across schemas.
fn take_children(shape: &mut Shape) -> Vec<ShapeId> {
    let children: Vec<&mut ShapeId> = match shape {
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
    children.into_iter().map(std::mem::take).collect()
}

fn describe_map(values: Value) -> Value {
    json!({ "type": "object", "additionalProperties": values })
}

fn describe_some_null(own: Value) -> Value {
    json!({
        "description": "`Some` of a value that is written as null",
        "type": "object",
        "properties": { "Some": { "anyOf": [own, { "type": "null" }] } },
        "required": ["Some"],
        "additionalProperties": false,
    })
}

fn describe_primitive(kind: Primitive) -> Value {
    fn bounded(format: &str, min: i64, max: i64) -> Value {
        json!({ "type": "integer", "format": format, "minimum": min, "maximum": max })
    }

    match kind {
        Primitive::Unit => json!({ "type": "null" }),
        Primitive::Bool => json!({ "type": "boolean" }),
        Primitive::I8 => bounded("int32", i8::MIN.into(), i8::MAX.into()),
        Primitive::I16 => bounded("int32", i16::MIN.into(), i16::MAX.into()),
        Primitive::I32 => bounded("int32", i32::MIN.into(), i32::MAX.into()),
        Primitive::U8 => bounded("int32", 0, u8::MAX.into()),
        Primitive::U16 => bounded("int32", 0, u16::MAX.into()),
        Primitive::U32 => bounded("int64", 0, u32::MAX.into()),
        // No type bounds here, because tools would parse them as floats and round them.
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
            "anyOf": [
                { "type": "string" },
                { "type": "array", "items": describe_primitive(Primitive::U8) },
            ],
        }),
    }
}

#[cfg(test)]
mod tests;
