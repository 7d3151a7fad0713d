//! The structure of serde types: [`Schema`] (docs/internals/protocol/upgrades.md#rolling-upgrade).
//!
//! Postcard writes values without names or tags, so bytes mean something only together with their
//! type. A schema records that type, so that another program can tell whether it reads the same
//! meaning.
//!
//! | module | task |
//! |---|---|
//! | `trace` | finds the schema of a type through its `Deserialize` implementation |
//! | `compare` | decides whether one schema extends another, and maps their parts |
//! | `read`, `write` | decode and encode values of a type in the layout of an older schema |
//! | `made_up`, `defaults` | make values to check the order of keys, and to find the defaults of new fields |
//!
//! The crate serde-reflection traces types too. It needs a sample value from the user for each type
//! that validates its input, and it does not find out which fields have defaults.

mod compare;
mod defaults;
mod made_up;
mod read;
#[cfg(test)]
mod tests;
mod trace;
mod write;

use std::cell::Cell;
use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Message;
use crate::service::table::TableType;
pub(crate) use compare::{Mapping, NewVariants, Rules, compare};
pub(crate) use defaults::Defaults;
pub(crate) use made_up::made_up;
pub(crate) use read::{decode_older, is_older};
pub(crate) use write::encode_older;

/// The structure of one serde type, as a graph of [`Shape`]s. A recursive type has a cycle.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "Vec<Shape>", into = "Vec<Shape>")]
pub struct Schema {
    /// The nodes of the schema's type graph. The first describes the whole type, and the others
    /// describe the types within it. Every [`ShapeId`] in a shape is an index into this list.
    shapes: Vec<Shape>,
}

/// Position of a [`Shape`] in its [`Schema`].
pub type ShapeId = usize;

/// The top-level structure of a serde type, such as a struct or a sequence. It refers to nested
/// types by their ids.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Shape {
    /// A type that could not be examined; see [`Schema::gaps`].
    Unknown,
    /// A type without parts.
    Primitive(Primitive),
    /// An optional value.
    Option(ShapeId),
    /// A list or a set.
    Seq(ShapeId),
    /// A map from keys to values.
    Map(ShapeId, ShapeId),
    /// A tuple, an array, or the fields of a tuple struct or a tuple variant.
    Tuple(Vec<ShapeId>),
    /// A newtype struct: its name and the type that it wraps. The wrapper adds nothing to the
    /// encoding.
    Newtype(String, ShapeId),
    /// A struct, or the fields of a struct variant.
    Struct(String, Vec<Field>),
    /// An enum.
    Enum(String, Vec<Variant>),
}

/// A type of serde's data model that has no parts.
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
    /// The name of the field, and its serde aliases.
    pub names: Names,
    /// The type of the field.
    pub shape: ShapeId,
    /// Whether the struct can be decoded without the field. `None` if this could not be tested,
    /// because the fields before it accept no generated value.
    pub has_default: Option<bool>,
}

/// A variant of an enum.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Variant {
    /// The name of the enum variant, and its serde aliases.
    pub names: Names,
    /// The contents; `None` for a unit variant.
    pub shape: Option<ShapeId>,
}

/// All names of a field or an enum variant: its primary name and its `#[serde(alias)]` names. Serde
/// does not reveal which one is the primary name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Names(Vec<String>);

impl Names {
    /// Iterates over the name and the serde aliases of this field or variant.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// Returns one name of the field or variant. It may be an alias, because serde does not tell
    /// which name is the primary one.
    pub fn first(&self) -> &str {
        self.iter().next().unwrap_or_default()
    }

    /// Whether `self` and `other` have a name in common, and so stand for the same field or
    /// variant.
    fn meets(&self, other: &Self) -> bool {
        self.iter()
            .any(|name| other.iter().any(|same| name == same))
    }
}

impl fmt::Display for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join("|"))
    }
}

/// Special shape id for the contents of a unit variant, which is `()`.
const UNIT: ShapeId = ShapeId::MAX;

/// Maximum number of names of a field or variant, including its aliases. It bounds the time to
/// compare two schemas.
const NAMES_MAX: usize = 32;

/// Maximum number of nested types (shapes) that the printed form of a type shows. Further ones
/// appear as `…`.
const TEXT_SHAPES_MAX: usize = 12;

impl Schema {
    /// Id of the root of a schema: the description (shape) of the top-level type, rather than of a
    /// type nested in it.
    pub const ROOT: ShapeId = 0;

    /// Finds the schema of `T` as postcard encodes it.
    ///
    /// # Errors
    /// A sentence that names the part of `T` that postcard cannot encode, and the remedy.
    pub fn of<T: Message>() -> Result<Self, String> {
        trace::binary::<T>(false).map(|(schema, _)| schema)
    }

    /// Like [`of`](Self::of), for the type `T` of a service's state. Also checks the types of the
    /// key-value tables in that state. Returns the schema, and each table type with the id of its
    /// description in the schema.
    pub(super) fn of_state<T: Message>() -> Result<(Self, Vec<(ShapeId, TableType)>), String> {
        trace::binary::<T>(true)
    }

    /// The schemas of the keys and of the rows of the table with this id.
    pub(crate) fn pair_of(&self, table: ShapeId) -> Option<[Self; 2]> {
        let Shape::Newtype(_, map) = self.shape(table) else {
            return None;
        };
        let Shape::Map(key, row) = self.shape(*map) else {
            return None;
        };
        // The root of a schema is its first shape. The shapes that it does not reach do no harm.
        let rooted = |root: &ShapeId| {
            let mut shapes = self.shapes.clone();
            shapes[Self::ROOT] = shapes[*root].clone();
            shapes.push(self.shapes[Self::ROOT].clone());
            let former_root = shapes.len() - 1;
            shapes
                .iter_mut()
                .flat_map(Shape::parts_mut)
                .filter(|id| **id == Self::ROOT)
                .for_each(|id| *id = former_root);
            Self { shapes }
        };
        Some([key, row].map(rooted))
    }

    /// Iterates over the key-value tables in this schema. Yields the id of each table's type, and
    /// the schema of the table's rows.
    pub(super) fn rows(&self) -> impl Iterator<Item = (ShapeId, Self)> {
        let tables = (0..self.shapes.len()).filter(|id| self.shapes[*id].is_table());
        tables.filter_map(|id| self.pair_of(id).map(|[_, rows]| (id, rows)))
    }

    /// Names the fields whose type is the shape `id`, for messages to users. If there are none,
    /// names the type itself.
    pub(crate) fn place_of(&self, id: ShapeId) -> String {
        let mut inside = vec![id];
        let mut places = Vec::new();
        let mut at = 0;
        while let Some(&part) = inside.get(at) {
            for (holder, shape) in self
                .shapes
                .iter()
                .enumerate()
                .filter(|(_, of)| of.parts().any(|of| of == part))
            {
                match shape {
                    // The fields of a `MigratingTable` mean nothing to its user.
                    Shape::Struct(name, fields) if name != "MigratingTable" => {
                        places.extend(
                            fields
                                .iter()
                                .filter(|of| of.shape == part)
                                .map(|of| format!("{name}::{}", of.names)),
                        );
                    }
                    Shape::Newtype(name, _) if !shape.is_table() => places.push(name.clone()),
                    _ if !inside.contains(&holder) => inside.push(holder),
                    _ => {}
                }
            }
            at += 1;
        }
        if places.is_empty() {
            self.text(id)
        } else {
            places.join("` or `")
        }
    }

    /// Finds the schema of `T` in human-readable formats, such as JSON. A UUID, for example, is a
    /// string there.
    pub fn of_text<T: DeserializeOwned>() -> Self {
        trace::text::<T>()
    }

    /// The shape with this id.
    ///
    /// # Panics
    /// If the id is not one of this schema.
    pub fn shape(&self, id: ShapeId) -> &Shape {
        if id == UNIT {
            &Shape::Primitive(Primitive::Unit)
        } else {
            &self.shapes[id]
        }
    }

    /// Whether the type contains a [table](crate::table).
    pub fn has_tables(&self) -> bool {
        self.shapes.iter().any(Shape::is_table)
    }

    /// Names the types that have a part that could not be examined, so that changes of that part go
    /// unnoticed.
    ///
    /// Types are examined by decoding generated values, and the elements of a tuple are decoded in
    /// order. So an element cannot be reached if it follows a type that accepts no generated value,
    /// such as a product code with a check digit.
    pub fn gaps(&self) -> Vec<String> {
        let has_gap = |id: ShapeId| {
            self.shapes[id]
                .parts()
                .any(|part| self.shapes[part] == Shape::Unknown)
        };
        let name = |id: ShapeId| {
            let variant = self.shapes.iter().find_map(|shape| {
                let Shape::Enum(name, variants) = shape else {
                    return None;
                };
                variants
                    .iter()
                    .find(|of| of.shape == Some(id))
                    .map(|of| format!("{name}::{}", of.names))
            });
            variant.unwrap_or_else(|| self.text(id))
        };
        (0..self.shapes.len())
            .filter(|id| has_gap(*id))
            .map(name)
            .collect()
    }

    /// Formats the type `id` in Rust syntax. Structs and enums appear by name, without their
    /// contents.
    pub(super) fn text(&self, id: ShapeId) -> String {
        self.text_within(id, &Cell::new(TEXT_SHAPES_MAX))
    }

    fn text_within(&self, id: ShapeId, left: &Cell<usize>) -> String {
        if left.replace(left.get().saturating_sub(1)) == 0 {
            return "…".to_owned();
        }
        let part = |id: &ShapeId| self.text_within(*id, left);
        match self.shape(id) {
            Shape::Unknown => "?".to_owned(),
            Shape::Primitive(Primitive::Unit) => "()".to_owned(),
            Shape::Primitive(Primitive::String) => "String".to_owned(),
            Shape::Primitive(primitive) => format!("{primitive:?}").to_lowercase(),
            Shape::Option(item) => format!("Option<{}>", part(item)),
            Shape::Seq(item) => format!("Vec<{}>", part(item)),
            Shape::Map(key, value) => format!("Map<{}, {}>", part(key), part(value)),
            Shape::Tuple(items) if items.len() > 8 => {
                format!("[{}; {}]", part(&items[0]), items.len())
            }
            Shape::Tuple(items) => format!(
                "({})",
                items.iter().map(part).collect::<Vec<_>>().join(", ")
            ),
            table @ Shape::Newtype(_, map) if table.is_table() => {
                part(map).replacen("Map", "Table", 1)
            }
            Shape::Newtype(name, _) | Shape::Struct(name, _) | Shape::Enum(name, _) => name.clone(),
        }
    }
}

/// Lists the type, and then each named type in it on a line of its own.
impl fmt::Display for Schema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text(Self::ROOT))?;
        for shape in &self.shapes {
            let field = |field: &Field| format!("{}: {}", field.names, self.text(field.shape));
            let variant = |variant: &Variant| match variant.shape.map(|id| (id, &self.shapes[id])) {
                None => variant.names.to_string(),
                Some((_, Shape::Struct(name, _))) if name.contains("::") => {
                    format!("{} {{ .. }}", variant.names)
                }
                Some((id, Shape::Tuple(_))) => format!("{}{}", variant.names, self.text(id)),
                Some((id, _)) => format!("{}({})", variant.names, self.text(id)),
            };
            let (kind, name, parts): (_, _, Vec<_>) = match shape {
                Shape::Newtype(name, inner) if !shape.is_table() => {
                    write!(f, "\n  struct {name}({})", self.text(*inner))?;
                    continue;
                }
                Shape::Struct(name, fields) => ("struct", name, fields.iter().map(field).collect()),
                Shape::Enum(name, variants) => {
                    ("enum", name, variants.iter().map(variant).collect())
                }
                _ => continue,
            };
            write!(f, "\n  {kind} {name} {{ {} }}", parts.join(", "))?;
        }
        Ok(())
    }
}

impl Shape {
    fn is_table(&self) -> bool {
        matches!(self, Self::Newtype(name, _) if name == crate::service::table::TYPE_NAME)
    }

    fn parts_mut(&mut self) -> Vec<&mut ShapeId> {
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

    /// Iterates over the types that this type contains directly, such as those of its fields or
    /// elements.
    fn parts(&self) -> Box<dyn Iterator<Item = ShapeId> + '_> {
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
        let has_few_names = |shape: &Shape| match shape {
            Shape::Struct(_, fields) => fields.iter().all(|field| field.names.0.len() <= NAMES_MAX),
            Shape::Enum(_, variants) => variants
                .iter()
                .all(|variant| variant.names.0.len() <= NAMES_MAX),
            _ => true,
        };
        let is_closed = shapes
            .iter()
            .flat_map(Shape::parts)
            .all(|part| part < shapes.len());
        let is_valid = !shapes.is_empty() && is_closed && shapes.iter().all(has_few_names);
        is_valid
            .then_some(Self { shapes })
            .ok_or("these shapes are no schema")
    }
}

impl From<Schema> for Vec<Shape> {
    fn from(schema: Schema) -> Self {
        schema.shapes
    }
}
