//! Determines which parts of a value may contain a table.
//!
//! Replicas hash their tables four times a second, and find them by serializing the service. They
//! skip all other parts, so that this takes no longer as the state grows.

use super::{Schema, Shape, ShapeId};

/// The shapes of a schema that lead to a table.
pub(crate) struct TablePaths<'a> {
    schema: &'a Schema,
    /// Indexed by [`ShapeId`].
    may_have_table: Vec<bool>,
    keeps_keys: bool,
}

impl<'a> TablePaths<'a> {
    pub(crate) fn new(schema: &'a Schema) -> Self {
        let mut may_have_table = Vec::from_iter(schema.shapes.iter().map(may_be_table));

        // Most shapes precede their children, so going backwards takes few passes.
        let mut has_changed = true;
        while has_changed {
            has_changed = false;
            for (id, shape) in schema.shapes.iter().enumerate().rev() {
                if !may_have_table[id] && shape.children().any(|child| may_have_table[child]) {
                    may_have_table[id] = true;
                    has_changed = true;
                }
            }
        }
        Self {
            schema,
            may_have_table,
            keeps_keys: false,
        }
    }

    /// Also keeps the keys that tell the tables in a map apart.
    pub(crate) fn with_keys(self) -> Self {
        Self {
            keeps_keys: true,
            ..self
        }
    }

    pub(super) fn search(&self, id: ShapeId) -> Search<'_> {
        match self.schema.shape(id) {
            _ if !self.may_have_table[id] => Search::Nothing,
            shape if may_be_table(shape) => Search::Everything,
            Shape::Newtype(_, inner) => self.search(*inner),
            shape => Search::Parts(self, shape),
        }
    }
}

/// A type that couldn't be traced may hide a table.
fn may_be_table(shape: &Shape) -> bool {
    shape.is_table() || matches!(shape, Shape::Unknown)
}

/// Decides how much of a value to serialize.
pub(super) trait Filter: Copy {
    fn keeps_nothing(self) -> bool;

    fn keeps_everything(self) -> bool;

    /// Returns the filter for the part that `select` picks from the value's shape.
    fn descend(self, select: impl FnOnce(&Shape) -> Option<ShapeId>) -> Self;

    /// Descends into the contents of an option or a sequence.
    fn item(self) -> Self {
        self.descend(|shape| match shape {
            Shape::Option(item) | Shape::Seq(item) => Some(*item),
            _ => None,
        })
    }

    /// Whether to keep the whole key of each entry that is visited.
    fn keeps_keys(self) -> bool;

    fn key_and_value(self) -> [Self; 2] {
        [0, 1].map(|position: usize| {
            self.descend(|shape| match shape {
                Shape::Map(..) if position == 0 && self.keeps_keys() => None,
                Shape::Map(key, value) => Some([*key, *value][position]),
                _ => None,
            })
        })
    }

    /// Descends into one of the `len` fields of a struct or tuple.
    fn field(self, position: usize, len: usize) -> Self {
        self.descend(|shape| match shape {
            Shape::Tuple(items) if items.len() == len => items.get(position).copied(),
            Shape::Struct(_, fields) if fields.len() == len => Some(fields.get(position)?.shape),
            _ => None,
        })
    }

    fn variant(self, index: u32) -> Self {
        self.descend(|shape| match shape {
            Shape::Enum(_, variants) => variants.get(index as usize)?.shape,
            _ => None,
        })
    }
}

/// Keeps the parts that may contain a table.
///
/// The schema describes how a type deserializes. A handwritten `Serialize` may produce the same
/// bytes from another structure, such as a list of pairs instead of a map. The schema then can't
/// say where the tables are, so the search falls back to `Everything` if the shape doesn't match.
#[derive(Clone, Copy)]
pub(super) enum Search<'a> {
    Nothing,
    Everything,
    /// Those parts of the shape that may contain a table.
    Parts(&'a TablePaths<'a>, &'a Shape),
}

impl Filter for Search<'_> {
    fn keeps_nothing(self) -> bool {
        matches!(self, Self::Nothing)
    }

    fn keeps_everything(self) -> bool {
        matches!(self, Self::Everything)
    }

    fn keeps_keys(self) -> bool {
        matches!(self, Self::Parts(paths, _) if paths.keeps_keys)
    }

    fn descend(self, select: impl FnOnce(&Shape) -> Option<ShapeId>) -> Self {
        let Self::Parts(paths, shape) = self else {
            return self;
        };
        select(shape).map_or(Self::Everything, |part| paths.search(part))
    }
}

/// Keeps the whole value. Unlike [`Search::Everything`], this costs nothing at run time.
#[derive(Clone, Copy)]
pub(super) struct Unfiltered;

impl Filter for Unfiltered {
    fn keeps_nothing(self) -> bool {
        false
    }

    fn keeps_everything(self) -> bool {
        true
    }

    fn keeps_keys(self) -> bool {
        true
    }

    fn descend(self, _: impl FnOnce(&Shape) -> Option<ShapeId>) -> Self {
        self
    }
}
