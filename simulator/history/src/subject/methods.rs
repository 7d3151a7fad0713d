//! Describes a service's methods, and the variants of the enums in their arguments.

use std::collections::BTreeSet;

use hovercraft_core::Service;
use hovercraft_core::service::schema::{Shape, ShapeId, Variant};
use hovercraft_core::service::{MethodTable, Schema, encode};

use super::value::Value;
use super::value_of;

/// The calls that a service offers. The default describes a `StateMachine`, which has one method.
#[derive(Debug, Default)]
pub struct Methods {
    table: MethodTable,
    requests: Option<Requests>,
    /// For each method, the variants that its arguments can contain, such as `Kind::Limit`.
    variants: Vec<BTreeSet<String>>,
}

#[derive(Debug)]
struct Requests {
    /// The schema for text formats, because a [`Value`] has that form.
    schema: Schema,
    decode: fn(&[u8]) -> Option<Value>,
}

impl Methods {
    pub(super) fn of<S: Service>() -> Self {
        let requests = Requests {
            schema: Schema::of_text::<S::Request>(),
            decode: value_of::<S::Request>,
        };
        Self::new(MethodTable::of::<S>(), requests)
    }

    fn new(table: MethodTable, requests: Requests) -> Self {
        let schema = &requests.schema;
        let forms = schema.variants(Schema::ROOT);
        let variants_of = |method| {
            let mut variants = BTreeSet::new();
            if forms.is_empty() {
                list_variants(schema, Schema::ROOT, &mut BTreeSet::new(), &mut variants);
                return variants;
            }

            let is_own = |(index, _): &(u32, _)| table.method_of(&encode(index)) == Some(method);
            let own = Vec::from_iter((0..).zip(forms).filter(is_own).map(|(_, form)| form));
            // Only the newest form of a method has all of its arguments.
            if let ([_, .., newest], Shape::Enum(name, _)) = (&own[..], schema.shape(Schema::ROOT))
            {
                variants.insert(path_of(name, newest));
            }
            for id in own.iter().filter_map(|form| form.shape) {
                // In a batch of requests, the root's variants are methods, which count elsewhere.
                let mut visited = BTreeSet::from([Schema::ROOT]);
                list_variants(schema, id, &mut visited, &mut variants);
            }
            variants
        };

        Self {
            variants: (0..table.names().len()).map(variants_of).collect(),
            table,
            requests: Some(requests),
        }
    }

    /// Returns the table that maps requests to methods.
    pub fn table(&self) -> &MethodTable {
        &self.table
    }

    /// Returns the variants that the arguments of a method can contain.
    pub(super) fn variants_of(&self, method: usize) -> impl Iterator<Item = &String> {
        self.variants.get(method).into_iter().flatten()
    }

    /// Returns the variants that `request` contains.
    pub(super) fn variants_in(&self, request: &[u8]) -> BTreeSet<String> {
        let mut variants = BTreeSet::new();
        if let Some(Requests { schema, decode }) = &self.requests
            && let Some(value) = decode(request)
        {
            find_variants(schema, Schema::ROOT, &value, &mut variants);
        }
        variants
    }
}

fn path_of(enum_name: &str, variant: &Variant) -> String {
    format!("{enum_name}::{}", variant.names)
}

/// Adds each variant that a value of shape `id` can contain to `found`.
fn list_variants(
    schema: &Schema,
    id: ShapeId,
    visited: &mut BTreeSet<ShapeId>,
    found: &mut BTreeSet<String>,
) {
    if !visited.insert(id) {
        return;
    }
    let parts = match schema.shape(id) {
        Shape::Unknown | Shape::Primitive(_) => Vec::new(),
        Shape::Option(item) | Shape::Seq(item) | Shape::Newtype(_, item) => vec![*item],
        Shape::Map(key, value) => vec![*key, *value],
        Shape::Tuple(items) => items.clone(),
        Shape::Struct(_, fields) => fields.iter().map(|field| field.shape).collect(),
        Shape::Enum(name, variants) => {
            found.extend(variants.iter().map(|variant| path_of(name, variant)));
            variants.iter().filter_map(|it| it.shape).collect()
        }
    };
    for part in parts {
        list_variants(schema, part, visited, found);
    }
}

/// Adds each variant in `value` to `found`. Only the schema knows the names of their enums.
fn find_variants(schema: &Schema, id: ShapeId, value: &Value, found: &mut BTreeSet<String>) {
    let mut visit = |id: &ShapeId, value: &Value| find_variants(schema, *id, value, found);
    match (schema.shape(id), value) {
        (Shape::Newtype(name, inner), _) if name.starts_with('$') => visit(inner, value),
        (Shape::Option(item) | Shape::Newtype(_, item), Value::Tuple(_, items))
        | (Shape::Seq(item), Value::List(items)) => {
            items.iter().for_each(|value| visit(item, value));
        }
        (Shape::Map(key_id, value_id), Value::Map(entries)) => {
            for (key, value) in entries {
                visit(key_id, key);
                visit(value_id, value);
            }
        }
        (Shape::Tuple(ids), Value::Tuple(_, items)) => {
            ids.iter().zip(items).for_each(|(id, item)| visit(id, item));
        }
        (Shape::Struct(_, fields), Value::Struct(_, values)) => {
            for (field, (_, value)) in fields.iter().zip(values) {
                visit(&field.shape, value);
            }
        }
        (Shape::Enum(enum_name, variants), _) => {
            let (name, contents) = match value {
                Value::Leaf(name) => (name.as_str(), value),
                Value::Tuple(name, items) if items.len() == 1 => (*name, &items[0]),
                Value::Tuple(name, _) | Value::Struct(name, _) => (*name, value),
                Value::List(_) | Value::Map(_) => return,
            };
            let has_name = |variant: &&Variant| variant.names.iter().any(|it| it == name);
            if let Some(variant) = variants.iter().find(has_name) {
                variant.shape.iter().for_each(|id| visit(id, contents));
                found.insert(path_of(enum_name, variant));
            }
        }
        _ => {}
    }
}
