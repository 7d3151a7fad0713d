//! Schemas that describe the structure of serde types.
//!
//! Postcard encodes no names or tags, so its bytes are meaningless without their type. A [`Schema`]
//! records that type, which lets another binary check that it would interpret the bytes the same
//! way (docs/internals/protocol/upgrades.md#rolling-upgrade).
//!
//! The `serde-reflection` crate also traces types, but it needs a sample value for each type that
//! validates its input, and can't tell which fields have defaults.

mod compare;
mod defaults;
mod generate;
mod known;
mod marks;
mod read;
mod search;
#[cfg(test)]
mod tests;
mod trace;
mod write;

use std::cell::Cell;
use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Message;
pub(crate) use compare::{Mapping, NewVariants, Rules, compare};
pub(crate) use defaults::Defaults;
pub(crate) use generate::generate;
pub(crate) use known::Known;
pub(crate) use read::{decode_older, uses_only_old_variants};
pub(crate) use search::TablePaths;
pub(crate) use trace::{HashedPart, Traced, sample_at};
pub use trace::{SAMPLE_STRINGS, samples_of};
pub(crate) use write::{NEW_VARIANT, encode_older, outline, visit_tables};

/// The structure of a serde type, as a graph of [`Shape`]s. Recursive types form cycles.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "Vec<Shape>", into = "Vec<Shape>")]
pub struct Schema {
    /// Indexed by [`ShapeId`], with the root first.
    shapes: Vec<Shape>,
}

/// The index of a [`Shape`] in its [`Schema`].
pub type ShapeId = usize;

/// One node of a [`Schema`], such as a struct or a sequence, which refers to nested types by id.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Shape {
    /// A type that couldn't be traced. See [`Schema::gaps`].
    Unknown,
    /// A primitive type.
    Primitive(Primitive),
    /// An optional value.
    Option(ShapeId),
    /// A list or a set.
    Seq(ShapeId),
    /// A map from keys to values.
    Map(ShapeId, ShapeId),
    /// A tuple, an array, or the fields of a tuple struct or a tuple variant.
    Tuple(Vec<ShapeId>),
    /// A newtype struct's name and inner type. It is encoded like the inner type.
    Newtype(String, ShapeId),
    /// A struct, or the fields of a struct variant.
    Struct(String, Vec<Field>),
    /// An enum.
    Enum(String, Vec<Variant>),
}

/// A primitive type in serde's data model.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "each variant is the Rust type of that name")]
pub enum Primitive {
    Unit,
    Bool,
    I8,
    I16,
    I32,
    I64,
    I128,
    U8,
    U16,
    U32,
    U64,
    U128,
    F32,
    F64,
    Char,
    String,
    Bytes,
}

/// A field of a struct.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Field {
    /// The field's name and aliases.
    pub names: Names,
    /// The field's type.
    pub shape: ShapeId,
    /// Whether the field has a default. `None` if unknown, because an earlier field rejects all
    /// generated values.
    pub has_default: Option<bool>,
}

/// A variant of an enum.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Variant {
    /// The variant's name and aliases.
    pub names: Names,
    /// The variant's contents, or `None` for a unit variant.
    pub shape: Option<ShapeId>,
}

/// The name and `#[serde(alias)]`es of a field or variant. Serde doesn't reveal which one is
/// primary.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Names(Vec<String>);

impl Names {
    /// Iterates over all names.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// Returns the first name, which may be an alias.
    #[inline]
    pub fn first(&self) -> &str {
        self.0.first().map_or("", String::as_str)
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.iter()
            .any(|name| other.iter().any(|other_name| name == other_name))
    }
}

impl fmt::Display for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join("|"))
    }
}

/// A pseudo id for the `()` in a unit variant.
const UNIT: ShapeId = ShapeId::MAX;

/// Limits the names per field or variant, to bound the cost of comparing schemas.
const NAMES_MAX: usize = 32;

/// How many shapes a formatted type shows before the rest is elided with `…`.
const FORMATTED_SHAPES_MAX: usize = 12;

impl Schema {
    /// The id of the top-level type.
    pub const ROOT: ShapeId = 0;

    /// Traces the schema of `T` as postcard encodes it.
    ///
    /// # Errors
    /// If postcard can't encode part of `T`, the message says which part and how to fix it.
    pub fn of<T: Message>() -> Result<Self, String> {
        let traced = Known::of::<T>().traced.as_ref()?;
        Ok(traced.schema.clone())
    }

    /// Also checks the table types in the state.
    pub(super) fn of_state<T: Message>() -> Result<Traced, String> {
        trace::trace_binary::<T>(true)
    }

    #[inline]
    pub(crate) fn shapes(&self) -> &[Shape] {
        &self.shapes
    }

    pub(crate) fn key_and_row_schemas(&self, table: ShapeId) -> Option<[Self; 2]> {
        let Shape::Newtype(_, map) = self.shape(table) else {
            return None;
        };
        let Shape::Map(key, row) = self.shape(*map) else {
            return None;
        };

        Some([*key, *row].map(|root| self.rooted_at(root)))
    }

    /// Returns a copy of the schema whose top-level type is `root`. Unreachable shapes remain,
    /// which is harmless.
    fn rooted_at(&self, root: ShapeId) -> Self {
        let mut shapes = self.shapes.clone();
        shapes[Self::ROOT] = shapes[root].clone();

        // Other shapes may refer to the former root, so keep it under a new id.
        shapes.push(self.shapes[Self::ROOT].clone());
        let former_root = shapes.len() - 1;
        for id in shapes.iter_mut().flat_map(Shape::children_mut) {
            if *id == Self::ROOT {
                *id = former_root;
            }
        }
        Self { shapes }
    }

    pub(super) fn row_schemas(&self) -> impl Iterator<Item = (ShapeId, Self)> {
        let tables = (0..self.shapes.len()).filter(|id| self.shapes[*id].is_table());
        tables.filter_map(|id| self.key_and_row_schemas(id).map(|[_, rows]| (id, rows)))
    }

    /// Names the fields that contain shape `id`, or else its type.
    pub(crate) fn describe_location(&self, id: ShapeId) -> String {
        // Search outwards through unnamed containers, until a struct or newtype provides a name.
        let mut queue = vec![id];
        let mut locations = Vec::new();
        let mut visited = 0;
        while let Some(&inner) = queue.get(visited) {
            for (outer, shape) in self.shapes.iter().enumerate() {
                if !shape.children().any(|part| part == inner) {
                    continue;
                }
                match shape {
                    // A `MigratingTable`'s fields are an implementation detail.
                    Shape::Struct(name, fields) if name != "MigratingTable" => {
                        let matching = fields.iter().filter(|field| field.shape == inner);
                        locations.extend(matching.map(|field| format!("{name}::{}", field.names)));
                    }
                    Shape::Newtype(name, _) if !shape.is_ours() => locations.push(name.clone()),
                    _ if !queue.contains(&outer) => queue.push(outer),
                    _ => {}
                }
            }
            visited += 1;
        }

        if locations.is_empty() {
            self.format_type(id)
        } else {
            locations.join("` or `")
        }
    }

    /// Traces the schema of `T` in human-readable formats such as JSON, where a UUID, for example,
    /// is a string.
    pub fn of_text<T: DeserializeOwned>() -> Self {
        trace::trace_text::<T>()
    }

    /// Returns the shape with this id.
    ///
    /// # Panics
    /// Panics if `id` is not part of this schema.
    pub fn shape(&self, id: ShapeId) -> &Shape {
        if id == UNIT {
            &Shape::Primitive(Primitive::Unit)
        } else {
            &self.shapes[id]
        }
    }

    pub(crate) fn children(&self, id: ShapeId) -> impl Iterator<Item = ShapeId> {
        self.shape(id).children()
    }

    /// Returns the variants of shape `id`, or none if it isn't an enum.
    ///
    /// # Panics
    /// Panics if `id` is not part of this schema.
    pub fn variants(&self, id: ShapeId) -> &[Variant] {
        match self.shape(id) {
            Shape::Enum(_, variants) => variants,
            _ => &[],
        }
    }

    /// Returns the types in `Ok` and `Err` if shape `id` is a `Result`.
    ///
    /// An enum with another name doesn't count, even if it has the same variants.
    ///
    /// # Panics
    /// Panics if `id` is not part of this schema.
    pub fn as_result(&self, id: ShapeId) -> Option<(ShapeId, ShapeId)> {
        match self.shape(id) {
            Shape::Enum(name, variants) if name == "Result" => match &variants[..] {
                [ok, err] if ok.names.first() == "Ok" && err.names.first() == "Err" => {
                    ok.shape.zip(err.shape)
                }
                _ => None,
            },
            _ => None,
        }
    }

    /// Returns whether the type contains a [table](super::table).
    pub fn has_tables(&self) -> bool {
        self.shapes.iter().any(Shape::is_table)
    }

    /// Lists the types that could only be partly traced. Changes to the untraced parts go
    /// undetected.
    ///
    /// Tracing decodes generated values in order, so it can't reach a tuple element that follows a
    /// type which rejects them all, such as a product code with a check digit.
    pub fn gaps(&self) -> Vec<String> {
        let has_gap = |id: &ShapeId| {
            self.shapes[*id]
                .children()
                .any(|part| self.shapes[part] == Shape::Unknown)
        };

        (0..self.shapes.len())
            .filter(has_gap)
            .map(|id| {
                self.variant_name(id)
                    .unwrap_or_else(|| self.format_type(id))
            })
            .collect()
    }

    fn variant_name(&self, id: ShapeId) -> Option<String> {
        self.shapes.iter().find_map(|shape| {
            let Shape::Enum(name, variants) = shape else {
                return None;
            };
            let variant = variants.iter().find(|variant| variant.shape == Some(id))?;
            Some(format!("{name}::{}", variant.names))
        })
    }

    /// Formats a type in Rust syntax, showing structs and enums by name only.
    pub fn format_type(&self, id: ShapeId) -> String {
        self.format_type_within(id, &Cell::new(FORMATTED_SHAPES_MAX))
    }

    /// Formats a type, spending one unit of `budget` per shape so that the output stays short.
    fn format_type_within(&self, id: ShapeId, budget: &Cell<usize>) -> String {
        let Some(remaining) = budget.get().checked_sub(1) else {
            return "…".to_owned();
        };
        budget.set(remaining);

        let nested = |id: &ShapeId| self.format_type_within(*id, budget);
        match self.shape(id) {
            Shape::Unknown => "?".to_owned(),
            Shape::Primitive(Primitive::Unit) => "()".to_owned(),
            Shape::Primitive(Primitive::String) => "String".to_owned(),
            Shape::Primitive(primitive) => format!("{primitive:?}").to_lowercase(),
            Shape::Option(item) => format!("Option<{}>", nested(item)),
            Shape::Seq(item) => format!("Vec<{}>", nested(item)),
            Shape::Map(key, value) => format!("Map<{}, {}>", nested(key), nested(value)),
            // Serde presents arrays as tuples, so show a long tuple as an array.
            Shape::Tuple(items) if items.len() > 8 => {
                format!("[{}; {}]", nested(&items[0]), items.len())
            }
            Shape::Tuple(items) => format!(
                "({})",
                items.iter().map(nested).collect::<Vec<_>>().join(", ")
            ),
            table @ Shape::Newtype(_, map) if table.is_table() => {
                nested(map).replacen("Map", "Table", 1)
            }
            mark @ Shape::Newtype(_, inner) if mark.mark().is_some() => nested(inner),
            Shape::Newtype(name, _) | Shape::Struct(name, _) | Shape::Enum(name, _) => name.clone(),
        }
    }
}

/// Prints the type, followed by one line for each named type in it.
impl fmt::Display for Schema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format_field =
            |field: &Field| format!("{}: {}", field.names, self.format_type(field.shape));
        let format_variant = |Variant { names, shape }: &Variant| {
            let Some(id) = *shape else {
                return names.to_string();
            };
            match &self.shapes[id] {
                Shape::Struct(name, _) if name.contains("::") => format!("{names} {{ .. }}"),
                Shape::Tuple(_) => format!("{names}{}", self.format_type(id)),
                _ => format!("{names}({})", self.format_type(id)),
            }
        };

        f.write_str(&self.format_type(Self::ROOT))?;
        for shape in &self.shapes {
            match shape {
                Shape::Newtype(name, inner) if !shape.is_ours() => {
                    write!(f, "\n  struct {name}({})", self.format_type(*inner))?;
                }
                Shape::Struct(name, fields) => {
                    let fields: Vec<_> = fields.iter().map(format_field).collect();
                    write!(f, "\n  struct {name} {{ {} }}", fields.join(", "))?;
                }
                Shape::Enum(name, variants) => {
                    let variants: Vec<_> = variants.iter().map(format_variant).collect();
                    write!(f, "\n  enum {name} {{ {} }}", variants.join(", "))?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}

impl Shape {
    fn is_table(&self) -> bool {
        matches!(self, Self::Newtype(name, _) if name == crate::service::table::TYPE_NAME)
    }

    /// Whether this is a newtype that the user hasn't declared.
    fn is_ours(&self) -> bool {
        self.is_table() || self.mark().is_some()
    }

    fn children_mut(&mut self) -> Vec<&mut ShapeId> {
        match self {
            Self::Unknown | Self::Primitive(_) => Vec::new(),
            Self::Option(item) | Self::Seq(item) | Self::Newtype(_, item) => vec![item],
            Self::Map(key, value) => vec![key, value],
            Self::Tuple(items) => items.iter_mut().collect(),
            Self::Struct(_, fields) => fields.iter_mut().map(|field| &mut field.shape).collect(),
            Self::Enum(_, variants) => variants
                .iter_mut()
                .filter_map(|variant| variant.shape.as_mut())
                .collect(),
        }
    }

    fn children(&self) -> Box<dyn Iterator<Item = ShapeId> + '_> {
        match self {
            Self::Unknown | Self::Primitive(_) => Box::new([].into_iter()),
            Self::Option(item) | Self::Seq(item) | Self::Newtype(_, item) => {
                Box::new([*item].into_iter())
            }
            Self::Map(key, value) => Box::new([*key, *value].into_iter()),
            Self::Tuple(items) => Box::new(items.iter().copied()),
            Self::Struct(_, fields) => Box::new(fields.iter().map(|field| field.shape)),
            Self::Enum(_, variants) => {
                Box::new(variants.iter().filter_map(|variant| variant.shape))
            }
        }
    }
}

impl TryFrom<Vec<Shape>> for Schema {
    type Error = &'static str;

    fn try_from(shapes: Vec<Shape>) -> Result<Self, Self::Error> {
        let is_within_names_max = |shape: &Shape| match shape {
            Shape::Struct(_, fields) => fields.iter().all(|field| field.names.0.len() <= NAMES_MAX),
            Shape::Enum(_, variants) => variants
                .iter()
                .all(|variant| variant.names.0.len() <= NAMES_MAX),
            _ => true,
        };
        let are_ids_valid = shapes
            .iter()
            .flat_map(Shape::children)
            .all(|part| part < shapes.len());

        if shapes.is_empty() || !are_ids_valid || !shapes.iter().all(is_within_names_max) {
            return Err("the shapes do not form a valid schema");
        }
        Ok(Self { shapes })
    }
}

impl From<Schema> for Vec<Shape> {
    fn from(schema: Schema) -> Self {
        schema.shapes
    }
}
